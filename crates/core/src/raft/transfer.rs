//! Leadership transfer (C14; thesis §3.10), and nodes that prefer other leaders (C15).

use alloc::vec::Vec;
use core::time::Duration;

use super::{Raft, RoleState, priority::Backoff};
use crate::{Body, Event, Index, MemberRole, NodeId, RejectReason, Time};

/// Leadership transfer in progress.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    /// Time at which the target has to lead.
    pub(super) deadline: Time,
    /// Whether the target was asked to campaign.
    pub(super) is_sent: bool,
    /// Earlier targets, which did not take over. `None` if the transfer is to a requested node, and so to no other.
    pub(super) passed_over: Option<Vec<NodeId>>,
}

impl Raft {
    /// Returns whether a leadership transfer is in progress. Proposals are rejected meanwhile.
    pub fn is_transferring(&self) -> bool {
        matches!(&self.role, RoleState::Leader(leader) if leader.transfer.is_some())
    }

    pub(super) fn on_transfer(&mut self, to: Option<NodeId>) {
        if to.is_none() && self.quorum.is_only_voter(self.config.id) {
            // There is no other voter, and nothing has failed.
            return;
        }
        if self.is_transferring() {
            // The transfer in progress ends by its own deadline.
            return;
        }
        if !self.is_leader() {
            return;
        }
        self.rouse();
        match self.transfer_target(to, &[]) {
            Some(target) => self.begin_transfer(target, to.is_none().then(Vec::new)),
            None => self.outputs.events.push(Event::TransferAborted { to }),
        }
    }

    fn begin_transfer(&mut self, to: NodeId, passed_over: Option<Vec<NodeId>>) {
        let deadline = self.now.plus(self.stretch(self.config.election_timeout_max));
        if let RoleState::Leader(leader) = &mut self.role {
            leader.transfer = Some(Transfer { to, deadline, is_sent: false, passed_over });
        }
    }

    /// Returns the requested voter if it responds, or the voter with the most complete log among those that respond and
    /// were not passed over.
    fn transfer_target(&self, to: Option<NodeId>, passed_over: &[NodeId]) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let is_active = |last_contact: Time| self.now.since(last_contact) < self.config.election_timeout_min;
        let membership = self.log.membership().1;
        let is_voter = |id| membership.node(id).is_some_and(|node| node.role == MemberRole::Voter);
        let candidates = leader.peers.iter().filter(|peer| {
            let has_responded = peer.match_index > Index::ZERO && is_active(peer.last_contact);
            let is_wanted = to.is_none_or(|to| to == peer.id) && !passed_over.contains(&peer.id);
            is_voter(peer.id) && has_responded && is_wanted
        });
        candidates.max_by_key(|peer| peer.match_index).map(|peer| peer.id)
    }

    /// Asks the target to campaign as soon as it has the whole log.
    pub(super) fn advance_transfer(&mut self) {
        let last_index = self.log.last_index();
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &leader.transfer else { return };
        let to = transfer.to;
        let has_everything = leader.peer_ref(to).is_some_and(|peer| peer.match_index == last_index);
        if let Some(transfer) = &mut leader.transfer
            && has_everything
            && !transfer.is_sent
        {
            transfer.is_sent = true;
            leader.lease.make_void();
            self.send(to, Body::TimeoutNow);
            if !self.is_standing_in() {
                self.preference.backoff = Backoff::default();
            }
        }
    }

    /// Ends a transfer whose target has not taken over in time. The target may be down, or
    /// decline. The leader cannot know which voters decline (C15), so a transfer without a requested target goes on to
    /// the next voter.
    pub(super) fn check_transfer(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let overdue = leader.transfer.take_if(|transfer| self.now >= transfer.deadline);
        let Some(Transfer { to, passed_over, .. }) = overdue else { return };
        if let Some(peer) = leader.peer(to) {
            peer.candidacy.backoff.extend(self.now, self.config.election_timeout_max);
        }
        if let Some(mut passed_over) = passed_over {
            passed_over.push(to);
            if let Some(next) = self.transfer_target(None, &passed_over) {
                return self.begin_transfer(next, Some(passed_over));
            }
        }
        self.outputs.events.push(Event::TransferAborted { to: Some(to) });
        if !self.log.membership().1.is_voter(self.config.id) {
            // This node was removed from the group, and no other node took over. The others will elect a leader.
            self.step_down(RejectReason::NotLeader { leader: None });
        }
    }

    /// Campaigns for the leader of the current term. Requests of other nodes are ignored (C14).
    pub(super) fn on_timeout_now(&mut self, from: NodeId) {
        if self.following.leader == Some(from) && self.may_campaign() && !self.is_weakened() {
            self.preference.backoff.extend(self.now, self.config.election_timeout_max);
            self.start_requested_campaign();
        }
    }

    /// Prefers other leaders for a while (C15). A leader tries a single transfer.
    pub(super) fn on_weaken(&mut self, duration: Duration) {
        let now = self.now;
        self.weakened_until = if duration.is_zero() { Time::ZERO } else { now.plus(duration) };
        // The leader must not hand over to this node on the strength of an earlier report.
        self.preference.report_at = self.preference.report_at.map(|_| now);
        self.rouse();
        if self.is_leader() {
            if self.is_weakened() {
                self.on_transfer(None);
            }
        } else {
            // A campaign in progress continues. Only the next one is delayed.
            self.reset_election_timer();
        }
    }

    /// Returns whether this node is currently avoiding leadership.
    pub fn is_weakened(&self) -> bool {
        self.now < self.weakened_until
    }
}
