//! Time (C27), size and failure of the state machine, which its worker shares with the replica.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use coracle_core::LogTime;
use coracle_storage::{ExpiringKeys, StateMachine};

/// Value for no time. No group reaches it.
const NONE: u64 = u64::MAX;

/// A state machine's log time and next deadline, along with the group's current time. Clones share the same values.
///
/// Get it from [`StateWorker::time`](crate::StateWorker::time) and pass it to
/// [`Replica::set_state_time`](crate::Replica::set_state_time). The worker updates it before returning each completion.
#[derive(Clone, Debug)]
pub struct StateTime(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    time: AtomicU64,
    deadline: AtomicU64,
    size: AtomicU64,
    is_overdue: AtomicBool,
    application_failure: OnceLock<String>,
    /// Set by the replica, for queries.
    current: AtomicU64,
    expiring_keys: OnceLock<Keys>,
    reads_wall_time: AtomicBool,
}

struct Keys(Arc<dyn ExpiringKeys>);

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExpiringKeys")
    }
}

impl Default for StateTime {
    /// Returns the times of a state machine that does not use the time.
    fn default() -> StateTime {
        let [time, deadline, size, current] = [NONE; 4].map(AtomicU64::new);
        let is_overdue = AtomicBool::new(false);
        let application_failure = OnceLock::new();
        let expiring_keys = OnceLock::new();
        let reads_wall_time = AtomicBool::new(false);
        let shared =
            Shared { time, deadline, size, is_overdue, application_failure, current, expiring_keys, reads_wall_time };
        StateTime(Arc::new(shared))
    }
}

impl StateTime {
    pub(crate) fn of(machine: &mut dyn StateMachine) -> StateTime {
        let time = StateTime::default();
        if let Some(keys) = machine.timed().and_then(|timed| timed.expiring_keys()) {
            time.0.expiring_keys.get_or_init(|| Keys(keys));
        }
        time.0.reads_wall_time.store(machine.kind().is_typed(), Ordering::Relaxed);
        time.update(machine);
        time
    }

    /// Takes the values from the state machine. The completion that follows makes them visible to the replica, so their
    /// order does not matter.
    pub(crate) fn update(&self, machine: &mut dyn StateMachine) {
        let Some(roles) = machine.roles() else { return };
        self.0.size.store(roles.size_hint().unwrap_or(NONE), Ordering::Relaxed);
        let Some(timed) = roles.timed() else { return };
        self.0.time.store(timed.log_time().as_millis(), Ordering::Relaxed);
        self.0.deadline.store(timed.next_deadline().map_or(NONE, LogTime::as_millis), Ordering::Relaxed);
        self.0.is_overdue.store(timed.is_overdue(), Ordering::Relaxed);
    }

    /// Returns the time of the last applied time entry, or `None` if the state machine does not use the time.
    pub(crate) fn time(&self) -> Option<LogTime> {
        read(&self.0.time)
    }

    /// Returns the time at which the state changes by itself.
    pub(crate) fn deadline(&self) -> Option<LogTime> {
        read(&self.0.deadline)
    }

    /// Returns whether the state machine offers [`ExpiringKeys`].
    pub(crate) fn has_expiring_keys(&self) -> bool {
        self.0.expiring_keys.get().is_some()
    }

    /// Returns whether any command may read the wall time, as a typed state machine's do.
    pub(crate) fn reads_wall_time(&self) -> bool {
        self.0.reads_wall_time.load(Ordering::Relaxed)
    }

    /// Returns [`ExpiringKeys::is_awaited`].
    pub(crate) fn is_awaited(&self) -> bool {
        self.0.expiring_keys.get().is_some_and(|keys| keys.0.is_awaited())
    }

    /// Returns the value of [`MachineRoles::size_hint`](coracle_storage::MachineRoles::size_hint).
    pub(crate) fn size(&self) -> Option<u64> {
        Some(self.0.size.load(Ordering::Relaxed)).filter(|size| *size != NONE)
    }

    /// Returns [`Timed::is_overdue`](coracle_storage::Timed::is_overdue).
    pub(crate) fn is_overdue(&self) -> bool {
        self.0.is_overdue.load(Ordering::Relaxed)
    }

    /// Returns whether the state machine has failed because of
    /// [the application](coracle_storage::StorageError::Application).
    pub fn has_application_failed(&self) -> bool {
        self.application_failure().is_some()
    }

    /// Returns the message of that failure.
    pub fn application_failure(&self) -> Option<&str> {
        self.0.application_failure.get().map(String::as_str)
    }

    pub(crate) fn note_application_failure(&self, what: &str) {
        self.0.application_failure.get_or_init(|| what.to_owned());
    }

    pub(crate) fn set_current(&self, time: Option<LogTime>) {
        self.0.current.store(time.map_or(NONE, LogTime::as_millis), Ordering::Relaxed);
    }

    /// Passes the group's current time to the state machine.
    pub(crate) fn supply_current(&self, machine: &mut dyn StateMachine) {
        if let Some(timed) = machine.timed() {
            timed.set_current_time(read(&self.0.current));
        }
    }
}

fn read(millis: &AtomicU64) -> Option<LogTime> {
    let millis = millis.load(Ordering::Relaxed);
    (millis != NONE).then(|| LogTime::from_millis(millis))
}
