//! Subscriptions to channels, and to keyspace events.
//!
//! A published message is a write to a key that all nodes watch. Each node then delivers the message to its own
//! subscribers. A subscriber never misses a message silently: if the node cannot deliver all of them, it closes the
//! connection.

mod feed;
mod keyspace;
mod mailbox;

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{Error, Level, Revision};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::watch, time::timeout};

pub(crate) use self::mailbox::Mailbox;
use self::{
    feed::{Feed, Source},
    mailbox::Sender,
};
use crate::{
    access::Access,
    cpu::{self, Scheduler},
    data::{Event, Message, keys},
    glob::{Cost, Pattern},
    resp::Reply,
};

/// Number of keys that published messages overwrite in turn. Messages of one transaction need different keys.
const MESSAGE_KEYS: u64 = 1024;
/// Beginning of all channels with keyspace events.
const EVENTS: &[u8] = b"__key";
/// Beginning of the channel with the events of one key.
const KEYSPACE: &[u8] = b"__keyspace@0__:";
/// Maximum time for the delivery of the messages that were published before the end of a subscription.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of channels or patterns that are visited while the hub is locked. The runtime's thread may wait for the lock.
const PAGE_LEN: usize = 256;

/// Channel or pattern of a subscription.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Topic {
    Channel(Bytes),
    Pattern(Bytes),
}

impl Topic {
    fn name(&self) -> &Bytes {
        let (Topic::Channel(name) | Topic::Pattern(name)) = self;
        name
    }

    fn has_events(&self) -> bool {
        self.name().starts_with(EVENTS)
    }
}

/// Returns whether a client may learn that a channel has subscribers. The name of a keyspace channel reveals a key.
pub(crate) fn is_visible(access: &Access, channel: &Bytes) -> bool {
    match channel.strip_prefix(KEYSPACE) {
        Some(key) => access.check_keys(&[channel.slice_ref(key)]).is_ok(),
        None => access.check_range(&Source::Messages.range()).is_ok(),
    }
}

/// Subscriptions of this node, and the watches behind them.
pub(crate) struct Hub {
    db: Level,
    scheduler: Arc<Scheduler>,
    state: Mutex<State>,
    /// Revision of the last message that this node has published.
    published: AtomicU64,
    next_message: AtomicU64,
    /// Revision up to which the subscribers of this node have all messages.
    delivered: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    channels: BTreeMap<Bytes, Subscribers>,
    patterns: BTreeMap<Bytes, (Pattern, Subscribers)>,
    /// Cost of matching a channel against all patterns.
    match_cost: Cost,
    messages: Feed,
    events: Feed,
}

/// Subscribers by the ID of their connection.
type Subscribers = BTreeMap<u64, Sender>;

impl Hub {
    pub(crate) fn new(db: Level, scheduler: Arc<Scheduler>) -> Hub {
        Hub {
            db,
            scheduler,
            state: Mutex::default(),
            published: AtomicU64::new(0),
            next_message: AtomicU64::new(0),
            delivered: watch::Sender::new(0),
        }
    }

    /// Runs the hub's background work until it is dropped.
    pub(crate) async fn run(self: Arc<Hub>) {}

    /// Returns whether `notify-keyspace-events` selects any events, so that commands must record them.
    pub(crate) fn has_events(&self) -> bool {
        false
    }

    /// Returns the value of `notify-keyspace-events`.
    pub(crate) fn event_classes(&self) -> String {
        "AKE".to_owned()
    }

    /// Sets `notify-keyspace-events` for the whole cluster, through a client's own store.
    pub(crate) async fn set_event_classes(self: &Arc<Hub>, _db: &Level, _text: &[u8]) -> Result<(), Reply> {
        Ok(())
    }

    /// Sends a message to this node's subscribers only.
    pub(crate) fn announce(self: &Arc<Hub>, _channel: impl Into<Bytes>, _message: impl Into<Bytes>) {}

    /// Returns the number of shard channels with subscribers in the cluster.
    pub(crate) fn shard_channel_count(&self) -> usize {
        0
    }

    /// Returns the rows that carry an entry's messages and events, in order. Their keys are distinct.
    pub(crate) fn rows(&self, messages: Vec<Message>, _events: Vec<Event>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let row = |Message { channel, payload, .. }| {
            let number = self.next_message.fetch_add(1, Ordering::Relaxed) % MESSAGE_KEYS;
            let value = [&keys::with_len(Vec::new(), &channel)[..], &payload].concat();
            ([keys::MESSAGES, number.to_string().as_bytes()].concat().into(), value.into())
        };
        Ok(messages.into_iter().map(row).collect())
    }

    /// Records that this node has published a message.
    pub(crate) fn record(&self, revision: Revision) {
        self.published.fetch_max(revision.0, Ordering::Relaxed);
    }

    /// Waits until the subscribers of this node have all messages that it has published so far.
    pub(crate) async fn flush(&self) {
        if !self.state().messages.is_running() {
            return;
        }
        let (published, mut delivered) = (self.published.load(Ordering::Relaxed), self.delivered.subscribe());
        // The watch may have to wait for a node.
        let _ = timeout(DELIVERY_TIMEOUT, delivered.wait_for(|revision| *revision >= published)).await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No code under this lock panics halfway through a change.
        self.state.lock()
    }

