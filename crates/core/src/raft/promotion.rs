//! Progress of new voters, and reasons to abort a change of voters (C16; thesis §4.2.1).

use alloc::vec::Vec;
use core::time::Duration;

use super::{Raft, RoleState, replication::Peer};
use crate::{CallOff, Config, Index, Membership, NodeId, Time};

/// Maximum number of rounds in which a learner has to catch up (thesis §4.2.1).
pub(super) const ROUNDS_MAX: u32 = 10;

/// Progress of a pending change of voters.
#[derive(Clone, Debug, Default)]
pub(super) struct Promotion {
    /// Learners that will become voters.
    pub(super) learners: Vec<Learner>,
    /// Time since which all learners have caught up, but the new voters have no majority.
    pub(super) blocked_since: Option<Time>,
    /// Heartbeat round that began at that time. A recent contact does not show that a voter is still up, but a
    /// response to this round does.
    pub(super) round: Option<u64>,
}

/// Progress of a learner. In each round, it replicates the entries that the log had when the round began.
#[derive(Clone, Debug)]
pub(super) struct Learner {
    pub(super) id: NodeId,
    /// Time since which this leader waits for the learner. Earlier times without a response do not count.
    pub(super) awaited_since: Time,
    /// Time of the last progress.
    pub(super) progressed_at: Time,
    pub(super) match_index: Index,
    /// Last snapshot that was sent to the learner: the last index that it covers, and the number of bytes that arrived.
    pub(super) snapshot: Option<(Index, u64)>,
    /// Last index that has to be replicated in this round.
    pub(super) round_target: Index,
    pub(super) round_began: Time,
    /// Whether the last round was shorter than an election timeout, or than a few commits in a slow group.
    pub(super) is_near: bool,
    /// Number of slow rounds and of restarted snapshot transfers since the last short round.
    pub(super) slow_rounds: u32,
}

/// Next step of a membership change.
pub(super) enum ChangeStep {
    Wait,
    EnterJoint,
    Abort(CallOff),
}

impl Promotion {
    /// Discards the evidence that the new voters have a majority, and the time spent waiting for it.
    pub(super) fn restart_majority_check(&mut self) {
        self.blocked_since = None;
        self.round = None;
    }

    /// Records that a learner has all bytes of a snapshot before `offset`.
    pub(super) fn on_received(&mut self, id: NodeId, offset: u64, now: Time) {
        if let Some(learner) = self.learners.iter_mut().find(|learner| learner.id == id)
            && let Some((_, received)) = &mut learner.snapshot
            && *received < offset
        {
            *received = offset;
            learner.progressed_at = now;
        }
    }
}

impl Learner {
    fn new(id: NodeId, round_target: Index, now: Time) -> Learner {
        Learner {
            id,
            awaited_since: now,
            progressed_at: now,
            match_index: Index::ZERO,
            snapshot: None,
            round_target,
            round_began: now,
            is_near: false,
            slow_rounds: 0,
        }
    }

    /// Updates the progress from the leader's state of the peer.
    fn observe(&mut self, peer: &Peer, last_index: Index, round_max: Duration, now: Time) {
        if peer.match_index > self.match_index {
            self.match_index = peer.match_index;
            self.progressed_at = now;
        }
        if let Some(covers) = peer.installing_index()
            && self.snapshot.is_none_or(|(known, _)| known != covers)
        {
            self.slow_rounds += u32::from(self.snapshot.is_some());
            self.snapshot = Some((covers, 0));
            self.progressed_at = now;
        }
        if self.match_index >= self.round_target {
            self.is_near = now.since(self.round_began) < round_max;
            self.slow_rounds = if self.is_near { 0 } else { self.slow_rounds + 1 };
            (self.round_target, self.round_began, self.progressed_at) = (last_index, now, now);
        }
    }

    /// Returns whether the learner lags by less than a short round.
    fn is_ready(&self, round_max: Duration, now: Time) -> bool {
        self.is_near && now.since(self.round_began) < round_max
    }

