//! A connection's subscriptions and message queue.

use std::{
    collections::BTreeSet,
    io, mem, slice,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use coracle_level::{Error, KeyRange};
use futures_util::task::AtomicWaker;
use tokio::{runtime::Handle, sync::mpsc};

use super::{Hub, Topic, feed::Source};
use crate::{access::Access, cpu, error, resp::Reply};

/// Maximum queued message bytes per subscriber. A subscriber that falls further behind is disconnected.
const QUEUED_BYTES_MAX: usize = 8 << 20;
/// Maximum subscription memory per connection.
const TOPIC_BYTES_MAX: usize = 96 << 20;
/// Approximate memory overhead per subscription, excluding its name. Most of it is a tree node for the topic's
/// subscribers.
const TOPIC_BYTES: usize = 700;
/// [Cost](cpu) of adding or removing a subscription.
pub(crate) const TOPIC_COST: usize = 10 * cpu::ITEM;

/// A message's source, which determines who may read it.
#[derive(Clone)]
pub(super) enum Origin {
    Client,
    /// A keyspace event, which reveals this store key.
    Key(Bytes),
    /// An event that the node sends as a Sentinel, and every user may read.
    Sentinel,
}

type Message = (Reply, Origin);

/// Sends messages to a connection.
#[derive(Clone)]
pub(super) struct Sender(Arc<Queue>);

struct Queue {
    messages: mpsc::UnboundedSender<Message>,
    bytes: AtomicUsize,
    /// Whether the connection has missed messages, and must close.
    is_closed: AtomicBool,
    closed: AtomicWaker,
}

impl Sender {
    pub(super) fn send(&self, message: Reply, origin: Origin) {
        if self.is_closed() {
            return;
        }
        let bytes = message.bytes();
        if self.0.bytes.fetch_add(bytes, Ordering::AcqRel) + bytes > QUEUED_BYTES_MAX {
            return self.close();
        }
        // The receiver may have been dropped.
        let _ = self.0.messages.send((message, origin));
    }

    pub(super) fn close(&self) {
        self.0.is_closed.store(true, Ordering::Release);
        self.0.closed.wake();
    }

    pub(super) fn is_same(&self, other: &Sender) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Acquire)
    }
}

/// Messages for a connection, and its subscriptions. Dropping it unsubscribes from everything.
pub(crate) struct Mailbox {
    connection: u64,
    hub: Arc<Hub>,
    topics: BTreeSet<Topic>,
    topic_bytes: usize,
    /// Number of topics of each [kind](Topic::kind).
    counts: [usize; 3],
    /// Number of topics that name keyspace events.
    event_topics: usize,
    /// Number of patterns such as `*`.
    catch_alls: usize,
    /// Number of topics that name Sentinel's events, and so need no role.
    sentinel_topics: usize,
    /// The registry version that includes this connection's last change, until that version is written.
    unregistered: Option<u64>,
    /// Keys that the user must be able to read to keep its subscriptions.
    range: KeyRange,
    sender: Sender,
    messages: mpsc::UnboundedReceiver<Message>,
}

/// Returns a subscription's approximate memory use.
fn bytes(topic: &Topic) -> usize {
    // The hub has its own copy of a pattern.
    let copies = if matches!(topic, Topic::Pattern(_)) { 2 } else { 1 };
    TOPIC_BYTES + copies * topic.name().len()
}

impl Mailbox {
    pub(crate) fn new(hub: Arc<Hub>, connection: u64) -> Mailbox {
        let (sender, messages) = mpsc::unbounded_channel();
        let queue = Queue { messages: sender, bytes: 0.into(), is_closed: false.into(), closed: AtomicWaker::new() };
        let sender = Sender(Arc::new(queue));
        let range = Source::Messages.range();
        Mailbox {
            connection,
            hub,
            topics: BTreeSet::new(),
            topic_bytes: 0,
            counts: [0; 3],
            event_topics: 0,
            catch_alls: 0,
            sentinel_topics: 0,
            unregistered: None,
            range,
            sender,
            messages,
        }
    }

    pub(crate) fn topics(&self) -> &BTreeSet<Topic> {
        &self.topics
    }

    /// Returns the number of topics of each [kind](Topic::kind).
    pub(crate) fn counts(&self) -> [usize; 3] {
        self.counts
    }

    /// Returns the subscriptions' approximate memory use.
    pub(crate) fn topic_bytes(&self) -> usize {
        self.topic_bytes
    }

