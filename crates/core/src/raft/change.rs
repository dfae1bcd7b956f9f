//! Membership changes (C16; Raft §6; thesis §4).
//!
//! A change needs up to three entries. The first contains the intent: it marks learners that will become voters, and
//! voters that will leave. The second begins the joint configuration, as soon as the learners have caught up. The third
//! ends the joint configuration, as soon as that is committed. Each leader derives the next step from the log alone,
//! and no limit can reject it.

use alloc::vec::Vec;

use super::{Raft, RoleState, leader::Leader, promotion::ChangeStep, proposals::ProposalBatch};
use crate::{
    CallOff, CalledOff, Entry, EntryBatch, EntryKind, Event, Index, MemberRole, Membership, MembershipChange, NodeId,
    NodeRecord, ProposalId, RejectReason, Time, membership::ARCHIVE_FORMAT,
};

/// Maximum size of a membership in bytes. Other limits do not apply to it.
const BYTES_MAX: usize = 256 << 10;
/// Maximum number of aborted changes that a leader remembers.
const ABORTED_MAX: usize = 16;

impl MembershipChange {
    /// Returns the records of the group after the pending changes of `membership` and this one.
    fn target(self, membership: &Membership) -> Result<Vec<NodeRecord>, &'static str> {
        let mut target = membership.clone().after_joint();
        for node in target.nodes.iter_mut().filter(|node| node.role == MemberRole::Promotable) {
            node.role = MemberRole::Voter;
        }
        let mut ids: Vec<NodeId> = self.set.iter().map(|node| node.id).chain(self.remove.iter().copied()).collect();
        ids.sort_unstable();
        if ids.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err("a node is listed more than once");
        }
        if self.remove.iter().any(|id| membership.node(*id).is_none()) {
            return Err("a node to remove is not a member");
        }
        target.nodes.retain(|node| ids.binary_search(&node.id).is_err());
        target.nodes.extend(self.set);
        Ok(target.nodes)
    }
}

