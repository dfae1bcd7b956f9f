//! Caretaker leader: a node without the state for its log leads only to transfer leadership (C7, C19).
//!
//! A node whose state is behind the start of its log cannot serve requests, and so does not campaign. But its log may
//! be the only one that can win an election. Then no other node is elected either, and the snapshot that the node waits
//! for never comes. So after a while it campaigns nevertheless. As the leader, it brings the log of a node with a state
//! up to date, and transfers leadership to it. Meanwhile it rejects proposals and reads, and sends no snapshots.

use alloc::vec::Vec;

use super::{Raft, RoleState};
use crate::{Index, MemberRole, NodeId, Output, RejectReason, Time};

/// Number of maximum election timeouts without a leader before a node becomes a caretaker. This lets all nodes that can
/// serve go first. It is also the maximum duration of a caretaker's term.
pub(super) const ELECTION_TIMEOUTS: u32 = 4;

/// State of a caretaker leader.
#[derive(Clone, Debug, Default)]
pub(super) struct CaretakerLeader {
    /// Nodes that were asked to take over since all of them had been asked.
    pub(super) asked: Vec<NodeId>,
    /// Time at which the caretaker steps down.
    pub(super) deadline: Time,
}

impl Raft {
    /// Returns whether the state is behind the start of the log, or is being rebuilt.
    pub(super) fn is_state_behind(&self) -> bool {
        self.applying.applied < self.log.base().index.max(self.applying.required)
    }

    /// Returns whether this node is a caretaker leader: it has no usable state, and leads only to hand leadership over.
    pub fn is_standing_in(&self) -> bool {
        self.is_leader() && self.is_state_behind()
    }

    /// Returns whether there was no leader for so long that this node has to lead as a caretaker.
    pub(super) fn should_be_caretaker(&self) -> bool {
        let timeout = self.config.election_timeout_max.saturating_mul(ELECTION_TIMEOUTS);
        self.is_state_behind()
            && self.may_campaign_without_state()
            && !self.quorum.is_only_voter(self.config.id)
            && self.now.since(self.following.last_contact) >= timeout
    }

    /// Resets the state after an election.
    pub(super) fn begin_caretaking(&mut self) {
        self.caretaker.asked.clear();
        self.caretaker.deadline = self.now.plus(self.config.election_timeout_max.saturating_mul(ELECTION_TIMEOUTS));
    }

    /// Asks one voter after the other to take over, and steps down if none does in time.
    pub(super) fn advance_caretaker(&mut self) {
        if !self.is_standing_in() {
            return;
        }
        self.refuse_snapshots();
        if self.is_transferring() {
            return;
        }
        if self.now >= self.caretaker.deadline {
            return self.step_down(RejectReason::NotLeader { leader: None });
        }
        if self.successor().is_none() {
            self.caretaker.asked.clear();
        }
        if let Some(to) = self.successor() {
            self.caretaker.asked.push(to);
            self.on_transfer(Some(to));
        }
    }

    /// Drops requests for snapshots. The leader probes these peers again until another one can send a snapshot.
    fn refuse_snapshots(&mut self) {
        let mut refused = Vec::new();
        self.outputs.results.retain(|output| match output {
            Output::SendSnapshot { peer } => {
                refused.push(*peer);
                false
            }
            _ => true,
        });
        for peer in refused {
            self.on_snapshot_send_failed(peer);
        }
    }

    /// Returns the node with the most complete log among those that respond and were not asked yet.
    fn successor(&self) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let membership = self.log.membership().1;
        let candidates = leader.peers.iter().filter(|peer| {
            let is_voter = membership.node(peer.id).is_some_and(|node| node.role == MemberRole::Voter);
            let has_log = peer.match_index >= self.log.base().index && peer.match_index > Index::ZERO;
            let is_active = self.now.since(peer.last_contact) < self.config.election_timeout_min;
            is_voter && has_log && !peer.is_installing() && is_active
        });
        let not_asked = candidates.filter(|peer| !self.caretaker.asked.contains(&peer.id));
        not_asked.max_by_key(|peer| peer.match_index).map(|peer| peer.id)
    }
}
