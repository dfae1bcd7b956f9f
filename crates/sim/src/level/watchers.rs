//! Clients that watch keys. They lose their connections, and continue at other replicas.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use coracle_core::Rng;
use coracle_level::{
    Changes, Error, KeyRange, Revision,
    store::{ChangeStream, WatchSpec},
};

use super::{audit::Replica, model::Model, updates};
use crate::{Bug, Counts, bugs, coverage::Milestone};

/// Time for which replicas keep changes.
const HISTORY: Duration = Duration::from_secs(600);
/// Probability that a watcher without a connection connects to a replica that has just applied entries.
const CONNECTS: f64 = 0.1;
/// Probability that a connection breaks after its replica has applied entries.
const BREAKS: f64 = 0.01;

/// All watchers of a run.
pub(super) struct Watchers {
    watchers: Vec<Watcher>,
    rng: Rng,
    bug: Option<Bug>,
    woken: Arc<Woken>,
    pub(super) milestones: Counts,
}

struct Watcher {
    range: KeyRange,
    /// Revision at which the watcher began, or began again.
    since: u64,
    /// Last revision that a stream has reported. The next stream begins after it.
    reported: u64,
    /// Revision up to which no further change is expected.
    complete: u64,
    connection: Option<Connection>,
}

struct Connection {
    /// Number of the replica's state machine.
    replica: u64,
    has_stopped: bool,
    stream: ChangeStream,
}

/// Waker that remembers whether it was called. A stream calls it at once if it has more to read.
#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Watchers {
    pub(super) fn new(rng: Rng, bug: Option<Bug>) -> Watchers {
        let ranges = [KeyRange::all(), updates::some_keys()];
        let watcher = |range| Watcher { range, since: 0, reported: 0, complete: 0, connection: None };
        Watchers {
            watchers: ranges.map(watcher).into(),
            rng,
            bug,
            woken: Arc::default(),
            milestones: Counts::default(),
        }
    }

    /// Notes that a state machine is closed, which ends its watches.
    pub(super) fn replica_stopped(&mut self, number: u64) {
        let connections = self.watchers.iter_mut().filter_map(|watcher| watcher.connection.as_mut());
        connections.filter(|it| it.replica == number).for_each(|it| it.has_stopped = true);
    }

    /// Checks that the watches of a replica that has set its state aside are sent to another one.
    pub(super) fn replica_rebuilds(&mut self, model: &Model, number: u64) -> Result<(), String> {
        let is_affected = |watcher: &&mut Watcher| watcher.connection.as_ref().is_some_and(|it| it.replica == number);
        for watcher in self.watchers.iter_mut().filter(is_affected) {
            match watcher.read(model, &self.woken)? {
                Some(Error::Unavailable(_)) => watcher.connection = None,
                end => return Err(format!("a watch of a state that was set aside ends with {end:?}")),
            }
        }
        Ok(())
    }

    /// Reads all watches of a replica that has applied the log up to `applied`, and those that have ended.
    /// Returns a description of the first change that is wrong, missing or repeated.
    pub(super) fn read(&mut self, model: &Model, replica: &Replica, applied: u64) -> Result<(), String> {
        for watcher in &mut self.watchers {
            match &watcher.connection {
                Some(it) if it.has_stopped || it.replica == replica.number => {}
                None if self.rng.chance(CONNECTS) => watcher.connect(replica, applied, &mut self.rng, self.bug),
                Some(_) | None => continue,
            }
            let end = watcher.read(model, &self.woken)?;
            if let Some(error) = end {
                if matches!(error, Error::Compacted { .. }) && watcher.reported > watcher.since {
                    self.milestones.count(Milestone::WatchCompacted.name());
                }
                watcher.disconnected(&error, model, replica, applied)?;
            } else if watcher.connection.as_ref().is_some_and(|connection| connection.has_stopped) {
                return Err("a watch continues although its replica has stopped".to_owned());
            } else if let Some((revision, _)) = model.next_changes(&watcher.range, watcher.complete, applied) {
                return Err(format!("a watch after {} misses the changes at {revision}", watcher.reported));
            } else {
                watcher.complete = watcher.complete.max(applied);
                if self.rng.chance(BREAKS) {
                    watcher.connection = None;
                }
            }
        }
        Ok(())
    }
}