impl Membership {
    /// Returns the membership with the intent to make `change`.
    fn intent(&self, change: MembershipChange) -> Result<Membership, &'static str> {
        let mut named: Vec<NodeId> = change.set.iter().map(|node| node.id).chain(change.remove.clone()).collect();
        named.sort_unstable();
        let mut next = Membership::new(self.cluster, change.target(self)?);
        if !next.nodes.iter().all(|node| matches!(node.role, MemberRole::Voter | MemberRole::Learner)) {
            return Err("a node must be a voter or a learner");
        }
        if !next.nodes.iter().any(|node| node.role == MemberRole::Voter) {
            return Err("at least one voter must remain");
        }
        for node in &mut next.nodes {
            let known = self.node(node.id);
            if known.is_some_and(|known| known.incarnation != node.incarnation) {
                return Err("a member with this ID has a different incarnation");
            }
            node.role = match (node.role, self.is_voter(node.id)) {
                (MemberRole::Voter, false) => MemberRole::Promotable,
                (MemberRole::Learner, true) => MemberRole::Demoting,
                (role, _) => role,
            };
        }
        for leaving in self.voters().filter_map(|id| self.node(id)) {
            if next.node(leaving.id).is_none() {
                next.nodes.push(NodeRecord { role: MemberRole::Retiring, ..leaving.clone() });
                next.nodes.sort_by_key(|node| node.id);
            }
        }
        next.changes = self.requests_with(named);
        next.drop_finished_requests();
        if next.encode().len().max(next.joint().encode().len()) > BYTES_MAX {
            return Err("the node records exceed 256 KiB");
        }
        Ok(next)
    }

    /// Returns the pending requests together with a new one for the nodes `named`. Earlier requests for one of these
    /// nodes are merged with it.
    fn requests_with(&self, named: Vec<NodeId>) -> Vec<Vec<NodeId>> {
        let before = if self.changes.is_empty() { [self.pending_nodes()].into() } else { self.changes.clone() };
        let is_independent = |request: &Vec<NodeId>| request.iter().all(|id| named.binary_search(id).is_err());
        let (mut requests, related): (Vec<_>, Vec<_>) = before.into_iter().partition(is_independent);
        let mut merged: Vec<NodeId> = related.into_iter().flatten().chain(named).collect();
        merged.sort_unstable();
        merged.dedup();
        requests.push(merged);
        requests
    }

    /// Removes the nodes without a pending change from `changes`. If only one request is left, `changes` has to be
    /// empty.
    fn drop_finished_requests(&mut self) {
        let mut changes = core::mem::take(&mut self.changes);
        for change in &mut changes {
            change.retain(|id| self.node(*id).is_some_and(|node| node.role.is_pending()));
        }
        changes.retain(|change| !change.is_empty());
        if changes.len() > 1 {
            self.changes = changes;
        }
    }

    /// Returns the nodes with a pending change, sorted.
    fn pending_nodes(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|node| node.role.is_pending()).map(|node| node.id).collect()
    }

    /// Returns the nodes of the request that contains `id`. Their changes succeed or fail together.
    fn request_of(&self, id: NodeId) -> Vec<NodeId> {
        self.changes.iter().find(|change| change.contains(&id)).cloned().unwrap_or_else(|| self.pending_nodes())
    }

    /// Returns whether a change is pending.
    pub(super) fn has_pending_change(&self) -> bool {
        self.nodes.iter().any(|node| node.role.is_pending())
    }

    /// Returns the joint configuration that makes the pending changes.
    fn joint(&self) -> Membership {
        let mut next = self.clone();
        next.outgoing = self.voters().collect();
        next.changes.clear();
        for node in next.nodes.iter_mut().filter(|node| node.role == MemberRole::Promotable) {
            node.role = MemberRole::Voter;
        }
        next
    }

    /// Returns the membership after the joint configuration.
    fn after_joint(mut self) -> Membership {
        self.outgoing.clear();
        self.changes.clear();
        self.nodes.retain(|node| node.role != MemberRole::Retiring);
        for node in self.nodes.iter_mut().filter(|node| node.role == MemberRole::Demoting) {
            node.role = MemberRole::Learner;
        }
        self
    }

    /// Returns the membership without the pending changes of `ids`.
    fn without_changes(mut self, ids: &[NodeId]) -> Membership {
        for node in self.nodes.iter_mut().filter(|node| ids.contains(&node.id)) {
            node.role = match node.role {
                MemberRole::Promotable => MemberRole::Learner,
                MemberRole::Retiring | MemberRole::Demoting => MemberRole::Voter,
                role => role,
            };
        }
        self.drop_finished_requests();
        self
    }
}

impl Raft {
    pub(super) fn on_change_membership(&mut self, id: ProposalId, change: MembershipChange) {
        self.note_request();
        let RoleState::Leader(leader) = &self.role else {
            let leader = self.leader();
            return self.reject_proposals(id, 1, RejectReason::NotLeader { leader });
        };
        if self.persistence.is_full {
            return self.reject_proposals(id, 1, RejectReason::NoSpace);
        }
        if !self.may_begin_change(leader) {
            return self.reject_proposals(id, 1, RejectReason::ChangeInProgress);
        }
        match self.log.membership().1.intent(change) {
            Ok(next) => self.append_membership(next, Some(id)),
            Err(why) => self.reject_proposals(id, 1, RejectReason::Membership { why }),
        }
    }

    /// Returns whether the leader must not append another membership yet (thesis §4.1).
    pub(super) fn is_change_blocked(&self, leader: &Leader) -> bool {
        let (index, membership) = self.log.membership();
        let is_committed = index <= self.commit_index && self.commit_index >= leader.term_start;
        let is_transferring = leader.transfer.is_some() || self.is_standing_in();
        !is_committed || membership.is_joint() || is_transferring
    }

    /// Switches the group to a newer cluster format by appending the current membership with that format. Returns
    /// `false` if this is not possible yet, in which case the caller must retry later.
    ///
    /// The caller must first check that every member supports the format. A member that does not could never accept
    /// this entry or any later one.
    pub fn switch_format(&mut self, now: Time, format: u32) -> bool {
        self.now = self.now.max(now);
        let RoleState::Leader(leader) = &self.role else { return false };
        let membership = self.log.membership().1;
        if format <= membership.format || self.persistence.is_full || self.is_change_blocked(leader) {
            return false;
        }
        self.append_membership(membership.clone().with_format(format), None);
        true
    }

