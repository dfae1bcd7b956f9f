//! The worker's half of a rebuild (C31): it notices damage or the permission to give up the state (C35), fences off
//! all work on that state, and replaces it.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use coracle_core::{Index, SnapshotMeta};
use coracle_storage::{Health, Rebuild, SnapshotStore, StateMachine, StorageError};
use parking_lot::Mutex;

use crate::{
    Completion, Reset, ResetOutcome, Work,
    state_worker::{VerifyingReader, has_room_for},
};

/// A state machine's health, shared between its worker and the replica.
///
/// Get it from [`StateWorker::health`](crate::StateWorker::health) and pass it to
/// [`Replica::set_state_health`](crate::Replica::set_state_health).
#[derive(Clone, Debug, Default)]
pub struct StateHealth(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Mirrors `cause`, so that the check before each effect takes no lock.
    is_fenced: AtomicBool,
    /// The first reason to replace the current state.
    cause: Mutex<Option<Cause>>,
}

/// The reason to replace a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The state is damaged, as described.
    Damage(String),
    /// The state is intact, but the cluster has permitted giving it up to make room (C35).
    NoRoom,
}

impl Cause {
    pub(crate) fn describe(self) -> String {
        match self {
            Cause::Damage(what) => what,
            Cause::NoRoom => "the state leaves no room for the leader's snapshot".to_owned(),
        }
    }
}

impl StateHealth {
    /// Returns whether the state machine has reported recoverable damage, or has given up its state, and has not been
    /// reset since.
    pub fn is_fenced(&self) -> bool {
        self.0.is_fenced.load(Ordering::Acquire)
    }

    pub(crate) fn cause(&self) -> Option<Cause> {
        self.0.cause.lock().clone()
    }

    /// Records the damage if the completion reports any.
    fn note(&self, completion: &Completion) {
        if let Completion::Failed { what, is_damage: true, .. } = completion {
            self.fence(Cause::Damage(what.clone()));
        }
    }

    /// Refuses all work on the state until it is reset.
    fn fence(&self, cause: Cause) {
        let mut first = self.0.cause.lock();
        first.get_or_insert(cause);
        self.0.is_fenced.store(true, Ordering::Release);
    }

    fn describe(&self) -> String {
        self.cause().map(Cause::describe).unwrap_or_default()
    }

    /// Returns the completion for work that is refused because the state is about to be replaced.
    fn refusal(&self) -> Option<Completion> {
        let refuse = || Completion::Failed { what: self.describe(), is_log: false, is_damage: true };
        self.is_fenced().then(refuse)
    }
}

/// Held by a background job, so that it ends at the first damage and the state is not replaced under it.
#[derive(Debug)]
pub(crate) struct JobGuard(Arc<StateHealth>);

impl JobGuard {
    /// Runs a step of the job, unless the state is damaged. In particular, a snapshot is never completed after that.
    pub(crate) fn step(&self, step: impl FnOnce() -> Option<Completion>) -> Option<Completion> {
        self.0.refusal().or_else(step).inspect(|completion| self.0.note(completion))
    }
}

/// Stands between the replica and a state machine that supports rebuilds.
#[derive(Debug)]
pub(crate) struct StateGuard {
    /// Each background job holds another reference.
    health: Arc<StateHealth>,
    is_supported: bool,
    /// Highest index at which the state was complete, and so visible to clients.
    served: Index,
}

impl StateGuard {
    pub(crate) fn new(machine: &mut dyn StateMachine) -> StateGuard {
        let is_supported = machine.rebuild() != Rebuild::Unsupported;
        StateGuard { health: Arc::default(), is_supported, served: machine.applied().applied }
    }

    pub(crate) fn health(&self) -> Option<&StateHealth> {
        self.is_supported.then_some(&*self.health)
    }

    /// Returns the completion for all work but a reset, while the state is damaged or given up.
    pub(crate) fn refusal(&self) -> Option<Completion> {
        self.health.refusal()
    }

    /// Polls for damage and for the permission to give up the state, and lets it do its housekeeping.
    pub(crate) fn check(&self, machine: &mut dyn StateMachine) -> Result<Health, StorageError> {
        let health = machine.maintain()?;
        if health == Health::MayDiscard {
            self.health.fence(Cause::NoRoom);
        }
        Ok(health)
    }

