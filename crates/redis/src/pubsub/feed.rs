//! Watches that feed the subscribers of a node.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{Change, Changes, Error, KeyRange, Level, ReadAt, Watch, store::WatchSpec};
use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};

use super::{Hub, KEYSPACE, State, Subscribers, keyspace, mailbox::Sender};
use crate::{
    cpu,
    data::keys::{self, MESSAGES},
};

/// Pause between two checks that the node still follows its cluster.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which such a check fails. An ordinary election is over long before.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a read that has failed during a check.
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

/// Task that delivers the changes of a watch, and the connections that depend on it.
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
        let mut watch = None;
        loop {
            {
                let mut state = self.state();
                let feed = state.feed(source);
                if let Some(watch) = watch.take_if(|_| !feed.is_running()) {
                    feed.task = Some(self.spawn(source, watch));
                }
                if feed.is_running() {
                    feed.connections.insert(connection, sender.clone());
                    return Ok(());
                }
            }
            watch = Some(self.db.watch_with(WatchSpec { range: source.range(), after: None, values: true }).await?);
        }
    }

    pub(super) fn leave(&self, source: Source, connection: u64) {
        let mut state = self.state();
        let feed = state.feed(source);
        feed.connections.remove(&connection);
        if source == Source::Events && feed.connections.is_empty() {
            feed.stop();
        }
    }

    fn spawn(self: &Arc<Hub>, source: Source, watch: Watch) -> AbortHandle {
        if source == Source::Messages {
            // Earlier messages do not arrive any more.
            self.delivered.send_replace(watch.revision().0);
        }
        let hub = Arc::downgrade(self);
        let delivery = self.scheduler.clone().run(Box::pin(deliver(hub.clone(), source, watch)));
        let db = self.db.clone();
        let task = tokio::spawn(async move {
            tokio::select! {
                () = delivery => {}
                // Every subscriber depends on this feed, so one check is enough.
                () = until_cut_off(&hub, &db), if source == Source::Messages => {
                    tracing::warn!("disconnecting Redis subscribers: the node lost contact with its cluster");
                }
            }
            if let Some(hub) = hub.upgrade() {
                hub.state().feed(source).stop();
            }
        });
        task.abort_handle()
    }
}

/// Returns once the node has subscribers but no longer follows its cluster. Its watch would just fall silent.
async fn until_cut_off(hub: &Weak<Hub>, db: &Level) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let has_subscribers = hub.upgrade().is_some_and(|hub| !hub.state().messages.connections.is_empty());
        let probe = async {
            while db.kv().contains_many(ReadAt::Linearizable, Vec::new()).await.is_err() {
                sleep(PROBE_RETRY).await;
            }
        };
        if has_subscribers && timeout(PROBE_TIMEOUT, probe).await.is_err() {
            return;
        }
    }
}

/// Delivers messages or events until the watch ends, for example because the node has installed a snapshot.
async fn deliver(hub: Weak<Hub>, source: Source, mut watch: Watch) {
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
            Source::Events => send_events(&hub, changes).await,
        }
    }
}

async fn send_messages(hub: &Hub, changes: Changes) {
    for change in changes.changes {
        if let Change::Put { value, .. } = change
            && let Some((channel, message)) = keys::split_len(&value.value)
        {
            hub.send(&value.value.slice_ref(channel), &value.value.slice_ref(message), None).await;
        }
    }
    hub.delivered.send_replace(changes.revision.0);
}

async fn send_events(hub: &Hub, changes: Changes) {
    for (key, event) in keyspace::events(&changes.changes) {
        let event = Bytes::from_static(event.as_bytes());
        hub.send(&[KEYSPACE, &key].concat().into(), &event, Some(&key)).await;
        hub.send(&[&b"__keyevent@0__:"[..], &event].concat().into(), &key, Some(&key)).await;
    }
}
