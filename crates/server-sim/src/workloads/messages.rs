//! A subscriber receives every message or keyspace notification in order, or is disconnected.

use std::{collections::BTreeMap, time::Duration};

use anyhow::ensure;
use fastrand::Rng;
use parking_lot::Mutex;

use super::{Client, Listeners, Workload};
use crate::{
    clients::{ADMIN, APPLICATION, Clients, Outcome, RECOVERY_TIMEOUT, Redis, Reply, eventually},
    os::{self, Host},
    shape::pick,
    trace::{count, violation},
};

const CHANNEL: &str = "news";
const LAST: &str = "last";

/// The first clients publish, each to its own topic. Each of the others but the last subscribes at its own node, so
/// that one is there when a node installs a snapshot. The last one joins them for a few messages at a time.
pub(super) struct Messages {
    nodes: usize,
    topics: [Topic; 2],
}

/// A sequence of numbers, which are published one at a time.
#[derive(Default)]
struct Topic {
    /// Whether a number is published by writing a key that ends with it.
    is_keyspace: bool,
    /// The time at which each acknowledged message was sent.
    published: Mutex<BTreeMap<u64, Duration>>,
    received: Mutex<Vec<Subscription>>,
    listeners: Listeners,
}

struct Subscription {
    /// The time of its confirmation.
    subscribed: Duration,
    messages: Vec<u64>,
    /// Whether it has lasted until the end.
    is_complete: bool,
}

impl Workload for Messages {
    fn clients(&self) -> usize {
        self.topics.len() + self.nodes + 1
    }

    fn run(&self, client: &mut Client) {
        if let Some(topic) = self.topics.get(client.number) {
            return topic.publish_all(client);
        }
        let host = Some(client.number + 1 - self.topics.len()).filter(|host| *host <= self.nodes);
        let host = host.map(|host| host as Host);
        while client.think(3) {
            let topic = &self.topics[usize::from(client.rng.u8(..3) == 0)];
            let is_pattern = client.rng.bool();
            // A node stops its feed when the last subscriber leaves.
            let len_max = pick(&mut client.rng, if host.is_some() { &[3, usize::MAX, usize::MAX] } else { &[1, 3, 8] });
            client.move_to(host);
            topic.listeners.listen(client.pace.end, || client.redis(|redis| topic.listen(redis, is_pattern, len_max)));
            client.move_to(None);
        }
    }

    fn check(&self, client: &mut Client) {
        self.topics.iter().for_each(Topic::check);
        eventually("a message is delivered", || {
            let host = client.redis_host();
            let mut subscriber = Redis::connect(&client.clients, APPLICATION, host)?;
            subscriber.call(&["SUBSCRIBE", "last"])?;
            client.redis(|redis| redis.call(&["PUBLISH", "last", "1"]))?;
            let message = subscriber.receive()?;
            ensure!(message == Reply::List(["message", "last", "1"].map(Reply::text).into()), "{message:?}");
            Ok(())
        });
    }
}

impl Messages {
    pub(super) fn new(clients: &Clients, rng: &mut Rng) -> Messages {
        // With `KEA`, every write runs as a procedure. With `Kn`, nodes derive the events from the changes.
        let classes = if rng.u8(..3) == 0 { "KEA" } else { "Kn" };
        let host = if clients.shape.without_redis == Some(1) { 2 } else { 1 };
        eventually("keyspace notifications are selected", || {
            let reply =
                Redis::connect(clients, ADMIN, host)?.call(&["CONFIG", "SET", "notify-keyspace-events", classes])?;
            ensure!(reply == Reply::text("OK"), "{reply:?}");
            Ok(())
        });
        let topics = [false, true].map(|is_keyspace| Topic { is_keyspace, ..Topic::default() });
        Messages { nodes: clients.shape.nodes.into(), topics }
    }
}

impl Topic {
    fn publish_all(&self, client: &mut Client) {
        let mut next = 0_u64;
        while client.think(3) {
            let sent = os::now();
            if self.publish(client, &next.to_string()).is_ok() {
                self.published.lock().insert(next, sent);
            }
            next += 1;
        }
        self.listeners.dismiss(|| drop(self.publish(client, LAST)));
    }

    fn check(&self) {
        let published = self.published.lock();
        for Subscription { subscribed, messages, is_complete } in self.received.lock().iter() {
            // A message without an acknowledgement may arrive at any time.
            let received: Vec<u64> = messages.iter().copied().filter(|it| published.contains_key(it)).collect();
            let Some(last) = is_complete.then_some(&u64::MAX).or(received.last()) else { continue };
            let is_due = |(number, sent): &(&u64, &Duration)| {
                *sent > subscribed || received.first().is_some_and(|first| *number >= first)
            };
            let expected: Vec<u64> = published.range(..=last).filter(is_due).map(|(number, _)| *number).collect();
            if received != expected {
                violation(format_args!(
                    "a subscriber since {subscribed:?} has received {received:?}, not {expected:?}"
                ));
            }
        }
    }

    fn publish(&self, client: &mut Client, message: &str) -> Outcome<()> {
        let key = format!("{CHANNEL}/{message}");
        if self.is_keyspace && message == LAST {
            // This message is repeated, and only a new key has the event `new`.
            client.redis(|redis| redis.call(&["DEL", &key]))?;
        }
        let command = if self.is_keyspace { ["SET", &key, "1"] } else { ["PUBLISH", CHANNEL, message] };
        if let Reply::Error(error) = client.redis(|redis| redis.call(&command))? {
            violation(format_args!("{command:?}: {error}"));
        }
        Ok(())
    }

    /// Receives messages until the last one, until there are `len_max`, or until the connection is closed.
    fn listen(&self, redis: &mut Redis, is_pattern: bool, len_max: usize) -> Outcome<()> {
        redis.call(&match (self.is_keyspace, is_pattern) {
            (true, _) => ["PSUBSCRIBE", "__keyspace@0__:news/*"],
            (false, true) => ["PSUBSCRIBE", "ne*"],
            (false, false) => ["SUBSCRIBE", CHANNEL],
        })?;
        let subscribed = os::now();
        let mut messages = Vec::new();
        redis.set_timeout(RECOVERY_TIMEOUT * 2);
        while messages.len() < len_max
            && let Ok(Reply::List(parts)) = redis.receive()
        {
            count("messages received");
            let Some(Reply::Text(text)) = parts.iter().nth_back(self.is_keyspace.into()) else {
                violation(format_args!("a subscriber has received {parts:?}"))
            };
            match text.rsplit_once('/').map_or(&**text, |(_, message)| message) {
                LAST => break,
                number => messages.push(number.parse().expect("a number")),
            }
        }
        if redis.has_timed_out() {
            violation(format_args!("a subscriber since {subscribed:?} is connected, but receives nothing"));
        }
        let is_complete = !redis.is_broken() && messages.len() < len_max;
        self.received.lock().push(Subscription { subscribed, messages, is_complete });
        Ok(())
    }
}