    /// Returns the reason to stop waiting for the learner, if any.
    fn abort_reason(&self, peer: &Peer, config: &Config, now: Time) -> Option<CallOff> {
        let node = self.id;
        let timeout = config.promotion_timeout;
        // The learner waits for a snapshot that this leader is still creating.
        let is_snapshot_late = peer.is_installing() && peer.installing_index().is_none();
        let idle_max = if is_snapshot_late { timeout.saturating_mul(ROUNDS_MAX) } else { timeout };
        if now.since(peer.last_contact.max(self.awaited_since)) >= timeout {
            Some(CallOff::Silent { node })
        } else if now.since(self.progressed_at) >= idle_max {
            Some(CallOff::Stalled { node })
        } else {
            (self.slow_rounds >= ROUNDS_MAX).then_some(CallOff::TooSlow { node })
        }
    }
}

impl Raft {
    /// Returns the next step of a change. Joint consensus begins when all learners have caught up, and a majority of
    /// the new voters is up to date and has answered a heartbeat round that began after that. The change is aborted if
    /// a learner does not respond, makes no progress or needs too many rounds, or if the new voters have no majority
    /// for too long.
    pub(super) fn next_change_step(&mut self, joint: &Membership) -> ChangeStep {
        let now = self.now;
        let last_index = self.log.last_index();
        let config = &self.config;
        let round_max = self.stretch(config.election_timeout_min);
        let RoleState::Leader(leader) = &mut self.role else { return ChangeStep::Wait };
        let promotion = leader.promotion.get_or_insert_default();
        let is_new = |id: &NodeId| !joint.outgoing.contains(id);
        promotion.learners.retain(|learner| joint.voters().any(|id| id == learner.id));
        for id in joint.voters().filter(is_new) {
            if promotion.learners.iter().all(|learner| learner.id != id) {
                promotion.learners.push(Learner::new(id, last_index, now));
            }
        }
        for learner in &mut promotion.learners {
            let Some(peer) = leader.peers.iter().find(|peer| peer.id == learner.id) else { continue };
            learner.observe(peer, last_index, round_max, now);
            if let Some(reason) = learner.abort_reason(peer, config, now) {
                return ChangeStep::Abort(reason);
            }
        }
        if promotion.learners.iter().any(|learner| !learner.is_near) {
            promotion.restart_majority_check();
        }
        if !promotion.learners.iter().all(|learner| learner.is_ready(round_max, now)) {
            return ChangeStep::Wait;
        }
        let blocked_since = *promotion.blocked_since.get_or_insert(now);
        let is_overdue = now.since(blocked_since) >= config.promotion_timeout;
        let round = *promotion.round.get_or_insert(leader.round + 1);
        if round > leader.round {
            self.send_round(&[]);
        }
        if self.has_active_majority(joint, round) {
            ChangeStep::EnterJoint
        } else if is_overdue {
            ChangeStep::Abort(CallOff::NoMajority)
        } else {
            ChangeStep::Wait
        }
    }

    /// Returns whether a majority of the new voters has answered `round`, still responds and is up to date.
    fn has_active_majority(&self, joint: &Membership, round: u64) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let is_up_to_date = |id| match leader.peer_ref(id) {
            Some(peer) => {
                let is_recent = self.now.since(peer.last_contact) < self.config.election_timeout_min;
                let is_active = is_recent && peer.echoed_round >= round;
                is_active && peer.match_index >= leader.commit_at_heartbeat && peer.match_index > Index::ZERO
            }
            None => id == self.config.id,
        };
        2 * joint.voters().filter(|id| is_up_to_date(*id)).count() > joint.voters().count()
    }

    /// Records how much of a snapshot a peer has.
    pub(super) fn record_snapshot_progress(&mut self, from: NodeId, offset: u64) {
        let now = self.now;
        if let RoleState::Leader(leader) = &mut self.role
            && let Some(promotion) = &mut leader.promotion
        {
            promotion.on_received(from, offset, now);
        }
    }
}
