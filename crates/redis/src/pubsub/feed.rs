//! Watches that feed a node's subscribers.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Change, Changes, Error, KeyRange, Level, ReadAt, Revision,
    store::{ChangeStream, KvExt, WatchSpec},
};
use futures_util::StreamExt;
use parking_lot::MutexGuard;
use tokio::{
    task::{self, AbortHandle},
    time::{sleep, timeout},
};

use super::{
    Hub, State,
    classes::Classes,
    keyspace,
    mailbox::{Origin, Sender},
    rows::{self, Notification},
    topics::{Subscribers, is_sentinel_channel},
};
use crate::{
    cpu,
    data::{
        self, Message,
        keys::{self, MESSAGES},
    },
    internal::probes,
};

/// Interval between checks that the node is still connected to its cluster.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for that check. A normal election finishes much sooner.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying a failed read during a check.
const PROBE_RETRY: Duration = Duration::from_millis(100);

/// Kind of changes that a feed watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// Published messages, which every subscriber needs.
    Messages,
    /// All keys, which are watched only while a client subscribes to keyspace events.
    Events,
}

impl Source {
    pub(super) fn range(self) -> KeyRange {
        match self {
            Source::Messages => KeyRange::prefix(MESSAGES),
            Source::Events => KeyRange::all(),
        }
    }
}

/// The task that delivers a watch's changes, and the connections that depend on it.
#[derive(Default)]
pub(super) struct Feed {
    task: Option<AbortHandle>,
    connections: Subscribers,
}

impl Feed {
    pub(super) fn is_running(&self) -> bool {
        self.task.is_some()
    }

    /// Stops the task, and closes the connections that would miss its messages.
    fn stop(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.connections.values().for_each(Sender::close);
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.stop();
    }
}

impl State {
    fn feed(&mut self, source: Source) -> &mut Feed {
        match source {
            Source::Messages => &mut self.messages,
            Source::Events => &mut self.events,
        }
    }
}

impl Hub {
    /// Adds a connection to a feed, and starts the feed if necessary.
    /// From then on, the connection either receives every message or is closed.
    pub(super) async fn join(self: &Arc<Hub>, source: Source, connection: u64, sender: &Sender) -> Result<(), Error> {
        self.start(source, |feed| drop(feed.connections.insert(connection, sender.clone()))).await
    }

    /// Starts a feed unless it is already running, and calls `started` while it runs.
    async fn start(self: &Arc<Hub>, source: Source, started: impl FnOnce(&mut Feed)) -> Result<(), Error> {
        let mut opened = None;
        loop {
            {
                let mut state = self.state.lock();
                let feed = state.feed(source);
                if let Some((watch, classes)) = opened.take_if(|_| !feed.is_running()) {
                    feed.task = Some(self.spawn(source, watch, classes));
                }
                if feed.is_running() {
                    started(feed);
                    return Ok(());
                }
            }
            let spec = WatchSpec { range: source.range(), after: None, values: true };
            let watch = match source {
                Source::Events => data::watch(&self.db, spec).await?,
                Source::Messages => self.db.watch_with(spec).await.map(|watch| (watch.revision(), watch.boxed()))?,
            };
            // The mirror may not be loaded yet.
            let setting = if source == Source::Events { self.db.get(rows::SETTING).await? } else { None };
            opened = Some((watch, classes(setting.as_ref())));
            probes::FEED_OPENED.widen();
        }
    }

    pub(super) fn leave(&self, source: Source, connection: u64) {
        self.state.lock().feed(source).connections.remove(&connection);
        self.stop_if_unused(source);
    }

    pub(super) fn stop_if_unused(&self, source: Source) {
        let (mut state, serves_catch_alls) = self.lock_feed(source);
        if state.feed(source).connections.is_empty() && !serves_catch_alls {
            state.feed(source).stop();
        }
    }

    /// Locks the state, and returns whether patterns such as `*` depend on a feed. They do only once events have been
    /// configured, because Redis sends none by default. The answer holds only under the lock, because a new subscriber
    /// or setting relies on a feed that it finds running.
    fn lock_feed(&self, source: Source) -> (MutexGuard<'_, State>, bool) {
        // Polling the mirror takes its lock, which comes first.
        self.mirror.poll_watch();
        let state = self.state.lock();
        let has_channels = self.mirror.known_setting().is_some_and(Classes::has_channels);
        let serves_catch_alls = source == Source::Events && has_channels && !state.catch_alls.is_empty();
        (state, serves_catch_alls)
    }