    /// Appends the current membership with another [archive record](Membership::archive_record), and returns its index.
    /// Returns `None` if this is not possible now, or not in this cluster format.
    pub fn set_archive_record(&mut self, now: Time, record: &[u8]) -> Option<Index> {
        self.wake(now);
        let RoleState::Leader(leader) = &self.role else { return None };
        let membership = self.log.membership().1;
        if membership.format < ARCHIVE_FORMAT || self.persistence.is_full || self.is_change_blocked(leader) {
            return None;
        }
        self.append_exact_membership(membership.clone().with_archive_record(record), None);
        Some(self.log.last_index())
    }

    /// Appends a membership with the current archive record. The cluster format never falls.
    fn append_membership(&mut self, membership: Membership, proposal: Option<ProposalId>) {
        let current = self.log.membership().1;
        let format = membership.format.max(current.format);
        let archive_record = current.archive_record.clone();
        self.append_exact_membership(Membership { format, archive_record, ..membership }, proposal);
    }

    /// Appends a membership, which is in force immediately.
    fn append_exact_membership(&mut self, membership: Membership, proposal: Option<ProposalId>) {
        let first_index = self.log.last_index().next();
        let entry = Entry { kind: EntryKind::Membership, data: membership.encode() };
        if let RoleState::Leader(leader) = &mut self.role {
            if membership.is_joint() || !membership.has_pending_change() {
                leader.promotion = None;
            } else if let Some(promotion) = &mut leader.promotion
                && membership.pending_nodes() != self.log.membership().1.pending_nodes()
            {
                // The round began before this request.
                promotion.restart_majority_check();
            }
        }
        if let (RoleState::Leader(leader), Some(id)) = (&mut self.role, proposal) {
            leader.proposals.push_back(ProposalBatch::one(id, first_index, entry.size()));
            leader.uncommitted_bytes += entry.size();
        }
        if self.log.append(EntryBatch::new(first_index, self.term, [entry])).is_err() {
            unreachable!("a membership of this node is valid");
        }
        self.on_membership_changed();
    }

    /// Takes the next step of a membership change, if the last membership and an entry of this term are committed
    /// (thesis §4.1, and Ongaro's correction to it).
    pub(super) fn advance_membership(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        let (index, membership) = self.log.membership();
        if index > self.commit_index || self.commit_index < leader.term_start || self.is_change_paused(leader) {
            return;
        }
        if membership.is_joint() {
            let next = membership.clone().after_joint();
            self.append_membership(next, None);
        } else if !membership.is_voter(self.config.id) {
            self.hand_over_removed();
        } else if membership.has_pending_change() {
            let joint = membership.joint();
            match self.next_change_step(&joint) {
                ChangeStep::Wait => {}
                ChangeStep::EnterJoint => self.append_membership(joint, None),
                ChangeStep::Abort(reason) => self.abort_change(reason),
            }
        }
    }

    /// Reverts changes that cannot finish, and all others of the same request: no voter leaves if its replacement does
    /// not join. Other requests continue.
    fn abort_change(&mut self, reason: CallOff) {
        let membership = self.log.membership().1;
        let nodes = reason.node().map_or_else(|| membership.pending_nodes(), |id| membership.request_of(id));
        let next = membership.clone().without_changes(&nodes);
        self.append_membership(next, None);
        let aborted = CalledOff { index: self.log.last_index(), reason, nodes };
        if let RoleState::Leader(leader) = &mut self.role {
            if leader.aborted_changes.len() >= ABORTED_MAX {
                leader.aborted_changes.remove(0);
            }
            leader.aborted_changes.push(aborted.clone());
        }
        self.outputs.events.push(Event::ChangeCalledOff(aborted));
    }

    /// Transfers leadership from a node that is no longer a voter. If no other node can take over, it only steps down.
    fn hand_over_removed(&mut self) {
        self.on_transfer(None);
        if !self.is_transferring() {
            self.step_down(RejectReason::NotLeader { leader: None });
        }
    }
}
