//! Mirrors `notify-keyspace-events` and the other nodes' subscriber counts.
//!
//! A replica wakes its watches before it answers the requests that were waiting for the same entries. Readers therefore
//! poll the watch themselves if it has been woken, instead of leaving that to the background task. After a write or a
//! read barrier, the mirror is then as current as the replica. With a store in another process, it may lag.

use std::{
    collections::{HashMap, VecDeque},
    ops::Bound,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU16, AtomicU64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Change, Error, KeyRange, ReadAt, Revision, Watch,
    internal::Backoff,
    store::{KvExt, ScanSpec},
};
use futures_util::Stream;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::{Hub, classes::Classes, rows};
use crate::{cpu, internal::probes};

/// [Cost](cpu) of applying one row of counts.
pub(super) const ROW_COST: usize = 500 * cpu::ITEM;
/// Initial and maximum backoff before the rows are reloaded.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_secs(1));
/// Maximum time that `CONFIG SET` waits for its own write to arrive.
const SETTING_TIMEOUT: Duration = Duration::from_secs(1);
/// Sentinel value for a setting that has never been written.
const UNSET: u16 = u16::MAX;

pub(super) struct Mirror {
    rows: Mutex<Rows>,
    wakeups: Arc<Wakeups>,
    /// Number of wake-ups whose changes have been read from the watch.
    handled: AtomicU64,
    /// The setting's [`Classes`] bits.
    setting: AtomicU16,
    /// A revision at which the store had this setting.
    setting_revision: watch::Sender<Revision>,
}

#[derive(Default)]
struct Rows {
    /// `None` until the rows have been loaded, and after the watch has failed.
    watch: Option<Watch>,
    /// Changed count rows that have not been applied. A deleted row has an empty value.
    queue: VecDeque<(Bytes, Bytes)>,
    /// The rows whose counts the hub's topics include.
    applied: HashMap<Bytes, Bytes>,
}

/// The watch's only waker, whichever thread polls it.
#[derive(Default)]
struct Wakeups {
    count: AtomicU64,
    task: Notify,
}

impl Wake for Wakeups {
    fn wake(self: Arc<Wakeups>) {
        self.count.fetch_add(1, Ordering::AcqRel);
        self.task.notify_one();
    }
}

impl Mirror {
    pub(super) fn new() -> Mirror {
        Mirror {
            rows: Mutex::default(),
            wakeups: Arc::default(),
            handled: AtomicU64::new(0),
            setting: AtomicU16::new(UNSET),
            setting_revision: watch::Sender::default(),
        }
    }

    /// Returns `notify-keyspace-events`, if it has been set. This takes no lock unless the watch has been woken.
    pub(super) fn setting(&self) -> Option<Classes> {
        self.poll_watch();
        self.known_setting()
    }

    /// Like [`Mirror::setting`], but never takes a lock, and so misses changes that are still in the watch.
    pub(super) fn known_setting(&self) -> Option<Classes> {
        Some(Classes(self.setting.load(Ordering::Acquire))).filter(|classes| classes.0 != UNSET)
    }

    /// Returns the number of changed count rows that have not been applied.
    pub(super) fn backlog(&self) -> usize {
        self.poll_watch();
        self.rows.lock().queue.len()
    }

    /// Waits until the setting is at least as new as a revision.
    pub(super) async fn wait_for_setting(&self, revision: Revision) {
        let mut mirrored = self.setting_revision.subscribe();
        let _ = timeout(SETTING_TIMEOUT, mirrored.wait_for(|mirrored| *mirrored >= revision)).await;
    }

    fn store_setting(&self, value: Option<&Bytes>, revision: Revision) {
        let classes = value.and_then(|value| Classes::parse(value));
        self.setting.store(classes.map_or(UNSET, |classes| classes.0), Ordering::Release);
        self.setting_revision.send_replace(revision);
    }

    /// Takes the changes that the watch has ready.
    pub(super) fn poll_watch(&self) {
        let wakeups = || self.wakeups.count.load(Ordering::Acquire);
        if wakeups() == self.handled.load(Ordering::Acquire) {
            return;
        }
        let mut rows = self.rows.lock();
        let wakeups = wakeups();
        let waker = Waker::from(self.wakeups.clone());
        while let Some(watch) = &mut rows.watch
            && let Poll::Ready(next) = Pin::new(watch).poll_next(&mut Context::from_waker(&waker))
        {
            let Some(Ok(changes)) = next else {
                rows.watch = None;
                break;
            };
            for change in changes.changes {
                let value = if let Change::Put { value, .. } = &change { Some(&value.value) } else { None };
                if change.key() == rows::SETTING {
                    self.store_setting(value, changes.revision);
                } else {
                    rows.queue.push_back((change.key().clone(), value.cloned().unwrap_or_default()));
                }
            }
        }
        self.handled.store(wakeups, Ordering::Release);
    }
}

impl Hub {
    /// Keeps the mirror current until the store closes.
    pub(super) async fn follow(self: Arc<Hub>) {
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        let mut setting_changes = self.mirror.setting_revision.subscribe();
        loop {
            match self.load_mirror().await {
                Ok(()) | Err(Error::Compacted { .. }) => backoff = Backoff::new(PAUSES.0, PAUSES.1),
                Err(Error::Closed) => return,
                Err(error) => tracing::debug!(%error, "failed to load the Redis subscriber counts"),
            }
            while self.mirror.rows.lock().watch.is_some() {
                cpu::settle();
                self.mirror.wakeups.task.notified().await;
                while self.apply_next_row() {
                    cpu::spend(ROW_COST).await;
                }
                // Comparing values would miss a change that another thread has acted on, and that was then undone.
                if setting_changes.borrow_and_update().has_changed() {
                    self.apply_setting().await;
                }
            }
            sleep(backoff.next_pause()).await;
        }
    }

