//! Three nodes, their network, and a clock that the caller moves.

use std::{collections::VecDeque, mem, time::Duration};

use coracle_core::{Input, Membership, Message, NodeId, Rng, Time};
use serde_json::{Value, json};

use crate::node::{Effect, Node};

/// Duration of each message's way.
const LATENCY: Duration = Duration::from_millis(20);
/// Maximum length of a key, and of a value.
const TEXT_BYTES_MAX: usize = 100;

/// Three nodes that replicate some keys and values.
///
/// Equal seeds and calls give equal results, because nothing here reads a clock or a random number of its own.
pub struct Cluster {
    now: Time,
    rng: Rng,
    nodes: Vec<Node>,
    /// Messages in flight and the times of their arrival, in order.
    network: VecDeque<(Time, Message)>,
    /// Lines for the user since the last call of [`Cluster::show`].
    news: Vec<Value>,
}

impl Cluster {
    /// Starts the nodes 1 to 3.
    pub fn new(seed: u64) -> Cluster {
        let ids = [1, 2, 3].map(NodeId);
        let membership = Membership::of_voters(ids);
        let nodes = ids.map(|id| Node::new(id, membership.clone())).into();
        let mut cluster =
            Cluster { now: Time::ZERO, rng: Rng::new(seed), nodes, network: VecDeque::new(), news: Vec::new() };
        ids.iter().for_each(|id| cluster.start(id.0));
        cluster
    }

    /// Lets time pass. Messages arrive and timers fire at their own times.
    pub fn advance(&mut self, duration: Duration) {
        let end = self.now.plus(duration);
        loop {
            let arrival = self.network.front().map(|(arrival, _)| *arrival);
            let Some(next) = self.nodes.iter().filter_map(Node::wake).chain(arrival).min() else { break };
            if next > end {
                break;
            }
            self.now = self.now.max(next);
            // Messages come first, because they may make a timer unnecessary.
            if arrival.is_some_and(|arrival| arrival <= self.now)
                && let Some((_, message)) = self.network.pop_front()
            {
                self.handle(message.to, Input::Message(message));
                continue;
            }
            let is_due = |node: &&Node| node.wake().is_some_and(|wake| wake <= self.now);
            let due: Vec<NodeId> = self.nodes.iter().filter(is_due).map(|node| node.id).collect();
            due.into_iter().for_each(|id| self.handle(id, Input::Time));
        }
        self.now = end;
    }

    /// Sets a key at the leader, as a client does. [`Cluster::show`] reports the outcome.
    pub fn write(&mut self, key: &str, value: &str) {
        if key.is_empty() || key.len().max(value.len()) > TEXT_BYTES_MAX {
            return self.report(format!("keys must be 1 to {TEXT_BYTES_MAX} bytes, values at most {TEXT_BYTES_MAX}"));
        }
        // A node that has lost its majority may still lead an earlier term.
        let leader = self.nodes.iter_mut().filter(|node| node.led_term().is_some()).max_by_key(|node| node.led_term());
        let Some(leader) = leader else {
            return self.report(format!("{key} = {value} was not sent, because there is no leader"));
        };
        let (id, effects) = (leader.id, leader.propose(self.now, key, value));
        self.report(format!("{key} = {value} was sent to node {}", id.0));
        self.carry_out(effects);
    }

    /// Stops a node. It keeps only its disk.
    pub fn stop(&mut self, number: u64) {
        let id = NodeId(number);
        let Some(node) = self.nodes.iter_mut().find(|node| node.id == id && node.is_running()) else { return };
        let unanswered = node.stop();
        self.report(format!("node {number} stopped"));
        for write in unanswered {
            self.report(format!("{write} has an unknown outcome, because its leader stopped"));
        }
        // The connections of the node break.
        self.network.retain(|(_, message)| message.from != id && message.to != id);
        let others: Vec<NodeId> = self.nodes.iter().map(|node| node.id).filter(|other| *other != id).collect();
        others.into_iter().for_each(|other| self.handle(other, Input::Unreachable { peer: id }));
    }

    /// Starts a stopped node with the contents of its disk.
    pub fn start(&mut self, number: u64) {
        let is_stopped = |node: &&mut Node| node.id == NodeId(number) && !node.is_running();
        let Some(node) = self.nodes.iter_mut().find(is_stopped) else { return };
        node.start(self.now, self.rng.next_u64());
        self.report(format!("node {number} started"));
    }

    /// Returns the state of all nodes, and the lines for the user since the last call.
    pub fn show(&mut self) -> Value {
        let nodes: Vec<Value> = self.nodes.iter().map(Node::show).collect();
        json!({ "seconds": self.seconds(), "nodes": nodes, "news": mem::take(&mut self.news) })
    }

    fn handle(&mut self, id: NodeId, input: Input) {
        if let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) {
            let effects = node.handle(self.now, input);
            self.carry_out(effects);
        }
    }

    fn carry_out(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send(message) => self.network.push_back((self.now.plus(LATENCY), message)),
                Effect::Report(text) => self.report(text),
            }
        }
    }

    fn report(&mut self, text: String) {
        self.news.push(json!({ "seconds": self.seconds(), "text": text }));
    }

    fn seconds(&self) -> f64 {
        self.now.since(Time::ZERO).as_secs_f64()
    }
}

#[cfg(test)]
mod tests;
