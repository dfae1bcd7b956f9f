//! Registered nodes and their deaths in memory. `redis_store.lua` does the same on a Redis server.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use crate::{
    Event, Incarnation, Node,
    session::{CONFIRMED_TTL, News, Outcome, Reply, Request, Update},
};

/// Number of changes that are kept for slow processes.
const CHANGES_MAX: usize = 1000;
/// Maximum number of unconfirmed deaths. The oldest one is dropped.
const DEATHS_MAX: usize = 10_000;

/// A cluster's state. All times are in ms.
#[derive(Debug, Default)]
pub(crate) struct Table {
    nodes: BTreeMap<String, Registration>,
    deaths: BTreeMap<Incarnation, Unconfirmed>,
    /// Confirmed deaths, and when each may be forgotten.
    confirmed: BTreeMap<Incarnation, i64>,
    /// Recent changes. The newest is numbered `version`.
    changes: VecDeque<Event>,
    version: u64,
    /// Time of the last request.
    time: i64,
    /// The nodes' timeout.
    timeout: Option<i64>,
}

#[derive(Debug)]
struct Registration {
    incarnation: Incarnation,
    /// Time at which the node is declared dead.
    deadline: i64,
}

#[derive(Debug)]
struct Unconfirmed {
    node_id: String,
    /// Deaths are claimed in this order.
    order: u64,
    /// The claiming node, and its request's sequence number.
    claim: Option<(Incarnation, u64)>,
}

impl Table {
    /// Executes a request at time `now`, and updates `seen`, the last version that the process has seen.
    pub(crate) fn call(&mut self, now: i64, timeout: i64, seen: &mut Option<u64>, request: &Request) -> Reply {
        // Observers send only this request, and their timeout may differ from the nodes'.
        let timeout = match request {
            Request::Poll => *self.timeout.get_or_insert(timeout),
            _ => *self.timeout.insert(timeout),
        };
        let pause = now - self.time;
        self.time = now;
        if !(0..=timeout * 2 / 5).contains(&pause) {
            // Every process sends a request within a quarter of the timeout, so the store was unavailable or its clock
            // jumped. All nodes therefore get the full timeout. After a shorter pause, each node still has time for its
            // next heartbeat.
            self.nodes.values_mut().for_each(|node| node.deadline = now + timeout);
        }
        if let Request::Beat(node) | Request::Join { node, .. } = request
            && let Some(found) = self.nodes.get_mut(&node.id).filter(|found| found.incarnation == node.incarnation)
        {
            found.deadline = now + timeout;
        }
        self.declare_deaths(now);
        let outcome = self.execute(now + timeout, request);
        let news = self.news(seen.replace(self.version));
        let has_deaths = self.deaths.values().any(|death| death.claim.is_none());
        let timeout = Duration::from_millis(timeout.unsigned_abs());
        Reply { outcome, update: Update { news, has_deaths }, timeout }
    }

    fn declare_deaths(&mut self, now: i64) {
        let silent = self.nodes.iter().filter(|(_, node)| node.deadline <= now);
        let silent: Vec<Node> =
            silent.map(|(id, node)| Node { id: id.clone(), incarnation: node.incarnation }).collect();
        for node in silent {
            self.remove(&node);
            let death = Unconfirmed { node_id: node.id.clone(), order: self.version, claim: None };
            self.deaths.insert(node.incarnation, death);
            self.publish(Event::Down(node));
        }
        while self.deaths.len() > DEATHS_MAX {
            let oldest = self.deaths.iter().min_by_key(|(_, death)| death.order).map(|(incarnation, _)| *incarnation);
            if let Some(oldest) = oldest {
                self.deaths.remove(&oldest);
            }
        }
    }

    fn execute(&mut self, deadline: i64, request: &Request) -> Outcome {
        match request {
            Request::Join { node, is_back } => match self.nodes.get(&node.id) {
                Some(found) if found.incarnation != node.incarnation => {
                    return Outcome::Occupied { owner: found.incarnation, deadline: found.deadline };
                }
                Some(_) => {}
                // The response to an earlier attempt was lost, and the node was declared dead since.
                None if self.has_died(node.incarnation) => return Outcome::Unknown,
                None => {
                    let registration = Registration { incarnation: node.incarnation, deadline };
                    self.nodes.insert(node.id.clone(), registration);
                    self.publish(if *is_back { Event::Recovered(node.clone()) } else { Event::Up(node.clone()) });
                }
            },
            Request::Beat(node) | Request::Claim { node, .. } if !self.is_up(node) => return Outcome::Unknown,
            Request::Beat(_) | Request::Poll => {}
            Request::Claim { node, sequence } => {
                if let Some(death) = self.claim((node.incarnation, *sequence)) {
                    return Outcome::Claimed(death);
                }
            }
            Request::Release { node, death } => {
                if let Some(death) = self.deaths.get_mut(death) {
                    death.claim.take_if(|(claimer, _)| *claimer == node.incarnation);
                }
            }
            Request::Confirm(death) => {
                self.deaths.remove(death);
                self.confirmed.retain(|_, until| *until > self.time);
                self.confirmed.insert(*death, self.time + CONFIRMED_TTL.as_millis() as i64);
            }
            Request::Leave(node) => {
                if self.is_up(node) {
                    self.remove(node);
                    self.publish(Event::Left(node.clone()));
                }
            }
        }
        Outcome::Done
    }

    fn is_up(&self, node: &Node) -> bool {
        self.nodes.get(&node.id).is_some_and(|found| found.incarnation == node.incarnation)
    }

    fn has_died(&self, incarnation: Incarnation) -> bool {
        self.deaths.contains_key(&incarnation) || self.confirmed.contains_key(&incarnation)
    }

    /// Removes a node, and releases its claims.
    fn remove(&mut self, node: &Node) {
        self.nodes.remove(&node.id);
        for death in self.deaths.values_mut() {
            death.claim.take_if(|(claimer, _)| *claimer == node.incarnation);
        }
    }

    fn claim(&mut self, claim: (Incarnation, u64)) -> Option<Node> {
        let deaths = self.deaths.iter_mut().filter(|(_, death)| death.claim.is_none_or(|found| found == claim));
        // A retried claim returns the same death.
        let (incarnation, death) = deaths.min_by_key(|(_, death)| (death.claim.is_none(), death.order))?;
        death.claim = Some(claim);
        Some(Node { id: death.node_id.clone(), incarnation: *incarnation })
    }

    fn publish(&mut self, event: Event) {
        self.version += 1;
        self.changes.push_back(event);
        if self.changes.len() > CHANGES_MAX {
            self.changes.pop_front();
        }
    }

    fn news(&self, seen: Option<u64>) -> News {
        let missing = seen.and_then(|seen| usize::try_from(self.version - seen).ok());
        match missing.and_then(|missing| self.changes.len().checked_sub(missing)) {
            Some(from) => News::Changes(self.changes.range(from..).cloned().collect()),
            None => {
                let nodes = self.nodes.iter();
                News::Nodes(nodes.map(|(id, node)| Node { id: id.clone(), incarnation: node.incarnation }).collect())
            }
        }
    }
}

#[cfg(test)]
mod tests;
