//! Leases: reads that a leader answers without a message to its peers (C13; thesis §6.4.1).
//!
//! With each response to a heartbeat round, a voter promises not to help elect another leader for a while. This is its
//! vote hold. For the leader it begins when the round was sent, and is shorter by the maximum clock drift. While a
//! majority of each half holds its votes, there is no other leader.

use alloc::collections::VecDeque;
use core::time::Duration;

use super::{Raft, RoleState, rules};
use crate::{NodeId, Time};

/// Maximum number of rounds that are remembered for each heartbeat interval.
const ROUNDS_PER_INTERVAL: u32 = 8;

/// Last vote hold of this node.
#[derive(Clone, Debug)]
pub(super) struct VoteHold {
    /// End of the vote hold.
    pub(super) until: Time,
    /// Leader that got it; `None` after a restart, which forgets it.
    pub(super) leader: Option<NodeId>,
}

impl VoteHold {
    /// Returns the longest vote hold that a node may have given before its restart.
    pub(super) fn after_start(until: Time) -> VoteHold {
        VoteHold { until, leader: None }
    }
}

/// Leader's part of a lease. The vote holds are with the peers.
#[derive(Clone, Debug, Default)]
pub(super) struct Lease {
    /// Numbers and start times of recent rounds, in order. Some rounds are left out.
    pub(super) rounds: VecDeque<(u64, Time)>,
    /// Whether leadership was transferred in this term. The target may still campaign, so there is no lease until the
    /// term ends (C14).
    pub(super) is_void: bool,
}

impl Lease {
    /// Ends the lease for the rest of the term.
    pub(super) fn make_void(&mut self) {
        self.is_void = true;
    }

    /// Records the start of a round. Rounds that follow each other closely share a record, and expired ones are
    /// dropped.
    pub(super) fn record(&mut self, round: u64, now: Time, interval: Duration, lease: Duration) {
        while self.rounds.front().is_some_and(|(_, sent_at)| now.since(*sent_at) > lease) {
            self.rounds.pop_front();
        }
        let gap = interval / ROUNDS_PER_INTERVAL;
        if self.rounds.back().is_none_or(|(_, sent_at)| now.since(*sent_at) >= gap) {
            self.rounds.push_back((round, now));
        }
    }

    /// Returns the start of `round`, or an earlier time.
    fn sent_at(&self, round: u64) -> Option<Time> {
        self.rounds.iter().rev().find(|(recorded, _)| *recorded <= round).map(|(_, sent_at)| *sent_at)
    }
}

impl Raft {
    /// Holds this node's vote for `leader`. Returns the duration in nanoseconds, which is 0 if leases are off.
    pub(super) fn hold_vote(&mut self, leader: NodeId) -> u64 {
        let lease = self.config.lease_duration;
        if lease.is_zero() {
            return 0;
        }
        self.vote_hold = VoteHold { until: self.vote_hold.until.max(self.now.plus(lease)), leader: Some(leader) };
        Time::ZERO.plus(lease).0
    }

    /// Records the vote hold of a peer, which came with its response to `round`.
    pub(super) fn record_vote_hold(&mut self, from: NodeId, round: u64, promise: u64) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(sent_at) = leader.lease.sent_at(round) else { return };
        // Limits the duration, so that an invalid one can neither overflow nor cause an endless lease.
        let duration = Duration::from_nanos(promise).min(self.config.election_timeout_max);
        let until = rules::vote_hold_end(&self.config, self.now, sent_at, duration);
        if let Some(peer) = leader.peer(from) {
            peer.vote_held_until = peer.vote_held_until.max(until);
        }
    }

    /// Returns whether a majority of each half holds its votes, and this leader knows all committed entries.
    pub(super) fn has_lease(&self) -> bool {
        self.has_lease_at(self.now)
    }

    /// Returns whether this leader holds a lease at `now`. Used by the simulator's checkers.
    pub fn has_lease_at(&self, now: Time) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let is_possible = !self.config.lease_duration.is_zero() && !self.is_lease_given_up(leader);
        let until = || {
            self.quorum.reached(|id| match leader.peer_ref(id) {
                Some(peer) => peer.vote_held_until,
                None if id == self.config.id => Time(u64::MAX),
                None => Time::ZERO,
            })
        };
        is_possible && self.commit_index >= leader.term_start && now < until()
    }
}