    /// Starts or stops the events for patterns such as `*`.
    pub(super) async fn update_catch_alls(self: &Arc<Hub>) -> Result<(), Error> {
        let (_, serves_catch_alls) = self.lock_feed(Source::Events);
        if serves_catch_alls {
            self.start(Source::Events, |_| {}).await?;
        }
        self.stop_if_unused(Source::Events);
        Ok(())
    }

    /// Reacts to a change of `notify-keyspace-events`.
    pub(super) async fn apply_setting(self: &Arc<Hub>) {
        if let Err(error) = self.update_catch_alls().await {
            tracing::warn!(%error, "disconnecting Redis subscribers: their watch failed");
            self.state.lock().catch_alls.values().for_each(Sender::close);
        }
    }

    fn spawn(
        self: &Arc<Hub>,
        source: Source,
        (start, watch): (Revision, ChangeStream),
        classes: Option<Classes>,
    ) -> AbortHandle {
        if source == Source::Messages {
            // Earlier messages will no longer arrive.
            self.delivered.send_replace(start.0);
        }
        let hub = Arc::downgrade(self);
        let delivery = self.scheduler.clone().run(Box::pin(deliver(hub.clone(), source, watch, classes)));
        let db = self.db.clone();
        let task = tokio::spawn(async move {
            tokio::select! {
                () = delivery => {}
                // Every subscriber depends on this feed, so one check is enough.
                () = until_cut_off(&db), if source == Source::Messages => {
                    tracing::warn!("disconnecting Redis subscribers: the node lost contact with its cluster");
                }
            }
            probes::FEED_BROKEN.reach();
            let Some(hub) = hub.upgrade().filter(|_| !probes::BROKEN_FEED_KEPT.is_on()) else { return };
            let (mut state, closes_catch_alls) = hub.lock_feed(source);
            // An abort does not interrupt a running task, so the feed may have been stopped and restarted by now.
            if state.feed(source).task.as_ref().is_none_or(|current| current.id() != task::id()) {
                return;
            }
            state.feed(source).stop();
            if closes_catch_alls {
                state.catch_alls.values().for_each(Sender::close);
            }
        });
        task.abort_handle()
    }
}

/// Parses the event classes from the setting's stored value, if it has one.
fn classes(setting: Option<&Bytes>) -> Option<Classes> {
    Classes::parse(setting?)
}

/// Returns once the node is cut off from its cluster, where its watch would just go silent.
async fn until_cut_off(db: &Level) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let probe = async {
            while db.kv().contains_many(ReadAt::Linearizable, Vec::new()).await.is_err() {
                sleep(PROBE_RETRY).await;
            }
        };
        if timeout(PROBE_TIMEOUT, probe).await.is_err() {
            return;
        }
    }
}

/// Delivers messages or events until the watch ends, for example because the node has installed a snapshot.
async fn deliver(hub: Weak<Hub>, source: Source, mut watch: ChangeStream, mut classes: Option<Classes>) {
    loop {
        cpu::settle();
        let changes = match watch.next().await {
            Some(Ok(changes)) => changes,
            Some(Err(Error::Closed)) | None => return,
            Some(Err(error)) => return tracing::warn!(%error, "disconnecting Redis subscribers: their watch failed"),
        };
        let Some(hub) = hub.upgrade() else { return };
        cpu::spend(2 * cpu::ITEM * changes.changes.len()).await;
        match source {
            Source::Messages => send_messages(&hub, changes).await,
            Source::Events => send_events(&hub, &changes.changes, &mut classes).await,
        }
    }
}

async fn send_messages(hub: &Hub, changes: Changes) {
    for change in changes.changes {
        if let Change::Put { value, .. } = change
            && let Some(message) = rows::decode_message(&value.value)
            // Other APIs and earlier versions can write any message.
            && !is_sentinel_channel(&message.channel)
        {
            hub.send(&message, &Origin::Client).await;
        }
    }
    hub.delivered.send_replace(changes.revision.0);
}