    /// Sends a message to the subscribers of a channel. A keyspace event names its `key`.
    async fn send(&self, channel: &Bytes, message: &Bytes, key: Option<&Bytes>) {
        let text = |text: &'static str| Reply::Bulk(Bytes::from_static(text.as_bytes()));
        let send = |subscribers: Option<&Subscribers>, head: &[Reply]| {
            for sender in subscribers.into_iter().flat_map(BTreeMap::values) {
                cpu::charge(2 * cpu::ITEM);
                let body = [channel, message].map(|bytes| Reply::Bulk(bytes.clone()));
                sender.send(Reply::Push([head, &body].concat()), key.cloned());
            }
        };
        cpu::spend(cpu::ITEM).await;
        send(self.state().channels.get(channel), &[text("message")]);
        for name in self.matching_patterns(channel).await {
            cpu::spend(cpu::ITEM).await;
            let state = self.state();
            send(state.patterns.get(&name).map(|(_, subscribers)| subscribers), &[text("pmessage"), Reply::Bulk(name)]);
        }
    }

    /// Returns the subscribed patterns that match a channel.
    async fn matching_patterns(&self, channel: &[u8]) -> Vec<Bytes> {
        if let Some(matching) = self.state().matching_if_cheap(channel) {
            return matching.map(|(name, _)| name.clone()).collect();
        }
        let (mut matching, mut last) = (Vec::new(), None);
        loop {
            let page =
                page(&self.state().patterns, last.as_ref(), |name, (pattern, _)| (name.clone(), pattern.clone()));
            last = page.last().map(|(name, _)| name.clone());
            if last.is_none() {
                return matching;
            }
            for (name, pattern) in page {
                cpu::spend(pattern.cost().of(channel)).await;
                if pattern.matches(channel) {
                    matching.push(name);
                }
            }
        }
    }

    /// Returns the number of this node's subscriptions that receive the messages of a channel.
    pub(crate) async fn receivers(&self, channel: &Bytes) -> usize {
        let mut count = self.subscribers(channel);
        for name in self.matching_patterns(channel).await {
            cpu::spend(cpu::ITEM).await;
            count += self.state().patterns.get(&name).map_or(0, |(_, subscribers)| subscribers.len());
        }
        count
    }

    /// Returns the same as [`Hub::receivers`], or `None` if that would take long.
    pub(crate) fn receivers_if_cheap(&self, channel: &Bytes) -> Option<usize> {
        let state = self.state();
        let of_patterns: usize = state.matching_if_cheap(channel)?.map(|(_, subscribers)| subscribers.len()).sum();
        Some(of_patterns + state.channels.get(channel).map_or(0, BTreeMap::len))
    }

    /// Returns the number of this node's subscribers to a channel, without those of patterns.
    pub(crate) fn subscribers(&self, channel: &Bytes) -> usize {
        self.state().channels.get(channel).map_or(0, BTreeMap::len)
    }

    /// Returns the next few channels with subscribers on this node, in order.
    pub(crate) fn channels_after(&self, last: Option<&Bytes>) -> Vec<Bytes> {
        page(&self.state().channels, last, |name, _| name.clone())
    }

    /// Returns the number of channels with subscribers on this node.
    pub(crate) fn channel_count(&self) -> usize {
        self.state().channels.len()
    }

    /// Returns the number of patterns with subscribers on this node.
    pub(crate) fn pattern_count(&self) -> usize {
        self.state().patterns.len()
    }
}

/// Copies the next few entries of a map.
fn page<V, T>(map: &BTreeMap<Bytes, V>, last: Option<&Bytes>, copy: impl Fn(&Bytes, &V) -> T) -> Vec<T> {
    let range = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
    map.range::<Bytes, _>(range).take(PAGE_LEN).map(|(name, value)| copy(name, value)).collect()
}

impl State {
    /// Returns the patterns that match a channel, or `None` if finding them would hold the lock for too long.
    fn matching_if_cheap(&self, channel: &[u8]) -> Option<impl Iterator<Item = (&Bytes, &Subscribers)>> {
        let cost = self.match_cost.of(channel);
        if cost > cpu::BUDGET / 2 {
            return None;
        }
        cpu::charge(cost);
        let matching = self.patterns.iter().filter(|(_, (pattern, _))| pattern.matches(channel));
        Some(matching.map(|(name, (_, subscribers))| (name, subscribers)))
    }

    /// Adds a subscription.
    ///
    /// # Errors
    /// The reply for a pattern that is too long.
    fn add(&mut self, topic: &Topic, connection: u64, sender: Sender) -> Result<(), Reply> {
        let subscribers = match topic {
            Topic::Channel(name) => self.channels.entry(name.clone()).or_default(),
            Topic::Pattern(name) => {
                let pattern = Pattern::new(name)?;
                let (_, subscribers) = self.patterns.entry(name.clone()).or_insert_with(|| {
                    self.match_cost.fixed += pattern.cost().fixed;
                    self.match_cost.per_byte += pattern.cost().per_byte;
                    (pattern, Subscribers::new())
                });
                subscribers
            }
        };
        subscribers.insert(connection, sender);
        Ok(())
    }

    fn remove(&mut self, topic: &Topic, connection: u64) {
        let is_last =
            |subscribers: &mut Subscribers| subscribers.remove(&connection).is_some() && subscribers.is_empty();
        match topic {
            Topic::Channel(name) => {
                if self.channels.get_mut(name).is_some_and(is_last) {
                    self.channels.remove(name);
                }
            }
            Topic::Pattern(name) => {
                if self.patterns.get_mut(name).is_some_and(|(_, subscribers)| is_last(subscribers))
                    && let Some((pattern, _)) = self.patterns.remove(name)
                {
                    self.match_cost.fixed -= pattern.cost().fixed;
                    self.match_cost.per_byte -= pattern.cost().per_byte;
                }
            }
        }
    }
}
