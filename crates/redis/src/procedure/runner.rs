//! Runs an executor's jobs on this node's replica.

use std::{
    cell::{Cell, RefCell},
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use coracle_level::{
    Error, Level, ReadAt, Result, Revision,
    procedure::{LocalReplica, Margin, StateReader, is_client_key},
    store::{Kv, KvExt},
};
use coracle_listener::Purpose;

use super::{
    flush,
    invocation::Execution,
    job::{Job, Origin},
    outbox::Outbox,
    portable,
    speculation::Speculation,
    threads,
    turns::Turns,
};
use crate::{
    blocker::Blocker,
    command::Services,
    data::{Changes, ClockReading, Layered, LocalSource, RemoteSource, Settings},
    internal::probes,
};

/// Runs jobs on the executor thread. Its methods block.
pub(super) struct Runner {
    /// The store, without permission checks.
    db: Level,
    replica: Arc<dyn LocalReplica>,
    state: Arc<dyn StateReader>,
    services: Arc<Services>,
    /// The last term whose leader has confirmed that it has an executor.
    serving: Arc<AtomicU64>,
    pub(super) blocker: Blocker,
    /// The last log clock reading, and the time just before it. It is valid for all jobs received by then.
    reading: Cell<Option<(Instant, ClockReading)>>,
    survey: flush::BackgroundSurvey,
}

impl Runner {
    /// Must be called within a tokio runtime.
    pub(super) fn new(
        kv: Arc<dyn Kv>,
        replica: Arc<dyn LocalReplica>,
        services: Arc<Services>,
        serving: Arc<AtomicU64>,
    ) -> Runner {
        let state = replica.state();
        let blocker = Blocker::new();
        let survey = flush::BackgroundSurvey::default();
        Runner { db: Level::new(kv), replica, state, services, serving, blocker, reading: Cell::new(None), survey }
    }

    /// Creates a runner for another thread. Must be called within a tokio runtime.
    pub(super) fn duplicate(&self) -> Runner {
        Runner::new(self.kv().clone(), self.replica.clone(), self.services.clone(), self.serving.clone())
    }

    pub(super) fn kv(&self) -> &Arc<dyn Kv> {
        self.db.kv()
    }

    pub(super) fn outbox(&self) -> Outbox<'_> {
        Outbox { kv: &**self.kv(), blocker: &self.blocker }
    }

    pub(super) fn applied(&self) -> Revision {
        self.state.applied()
    }

    /// Returns whether a job was sent to this node in a term that has ended.
    pub(super) fn is_outdated(&self, job: &Job) -> bool {
        matches!(&job.origin, Origin::Forwarded(forwarded) if forwarded.term != self.replica.leadership().term)
    }

    /// Returns whether this node now forwards its procedures to the leader.
    pub(super) fn is_forwarding(&self) -> bool {
        let leadership = self.replica.leadership();
        !leadership.is_leader && self.serving.load(Ordering::Relaxed) == leadership.term
    }

    /// Waits until a follower has applied everything that has committed, so that the next attempts can succeed.
    pub(super) fn catch_up(&self) -> Result<()> {
        if self.replica.leadership().is_leader {
            return Ok(());
        }
        self.blocker.block_on(self.kv().contains_many(ReadAt::Linearizable, Vec::new())).map(drop)
    }

    /// Returns whether the keys that a job watches are unchanged.
    pub(super) fn holds_watches(&self, job: &Job) -> Result<bool> {
        let watches = job.invocation.watches();
        if watches.is_empty() { Ok(true) } else { self.blocker.block_on(portable::hold(&self.db, watches)) }
    }

    /// Checks a procedure's reads against its user's current roles, which may be narrower than when it was queued. The
    /// store does this only for the reads that an entry depends on.
    pub(super) fn authorize_reads(&self, job: &Job, changes: &Changes) -> Result<()> {
        let table = self.kv().users().map(|users| users.table()).unwrap_or_default();
        // The store rejects a removed user's entry.
        let Some(user) = table.values().find(|user| user.id == job.author) else { return Ok(()) };
        let mut keys = changes.expected.iter().map(|expected| &expected.key).filter(|key| is_client_key(key));
        keys.try_for_each(|key| user.check_key(key, false))?;
        changes.scanned.iter().try_for_each(|range| user.check_range(range))
    }

    /// Runs a procedure on the newest state, with the executor's uncommitted writes. It cannot scan keys, and
    /// stops once its cost exceeds `budget`.
    pub(super) fn run(&self, job: &Job, speculation: &Speculation, turns: &Turns, budget: usize) -> Result<Execution> {
        self.on_one_replica(|| {
            let pending = speculation.over(self.applied()).ok_or(Error::Conflict)?;
            let below = self.source(None);
            let source = Layered { pending, below: &below };
            let settings = Settings::new(&source, &self.services.clock);
            Ok(self.execute(job, turns, Settings { may_scan: probes::SCAN_UNCHECKED.is_on(), budget, ..settings }))
        })
    }

    /// Runs a procedure on the latest committed revision, and returns that too.
    pub(super) fn run_pinned(&self, job: &Job, turns: &Turns) -> Result<(Execution, Revision)> {
        let pin = threads::pin(&self.db, Some((&*self.replica, &*self.state)));
        let snapshot = self.blocker.block_on(pin).map_err(as_retryable)?;
        probes::PROCEDURE_PINNED.widen();
        let source = self.source(Some(snapshot.revision()));
        let settings = Settings::new(&source, &self.services.clock);
        Ok((self.on_one_replica(|| Ok(self.execute(job, turns, settings)))?, snapshot.revision()))
    }

    fn source(&self, at: Option<Revision>) -> LocalSource<'_> {
        // An entry does not check a lease's deadline, so this replica must not have missed a renewal.
        let leases_at = at.map_or(ReadAt::Linearizable, ReadAt::Revision);
        let remote =
            RemoteSource { kv: &**self.kv(), at: leases_at, blocker: &self.blocker, state: Some(&*self.state) };
        LocalSource { state: &*self.state, at, remote: Some(remote) }
    }

    /// Fails if the state was replaced during `run`.
    fn on_one_replica(&self, run: impl FnOnce() -> Result<Execution>) -> Result<Execution> {
        let replaced = || Error::Unavailable("the node is installing a snapshot".to_owned());
        let epoch = self.state.epoch().ok_or_else(replaced)?;
        let execution = run()?;
        if self.state.epoch() == Some(epoch) { Ok(execution) } else { Err(replaced()) }
    }

    fn execute(&self, job: &Job, turns: &Turns, settings: Settings<'_>) -> Execution {
        let promised = |key: &[u8]| turns.promised(key, job.invocation.waiter);
        let read_clock = || self.read_clock(job.received).map(Some);
        // The executor cannot wait for memory. The client's node retries instead.
        let memory = RefCell::new(job.account.reservation(Purpose::Write));
        let reserve = |total| memory.borrow_mut().try_cover(total);
        let room = &|margin| self.state.room(margin);
        let has_same_roles = &|one: &[u8], other: &[u8]| self.state.has_same_roles(one, other);
        let has_third_layout = self.state.has_third_layout();
        let value_bytes_max = self.replica.value_bytes_max();
        let settings = Settings {
            has_third_layout,
            value_bytes_max,
            has_same_roles,
            has_edits: self.state.has_edits(),
            has_history: self.state.has_history(),
            is_oversized: job.is_oversized,
            ..settings
        };
        let settings = Settings { reserve: &reserve, promised: &promised, read_clock: &read_clock, room, ..settings };
        let find_refusal = async || flush::refusal(self.kv(), &self.survey.answers(&self.services).await?).await;
        let flush_refusal = &|| self.blocker.block_on(find_refusal()).map_err(as_retryable);
        let settings = Settings { flush_refusal, ..settings };
        let execute = AssertUnwindSafe(|| job.invocation.execute(&self.services, settings));
        // A bug in one command must not kill the thread that all others depend on.
        let mut execution = panic::catch_unwind(execute).unwrap_or_else(|_| {
            let error = Error::Rejected("internal error while executing the command".to_owned());
            Execution { outcome: Err(error), changes: Changes::default(), cost: 0 }
        });
        if !self.state.has_margin() {
            execution.changes.margin = Margin::None;
        }
        execution
    }

    /// Returns a log clock reading that began after `since`.
    fn read_clock(&self, since: Instant) -> Result<ClockReading> {
        if let Some((_, reading)) = self.reading.get().filter(|(began, _)| *began >= since) {
            return Ok(reading);
        }
        let began = Instant::now();
        let reading =
            self.blocker.block_on(ClockReading::take(&**self.kv(), Some(&*self.state))).map_err(as_retryable)?;
        self.reading.set(Some((began, reading)));
        Ok(reading)
    }
}

/// Converts an auxiliary request's error, which says nothing about the procedure.
pub(super) fn as_retryable(error: Error) -> Error {
    if error.is_retryable() || error == Error::Closed { error } else { Error::Unavailable(error.to_string()) }
}