    /// Returns the queued messages' approximate size.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.sender.0.bytes.load(Ordering::Acquire)
    }

    /// Subscribes the client of `access` to a topic. The connection receives all messages that are published later.
    pub(crate) async fn subscribe(&mut self, access: &Access, topic: Topic) -> Result<(), Reply> {
        let source = if topic.names_events() { Source::Events } else { Source::Messages };
        let needs_no_role = topic.names_sentinel_events();
        let allowed = if needs_no_role { access.user().map(drop) } else { access.check_range(&source.range()) };
        allowed.map_err(|error| error::from_store(&error))?;
        if self.topics.contains(&topic) {
            return Ok(());
        }
        error::check_size("subscriptions", self.topic_bytes + bytes(&topic), TOPIC_BYTES_MAX)?;
        let joined = self.join_feeds(&topic).await.map_err(|error| error::from_store(&error));
        match joined.and_then(|()| self.hub.set_subscriber(&topic, self.connection, &self.sender, true)) {
            Ok(version) => self.unregistered = Some(version),
            Err(error) => {
                self.leave_unused_feeds();
                return Err(error);
            }
        }
        if source == Source::Events {
            self.event_topics += 1;
            self.range = source.range();
        }
        self.catch_alls += usize::from(topic.is_catch_all());
        self.sentinel_topics += usize::from(needs_no_role);
        self.counts[topic.kind()] += 1;
        self.topic_bytes += bytes(&topic);
        self.topics.insert(topic);
        Ok(())
    }

    async fn join_feeds(&self, topic: &Topic) -> Result<(), Error> {
        // Clients can also publish to channels whose names look like events.
        self.hub.join(Source::Messages, self.connection, &self.sender).await?;
        if topic.names_events() {
            self.hub.join(Source::Events, self.connection, &self.sender).await?;
            self.hub.warn_if_disabled();
        } else if topic.is_catch_all() {
            self.hub.state.lock().catch_alls.insert(self.connection, self.sender.clone());
            self.hub.update_catch_alls().await?;
        }
        Ok(())
    }

    pub(crate) fn unsubscribe(&mut self, topic: &Topic) {
        if self.topics.remove(topic) {
            self.topic_bytes -= bytes(topic);
            self.counts[topic.kind()] -= 1;
            self.event_topics -= usize::from(topic.names_events());
            self.catch_alls -= usize::from(topic.is_catch_all());
            self.sentinel_topics -= usize::from(topic.names_sentinel_events());
            self.unregistered = self.hub.set_subscriber(topic, self.connection, &self.sender, false).ok();
            self.leave_unused_feeds();
        }
    }

    /// Waits until other nodes can count the connection's subscriptions. Confirmations are sent only afterwards, so
    /// pipelined subscriptions share one write.
    pub(crate) async fn wait_until_counted(&mut self) {
        if let Some(version) = self.unregistered.take() {
            Box::pin(self.hub.wait_for_registry(version)).await;
        }
    }

    fn leave_unused_feeds(&mut self) {
        if self.catch_alls == 0 {
            self.hub.state.lock().catch_alls.remove(&self.connection);
        }
        if self.event_topics == 0 {
            self.range = Source::Messages.range();
            self.hub.leave(Source::Events, self.connection);
        }
        if self.topics.is_empty() {
            self.hub.leave(Source::Messages, self.connection);
        }
    }

    /// Returns the next message for the client of `access` that has already arrived.
    pub(crate) fn next(&mut self, access: &Access) -> Option<Reply> {
        loop {
            let message = self.messages.try_recv().ok()?;
            match self.open(access, message) {
                Ok(None) => {}
                Ok(message) => return message,
                Err(_) => {
                    self.sender.close();
                    return None;
                }
            }
        }
    }

    /// Returns the next message for the client of `access`.
    ///
    /// # Errors
    /// If the connection has missed messages, or its user may no longer read them.
    pub(crate) fn poll(&mut self, access: &Access, cx: &mut Context<'_>) -> Poll<io::Result<Reply>> {
        self.sender.0.closed.register(cx.waker());
        while !self.sender.is_closed()
            && let Some(message) = ready!(self.messages.poll_recv(cx))
        {
            if let Some(message) = self.open(access, message)? {
                return Poll::Ready(Ok(message));
            }
        }
        Poll::Ready(Err(io::Error::other("subscriber fell behind and missed messages")))
    }

    /// Checks a message against the user's current roles. Returns `None` if the user may not read it, but may keep its
    /// subscriptions.
    fn open(&self, access: &Access, (message, origin): Message) -> io::Result<Option<Reply>> {
        self.sender.0.bytes.fetch_sub(message.bytes(), Ordering::AcqRel);
        if let Err(error) = access.check_range(&self.range) {
            let needs_no_role = self.sentinel_topics == self.topics.len() && access.user().is_ok();
            let message = matches!(origin, Origin::Sentinel).then_some(message);
            return if needs_no_role { Ok(message) } else { Err(io::Error::other(error)) };
        }
        let Origin::Key(key) = origin else { return Ok(Some(message)) };
        Ok(access.check_keys(slice::from_ref(&key)).is_ok().then_some(message))
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        let hub = self.hub.clone();
        let connection = self.connection;
        let topics = mem::take(&mut self.topics);
        (self.event_topics, self.catch_alls) = (0, 0);
        self.leave_unused_feeds();
        let cost = TOPIC_COST * topics.len();
        let sender = self.sender.clone();
        let remove = move |topic| drop(hub.set_subscriber(&topic, connection, &sender, false));
        match Handle::try_current() {
            // Removing this many subscriptions at once would delay the runtime's other tasks.
            Ok(runtime) if cost > cpu::BUDGET => {
                let removal = async move {
                    for topic in topics {
                        cpu::spend(TOPIC_COST).await;
                        remove(topic);
                    }
                };
                runtime.spawn(self.hub.scheduler.clone().run(Box::pin(removal)));
            }
            _ => topics.into_iter().for_each(remove),
        }
    }
}