    /// Reads all rows, and watches them from the first page's revision on. That replays changes to later pages, which
    /// is harmless.
    async fn load_mirror(&self) -> Result<(), Error> {
        let KeyRange { mut from, to } = KeyRange::prefix(rows::MIRRORED);
        let mut loaded = HashMap::new();
        let mut first = None;
        let revision = loop {
            let scan = ScanSpec { from, to: to.clone(), reverse: false, limit: 1000, values: true };
            let page = self.db.kv().page(ReadAt::Stale, scan).await?;
            let revision = *first.get_or_insert(page.revision);
            let last = page.value.entries.last().filter(|_| page.value.more).map(|(key, _)| key.clone());
            loaded.extend(page.value.entries);
            let Some(last) = last else { break revision };
            from = Bound::Excluded(last);
        };
        self.mirror.store_setting(loaded.remove(rows::SETTING).as_ref(), revision);
        probes::MIRROR_READ.widen();
        let watch = self.db.watch_after(KeyRange::prefix(rows::MIRRORED), revision).await?;
        {
            let Rows { watch: current, queue, applied } = &mut *self.mirror.rows.lock();
            let deleted = applied.keys().filter(|key| !loaded.contains_key(*key));
            *queue = deleted.map(|key| (key.clone(), Bytes::new())).collect();
            queue.extend(loaded);
            *current = Some(watch);
        }
        self.mirror.wakeups.clone().wake();
        // This node's own rows may have disappeared unnoticed.
        self.state.lock().registry.repair_all();
        self.registry_changed.notify_one();
        Ok(())
    }

    /// Applies one changed count row. Returns `false` if there is none, so that the counts are current.
    pub(super) fn apply_next_row(&self) -> bool {
        self.mirror.poll_watch();
        let mut rows = self.mirror.rows.lock();
        let Some((key, value)) = rows.queue.pop_front() else { return false };
        let mut state = self.state.lock();
        if let Some(page) = state.registry.page_of_row(&key) {
            if value.is_empty() {
                state.registry.repair(page);
                self.registry_changed.notify_one();
            }
            return true;
        }
        // An invalid pattern is ignored both when it is added and when it is removed.
        for (topic, count) in rows::decode_counts(&value) {
            let _ = state.topics.update(&topic, |audience| audience.remote += count);
        }
        // A slice would keep a whole batch of log entries in memory.
        let previous = match value.is_empty() {
            true => rows.applied.remove(&key),
            false => rows.applied.insert(Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)),
        };
        for (topic, count) in rows::decode_counts(&previous.unwrap_or_default()) {
            let _ = state.topics.update(&topic, |audience| audience.remote -= count);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use coracle_level::MemoryKv;

    use super::*;
    use crate::{
        Options,
        access::Access,
        node::Node,
        pubsub::{Mailbox, Topic, feed::Source},
    };

    #[tokio::test]
    async fn stale_decision_does_not_stop_the_events_of_a_catch_all_subscriber() {
        let hub = Node::new(Arc::new(MemoryKv::new()), Options::default()).services.hub.clone();
        let enable = || hub.mirror.store_setting(Some(&Bytes::from("KEA")), Revision(1));
        enable();
        let mut mailbox = Mailbox::new(hub.clone(), 1);
        mailbox.subscribe(&Access::default(), Topic::Pattern("*".into())).await.unwrap();
        for round in 1..=100 {
            hub.mirror.store_setting(None, Revision(1));
            hub.mirror.wakeups.clone().wake();
            thread::scope(|scope| {
                let _state = hub.state.lock();
                scope.spawn(|| hub.stop_if_unused(Source::Events));
                while hub.mirror.handled.load(Ordering::Acquire) < round {
                    thread::yield_now();
                }
                // The other thread has seen the events disabled, and waits for the lock.
                enable();
            });
            assert!(hub.state.lock().events.is_running());
        }
    }

    #[tokio::test]
    async fn events_resume_after_the_setting_is_cleared_and_restored_at_once() {
        let hub = Node::new(Arc::new(MemoryKv::new()), Options::default()).services.hub.clone();
        tokio::spawn(hub.clone().run());
        let events_run = async || {
            while !hub.state.lock().events.is_running() {
                tokio::task::yield_now().await;
            }
        };
        let mut mailbox = Mailbox::new(hub.clone(), 1);
        mailbox.subscribe(&Access::default(), Topic::Pattern("*".into())).await.unwrap();
        hub.db.put(rows::SETTING, "KEA").await.unwrap();
        timeout(Duration::from_secs(60), events_run()).await.unwrap();

        hub.mirror.store_setting(None, Revision(100));
        hub.stop_if_unused(Source::Events);
        assert!(!hub.state.lock().events.is_running());
        hub.mirror.store_setting(Some(&Bytes::from("KEA")), Revision(101));
        hub.mirror.wakeups.clone().wake();
        timeout(Duration::from_secs(60), events_run()).await.unwrap();
    }
}