/// Sends an entry's events. The feed follows the setting itself, so that a change applies from its log position onward.
async fn send_events(hub: &Hub, changes: &[Change], setting: &mut Option<Classes>) {
    if let Some(change) = changes.iter().find(|change| change.key() == rows::SETTING) {
        *setting = classes(if let Change::Put { value, .. } = change { Some(&value.value) } else { None });
    }
    let selected = setting.unwrap_or_else(|| hub.default_classes());
    if !selected.has_channels() {
        // The client may have subscribed before the switch to cluster format 26.
        return hub.warn_if_disabled();
    }
    for Notification { class, name, key: stored } in keyspace::events(changes) {
        let Some((database, key)) = keys::named(&stored).filter(|_| selected.has(class)) else { continue };
        for (letter, kind, subject, payload) in [(b'K', "space", &key, &name), (b'E', "event", &name, &key)] {
            if selected.has(letter) {
                let channel = [format!("__key{kind}@{database}__:").as_bytes(), subject].concat().into();
                let message = Message { channel, payload: payload.clone(), is_sharded: false };
                hub.send(&message, &Origin::Key(stored.clone())).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use coracle_level::MemoryKv;
    use coracle_level::store::{self, Answer, Call, Kv};
    use futures_util::{FutureExt, stream};
    use parking_lot::Mutex;
    use tokio::sync::oneshot;

    use super::*;
    use crate::{
        access::Access,
        pubsub::{Mailbox, Topic},
        resp::Reply,
    };

    /// A store that passes each watch through a function.
    struct Watched<F>(Arc<dyn Kv>, F);

    #[async_trait::async_trait]
    impl<F: Fn(ChangeStream) -> ChangeStream + Send + Sync> store::Kv for Watched<F> {
        async fn call(&self, call: Call) -> Result<Answer, Error> {
            self.0.call(call).await
        }

        fn watch(&self, spec: WatchSpec) -> ChangeStream {
            self.1(self.0.watch(spec))
        }
    }

    fn hub(wrap: impl Fn(ChangeStream) -> ChangeStream + Send + Sync + 'static) -> Arc<Hub> {
        Arc::new(Hub::new(Level::new(Arc::new(Watched(Arc::new(MemoryKv::new()), wrap))), Arc::default()))
    }

    async fn subscribe(hub: &Arc<Hub>, connection: u64) -> Mailbox {
        let mut mailbox = Mailbox::new(hub.clone(), connection);
        mailbox.subscribe(&Access::default(), Topic::Channel("news".into())).await.unwrap();
        mailbox
    }

    /// Publishes a message, and expects it as the subscriber's next one.
    async fn expect_delivery(hub: &Hub, mailbox: &mut Mailbox, payload: &'static str) {
        let (key, value, _) = hub.row(&Message { channel: "news".into(), payload: payload.into(), is_sharded: false });
        hub.db.put(key, value).await.unwrap();
        let next = poll_fn(|cx| mailbox.poll(&Access::default(), cx));
        let message = timeout(Duration::from_secs(60), next).await.unwrap().unwrap();
        assert_eq!(message, Reply::Push(["message", "news", payload].map(|word| Reply::Bulk(word.into())).into()));
    }

    #[tokio::test]
    async fn subscribers_that_start_a_feed_together_get_each_message_once() {
        let hub = hub(|watch| task::yield_now().map(|()| watch).flatten_stream().boxed());
        let (mut mailbox, _other) = tokio::join!(subscribe(&hub, 1), subscribe(&hub, 2));
        expect_delivery(&hub, &mut mailbox, "one").await;
        expect_delivery(&hub, &mut mailbox, "two").await;
    }

    #[tokio::test]
    async fn broken_feed_does_not_disconnect_the_subscribers_of_its_successor() {
        let (break_watch, broken) = oneshot::channel::<Box<dyn FnOnce() + Send>>();
        let broken = Mutex::new(Some(broken));
        let hub = hub(move |watch| {
            let Some(broken) = broken.lock().take() else { return watch };
            let end = broken
                .map(|meanwhile| meanwhile.unwrap()())
                .map(|()| Err(Error::Compacted { after: Revision(1), oldest: Revision(2) }));
            watch.take(1).chain(stream::once(end)).boxed()
        });
        let first = subscribe(&hub, 1).await;
        let (subscribed, second) = oneshot::channel();
        let shared = hub.clone();
        // This runs in the first feed's task, as another thread could while that task finishes.
        let resubscribe = move || {
            drop(first);
            assert!(subscribed.send(subscribe(&shared, 2).now_or_never().unwrap()).is_ok());
        };
        assert!(break_watch.send(Box::new(resubscribe)).is_ok());
        expect_delivery(&hub, &mut second.await.unwrap(), "one").await;
    }
}