impl Watcher {
    /// Continues at a replica, or begins a new watch from now or from an earlier revision.
    fn connect(&mut self, replica: &Replica, applied: u64, rng: &mut Rng, bug: Option<Bug>) {
        let mut after = Some(Revision(self.reported));
        match rng.below(10) {
            0 => after = None,
            1 => after = Some(Revision(applied.saturating_sub(rng.below(100)))),
            _ => {}
        }
        if after != Some(Revision(self.reported)) {
            self.restart(after.map_or(applied, |after| after.0));
        }
        let stream = replica.changes.watch(WatchSpec { range: self.range.clone(), after, values: true });
        let stream = bugs::wrap_watch(stream, bug);
        self.connection = Some(Connection { replica: replica.number, has_stopped: false, stream });
    }

    fn restart(&mut self, revision: u64) {
        (self.since, self.reported, self.complete) = (revision, revision, revision);
    }

    /// Reads and checks everything that the stream has. Returns the error that ended the stream.
    fn read(&mut self, model: &Model, woken: &Arc<Woken>) -> Result<Option<Error>, String> {
        let waker = Waker::from(woken.clone());
        let mut context = Context::from_waker(&waker);
        while let Some(connection) = &mut self.connection {
            woken.0.store(false, Ordering::Relaxed);
            match connection.stream.as_mut().poll_next(&mut context) {
                Poll::Ready(Some(Ok(changes))) => self.received(changes, model)?,
                Poll::Ready(Some(Err(error))) => return Ok(Some(error)),
                Poll::Ready(None) => return Err("a watch has ended without an error".to_owned()),
                Poll::Pending if woken.0.load(Ordering::Relaxed) => {}
                Poll::Pending => break,
            }
        }
        Ok(None)
    }

    /// Checks that changes are the next ones in the log, with all changes of one entry. A report without changes must
    /// not skip any.
    fn received(&mut self, changes: Changes, model: &Model) -> Result<(), String> {
        let Changes { revision, mut changes } = changes;
        changes.sort_by(|a, b| a.key().cmp(b.key()));
        let is_report = changes.is_empty();
        let to = if is_report { revision.0 } else { u64::MAX };
        let expected = model.next_changes(&self.range, self.complete, to);
        let received = (!is_report).then_some((revision, changes));
        if revision.0 < self.reported || received != expected {
            let what = format!("a watch after {} received {received:?} at {revision}", self.reported);
            return Err(format!("{what}, expected {expected:?}"));
        }
        self.reported = revision.0;
        self.complete = self.complete.max(revision.0);
        Ok(())
    }

    /// Checks the reason for the end of a stream. A watcher that needs older changes than the replica has reads the
    /// keys, and watches from there.
    fn disconnected(&mut self, error: &Error, model: &Model, replica: &Replica, applied: u64) -> Result<(), String> {
        let has_stopped = self.connection.take().is_some_and(|connection| connection.has_stopped);
        let since = model.updates_since().filter(|since| *since <= applied);
        let is_valid = match error {
            Error::Closed => has_stopped,
            Error::Unsupported(_) => since.is_none(),
            Error::Compacted { .. } => {
                let is_older = self.reported < since.map_or(0, |since| since.max(replica.start));
                is_older || model.time_at(applied).since(model.time_at(self.reported + 1)) > HISTORY
            }
            _ => false,
        };
        if !is_valid {
            let start = replica.start;
            return Err(format!(
                "a watch after {} has ended at a replica with the changes from {start} to {applied}: {error}",
                self.reported
            ));
        }
        if matches!(error, Error::Compacted { .. }) {
            self.restart(applied);
        }
        Ok(())
    }
}
