//! Rebuilding a state that is damaged (C31), or was given up to make room (C35), while the replica keeps running. The
//! worker's half is in `state_health.rs`.
//!
//! The replica stops serving, has the worker set the state aside, and then catches up like a node that has lost its
//! state: from its own snapshot and log, or from the leader's snapshot.

use std::time::Duration;

use coracle_core::{Body, Event, Fatal, Index, RejectReason, Time};
use coracle_storage::Applied;

use super::{Replica, apply::Applying};
use crate::{
    Completion, Effect, RequestError, Reset, ResetOutcome, StateEffect, StateHealth, internal::probes,
    state_health::Cause,
};

/// Maximum number of rebuilds in a row. Damage that returns this often points to a failing disk, or to a cause that a
/// rebuild reproduces.
const ATTEMPTS_MAX: u32 = 3;
/// Time without damage after which earlier rebuilds no longer count.
const FORGET_AFTER: Duration = Duration::from_secs(3600);
/// Number of maximum election timeouts to wait for a snapshot while there is no healthy leader.
const PATIENCE_TIMEOUTS: u32 = 60;
/// Number of maximum election timeouts after which a leader counts as healthy. A caretaker steps down sooner.
const HEALTHY_TIMEOUTS: u32 = 8;

/// State of the rebuilds.
#[derive(Debug, Default)]
pub(super) struct Rebuilding {
    /// `None` if the state machine or the driver does not support rebuilds.
    health: Option<StateHealth>,
    phase: Phase,
    /// Description of the latest damage.
    damage: String,
    /// Number of rebuilds in a row.
    attempts: u32,
    /// Whether the state was given up to make room (C35), which is no fault of this node.
    is_given_up: bool,
    /// End of the last rebuild.
    finished_at: Time,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Healthy,
    /// The state is abandoned. The reset starts at this time, once no received chunk is being stored.
    Draining { reset_at: Time },
    /// The worker is replacing the state.
    Resetting,
    /// The new state has not reached `required` yet.
    CatchingUp { required: Index, fail_at: Time },
}

impl Rebuilding {
    /// Ends a rebuild that cannot finish, because the new state has suspended the replica.
    pub(super) fn cancel(&mut self) {
        self.phase = Phase::Healthy;
    }
}

impl Replica {
    /// Lets the replica rebuild a damaged state instead of stopping. `health` comes from
    /// [`StateWorker::health`](crate::StateWorker::health).
    ///
    /// The driver must then keep passing effects to the worker after a failure for which [`StateHealth::is_fenced`]
    /// returns `true`. It must drop a [`SnapshotJob`](crate::SnapshotJob) only after delivering the job's completion.
    pub fn set_state_health(&mut self, health: Option<StateHealth>) {
        self.rebuilding.health = health;
    }

    /// Polls the state machine for damage that it found in the background. Call this every second or so.
    pub fn check_state(&mut self) {
        let is_active = !self.is_stopped && self.raft.withdrawal().is_none();
        if self.rebuilding.health.is_some() && is_active && !self.is_state_abandoned() {
            self.effects.late.push_back(Effect::State(StateEffect::Check));
        }
    }

    /// Returns a description of the damage while the state is being rebuilt.
    pub fn state_damage(&self) -> Option<&str> {
        (self.is_rebuilding() && !self.rebuilding.is_given_up).then_some(&self.rebuilding.damage)
    }

    pub(super) fn is_rebuilding(&self) -> bool {
        self.rebuilding.phase != Phase::Healthy
    }

    fn is_state_abandoned(&self) -> bool {
        matches!(self.rebuilding.phase, Phase::Draining { .. } | Phase::Resetting) || self.suspension.is_some()
    }

    /// Returns the rejection for queries during a rebuild, which makes clients retry on another node.
    pub fn redirection(&self) -> RejectReason {
        RejectReason::NotLeader { leader: self.raft.leader().filter(|_| !self.raft.is_leader()) }
    }

    /// Returns whether this failure starts a rebuild, or belongs to the one in progress. Any other failure stops the
    /// replica.
    pub fn survives(&self, completion: &Completion) -> bool {
        matches!(completion, Completion::Failed { is_log: false, is_damage: true, .. })
            && (self.is_state_abandoned() || self.rebuilding.health.as_ref().is_some_and(StateHealth::is_fenced))
    }

    /// Returns whether a completion belongs to a state that was abandoned in the meantime.
    pub(super) fn is_from_abandoned_state(&self, completion: &Completion) -> bool {
        let is_state_work = matches!(
            completion,
            Completion::Applied { .. }
                | Completion::Flushed { .. }
                | Completion::SnapshotTaken { .. }
                | Completion::SnapshotNotTaken { .. }
                | Completion::SnapshotRefused { .. }
                | Completion::SnapshotInstalled { .. }
        );
        is_state_work && self.is_state_abandoned()
    }

