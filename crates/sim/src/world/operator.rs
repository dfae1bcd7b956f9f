//! Membership changes by an operator while faults happen (C16), and nodes that lose their disks (C1).

use std::{collections::BTreeSet, mem, time::Duration};

use bytes::Bytes;
use coracle_core::{
    Incarnation, MemberRole, Membership, MembershipChange, NodeId, NodeRecord, Raft, Recovered, Rng, Time,
};
use coracle_replica::{Input, Reply, RequestError, RequestId};

use super::{Checked, Event, World, node::Node};
use crate::{Invariant, Violation, coverage::Milestone, disk::LogState, overlap::Brief};

/// First request number of the operator. Requests of clients have lower ones.
const FIRST_REQUEST: u64 = 1 << 60;
/// Maximum time for which a node that lost its disk wrongly continues under its old ID.
const REUSED_ID_MAX: Duration = Duration::from_secs(20);

/// Maximum time for which a leader may take a lost node for alive: a little longer than the longest pause.
const DETECTION_MAX: Duration = Duration::from_secs(15);

/// State of the operator, and of lost nodes.
#[derive(Debug)]
pub(super) struct Operator {
    next_request: u64,
    next_id: u64,
    next_key: usize,
    /// Time at which a node last lost its disk.
    last_wipe: Option<Time>,
    /// Nodes whose disks are lost.
    pub(super) lost: Vec<LostNode>,
    /// Replicas that were deleted, and whose nodes have kept their IDs.
    pub(super) deleted: Vec<LostNode>,
}

/// Node whose disk is lost.
#[derive(Debug)]
pub(super) struct LostNode {
    pub(super) id: NodeId,
    /// Name of the node in the checkers.
    pub(super) key: usize,
    /// Log on the lost disk.
    pub(super) log: LogState,
}

impl Operator {
    pub(super) fn new(nodes: usize) -> Operator {
        Operator {
            next_request: FIRST_REQUEST,
            next_id: nodes as u64 + 1,
            next_key: nodes,
            last_wipe: None,
            lost: Vec::new(),
            deleted: Vec::new(),
        }
    }

    /// Returns a name for a new disk in the checkers.
    pub(super) fn new_key(&mut self) -> usize {
        self.next_key += 1;
        self.next_key - 1
    }

    /// Returns the disks that `id` no longer has. Their votes and acknowledgements still count.
    pub(super) fn former_disks(&self, id: NodeId) -> impl Iterator<Item = &LostNode> {
        self.lost.iter().chain(&self.deleted).filter(move |former| former.id == id)
    }

    /// Returns whether the operator has sent this request.
    pub(super) fn has_sent(request: RequestId) -> bool {
        request.0 >= FIRST_REQUEST
    }

    pub(super) fn is_lost(&self, id: NodeId) -> bool {
        self.lost.iter().any(|lost| lost.id == id)
    }
}

