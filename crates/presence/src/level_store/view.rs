//! A cluster's key layout in the database, and a local copy of its values that a watch keeps up to date.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use coracle_level::{Change, Changes, LeaseId};
use tokio::time::Instant;

use crate::{Event, Incarnation, Node};

/// Suffix after the incarnation in a node's value, if the node was declared dead and has returned.
const IS_BACK: &str = " back";

/// A cluster's keys. Only `alive` is attached to a lease.
///
/// | Key | Value |
/// |---|---|
/// | `node/ID` | Incarnation, and timeout in ms. The node has joined, and neither left nor been declared dead. |
/// | `alive/ID` | The node's lease. The key expires with it. |
/// | `death/INCARNATION` | The dead node's ID |
/// | `claim/INCARNATION` | A claim on a death. It lapses when the claiming node is no longer registered. |
/// | `confirmed/INCARNATION` | Empty. The death was confirmed. The key has a TTL. |
#[derive(Clone, Debug)]
pub(super) struct Keys {
    prefix: Vec<u8>,
}

impl Keys {
    /// Returns the keys in the cluster's own sublevel, nested under `presence`.
    pub(super) fn new(cluster_id: &str) -> Keys {
        Keys { prefix: format!("!presence!!{cluster_id}!").into_bytes() }
    }

    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    fn key(&self, kind: &str, name: &str) -> Vec<u8> {
        [&self.prefix, kind.as_bytes(), b"/", name.as_bytes()].concat()
    }

    pub(super) fn node(&self, id: &str) -> Vec<u8> {
        self.key("node", id)
    }

    pub(super) fn alive(&self, id: &str) -> Vec<u8> {
        self.key("alive", id)
    }

    pub(super) fn death(&self, incarnation: Incarnation) -> Vec<u8> {
        self.key("death", &incarnation.to_string())
    }

    pub(super) fn claim(&self, incarnation: Incarnation) -> Vec<u8> {
        self.key("claim", &incarnation.to_string())
    }

    pub(super) fn confirmed(&self, incarnation: Incarnation) -> Vec<u8> {
        self.key("confirmed", &incarnation.to_string())
    }

    /// Splits a key into its kind and name.
    fn parse<'a>(&self, key: &'a [u8]) -> Option<(&'a str, &'a str)> {
        str::from_utf8(key.strip_prefix(&self.prefix[..])?).ok()?.split_once('/')
    }
}

/// Encodes the value for a node key.
pub(super) fn node_value(incarnation: Incarnation, timeout: Duration, is_back: bool) -> String {
    format!("{incarnation} {}{}", timeout.as_millis(), if is_back { IS_BACK } else { "" })
}

/// Parses the incarnation and the timeout from a node key's value.
pub(super) fn parse_node_value(value: &str) -> Option<(Incarnation, Duration)> {
    let (incarnation, timeout) = value.strip_suffix(IS_BACK).unwrap_or(value).split_once(' ')?;
    let timeout: u32 = timeout.parse().ok()?;
    Some((incarnation.parse().ok()?, Duration::from_millis(timeout.into())))
}

/// Encodes the value for a claim key.
pub(super) fn claim_value(node: &Node, sequence: u64) -> String {
    format!("{} {sequence} {}", node.incarnation, node.id)
}

#[derive(Debug)]
pub(super) struct Registered {
    pub(super) incarnation: Incarnation,
    pub(super) timeout: Duration,
    /// The value stored under the node's key.
    pub(super) value: String,
}

/// Local copy of a cluster's keys.
#[derive(Debug)]
pub(super) struct View {
    keys: Keys,
    pub(super) nodes: BTreeMap<String, Registered>,
    alive: BTreeMap<String, String>,
    /// Nodes whose lease has expired, and when this process will declare them dead.
    pub(super) silent: BTreeMap<String, Instant>,
    pub(super) deaths: BTreeMap<Incarnation, String>,
    pub(super) claims: BTreeMap<Incarnation, String>,
    /// Delay from a lease's expiry until this process declares the death, as a fraction of the node's timeout.
    delay: f64,
}

impl View {
    pub(super) fn new(keys: Keys, delay: f64) -> View {
        let nodes = BTreeMap::new();
        let alive = BTreeMap::new();
        let silent = BTreeMap::new();
        View { keys, nodes, alive, silent, deaths: BTreeMap::new(), claims: BTreeMap::new(), delay }
    }

    /// Replaces the copy with the current keys and values.
    pub(super) fn load(&mut self, entries: &[(Bytes, Bytes)]) {
        *self = View::new(self.keys.clone(), self.delay);
        for (key, value) in entries {
            self.set(key, Some(value));
        }
    }

    /// Applies one transaction's changes, and returns the resulting membership events.
    pub(super) fn apply(&mut self, changes: &Changes) -> Vec<Event> {
        let is_death = |change: &&Change| self.keys.parse(change.key()).is_some_and(|(kind, _)| kind == "death");
        // A node that disappears in the same transaction that records its death has not left voluntarily.
        let (deaths, others): (Vec<&Change>, Vec<&Change>) = changes.changes.iter().partition(is_death);
        let value = |change: &Change| match change {
            Change::Put { value, .. } => Some(value.value.clone()),
            _ => None,
        };
        deaths.into_iter().chain(others).filter_map(|change| self.set(change.key(), value(change).as_deref())).collect()
    }

