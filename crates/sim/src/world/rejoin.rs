//! Replicas that are deleted after their removal, and rejoin under the same ID (C32).
//!
//! The network keeps copies of each node's vote requests, votes and acknowledgements, and delivers them again at the
//! worst moments: when the new replica starts, and when a leader adds it.

use std::collections::{BTreeMap, VecDeque};

use coracle_core::{Body, FORMAT_MAX, MemberRole, MembershipChange, Message, NodeId, Recovered, Rng, Term};
use coracle_replica::{Input, Tombstone};
use coracle_storage::LogStore;

use super::{Checked, World, operator::LostNode};
use crate::{
    Bug, Invariant, Phase, Violation,
    coverage::Milestone,
    disk::{GROUP, LogState},
};

/// Number of messages that are kept for each node and kind.
const KEPT_MAX: usize = 8;

/// Deleted replicas, and their delayed messages.
pub(super) struct Rejoins {
    rng: Rng,
    /// Latest messages about each node's current replica.
    kept: BTreeMap<(NodeId, Kind), VecDeque<Message>>,
    /// Messages about each node's last deleted replica.
    delayed: BTreeMap<NodeId, Vec<Message>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    VoteRequest,
    Vote,
    Acknowledgement,
}

impl Rejoins {
    pub(super) fn new(rng: Rng) -> Rejoins {
        Rejoins { rng, kept: BTreeMap::new(), delayed: BTreeMap::new() }
    }
}

impl World {
    /// Keeps a copy of a message that may be delayed past a deletion. Checks I1 for a vote: no deleted replica of the
    /// same node has voted differently.
    pub(super) fn keep_message(&mut self, node: usize, message: &Message) -> Checked {
        let key = match message.body {
            _ if !self.shape.has_rejoins => return Ok(()),
            Body::RequestVote { .. } => (message.to, Kind::VoteRequest),
            Body::RequestVoteResponse { granted: true } => (message.from, Kind::Vote),
            Body::AppendEntriesResponse { .. } => (message.from, Kind::Acknowledgement),
            _ => return Ok(()),
        };
        let kept = self.rejoins.kept.entry(key).or_default();
        kept.truncate(KEPT_MAX - 1);
        kept.push_front(message.clone());
        let former = self.operator.deleted.iter().filter(|former| former.id == message.from && key.1 == Kind::Vote);
        let mut votes = former.filter_map(|former| self.ghost.vote_of(former.key, message.term));
        let Some(other) = votes.find(|vote| *vote != message.to) else { return Ok(()) };
        let what = format!("n{node} votes for {:?} in term {}", message.to, message.term);
        Err(Violation::new(Invariant::ElectionSafety, format!("{what}, but its deleted replica voted for {other:?}")))
    }

    /// Sometimes deletes a replica that a random node's committed membership excludes, and adds its node again. That
    /// membership may be outdated.
    pub(super) fn delete_replica(&mut self) -> Checked {
        if !self.shape.has_rejoins || self.rejoins.rng.chance(0.3) {
            return Ok(());
        }
        let [witness, first] = [(); 2].map(|()| self.rejoins.rng.below(self.nodes.len() as u64) as usize);
        let committed = self.nodes[witness].running.as_ref().and_then(|it| it.replica.raft().committed_membership());
        let Some((index, membership)) = committed.map(|(index, membership)| (index, membership.clone())) else {
            return Ok(());
        };
        let is_removed = |slot: &usize| {
            let node = &self.nodes[*slot];
            membership.node(node.id).is_none() && node.issued.last().0 > 0 && !node.reuses_id
        };
        let slot = (first..self.nodes.len()).chain(0..first).find(is_removed);
        let Some(slot) = slot.filter(|_| membership.format == FORMAT_MAX) else { return Ok(()) };
        self.crash(slot)?;
        let node = &self.nodes[slot];
        let log = node.disk.injector.without_faults(|| node.disk.log.recover(GROUP, 0));
        match log.ok().and_then(|log| Tombstone::new(node.id, &log, (index, &membership)).ok()) {
            Some(tombstone) => self.rejoin(slot, tombstone),
            None => self.report.milestones.count("a replica that was added again was not deleted"),
        }
        Ok(())
    }

    /// Replaces a stopped replica by an empty one, and asks the leader to add it.
    fn rejoin(&mut self, slot: usize, tombstone: Tombstone) {
        let start = match self.bug {
            Some(Bug::RejoinForgetsVote) => Recovered::joining(tombstone.cluster),
            Some(Bug::RejoinInOldTerm) => Recovered::rejoining(tombstone.cluster, Term(tombstone.term.0 - 1)),
            _ => tombstone.rejoin(tombstone.cluster),
        };
        self.delay_messages(slot);
        let key = self.operator.new_key();
        let node = &mut self.nodes[slot];
        let id = node.id;
        let log = node.disk.log.durable(LogState::clone);
        self.operator.deleted.push(LostNode { id, key: std::mem::replace(&mut node.key, key), log });
        node.begin_with(&start);
        self.ghost.record_offer(start.hard_state.term, id);
        self.trace.line(self.now, || format!("n{slot} is deleted, and is n{key} in the checkers: {tombstone:?}"));
        if let Some(leader) = self.leader().filter(|_| self.may_grow()) {
            let change = MembershipChange { set: vec![self.record(slot, MemberRole::Voter)], remove: Vec::new() };
            self.ask_for_change(leader, change);
        }
    }

    /// Selects the messages that outlive a node's replica.
    fn delay_messages(&mut self, slot: usize) {
        let id = self.nodes[slot].id;
        let key = self.nodes[slot].key;
        let mut take = |kind| self.rejoins.kept.remove(&(id, kind)).unwrap_or_default();
        let requests = take(Kind::VoteRequest);
        let votes = take(Kind::Vote);
        let acknowledgements = take(Kind::Acknowledgement);
        // Of several requests, only the one with the latest term would be answered. The most dangerous is from a
        // candidate that the replica did not vote for.
        let is_contested =
            |request: &&Message| self.ghost.vote_of(key, request.term).is_some_and(|it| it != request.from);
        let request = requests.iter().find(is_contested).or(requests.front()).cloned();
        self.rejoins.delayed.insert(id, request.into_iter().chain(votes).chain(acknowledgements).collect());
    }

    /// Delivers the delayed messages that are addressed to a node.
    pub(super) fn deliver_delayed(&mut self, node: usize) {
        let id = self.nodes[node].id;
        let delayed = self.rejoins.delayed.values().flatten().filter(|it| it.to == id && self.phase == Phase::Faults);
        for message in delayed.cloned().collect::<Vec<_>>() {
            self.trace.line(self.now, || format!("n{node} receives the delayed {message:?}"));
            let is_acknowledgement = matches!(message.body, Body::AppendEntriesResponse { .. });
            self.reach(if is_acknowledgement { Milestone::DelayedAcknowledgement } else { Milestone::DelayedVote });
            self.input(node, Input::Message(message));
        }
    }

    /// Records that a node has been elected.
    pub(super) fn note_elected(&mut self, node: usize) {
        if self.operator.deleted.iter().any(|former| former.id == self.nodes[node].id) {
            self.reach(Milestone::RejoinedLeader);
        }
    }
}