    /// Looks for damage in the result of an effect.
    pub(crate) fn watch(&mut self, work: &mut Work) {
        match work {
            _ if !self.is_supported => {}
            Work::Done(Completion::Applied { applied, .. } | Completion::SnapshotInstalled { applied }) => {
                self.served = self.served.max(applied.applied);
            }
            Work::Done(completion) => self.health.note(completion),
            Work::Snapshot(job) => job.set_guard(JobGuard(self.health.clone())),
        }
    }

    /// Looks for damage in a completion.
    pub(crate) fn note(&self, completion: &Completion) {
        if self.is_supported {
            self.health.note(completion);
        }
    }

    /// Returns the guard for a background job, or `None` if the state machine does not support rebuilds.
    pub(crate) fn job(&self) -> Option<JobGuard> {
        self.is_supported.then(|| JobGuard(self.health.clone()))
    }

    /// Replaces the state, unless a background job still uses it.
    pub(crate) fn reset(
        &self,
        reset: &Reset,
        machine: &mut dyn StateMachine,
        snapshots: &dyn SnapshotStore,
    ) -> ResetOutcome {
        if Arc::strong_count(&self.health) > 1 {
            return ResetOutcome::Busy;
        }
        let refused = |error| ResetOutcome::Refused(format!("cannot replace the state: {error}"));
        let outcome = self.replace(reset, machine, snapshots).unwrap_or_else(refused);
        if matches!(outcome, ResetOutcome::Done { .. }) {
            let mut cause = self.health.0.cause.lock();
            *cause = None;
            self.health.0.is_fenced.store(false, Ordering::Release);
        }
        outcome
    }

    fn replace(
        &self,
        reset: &Reset,
        machine: &mut dyn StateMachine,
        snapshots: &dyn SnapshotStore,
    ) -> Result<ResetOutcome, StorageError> {
        let has_whole_log = *reset.continuable.start() == Index::ZERO;
        let rebuild = machine.rebuild();
        let is_given_up =
            self.health.cause() == Some(Cause::NoRoom) && machine.streamed().is_some_and(|it| it.begin_discard());
        let has_diverged = rebuild == Rebuild::WithoutOwnSnapshots && (reset.has_peers || has_whole_log);
        if has_diverged || is_given_up {
            // This comes first: after a crash, an empty state would be restored from them. They are not set aside like
            // damaged ones, because a salvage would trust their checksums.
            snapshots.keep_only(0)?;
        }
        let (&first, &last) = (reset.continuable.start(), reset.continuable.end());
        let last = if let Rebuild::WithEarlierSnapshots { wrong_since } = rebuild {
            last.min(wrong_since.prev())
        } else {
            last
        };
        let snapshot = verified_snapshot(snapshots, &(first..=last))?;
        if snapshot.is_none() && !has_whole_log && !reset.has_peers {
            let why =
                "the log is compacted, no stored snapshot covers the missing entries, and there is no other voter";
            return Ok(ResetOutcome::Refused(why.to_owned()));
        }
        machine.set_aside(&self.health.describe(), self.served)?;
        let snapshot = snapshot.filter(|meta| !reset.has_peers || has_room_for(machine, meta));
        if let Some(meta) = &snapshot {
            VerifyingReader::install(snapshots, meta, machine)?;
        }
        Ok(ResetOutcome::Done { applied: machine.applied(), snapshot, required: self.served })
    }
}

/// Returns the newest undamaged snapshot if the log continues it. Discards damaged ones.
fn verified_snapshot(
    snapshots: &dyn SnapshotStore,
    continuable: &RangeInclusive<Index>,
) -> Result<Option<SnapshotMeta>, StorageError> {
    while let Some(meta) = snapshots.latest()?.filter(|meta| continuable.contains(&meta.last_included_index)) {
        match VerifyingReader::check(snapshots, &meta) {
            Ok(()) => return Ok(Some(meta)),
            Err(error) if error.is_damage() => snapshots.discard(meta.content)?,
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}
