//! Checker of leases: while a lease is valid, there is no other leader, and no node that holds back its vote for it
//! helps to elect one (C13).

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{Body, Index, Input, Message, NodeId, Output, Term, Time};

use super::{Checked, World, node::Running};
use crate::{
    Invariant, Violation,
    overlap::{Brief, is_quorum},
};

/// Vote hold of a node: until it ends, the node helps to elect only `to`.
#[derive(Clone, Copy, Debug)]
pub(super) struct VoteHold {
    to: NodeId,
    term: Term,
    /// Time until which the leader may rely on the hold, for any allowed clock drift.
    until: Time,
    /// Time until which the leader may rely on the hold if both clocks run at the same rate.
    ends: Time,
}

/// Maximum number of rounds in memory.
const ROUNDS_MAX: usize = 10_000;

/// Time at which leaders first sent their heartbeat rounds.
#[derive(Debug, Default)]
pub(super) struct Rounds(BTreeMap<(Term, NodeId, u64), Time>);

impl Rounds {
    fn sent(&mut self, leader: NodeId, term: Term, round: u64, now: Time) {
        self.0.entry((term, leader, round)).or_insert(now);
        if self.0.len() > ROUNDS_MAX {
            self.0.pop_first();
        }
    }

    fn sent_at(&self, leader: NodeId, term: Term, round: u64) -> Option<Time> {
        self.0.get(&(term, leader, round)).copied()
    }
}

impl World {
    /// Checks C13 when `node` becomes leader in `term`: by its own clock, no earlier leader has a lease.
    /// A later leader may exist before a paused node counts its votes.
    pub(super) fn check_earlier_leases(&self, node: usize, term: Term) -> Checked {
        let has_lease = |slot: &usize| {
            let running = self.nodes[*slot].running.as_ref().filter(|it| it.replica.raft().term() < term);
            running.is_some_and(|it| it.replica.raft().has_lease_at(it.clock.read(self.now)))
        };
        match (0..self.nodes.len()).find(has_lease) {
            None => Ok(()),
            Some(other) => {
                Err(Violation::new(Invariant::Lease, format!("n{node} leads, but n{other} still has a lease")))
            }
        }
    }

    /// Checks C13 for a message: a node with a vote hold offers its vote to no other node.
    pub(super) fn check_vote_hold(&mut self, node: usize, message: &Message) -> Checked {
        match message.body {
            Body::Heartbeat { round, .. } => {
                self.rounds.sent(message.from, message.term, round, self.now);
                self.check_lease(node, message.term)
            }
            Body::HeartbeatResponse { round, promise } if promise > 0 => {
                let drift = self.shape.lease_drift_percent.unwrap_or(0);
                // The response may have waited for a disk. The leader counts from the time at which it sent the round.
                if let Some(sent_at) = self.rounds.sent_at(message.to, message.term, round) {
                    let promise = Duration::from_nanos(promise);
                    let until = sent_at.plus(promise * (100 - drift) / 100);
                    let mut hold = VoteHold { to: message.to, term: message.term, until, ends: sent_at.plus(promise) };
                    // Responses to earlier rounds may arrive later.
                    let earlier = self.nodes[node].vote_hold.filter(|it| (it.to, it.term) == (hold.to, hold.term));
                    if let Some(earlier) = earlier {
                        hold.until = hold.until.max(earlier.until);
                        hold.ends = hold.ends.max(earlier.ends);
                    }
                    self.nodes[node].vote_hold = Some(hold);
                }
                Ok(())
            }
            Body::PreVoteResponse { granted: true, .. } => self.check_vote_offer(node, message),
            _ => Ok(()),
        }
    }

    /// Checks that a leader with a lease has the vote holds of a majority.
    fn check_lease(&self, node: usize, term: Term) -> Checked {
        let this = &self.nodes[node];
        let has_lease = |it: &Running| it.replica.raft().has_lease_at(it.clock.read(self.now));
        let Some(membership) = this.membership().filter(|_| this.running.as_ref().is_some_and(has_lease)) else {
            return Ok(());
        };
        let has_hold = |voter: NodeId| {
            let hold = self.slot_of(voter).and_then(|slot| self.nodes[slot].vote_hold);
            let relies = hold.is_some_and(|it| it.to == this.id && it.term == term && self.now < it.ends);
            voter == this.id || relies || self.operator.is_lost(voter)
        };
        if is_quorum(membership, has_hold) {
            return Ok(());
        }
        let what = format!("n{node} has a lease without the vote holds of a majority of {}", Brief(membership));
        Err(Violation::new(Invariant::Lease, what))
    }

    fn check_vote_offer(&self, node: usize, message: &Message) -> Checked {
        let this = &self.nodes[node];
        let Some(hold) = this.vote_hold.filter(|it| it.to != message.to && self.now < it.until) else {
            return Ok(());
        };
        // A node that is known to be the only voter is free (C13): a leader that is no longer a member has committed
        // that change, and gave up its lease with it. A later leader also shows that the lease was over.
        if self.decides_alone(node) || self.ghost.has_led_between(hold.term, message.term) {
            return Ok(());
        }
        let what = format!("n{node} offers a vote to {:?} despite its {hold:?}", message.to);
        Err(Violation::new(Invariant::Lease, what))
    }

    /// Returns whether a node is the only voter of a committed membership, with or without learners.
    fn decides_alone(&self, node: usize) -> bool {
        let this = &self.nodes[node];
        let Some((index, membership)) = this.running.as_ref().map(|it| it.replica.raft().membership_at(Index::MAX))
        else {
            return false;
        };
        index <= self.ghost.committed()
            && membership.voters().eq([this.id])
            && membership.outgoing.iter().all(|voter| *voter == this.id)
    }

    /// Checks C13 after a start: the node may have given a vote hold before, and offers no vote until that is over.
    /// Asks a copy of the core, so that the node does not change.
    pub(super) fn check_hold_after_start(&self, node: usize) -> Checked {
        let this = &self.nodes[node];
        let (Some(hold), Some(running)) = (this.vote_hold, &this.running) else { return Ok(()) };
        let mut others = this.membership().into_iter().flat_map(|membership| &membership.nodes).map(|other| other.id);
        let Some(other) = others.find(|other| *other != this.id && *other != hold.to) else { return Ok(()) };
        let mut copy = running.replica.raft().clone();
        let term = copy.term();
        let last_log_index = copy.status().last_index.next();
        let body = Body::PreVote { next_term: term.next(), last_log_index, last_log_term: term };
        copy.handle(running.clock.read(self.now), Input::Message(Message { from: other, to: this.id, term, body }));
        loop {
            match copy.poll() {
                Output::Send(message) if matches!(message.body, Body::PreVoteResponse { granted: true, .. }) => {
                    return self.check_vote_offer(node, &message);
                }
                Output::Wake { .. } => return Ok(()),
                _ => {}
            }
        }
    }
}