    /// Sets or removes a key.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<Event> {
        let (kind, name) = self.keys.parse(key)?;
        let value = value.map(|value| String::from_utf8_lossy(value).into_owned());
        let mut event = None;
        match kind {
            "node" => event = self.set_node(name, value),
            "alive" => replace(&mut self.alive, name.to_owned(), value),
            "death" => replace(&mut self.deaths, name.parse().ok()?, value),
            "claim" => replace(&mut self.claims, name.parse().ok()?, value),
            _ => {}
        }
        match self.nodes.get(name) {
            Some(node) if !self.alive.contains_key(name) => {
                let at = Instant::now() + node.timeout.mul_f64(self.delay);
                self.silent.entry(name.to_owned()).or_insert(at);
            }
            _ => {
                self.silent.remove(name);
            }
        }
        event
    }

    fn set_node(&mut self, id: &str, value: Option<String>) -> Option<Event> {
        let node = |incarnation| Node { id: id.to_owned(), incarnation };
        let Some(value) = value else {
            let incarnation = self.nodes.remove(id)?.incarnation;
            let is_dead = self.deaths.contains_key(&incarnation);
            return Some(if is_dead { Event::Down(node(incarnation)) } else { Event::Left(node(incarnation)) });
        };
        let (incarnation, timeout) = parse_node_value(&value)?;
        let is_back = value.ends_with(IS_BACK);
        self.nodes.insert(id.to_owned(), Registered { incarnation, timeout, value });
        Some(if is_back { Event::Recovered(node(incarnation)) } else { Event::Up(node(incarnation)) })
    }

    /// Returns whether a node's keys hold this value and this lease.
    pub(super) fn is_alive(&self, id: &str, value: &str, lease: LeaseId) -> bool {
        self.nodes.get(id).is_some_and(|node| node.value == value)
            && self.alive.get(id).is_some_and(|found| *found == lease.to_string())
    }

    /// Returns the deaths that no registered node has claimed.
    pub(super) fn unclaimed(&self) -> impl Iterator<Item = Incarnation> {
        let deaths = self.deaths.keys();
        deaths.filter(move |death| self.claims.get(death).is_none_or(|claim| !self.has_claimer(claim))).copied()
    }

    /// Returns whether the node that made a claim is still registered.
    pub(super) fn has_claimer(&self, claim: &str) -> bool {
        let mut words = claim.splitn(3, ' ');
        let (Some(incarnation), _, Some(id)) = (words.next(), words.next(), words.next()) else { return false };
        self.nodes.get(id).is_some_and(|node| node.value.starts_with(incarnation))
    }
}

fn replace<K: Ord>(map: &mut BTreeMap<K, String>, key: K, value: Option<String>) {
    match value {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
}

#[cfg(test)]
mod tests {
    use coracle_level::{Revision, Value};

    use super::*;

    fn put(key: Vec<u8>, value: &str) -> Change {
        let revision = Revision(1);
        let value = Value { value: value.to_owned().into(), created: revision, modified: revision, version: 1 };
        Change::Put { key: key.into(), value }
    }

    fn deleted(key: Vec<u8>) -> Change {
        Change::Deleted { key: key.into() }
    }

    #[tokio::test]
    async fn death_and_clean_leave_are_distinguished() {
        let keys = Keys::new("c");
        let incarnation = Incarnation(7);
        let value = |is_back| node_value(incarnation, Duration::from_secs(1), is_back);
        let node = Node { id: "a/b".to_owned(), incarnation };
        let join = vec![put(keys.alive("a/b"), "1"), put(keys.node("a/b"), &value(false))];
        let leave = vec![deleted(keys.alive("a/b")), deleted(keys.node("a/b"))];
        let die = vec![deleted(keys.node("a/b")), put(keys.death(incarnation), "a/b")];
        let mut view = View::new(keys.clone(), 0.0);
        let mut apply = |changes: &Vec<Change>| {
            let events = view.apply(&Changes { revision: Revision(1), changes: changes.clone() });
            (events, view.silent.len(), view.unclaimed().count())
        };
        assert_eq!(apply(&join), (vec![Event::Up(node.clone())], 0, 0));
        assert_eq!(apply(&leave), (vec![Event::Left(node.clone())], 0, 0));
        apply(&join);
        assert_eq!(apply(&vec![Change::Expired { key: keys.alive("a/b").into() }]), (vec![], 1, 0));
        assert_eq!(apply(&die), (vec![Event::Down(node.clone())], 0, 1));
        // The claim lapses with its node's registration.
        let other = Node { id: "b c".to_owned(), incarnation: Incarnation(8) };
        let value_of_other = node_value(other.incarnation, Duration::from_secs(1), false);
        let join = vec![put(keys.alive(&other.id), "3"), put(keys.node(&other.id), &value_of_other)];
        assert_eq!(apply(&join), (vec![Event::Up(other.clone())], 0, 1));
        assert_eq!(apply(&vec![put(keys.claim(incarnation), &claim_value(&other, 0))]), (vec![], 0, 0));
        assert_eq!(apply(&vec![Change::Expired { key: keys.alive(&other.id).into() }]), (vec![], 1, 0));
        assert_eq!(apply(&vec![deleted(keys.node(&other.id))]), (vec![Event::Left(other)], 0, 1));
        let back = vec![put(keys.node("a/b"), &value(true)), put(keys.alive("a/b"), "2")];
        assert_eq!(apply(&back), (vec![Event::Recovered(node)], 0, 1));
    }
}
