//! World of a model: nodes, network, and history.

use std::{
    hash::{Hash, Hasher},
    sync::Arc,
};

use coracle_core::{Body, Index, Input, Membership, Message, NodeId, Term};

use crate::{
    Settings,
    disk::Disk,
    ghost::{Fault, Ghost},
    network::Network,
    node::{Node, Outbox},
    scope::Scope,
};

/// The state of a model: its nodes, network and history.
#[derive(Clone, Debug)]
pub struct World {
    /// Nodes, sorted by ID from 1 on.
    pub(crate) nodes: Vec<Arc<Node>>,
    pub(crate) network: Network,
    pub(crate) ghost: Ghost,
    pub(crate) left: Budget,
}

/// Number of events that can still happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Budget {
    pub(crate) timeouts: Option<u8>,
    pub(crate) commands: u8,
    pub(crate) reads: u8,
    pub(crate) crashes: u8,
    pub(crate) losses: u8,
    pub(crate) duplicates: u8,
    pub(crate) heartbeats: u8,
    pub(crate) resignations: u8,
    pub(crate) transfers: u8,
    pub(crate) joins: u8,
    pub(crate) removals: u8,
    pub(crate) compactions: u8,
    /// ID of the next voter that can campaign for the first time. The first voters are equal at the start, so only one
    /// order of their first campaigns is needed.
    pub(crate) next_to_wake: u64,
}

impl Budget {
    fn new(scope: &Scope) -> Budget {
        Budget {
            timeouts: scope.timeouts,
            commands: scope.commands,
            reads: scope.reads,
            crashes: scope.crashes,
            losses: scope.losses,
            duplicates: scope.duplicates,
            heartbeats: scope.heartbeats,
            resignations: scope.resignations,
            transfers: scope.transfers,
            joins: scope.joins,
            removals: scope.removals,
            compactions: scope.compactions,
            next_to_wake: 1,
        }
    }
}

impl World {
    pub(crate) fn new(settings: &Settings) -> World {
        let scope = &settings.scope;
        let disk =
            |id| if id <= scope.initial_nodes { Disk::bootstrapped(scope.initial_nodes) } else { Disk::joining() };
        let mut ghost = Ghost::default();
        ghost.committed.push(Term(1));
        let mut world = World {
            nodes: (1..=scope.nodes).map(|id| Arc::new(Node::new(NodeId(id), disk(id)))).collect(),
            network: Network::new(scope.is_ordered),
            ghost,
            left: Budget::new(scope),
        };
        for at in 0..world.nodes.len() {
            world.step(at, |_| Vec::new(), settings);
        }
        world
    }

    /// Executes a step of one node, and everything that follows immediately.
    pub(crate) fn step(&mut self, at: usize, act: impl FnOnce(&mut Node) -> Vec<Input>, settings: &Settings) {
        let node = Arc::make_mut(&mut self.nodes[at]);
        let inputs = act(node);
        let outbox = node.step(inputs, settings, &mut self.ghost);
        self.take_outbox(at, outbox, settings);
    }

    fn take_outbox(&mut self, at: usize, outbox: Outbox, settings: &Settings) {
        if outbox.is_commit_moved {
            self.record_commit(at, outbox.membership_before);
        }
        for message in outbox.messages {
            self.send(message, settings);
        }
    }

    fn send(&mut self, message: Arc<Message>, settings: &Settings) {
        let Some(at) = self.nodes.iter().position(|node| node.id == message.to) else { return };
        let is_pre_vote = matches!(message.body, Body::PreVote { .. } | Body::PreVoteResponse { .. });
        if is_pre_vote && !settings.scope.is_pre_vote_slow {
            return self.step(at, |_| vec![Input::Message(Message::clone(&message))], settings);
        }
        let nodes = &self.nodes;
        self.network.insert(message, &|leader, term, round| is_awaited(nodes, leader, term, round));
    }

    /// Records and checks a higher commit index of a node. New commits have to come from a leader.
    fn record_commit(&mut self, at: usize, membership_before: Index) {
        let node = &self.nodes[at];
        let commit_index = node.raft.commit_index();
        let first_new = self.ghost.commit_index().next();
        for index in (first_new.0..=commit_index.0).map(Index) {
            let Some(term) = node.raft.term_at(index) else { return self.ghost.record_fault(Fault::Recommitted) };
            let membership = node.raft.membership_at(membership_before).1;
            if !node.raft.is_leader() || !self.is_held_by_majority(membership, index, term) {
                self.ghost.record_fault(Fault::CommittedTooEarly);
            }
            self.ghost.committed.push(term);
        }
        if commit_index >= first_new && node.raft.term_at(commit_index) != Some(node.raft.term()) {
            self.ghost.record_fault(Fault::CommittedByCounting);
        }
        let (membership_index, membership) = node.raft.membership_at(commit_index);
        // The first membership is at index 1. A later one without pending changes is the end of a joint configuration.
        let is_settled = !membership.is_joint() && membership.nodes.len() as u64 == membership.voters().count() as u64;
        self.ghost.reached.is_joint_left |= membership_index > Index(1) && is_settled;
    }

    /// Returns whether a majority of each half has the entry on disk.
    fn is_held_by_majority(&self, membership: &Membership, index: Index, term: Term) -> bool {
        let holds = |id: &NodeId| self.nodes.iter().any(|node| node.id == *id && node.disk.holds(index, term));
        let is_majority =
            |ids: Vec<NodeId>| ids.is_empty() || 2 * ids.iter().filter(|id| holds(id)).count() > ids.len();
        is_majority(membership.voters().collect()) && is_majority(membership.outgoing.clone())
    }

    /// Returns the nodes that consider themselves the leader.
    pub(crate) fn leaders(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().map(Arc::as_ref).filter(|node| node.raft.is_leader())
    }

    fn form(&self) -> (Vec<u64>, Vec<u64>) {
        let nodes = self.nodes.iter().map(|node| node.fingerprint).collect();
        let is_awaited = |leader, term, round| is_awaited(&self.nodes, leader, term, round);
        (nodes, self.network.form(&is_awaited))
    }
}

fn is_awaited(nodes: &[Arc<Node>], leader: NodeId, term: Term, round: u64) -> [bool; 2] {
    nodes.iter().find(|node| node.id == leader).map_or([false; 2], |node| node.raft.awaits_round(term, round))
}

impl PartialEq for World {
    fn eq(&self, other: &World) -> bool {
        self.form() == other.form() && self.ghost == other.ghost && self.left == other.left
    }
}

impl Hash for World {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.form().hash(hasher);
        self.ghost.hash(hasher);
        self.left.hash(hasher);
    }
}
