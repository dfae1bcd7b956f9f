//! Checks each action of the job queue as a replica applies it, outside the replicated state.
//!
//! The first replica to apply an action extends a model. All others, and all replays, must repeat the action exactly.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::OnceLock,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use coracle::typed::{ApplyContext, Caller, Index, LogTime};
use parking_lot::Mutex;

use crate::{
    os::{self, Host},
    service::{Release, installed},
    shape::Shape,
    trace::{count, violation},
};

/// Bound on the wall time's error, because clocks that differ by 5 s still agree.
pub(crate) const CLOCK_ERROR_MAX: Duration = Duration::from_secs(6);

/// The seed's shape, and the true wall time at its start.
static WORLD: OnceLock<(Shape, SystemTime)> = OnceLock::new();
static AUDIT: Mutex<Audit> =
    Mutex::new(Audit { original: History::new(), restored: BTreeMap::new(), numbers: BTreeSet::new() });

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    Leases,
    Finished,
    Alarms,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Added(u64),
    /// A job's ID and token, if one was ready.
    Taken(Option<(u64, u64)>),
    Finished(u64),
    Drawn([u64; 3]),
    /// `sent_at` is a virtual time before the command's proposal.
    Set {
        field: Field,
        keys: Range<u64>,
        delay: Duration,
        sent_at: Duration,
    },
    Canceled {
        field: Field,
        key: u64,
        was_pending: bool,
    },
    Fired {
        field: Field,
        key: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Event {
    index: Index,
    time: LogTime,
    now: SystemTime,
    caller: Option<Caller>,
    state_version: u32,
    migrations: u32,
    action: Action,
}

impl Event {
    pub(super) fn new(context: &ApplyContext, migrations: u32, action: Action) -> Event {
        Event {
            index: context.index(),
            time: context.time(),
            now: context.now(),
            caller: context.caller().cloned(),
            state_version: context.state_version(),
            migrations,
            action,
        }
    }

    fn random_numbers(&self) -> &[u64] {
        match &self.action {
            Action::Taken(Some((_, token))) => std::slice::from_ref(token),
            Action::Drawn(numbers) => numbers,
            _ => &[],
        }
    }
}

/// One cluster's actions, and the state that they must have led to.
pub(crate) struct History {
    events: Vec<Event>,
    now: SystemTime,
    /// Each pending timer's earliest log time, and its earliest virtual time.
    timers: BTreeMap<(Field, u64), (LogTime, Duration)>,
    pub(crate) added: BTreeSet<u64>,
    pub(crate) finished: BTreeSet<u64>,
    /// The number of `take` commands, including those that have found nothing.
    pub(crate) takes: u64,
}

impl History {
    const fn new() -> History {
        History {
            events: Vec::new(),
            now: SystemTime::UNIX_EPOCH,
            timers: BTreeMap::new(),
            added: BTreeSet::new(),
            finished: BTreeSet::new(),
            takes: 0,
        }
    }

    pub(crate) fn events(&self) -> usize {
        self.events.len()
    }

    pub(crate) fn pending_timers(&self) -> usize {
        self.timers.len()
    }

    /// Returns the history of a cluster whose backup has the first `events`.
    fn restore(&self, events: usize) -> Result<History> {
        let mut restored = History::new();
        let kept = self.events.get(..events).context("the backup is ahead of its cluster")?;
        kept.iter().try_for_each(|event| restored.push(event))?;
        // A restore may set the wall time back.
        Ok(History { now: SystemTime::UNIX_EPOCH, ..restored })
    }

    fn push(&mut self, event: &Event) -> Result<()> {
        let (shape, start) = WORLD.get().context("a command precedes the workload")?;
        ensure!(event.now >= self.now, "the wall time has gone back from {:?}", self.now);
        let lead = event.now.duration_since(*start + os::now()).unwrap_or_default();
        ensure!(lead <= CLOCK_ERROR_MAX || !shape.has_mostly_right_clocks(), "the wall time is {lead:?} ahead");
        ensure!(event.state_version == 1 + event.migrations, "the migrations do not match the state's version");
        let is_deployed = || (1..=shape.nodes).all(|host| installed(host) != Release::First);
        ensure!(event.state_version == 1 || is_deployed(), "the state has migrated before all hosts were upgraded");
        match event.action {
            Action::Added(id) => ensure!(self.added.insert(id), "the job was added twice"),
            Action::Taken(_) => self.takes += 1,
            Action::Finished(id) => ensure!(self.finished.insert(id), "the job has finished twice"),
            Action::Drawn(_) => {}
            Action::Set { field, ref keys, delay, sent_at } => {
                let earliest = (event.time.after(delay), sent_at + delay * 100 / shape.clock_percents.1);
                for key in keys.clone() {
                    ensure!(self.timers.insert((field, key), earliest).is_none(), "timer {key} is already pending");
                }
            }
            Action::Canceled { field, key, was_pending } => {
                ensure!(self.timers.remove(&(field, key)).is_some() == was_pending, "the result is wrong");
            }
            Action::Fired { field, key } => {
                let (time, virtual_time) = self.timers.remove(&(field, key)).context("the timer is not pending")?;
                ensure!(event.time >= time && os::now() >= virtual_time, "it is due at {time:?} and {virtual_time:?}");
                ensure!(event.caller.is_none(), "a timer has a caller");
            }
        }
        self.now = event.now;
        self.events.push(event.clone());
        Ok(())
    }
}

struct Audit {
    original: History,
    /// The hosts that run a restored cluster, and its history once it has an action of its own.
    restored: BTreeMap<Host, Option<History>>,
    /// The random numbers of all clusters.
    numbers: BTreeSet<u64>,
}

impl Audit {
    fn record(&mut self, position: usize, event: &Event) -> Result<()> {
        let history = match self.restored.get_mut(&os::host()) {
            None => &mut self.original,
            Some(Some(history)) => history,
            Some(empty) => empty.insert(self.original.restore(position)?),
        };
        if let Some(first) = history.events.get(position) {
            ensure!(first == event, "another replica has applied {first:?}");
            return Ok(());
        }
        ensure!(position == history.events(), "the replica has skipped an action");
        ensure!(event.random_numbers().iter().all(|it| self.numbers.insert(*it)), "a random number has repeated");
        match event.action {
            Action::Finished(_) => count("jobs finished"),
            Action::Fired { field: Field::Leases, .. } => count("job leases expired"),
            Action::Fired { .. } => count("job timers fired"),
            Action::Canceled { was_pending: true, .. } => count("job timers canceled"),
            _ => {}
        }
        history.push(event)
    }
}

/// Runs `work` without preemption, because a node that is killed must not hold the lock.
fn with_audit<T>(work: impl FnOnce(&mut Audit) -> T) -> T {
    os::without_preemption(|| work(&mut AUDIT.lock()))
}

/// Starts the audit. The caller's clock must be right.
pub(crate) fn start(shape: &Shape) {
    WORLD.get_or_init(|| (shape.clone(), SystemTime::now() - os::now()));
}

/// Checks a replica's action, which follows `position` others.
pub(super) fn record(position: usize, event: Event) {
    if let Err(error) = with_audit(|audit| audit.record(position, &event)) {
        violation(format_args!("Jobs: {error}: {event:?}"));
    }
}

/// Gives a host's further actions a history of their own.
pub(super) fn note_restore(host: Host) {
    with_audit(|audit| audit.restored.insert(host, None));
}

/// Reads the original cluster's history.
pub(crate) fn read<T>(read: impl FnOnce(&History) -> T) -> T {
    with_audit(|audit| read(&audit.original))
}
