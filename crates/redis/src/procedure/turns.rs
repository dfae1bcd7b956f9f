//! The order in which an executor serves blocked clients.
//!
//! The executor never pops on a client's behalf, because that client may be gone. Instead, it promises new elements to
//! the clients that have waited longest, and reserves them briefly until those clients retry.

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_level::procedure::Effect;

use super::waiting::{Waiting, Wake};
use crate::data::{Block, Head, Kind};

/// Time for which an element stays reserved for a client.
pub(super) const PROMISE_TIME: Duration = Duration::from_millis(250);
/// Time after which a client loses its place. It is still served, but only after the queued clients.
const PLACE_TIME: Duration = Duration::from_secs(3600);
/// Maximum number of queued clients.
const CLIENTS_MAX: usize = 100_000;
/// Interval at which departed clients are removed from the queues.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

struct Client {
    keys: Vec<Bytes>,
    kind: Kind,
    is_local: bool,
    /// The client's wait deadline.
    until: Instant,
}

/// A client in a key's queue.
struct Place {
    client: u64,
    /// Set while an element is promised to the client.
    promised_until: Option<Instant>,
}

pub(super) struct Turns {
    clients: HashMap<u64, Client>,
    queues: HashMap<Bytes, VecDeque<Place>>,
    pruned: Instant,
}

impl Turns {
    pub(super) fn new() -> Turns {
        Turns { clients: HashMap::new(), queues: HashMap::new(), pruned: Instant::now() }
    }

    /// Returns whether a client is queued for an element, so that its job comes from a wakeup.
    pub(super) fn is_queued(&self, client: u64) -> bool {
        self.clients.contains_key(&client)
    }

    /// Returns how many elements under a key are promised to the clients ahead of `client`.
    pub(super) fn promised(&self, key: &[u8], client: Option<u64>) -> u64 {
        let Some(queue) = self.queues.get(key) else { return 0 };
        let now = Instant::now();
        let ahead = queue.iter().take_while(|place| Some(place.client) != client);
        ahead.filter(|place| place.promised_until.is_some_and(|until| now < until)).count() as u64
    }

    /// Returns a key from which these writes take promised elements.
    pub(super) fn broken_promise(&self, writes: &[(Bytes, Effect)]) -> Option<Bytes> {
        let is_broken = |(key, effect): &&(Bytes, Effect)| match effect {
            _ if !self.queues.contains_key(key) => false,
            Effect::Put(value, _) => Head::decode(value).map_or(0, |head| head.len) < self.promised(key, None),
            Effect::Delete | Effect::Release => self.promised(key, None) > 0,
            Effect::Expire(_) => false,
            Effect::Edit(..) => unreachable!("only log entries hold edits"),
        };
        if self.queues.is_empty() { None } else { writes.iter().find(is_broken).map(|(key, _)| key.clone()) }
    }

    /// Queues a client that has found nothing. An already queued client keeps its place.
    pub(super) fn wait(&mut self, client: u64, is_local: bool, block: &Block, waiting: &Waiting) {
        let now = Instant::now();
        if now >= self.pruned + PRUNE_INTERVAL {
            self.pruned = now;
            let is_gone = |id: u64, it: &Client| now >= it.until || it.is_local && !waiting.contains(id);
            let gone: Vec<u64> = self.clients.iter().filter(|(id, it)| is_gone(**id, it)).map(|(id, _)| *id).collect();
            gone.into_iter().for_each(|client| self.leave(client));
        }
        if let Some(known) = self.clients.get(&client) {
            for key in &known.keys {
                let places = self.queues.get_mut(key).into_iter().flatten();
                places.filter(|place| place.client == client).for_each(|place| place.promised_until = None);
            }
        } else if self.clients.len() < CLIENTS_MAX && block.kind != Kind::Stream && !block.keys.is_empty() {
            let keys: Vec<Bytes> = block.keys.iter().map(|(key, _)| Bytes::copy_from_slice(key)).collect();
            for key in &keys {
                self.queues.entry(key.clone()).or_default().push_back(Place { client, promised_until: None });
            }
            let until = now + block.timeout.unwrap_or(PLACE_TIME).min(PLACE_TIME);
            self.clients.insert(client, Client { keys, kind: block.kind, is_local, until });
        }
    }

    /// Removes a client from all queues.
    pub(super) fn leave(&mut self, client: u64) {
        for key in self.clients.remove(&client).into_iter().flat_map(|client| client.keys) {
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            queue.iter().position(|place| place.client == client).and_then(|at| queue.remove(at));
            if queue.is_empty() {
                self.queues.remove(&key);
            }
        }
    }

    /// Promises the written keys' elements to waiting clients. Returns the local clients that will retry immediately.
    pub(super) fn promise(&mut self, writes: &[(Bytes, Effect)], waiting: &Waiting) -> Vec<u64> {
        let mut woken = Vec::new();
        let mut gone = Vec::new();
        for (key, effect) in if self.queues.is_empty() { &[] } else { writes } {
            let (Effect::Put(value, _), Some(queue)) = (effect, self.queues.get_mut(key)) else { continue };
            let Some(Head { kind, len: mut supply, .. }) = Head::decode(value) else { continue };
            let now = Instant::now();
            // One lapsed promise probably means that a whole node is down. Waiting for each of its clients would stall
            // the executor repeatedly.
            let is_lapsed = |place: &Place| place.promised_until.is_some_and(|until| now >= until);
            let is_remote = |place: &Place| self.clients.get(&place.client).is_some_and(|client| !client.is_local);
            let has_lost_node = queue.front().is_some_and(|first| is_lapsed(first) && is_remote(first));
            for place in queue {
                if has_lost_node && is_remote(place) {
                    gone.push(place.client);
                    continue;
                }
                let Some(client) = self.clients.get(&place.client).filter(|it| it.kind == kind) else { continue };
                if supply == 0 {
                    break;
                }
                let is_late = is_lapsed(place) || now >= client.until;
                let is_due = !is_late && place.promised_until.is_none() && client.is_local;
                match is_due.then(|| waiting.wake(place.client)) {
                    _ if is_late => gone.push(place.client),
                    Some(Wake::Gone) => gone.push(place.client),
                    wake => {
                        woken.extend((wake == Some(Wake::Woken)).then_some(place.client));
                        place.promised_until.get_or_insert(now + PROMISE_TIME);
                        supply -= 1;
                    }
                }
            }
        }
        gone.into_iter().for_each(|client| self.leave(client));
        woken
    }
}