    /// Stops using the state, and ends everything that depends on it.
    pub(super) fn abandon_state(&mut self) {
        if self.is_state_abandoned() {
            return;
        }
        let cause = self.rebuilding.health.as_ref().and_then(StateHealth::cause);
        let rebuilding = &mut self.rebuilding;
        if rebuilding.phase == Phase::Healthy && self.now.since(rebuilding.finished_at) >= FORGET_AFTER {
            rebuilding.attempts = 0;
        }
        rebuilding.is_given_up = cause == Some(Cause::NoRoom);
        rebuilding.attempts += u32::from(!rebuilding.is_given_up);
        rebuilding.phase = Phase::Draining { reset_at: self.now };
        rebuilding.damage = cause.map(Cause::describe).unwrap_or_default();
        self.raft.abandon_state(self.now);
        self.applying = Applying::new(Applied::default());
        self.end_state_work();
        self.reject_reads(&RequestError::Rejected(self.redirection()));
        self.fail_snapshot_requests(&RequestError::Rejected(RejectReason::Busy));
        if self.rebuilding.attempts > ATTEMPTS_MAX {
            return self.fail_rebuild(&format!(
                "it was already rebuilt {ATTEMPTS_MAX} times in a row; check the disk and memory, then replace this node"
            ));
        }
        let event = if self.rebuilding.is_given_up { Event::StateGivenUp } else { Event::StateDamaged };
        self.effects.late.push_back(Effect::Event(event));
    }

    /// Drops the work that is queued for the state, and stops sending its snapshots.
    pub(super) fn end_state_work(&mut self) {
        self.core_idle = None;
        self.effects.late.retain(|effect| match effect {
            Effect::State(_) => false,
            Effect::Send(message) => !matches!(message.body, Body::InstallSnapshot(_)),
            _ => true,
        });
        self.receiving.abort_install();
        self.compaction.restart(None);
        for peer in self.raft.status().peers {
            self.fail_transfer(peer.id);
        }
        self.stop_sending();
    }

    /// Takes the next step of the rebuild in progress.
    pub(super) fn advance_rebuild(&mut self) {
        if !self.is_rebuilding() && self.suspension.is_none() {
            return;
        }
        // Replies to committed commands would have to wait for the whole rebuild.
        self.skip_committed(Index::MAX);
        match self.rebuilding.phase {
            // The reset may discard stored snapshots, so none must be about to complete.
            Phase::Draining { reset_at } if reset_at <= self.now && !self.receiving.is_storing() => {
                let continuable = self.raft.base_index()..=self.raft.applicable_index();
                let reset = StateEffect::Reset(Reset { continuable, has_peers: self.has_other_voters() });
                self.effects.late.push_back(Effect::State(reset));
                self.rebuilding.phase = Phase::Resetting;
            }
            Phase::CatchingUp { required, .. } => {
                let index = self.applying.applied.applied;
                if index >= required.max(self.raft.base_index()) {
                    (self.rebuilding.phase, self.rebuilding.finished_at) = (Phase::Healthy, self.now);
                    probes::STATE_REBUILT.reach();
                    self.effects.late.push_back(Effect::Event(Event::StateRebuilt { index }));
                }
            }
            _ => {}
        }
    }

    pub(super) fn on_reset(&mut self, outcome: ResetOutcome) {
        if self.rebuilding.phase != Phase::Resetting {
            return;
        }
        match outcome {
            ResetOutcome::Done { applied, snapshot, required } => {
                self.raft.resume_state(self.now, applied.applied, required);
                self.applying = Applying::new(applied);
                self.compaction.restart(snapshot);
                self.note_applied(applied);
                self.rebuilding.phase = Phase::CatchingUp { required, fail_at: self.patience() };
            }
            ResetOutcome::Refused(why) => {
                let next_step = if self.has_other_voters() {
                    "remove this node from the cluster and rejoin it with empty storage"
                } else {
                    "restore a backup"
                };
                self.fail_rebuild(&format!("{why}; if that cannot be fixed, {next_step}"));
            }
            ResetOutcome::Busy => {
                let reset_at = self.now.plus(self.options.raft.heartbeat_interval);
                self.rebuilding.phase = Phase::Draining { reset_at };
            }
        }
    }

    /// Stops the replica if it has waited too long for a snapshot that no peer can provide.
    pub(super) fn check_rebuild(&mut self) {
        let Phase::CatchingUp { required, fail_at } = self.rebuilding.phase else { return };
        let healthy_after = self.options.raft.election_timeout_max.saturating_mul(HEALTHY_TIMEOUTS);
        let is_following = self.raft.leader().is_some() && !self.raft.is_leader();
        let has_healthy_leader = is_following && self.now.since(self.times.leader_changed_at) >= healthy_after;
        let is_progressing = self.receiving.is_storing()
            || self.receiving.is_installing()
            || self.submitted_index() >= self.raft.base_index();
        if has_healthy_leader || is_progressing || self.rebuilding.is_given_up {
            self.rebuilding.phase = Phase::CatchingUp { required, fail_at: self.patience() };
        } else if self.now >= fail_at {
            self.fail_rebuild(
                "it was set aside, but no healthy peer has sent a snapshot; start the other members and then this node, or restore a backup",
            );
        }
    }

    /// Returns when [`advance_rebuild`](Replica::advance_rebuild) or [`check_rebuild`](Replica::check_rebuild) has work
    /// without another input.
    pub(super) fn rebuild_deadline(&self) -> Option<Time> {
        match self.rebuilding.phase {
            Phase::Draining { reset_at } if !self.receiving.is_storing() => Some(reset_at),
            Phase::CatchingUp { fail_at, .. } => Some(fail_at),
            _ => None,
        }
    }

    fn patience(&self) -> Time {
        self.now.plus(self.options.raft.election_timeout_max.saturating_mul(PATIENCE_TIMEOUTS))
    }

    pub(super) fn has_other_voters(&self) -> bool {
        self.raft.membership_at(Index::MAX).1.voters().any(|voter| voter != self.options.raft.id)
    }

    fn fail_rebuild(&mut self, why: &str) {
        let reason = Fatal::StateDamaged;
        self.stop(Some(reason), format!("{reason} ({}): {why}", self.rebuilding.damage));
    }
}
