//! Pub/sub: channel subscriptions and keyspace events.
//!
//! A published message is a write to a key that all nodes watch. Each node then delivers the message to its own
//! subscribers. A subscriber never misses a message silently: if the node cannot deliver all of them, it closes the
//! connection.
//!
//! Each node also [writes](registry) its subscriber counts to the store, and [mirrors](mirror) the other nodes' counts.
//! Delivery does not depend on them.

mod classes;
mod feed;
mod keyspace;
mod mailbox;
mod mirror;
mod registry;
mod rows;
mod topics;

use std::{
    iter, mem,
    sync::{
        Arc, Once,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Error, Expiry, Level, Revision,
    procedure::{Effect, Effects, Margin, StateReader},
    store::{KvExt, WriteRequest, WriteResponse},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use self::{
    classes::Classes,
    feed::Feed,
    mailbox::{Origin, Sender},
    mirror::Mirror,
    registry::Registry,
    rows::Notification,
    topics::{Audience, Subscribers, Topics},
};
pub(crate) use self::{
    mailbox::{Mailbox, TOPIC_COST},
    rows::{EVENTS, HINTS, SETTING},
    topics::{Topic, is_sentinel_channel},
};
use crate::{
    cpu::{self, Scheduler},
    data::{self, Changes, Db, Event, Message, keys},
    error,
    resp::Reply,
};

/// Maximum channel name length when publishing. Every node matches the name against all its patterns.
pub(crate) const CHANNEL_BYTES_MAX: usize = 8 << 10;
/// Timeout for delivering the messages that were published before an unsubscribe.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum [cost](cpu) per critical section under the hub's lock.
const LOCKED_COST_MAX: usize = cpu::BUDGET / 2;
/// Maximum cost of counting the receivers for a direct write. A pipeline's replies are all computed in one poll.
const DIRECT_COST_MAX: usize = cpu::BUDGET / 32;

const INVALID_CLASS: &str = "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - Invalid \
                             event class character. Use 'Ag$lshzxeKEtmdn'.";
const NO_KEY_MISSES: &str = "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - keymiss \
                             events are not supported; remove the class 'm'";

/// This node's subscriptions, and the watches behind them.
pub(crate) struct Hub {
    db: Level,
    /// `None` if the store has no replica in this process.
    replica: Option<Arc<dyn StateReader>>,
    disabled_warning: Once,
    scheduler: Arc<Scheduler>,
    /// Lock order: `mirror` before `state`.
    mirror: Mirror,
    state: Mutex<State>,
    /// Number of messages that this node has written.
    next_message: AtomicU64,
    /// Revision at which this node last published a message.
    published: AtomicU64,
    /// Revision up to which all messages have been delivered to local subscribers.
    delivered: watch::Sender<u64>,
    registry_changed: Notify,
    /// The registry version in the store, or `u64::MAX` while writes fail.
    registered: watch::Sender<u64>,
}

#[derive(Default)]
struct State {
    topics: Topics,
    registry: Registry,
    messages: Feed,
    events: Feed,
    /// Subscribers with a pattern such as `*`.
    catch_alls: Subscribers,
}

impl Hub {
    pub(crate) fn new(db: Level, scheduler: Arc<Scheduler>) -> Hub {
        Hub {
            replica: db.kv().replica().map(|replica| replica.state()),
            db,
            disabled_warning: Once::new(),
            scheduler,
            mirror: Mirror::new(),
            state: Mutex::default(),
            next_message: AtomicU64::new(0),
            published: AtomicU64::new(0),
            delivered: watch::Sender::new(0),
            registry_changed: Notify::new(),
            registered: watch::Sender::new(0),
        }
    }

    /// Runs the hub's background work until dropped.
    pub(crate) async fn run(self: Arc<Hub>) {
        let following = self.scheduler.clone().run(Box::pin(self.clone().follow()));
        tokio::join!(following, self.scheduler.clone().run(Box::pin(self.clone().register())));
    }

    /// Returns whether `notify-keyspace-events` selects any events that commands must record.
    pub(crate) fn has_events(&self) -> bool {
        self.mirror.setting().is_some_and(Classes::needs_recording)
    }

    /// Waits until [`Hub::run`] has read the settings, for at most a second.
    pub(crate) async fn wait_until_loaded(&self) {
        self.mirror.wait_for_setting(Revision(1)).await;
    }

    /// Returns the value of `notify-keyspace-events`.
    pub(crate) fn event_classes(&self) -> String {
        self.selected().to_string()
    }

    fn selected(&self) -> Classes {
        self.mirror.setting().unwrap_or_else(|| self.default_classes())
    }

    /// Returns the classes that apply until the option is set.
    fn default_classes(&self) -> Classes {
        let has_events = self.replica.as_ref().is_some_and(|replica| replica.has_default_events());
        if has_events { Classes::OLD_DEFAULT } else { Classes::NONE }
    }

    /// Logs once that a subscriber receives no events, if the option has never been set.
    fn warn_if_disabled(&self) {
        if self.mirror.setting().is_none() && self.default_classes() == Classes::NONE {
            self.disabled_warning.call_once(|| {
                tracing::warn!(
                    "a Redis client subscribes to keyspace notifications, but they are disabled; enable them with \
                     CONFIG SET notify-keyspace-events KEA"
                );
            });
        }
    }

    /// Sets `notify-keyspace-events` for the whole cluster, through a client's own store.
    pub(crate) async fn set_event_classes(
        self: &Arc<Hub>,
        db: &Level,
        text: &[u8],
        may_use_margin: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Reply> {
        cpu::spend(cpu::ITEM * text.len()).await;
        let classes = Classes::parse(text).ok_or(Reply::error(INVALID_CLASS))?;
        if classes.has(b'm') {
            return Err(Reply::error(NO_KEY_MISSES));
        }
        let revision = match db.put(rows::SETTING, classes.letters()).await {
            // Client libraries enable their events at startup, even as unprivileged users.
            Err(Error::PermissionDenied(_)) if self.selected().includes(classes) => {
                return Ok(());
            }
            // Such a library would not start on a full store otherwise.
            Err(refusal @ (Error::QuotaExceeded { .. } | Error::LowSpace)) if may_use_margin(rows::SETTING) => {
                let put = Effects::put(Bytes::from_static(rows::SETTING), classes.letters().into(), Expiry::Never);
                match db.kv().update(WriteRequest::Effects(Box::new(put.within(Margin::Full))), None).await {
                    Ok(WriteResponse::Completed(revision, _)) => revision,
                    other => return Err(error::from_store(&other.err().unwrap_or(refusal))),
                }
            }
            written => written.map_err(|error| error::from_store(&error))?,
        };
        self.mirror.wait_for_setting(revision).await;
        self.apply_setting().await;
        Ok(())
    }

    /// Returns the writes that mark their entry as having no keyspace events.
    pub(crate) fn no_events(&self) -> Vec<(Bytes, Effect)> {
        if self.has_events() { rows::event_rows(EVENTS, iter::empty()).collect() } else { Vec::new() }
    }

    /// Turns a procedure's messages and events into writes, in order. `has_events` is whether it has recorded events.
    pub(crate) fn attach(&self, changes: &mut Changes, has_events: bool) {
        let has_hints = !has_events
            && !changes.events.is_empty()
            && self.mirror.setting().is_none()
            && self.default_classes().has_channels();
        if has_hints || has_events && !changes.writes.is_empty() {
            let classes = self.selected();
            let notification = |Event { class, name, database, key }| Notification {
                class,
                name: Bytes::from_static(name.as_bytes()),
                key: keys::stored(database, &key),
            };
            let events = mem::take(&mut changes.events).into_iter().filter(|event| classes.records(event.class));
            changes.writes.extend(rows::event_rows(if has_hints { HINTS } else { EVENTS }, events.map(notification)));
        }
        if !changes.messages.is_empty() {
            let first = self.next_message.fetch_add(changes.messages.len() as u64, Ordering::Relaxed);
            for (index, message) in (0..).zip(mem::take(&mut changes.messages)) {
                let (key, value, expiry) = rows::message_row(&message, first, index);
                changes.writes.push((key, Effect::Put(value, expiry)));
            }
        }
    }

    /// Returns the row that publishes one message.
    pub(crate) fn row(&self, message: &Message) -> (Bytes, Bytes, Expiry) {
        rows::message_row(message, self.next_message.fetch_add(1, Ordering::Relaxed), 0)
    }

    /// Records that this node has published a message.
    pub(crate) fn record(&self, revision: Revision) {
        self.published.fetch_max(revision.0, Ordering::Relaxed);
    }

    /// Waits until local subscribers have received all messages that this node has published so far.
    pub(crate) async fn flush(&self) {
        if !self.state.lock().messages.is_running() {
            return;
        }
        let published = self.published.load(Ordering::Relaxed);
        let mut delivered = self.delivered.subscribe();
        // The watch may have to wait for a node.
        let _ = timeout(DELIVERY_TIMEOUT, delivered.wait_for(|revision| *revision >= published)).await;
    }

    /// Adds or removes a subscription. Returns the registry version that includes this change.
    fn set_subscriber(&self, topic: &Topic, connection: u64, sender: &Sender, is_added: bool) -> Result<u64, Reply> {
        let mut state = self.state.lock();
        let count = state.topics.update(topic, |Audience { local, .. }| {
            if is_added {
                local.insert(connection, sender.clone());
            } else if local.get(&connection).is_some_and(|current| current.is_same(sender)) {
                // After `RESET`, the connection may have subscribed again with another sender.
                local.remove(&connection);
            }
        })?;
        self.registry_changed.notify_one();
        Ok(state.registry.set(topic, count))
    }

    /// Sends a Sentinel event to this node's subscribers only. Must be called within a tokio runtime.
    pub(crate) fn announce(self: &Arc<Hub>, channel: impl Into<Bytes>, payload: impl Into<Bytes>) {
        let hub = self.clone();
        let message = Message { channel: channel.into(), payload: payload.into(), is_sharded: false };
        self.send_to(&Topic::Channel(message.channel.clone()), &message, &Origin::Sentinel);
        let to_patterns = async move { hub.send_to_patterns(&message, &Origin::Sentinel).await };
        tokio::spawn(self.scheduler.clone().run(Box::pin(to_patterns)));
    }

    /// Sends a message to this node's subscribers.
    async fn send(&self, message: &Message, origin: &Origin) {
        cpu::spend(cpu::ITEM).await;
        self.send_to(&Topic::channel(message.channel.clone(), message.is_sharded), message, origin);
        if !message.is_sharded {
            self.send_to_patterns(message, origin).await;
        }
    }

    async fn send_to_patterns(&self, message: &Message, origin: &Origin) {
        for name in self.matching_patterns(&message.channel).await {
            cpu::spend(cpu::ITEM).await;
            self.send_to(&Topic::Pattern(name), message, origin);
        }
    }

    fn send_to(&self, topic: &Topic, message: &Message, origin: &Origin) {
        let state = self.state.lock();
        for sender in state.topics.get(topic).into_iter().flat_map(|audience| audience.local.values()) {
            cpu::charge(2 * cpu::ITEM);
            let kind = Bytes::from(["message", "pmessage", "smessage"][topic.kind()]);
            let pattern = matches!(topic, Topic::Pattern(_)).then(|| topic.name().clone());
            let words = [kind].into_iter().chain(pattern).chain([message.channel.clone(), message.payload.clone()]);
            sender.send(Reply::Push(words.map(Reply::Bulk).collect()), origin.clone());
        }
    }

    /// Returns the subscribed patterns that match a channel.
    async fn matching_patterns(&self, channel: &[u8]) -> Vec<Bytes> {
        {
            let topics = &self.state.lock().topics;
            if topics.match_cost(channel) <= LOCKED_COST_MAX {
                cpu::charge(topics.match_cost(channel));
                return topics.matching(channel).map(|(name, _)| name.clone()).collect();
            }
        }
        let mut matching = Vec::new();
        let mut last = None;
        loop {
            let page = self.state.lock().topics.patterns_after(last.as_ref());
            let Some((name, ..)) = page.last() else { return matching };
            last = Some(name.clone());
            for (name, pattern, _) in page {
                cpu::spend(pattern.cost().of(channel)).await;
                if pattern.matches(channel) {
                    matching.push(name);
                }
            }
        }
    }

    /// Returns how many subscriptions on this node would receive a message, or `None` if counting would take long.
    pub(crate) fn local_receivers(&self, channel: &Topic) -> Option<usize> {
        self.count_receivers(channel, DIRECT_COST_MAX, |audience| audience.local.len())
    }

    /// Returns how many subscriptions on other nodes would receive a message. The work is bounded, so the result may be
    /// inexact while thousands of subscriptions change.
    pub(crate) fn remote_receivers(&self, channel: &Topic) -> usize {
        let backlog = self.mirror.backlog();
        if backlog <= registry::PAGES_PER_ENTRY {
            cpu::charge(backlog * mirror::ROW_COST);
            for _ in 0..backlog {
                self.apply_next_row();
            }
        }
        let count = self.count_receivers(channel, LOCKED_COST_MAX, |audience| audience.remote);
        count.unwrap_or_else(|| self.state.lock().topics.get(channel).map_or(0, |audience| audience.remote))
    }

    fn count_receivers(&self, channel: &Topic, cost_max: usize, count: fn(&Audience) -> usize) -> Option<usize> {
        let topics = &self.state.lock().topics;
        let subscribers = topics.get(channel).map_or(0, count);
        let Topic::Channel(name) = channel else { return Some(subscribers) };
        cpu::charge(Some(topics.match_cost(name)).filter(|cost| *cost <= cost_max)?);
        Some(subscribers + topics.matching(name).map(|(_, audience)| count(audience)).sum::<usize>())
    }

    /// Brings the other nodes' counts up to date with this node's replica, for a procedure.
    pub(crate) fn refresh(&self, db: &mut Db<'_>) -> data::Result<()> {
        while self.apply_next_row() {
            // The work is not the procedure's own, so it matters only on a thread that must not be delayed.
            if db.settings().is_read_only && db.settings().budget < usize::MAX {
                db.spend(mirror::ROW_COST)?;
            }
        }
        Ok(())
    }

    /// Returns how many subscriptions in the cluster would receive a message, for a procedure.
    pub(crate) fn receivers(&self, db: &mut Db<'_>, channel: &Topic) -> data::Result<usize> {
        self.refresh(db)?;
        let mut count = self.subscribers(channel);
        let mut last = None;
        let Topic::Channel(channel) = channel else { return Ok(count) };
        loop {
            let page = self.state.lock().topics.patterns_after(last.as_ref());
            let Some((name, ..)) = page.last() else { return Ok(count) };
            last = Some(name.clone());
            for (_, pattern, subscribers) in page {
                db.spend(pattern.cost().of(channel))?;
                count += if pattern.matches(channel) { subscribers } else { 0 };
            }
        }
    }

    /// Returns a topic's cluster-wide subscriber count.
    pub(crate) fn subscribers(&self, topic: &Topic) -> usize {
        self.state.lock().topics.get(topic).map_or(0, Audience::len)
    }

    /// Returns the next few channels with subscribers in the cluster, in order.
    pub(crate) fn channels_after(&self, is_sharded: bool, last: Option<&Bytes>) -> Vec<Bytes> {
        self.state.lock().topics.channels_after(is_sharded, last)
    }

    /// Returns the number of channels with subscribers in the cluster.
    pub(crate) fn channel_count(&self) -> usize {
        self.state.lock().topics.counts()[0]
    }

    /// Returns the number of patterns with subscribers in the cluster.
    pub(crate) fn pattern_count(&self) -> usize {
        self.state.lock().topics.counts()[1]
    }

    /// Returns the number of shard channels with subscribers in the cluster.
    pub(crate) fn shard_channel_count(&self) -> usize {
        self.state.lock().topics.counts()[2]
    }
}