impl World {
    /// Returns the machine on which the node `id` runs.
    pub(super) fn slot_of(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    /// Returns the machines of the members in the latest committed membership.
    pub(super) fn members(&self) -> Vec<usize> {
        let ids = self.ghost.membership().nodes.iter().map(|node| node.id);
        ids.filter_map(|id| self.slot_of(id)).filter(|slot| !self.nodes[*slot].reuses_id).collect()
    }

    /// Checks C1: two nodes accept each other only if their incarnations are in a membership. A node that reuses its
    /// old ID has a new incarnation, which no membership contains.
    pub(super) fn accept_each_other(&self, from: usize, to: usize) -> bool {
        !self.nodes[from].reuses_id && !self.nodes[to].reuses_id
    }

    /// Sends one or two membership changes, mostly to the leader, otherwise to any node. Returns whether there was one
    /// to send.
    pub(super) fn change_members(&mut self, rng: &mut Rng) -> bool {
        if self.members().iter().any(|slot| self.nodes[*slot].has_lost_state) {
            // The group must not shrink until it depends on a node without a state.
            return false;
        }
        let requests = if rng.chance(0.2) { 2 } else { 1 };
        let mut has_asked = false;
        for _ in 0..requests {
            let Some(change) = self.draw_change(rng) else { continue };
            let any = rng.below(self.nodes.len() as u64) as usize;
            let leads = |node: &usize| {
                self.nodes[*node].running.as_ref().is_some_and(|running| running.replica.raft().is_leader())
            };
            let leaders: Vec<usize> = (0..self.nodes.len()).filter(leads).collect();
            let node = match leaders.len() {
                0 => any,
                count if rng.chance(0.9) => leaders[rng.below(count as u64) as usize],
                _ => any,
            };
            self.ask_for_change(node, change);
            has_asked = true;
        }
        has_asked
    }

    /// Returns whether a voter can be added without first replacing a member that has lost data.
    pub(super) fn may_grow(&self) -> bool {
        let is_whole = |slot: usize| self.nodes[slot].disk.log.damaged().is_empty() && !self.nodes[slot].has_lost_state;
        let mut members = self.ghost.membership().nodes.iter();
        members.all(|node| !self.operator.is_lost(node.id) && self.slot_of(node.id).is_some_and(is_whole))
    }

    pub(super) fn ask_for_change(&mut self, node: usize, change: MembershipChange) {
        let request = RequestId(self.operator.next_request);
        self.operator.next_request += 1;
        self.trace.line(self.now, || {
            let set: Vec<_> = change.set.iter().map(|node| (node.id, node.role)).collect();
            format!("operator asks n{node} to set {set:?} and to remove {:?}", change.remove)
        });
        if let Some(running) = &mut self.nodes[node].running {
            running.waiting.insert(request);
            self.input(node, Input::ChangeMembership { request, change });
        }
    }

    /// Checks C21 for the reply to the operator: a change that is reported as committed is committed.
    pub(super) fn operator_answered(
        &mut self,
        node: usize,
        request: RequestId,
        result: &Result<Reply, RequestError>,
    ) -> Checked {
        let Ok(reply) = result else { return Ok(()) };
        self.report.membership_changes += 1;
        let raft = self.nodes[node].running.as_ref().map(|running| running.replica.raft());
        let is_there =
            |raft: &Raft| raft.membership_at(reply.index).0 == reply.index && raft.commit_index() >= reply.index;
        if let Some(raft) = raft.filter(|raft| is_there(raft)) {
            // Nodes have no address before they move.
            if raft.membership_at(reply.index).1.nodes.iter().any(|node| !node.addresses.is_empty()) {
                self.report.milestones.count("a member has moved");
            }
            return Ok(());
        }
        let what = format!(
            "request {} is reported as committed at {}, but there is no membership at that index",
            request.0, reply.index
        );
        Err(Violation::new(Invariant::ConfigOverlap, what))
    }

    fn draw_change(&self, rng: &mut Rng) -> Option<MembershipChange> {
        let membership = self.ghost.membership();
        let is_damaged =
            |id: &NodeId| self.slot_of(*id).is_some_and(|slot| !self.nodes[slot].disk.log.damaged().is_empty());
        let mut ids = membership.nodes.iter().map(|node| node.id);
        // The operator does not know of undetected damage. The group must not shrink until it depends on the damaged
        // node.
        let is_urgent = ids.clone().any(|id| is_damaged(&id));
        if let Some(id) = ids.find(|id| self.operator.is_lost(*id) || is_damaged(id))
            && (is_urgent
                || rng.chance(0.7)
                || self.operator.last_wipe.is_some_and(|at| self.now.since(at) < DETECTION_MAX))
        {
            let set = self.spares(membership).into_iter().take(1).map(|slot| self.record(slot, MemberRole::Voter));
            return Some(MembershipChange { set: set.collect(), remove: vec![id] });
        }
        if self.shape.has_moves && rng.chance(0.3) {
            return move_member(rng, membership);
        }
        let voters: Vec<NodeId> = membership.voters().collect();
        let change = match rng.below(8) {
            0 => self.add_members(rng, membership, 1, MemberRole::Learner),
            1 => self.add_members(rng, membership, 1, MemberRole::Voter),
            2 => self.promote(rng, membership),
            3 => self.demote(rng, membership),
            4 => self.remove_member(rng, &voters),
            5 => self.replace(rng, membership, &voters),
            _ => self.resize(rng, membership, &voters),
        };
        (!change.set.is_empty() || !change.remove.is_empty()).then_some(change)
    }

    /// Returns the machines that could join.
    fn spares(&self, membership: &Membership) -> Vec<usize> {
        let is_spare = |slot: &usize| {
            let node = &self.nodes[*slot];
            membership.node(node.id).is_none() && !node.reuses_id && node.disk.log.damaged().is_empty()
        };
        (0..self.nodes.len()).filter(is_spare).collect()
    }

    pub(super) fn record(&self, slot: usize, role: MemberRole) -> NodeRecord {
        let Node { id, incarnation, .. } = self.nodes[slot];
        NodeRecord {
            id,
            incarnation,
            addresses: Vec::new(),
            client_address: String::new(),
            role,
            metadata: Bytes::new(),
        }
    }

    fn add_members(&self, rng: &mut Rng, membership: &Membership, count: usize, role: MemberRole) -> MembershipChange {
        let mut spares = self.spares(membership);
        shuffle(rng, &mut spares);
        let set = spares.into_iter().take(count).map(|slot| self.record(slot, role)).collect();
        MembershipChange { set, remove: Vec::new() }
    }

    fn promote(&self, rng: &mut Rng, membership: &Membership) -> MembershipChange {
        let learners: Vec<&NodeRecord> =
            membership.nodes.iter().filter(|node| node.role == MemberRole::Learner).collect();
        let set = pick(rng, &learners).map(|node| NodeRecord { role: MemberRole::Voter, ..(**node).clone() });
        MembershipChange { set: set.into_iter().collect(), remove: Vec::new() }
    }

    fn demote(&self, rng: &mut Rng, membership: &Membership) -> MembershipChange {
        let voters: Vec<&NodeRecord> = membership.nodes.iter().filter(|node| node.role == MemberRole::Voter).collect();
        let set = pick(rng, &voters).map(|node| NodeRecord { role: MemberRole::Learner, ..(**node).clone() });
        MembershipChange { set: set.into_iter().collect(), remove: Vec::new() }
    }

    /// Removes any voter, often the leader.
    fn remove_member(&self, rng: &mut Rng, voters: &[NodeId]) -> MembershipChange {
        let leader = self.leader().map(|leader| self.nodes[leader].id);
        let leader = leader.filter(|leader| voters.contains(leader) && rng.chance(0.4));
        let id = leader.or_else(|| pick(rng, voters).copied());
        MembershipChange { set: Vec::new(), remove: id.into_iter().collect() }
    }

    /// Replaces some voters by new ones.
    fn replace(&self, rng: &mut Rng, membership: &Membership, voters: &[NodeId]) -> MembershipChange {
        let count = 1 + rng.below(voters.len() as u64) as usize;
        let change = self.add_members(rng, membership, count, MemberRole::Voter);
        let mut voters = voters.to_vec();
        shuffle(rng, &mut voters);
        voters.truncate(change.set.len());
        MembershipChange { remove: voters, ..change }
    }

    /// Changes the number of voters to one, three or five.
    fn resize(&self, rng: &mut Rng, membership: &Membership, voters: &[NodeId]) -> MembershipChange {
        let wanted = [1, 3, 5][rng.below(3) as usize];
        if wanted >= voters.len() {
            return self.add_members(rng, membership, wanted - voters.len(), MemberRole::Voter);
        }
        let mut voters = voters.to_vec();
        shuffle(rng, &mut voters);
        MembershipChange { set: Vec::new(), remove: voters.split_off(wanted) }
    }

    /// Replaces the disk of a machine by an empty one. The machine comes back as a new node, or sometimes wrongly under
    /// its old ID, which no node may accept.
    pub(super) fn wipe(&mut self, rng: &mut Rng, slot: usize) -> Result<bool, Violation> {
        if !self.can_lose_disk(slot) {
            return Ok(false);
        }
        self.crash(slot)?;
        let is_member = self.ghost.membership().node(self.nodes[slot].id).is_some();
        let reuses_id = is_member && rng.chance(0.3);
        let lasts = rng.duration(Duration::ZERO, REUSED_ID_MAX);
        self.replace_disk(slot, reuses_id);
        if reuses_id {
            self.schedule(lasts, Event::ReplaceId { node: slot });
        }
        Ok(true)
    }

    /// Damages an entry on the disk of a machine, unless the other members could then no longer restore it.
    pub(super) fn damage_log(&mut self, rng: &mut Rng, slot: usize) -> bool {
        if !self.can_lose_disk(slot) {
            return false;
        }
        let at = self.nodes[slot].disk.log.rot(rng);
        self.trace.line(self.now, || format!("the log of n{slot} is damaged at {at:?}"));
        at.is_some()
    }

    /// Replaces a node with a damaged log that it cannot repair, because it is the only voter.
    pub(super) fn replace_damaged(&mut self, slot: usize) -> Checked {
        let damaged = self.nodes[slot].disk.log.damaged();
        self.trace.line(self.now, || format!("n{slot} finds damaged entries: {damaged:?}"));
        self.power_off(slot)?;
        self.replace_disk(slot, false);
        Ok(())
    }

    /// Gives a new ID to a node that wrongly continued under its old one.
    pub(super) fn replace_reused_id(&mut self, slot: usize) -> Checked {
        if !mem::take(&mut self.nodes[slot].reuses_id) {
            return Ok(());
        }
        let last = self.nodes[slot].issued.last();
        if last > coracle_core::Index::ZERO {
            let what = format!("n{slot} lost its disk and reused its old ID, but was sent entries up to {last}");
            return Err(Violation::new(Invariant::AckDurability, what));
        }
        self.power_off(slot)?;
        self.replace_disk(slot, false);
        Ok(())
    }

    /// Replaces a disk by an empty one.
    fn replace_disk(&mut self, slot: usize, reuses_id: bool) {
        let operator = &mut self.operator;
        let node = &mut self.nodes[slot];
        let old = mem::replace(&mut node.key, operator.new_key());
        if !operator.is_lost(node.id) {
            operator.lost.push(LostNode { id: node.id, key: old, log: node.disk.log.durable(LogState::clone) });
        }
        operator.last_wipe = Some(self.now);
        node.incarnation = Incarnation(node.incarnation.0 + 1);
        node.reuses_id = reuses_id;
        node.vote_hold = None;
        if !reuses_id {
            node.id = NodeId(operator.next_id);
            operator.next_id += 1;
        }
        node.begin_with(&Recovered::joining(self.ghost.membership().cluster));
        let id = node.id;
        let key = node.key;
        self.trace.line(self.now, || {
            format!("n{old} has lost its disk; n{slot} is now node {id:?}, and n{key} in the checkers")
        });
    }

    /// Returns whether the group can lose the disk of `slot`: a majority of each half of every possible membership
    /// keeps its disk.
    pub(super) fn can_lose_disk(&self, slot: usize) -> bool {
        let id = self.nodes[slot].id;
        let is_whole = |node: &Node| node.disk.log.damaged().is_empty() && !node.has_lost_state;
        let has_disk = |voter: &NodeId| {
            *voter != id
                && self.slot_of(*voter).is_some_and(|slot| is_whole(&self.nodes[slot]))
                && !self.operator.is_lost(*voter)
        };
        let stays_whole = |half: &[NodeId]| {
            !half.contains(&id) || 2 * half.iter().filter(|voter| has_disk(voter)).count() > half.len()
        };
        let newest = self.ghost.membership_index();
        let logs = self.nodes.iter().flat_map(|node| {
            let durable = node.disk.log.durable(|log| log.memberships_from(newest));
            durable.into_iter().chain(node.issued.memberships_from(newest))
        });
        let mut memberships = logs.chain([self.ghost.membership().clone()]);
        // No disk may be lost while an operator's change is pending, because its membership is not known yet.
        let is_asked = |node: &Node| {
            node.running
                .as_ref()
                .is_some_and(|running| running.waiting.iter().any(|request| Operator::has_sent(*request)))
        };
        let voters_of = |membership: &Membership| membership.voters().collect::<Vec<NodeId>>();
        !self.nodes[slot].reuses_id
            && !self.nodes.iter().any(is_asked)
            && memberships.all(|membership| {
                [voters_of(&membership), membership.outgoing.clone(), intended(&membership)]
                    .iter()
                    .all(|half| stays_whole(half))
            })
    }

    /// Removes lost nodes from the group after faults have stopped. Returns a message if the membership is still
    /// changing.
    pub(super) fn remove_lost_members(&mut self) -> Option<String> {
        let Some(leader) = self.leader() else { return Some("there is no leader".into()) };
        let membership = self.nodes[leader].membership()?.clone();
        let lost: BTreeSet<NodeId> =
            membership.nodes.iter().map(|node| node.id).filter(|id| self.operator.is_lost(*id)).collect();
        if !lost.is_empty() && !membership.is_joint() {
            // A change that waits for a lost node does not proceed, so the nodes that it would remove stay.
            let is_leaving = |node: &&NodeRecord| {
                matches!(node.role, MemberRole::Retiring | MemberRole::Demoting) && !lost.contains(&node.id)
            };
            let stays = |node: &NodeRecord| NodeRecord { role: MemberRole::Voter, ..node.clone() };
            let set = membership.nodes.iter().filter(is_leaving).map(stays).collect();
            let change = MembershipChange { set, remove: lost.iter().copied().collect() };
            self.ask_for_change(leader, change);
        }
        let is_changing = |node: &NodeRecord| !matches!(node.role, MemberRole::Voter | MemberRole::Learner);
        let is_settled = lost.is_empty() && !membership.is_joint() && !membership.nodes.iter().any(is_changing);
        (!is_settled).then(|| format!("n{leader} has not finished a membership change: {}", Brief(&membership)))
    }

    /// Records the milestones of a role change.
    pub(super) fn note_role(&mut self, node: usize, leads: bool) {
        let this = &mut self.nodes[node];
        let Some(running) = &mut this.running else { return };
        let led = mem::replace(&mut running.leads, leads);
        let Some(membership) = this.membership() else { return };
        if leads && !led && membership.is_joint() {
            self.report.milestones.count(Milestone::LeaderInJoint.name());
        }
        if led && !leads && !membership.is_voter(this.id) {
            self.report.milestones.count(Milestone::RemovedLeader.name());
        }
    }
}

/// Returns the voters after the change that a membership states.
fn intended(membership: &Membership) -> Vec<NodeId> {
    let votes = |node: &&NodeRecord| matches!(node.role, MemberRole::Voter | MemberRole::Promotable);
    membership.nodes.iter().filter(votes).map(|node| node.id).collect()
}

/// Returns the change that records a new address of a member, as a leader does for one that has moved.
fn move_member(rng: &mut Rng, membership: &Membership) -> Option<MembershipChange> {
    let stays = |node: &&NodeRecord| matches!(node.role, MemberRole::Voter | MemberRole::Learner);
    let members: Vec<&NodeRecord> = membership.nodes.iter().filter(stays).collect();
    let member = (*pick(rng, &members)?).clone();
    let addresses = vec![format!("/memory/{}", rng.below(1000))];
    Some(MembershipChange { set: vec![NodeRecord { addresses, ..member }], remove: Vec::new() })
}

fn pick<'a, T>(rng: &mut Rng, from: &'a [T]) -> Option<&'a T> {
    let at = rng.below(from.len() as u64) as usize;
    from.get(at)
}

fn shuffle<T>(rng: &mut Rng, items: &mut [T]) {
    for last in (1..items.len()).rev() {
        items.swap(last, rng.below(last as u64 + 1) as usize);
    }
}
