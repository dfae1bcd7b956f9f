//! This node's blocked clients, and the watches that wake them.
//!
//! Each key has one watch, which wakes only as many clients as the key has elements. The executor on this node wakes
//! its clients sooner, before the change commits.
//!
//! A change to a stream wakes every `XREAD`, but only one consumer per group. Each attempt that ends wakes another,
//! until one finds nothing.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Error, Key, Level, ReadAt,
    store::{KvExt, WatchSpec},
};
use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task::AbortHandle,
    time::{Instant, sleep},
};

use crate::data::{self, Block, Head, Kind};

/// Delay before a client retries for an element that was promised to another client.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Pause after a watch has failed.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// The result of [`Waiting::wake`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wake {
    Woken,
    /// The client's previous attempt is still in flight. It will retry afterwards.
    Busy,
    Gone,
}

pub(super) struct Waiting {
    db: Level,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    clients: HashMap<u64, Client>,
    queues: HashMap<Bytes, Queue>,
}

struct Client {
    notify: Arc<Notify>,
    /// The consumer group in which the client reads streams.
    group: Option<Bytes>,
    /// The last attempt's wait condition. `None` during the first attempt.
    block: Option<Block>,
    /// The time at which the client began to sleep. `None` during an attempt.
    asleep_since: Option<Instant>,
}

impl Client {
    /// Returns whether the last attempt found nothing in the value with this signature.
    fn has_seen(&self, key: &Bytes, signature: u64) -> bool {
        self.block.iter().flat_map(|block| &block.keys).any(|(blocked, seen)| blocked == key && *seen == signature)
    }
}

/// The clients that wait for one key, in order.
struct Queue {
    clients: VecDeque<u64>,
    /// Notified when the watch should recheck the key, even if it has not changed.
    check: Arc<Notify>,
    watch: AbortHandle,
}

impl Waiting {
    pub(super) fn new(db: Level) -> Waiting {
        Waiting { db, state: Mutex::default() }
    }

    /// Returns the number of clients whose first attempt has found nothing.
    pub(super) fn len(&self) -> usize {
        self.state.lock().clients.values().filter(|client| client.block.is_some()).count()
    }

    pub(super) fn contains(&self, client: u64) -> bool {
        self.state.lock().clients.contains_key(&client)
    }

    /// Registers a client before its first attempt.
    pub(super) fn join(self: &Arc<Waiting>, group: Option<Bytes>) -> Waiter {
        let id = fastrand::u64(..);
        let notify = Arc::new(Notify::new());
        self.state.lock().clients.insert(id, Client { notify: notify.clone(), group, block: None, asleep_since: None });
        Waiter { waiting: self.clone(), id, notify }
    }

    pub(super) fn wake(&self, client: u64) -> Wake {
        let mut state = self.state.lock();
        let Some(client) = state.clients.get_mut(&client) else { return Wake::Gone };
        client.notify.notify_one();
        if client.asleep_since.take().is_some() { Wake::Woken } else { Wake::Busy }
    }

    /// Wakes the clients that a key's value can serve. Returns whether some of them must pause first.
    fn offer(&self, key: &Bytes, value: Option<&Bytes>) -> bool {
        let signature = Head::signature(value);
        let mut state = self.state.lock();
        let State { clients, queues } = &mut *state;
        let mut served = 0;
        let mut must_pause = false;
        let ids = queues.get(key).into_iter().flat_map(|queue| &queue.clients);
        let consumers = ids.clone().filter_map(|id| clients.get(id)).filter(|client| client.group.is_some());
        // Groups that have no new entries, or in which a consumer has just been woken.
        let mut settled: HashSet<Bytes> =
            consumers.filter(|client| client.has_seen(key, signature)).filter_map(|it| it.group.clone()).collect();
        for id in ids {
            let Some(client) = clients.get_mut(id) else { continue };
            let is_new = !client.has_seen(key, signature);
            let Client { notify, group, block: Some(block), asleep_since } = client else { continue };
            let is_due = if block.kind == Kind::Stream {
                is_new && asleep_since.is_some() && group.clone().is_none_or(|group| settled.insert(group))
            } else if served < Head::supply(value, block.kind) {
                served += 1;
                let is_rested = asleep_since.is_some_and(|since| since.elapsed() >= RETRY_PAUSE);
                must_pause |= !is_new && !is_rested && asleep_since.is_some();
                is_new || is_rested
            } else {
                false
            };
            if is_due && asleep_since.take().is_some() {
                notify.notify_one();
            }
        }
        must_pause
    }
}

/// Offers each new value to the clients that wait for a key.
async fn watch(waiting: Weak<Waiting>, db: Level, key: Bytes, check: Arc<Notify>) {
    // The replica in this process is at least as new as its clients' attempts.
    let at = if db.kv().replica().is_some() { ReadAt::Stale } else { ReadAt::Linearizable };
    let offer_changes = async || -> Result<(), Error> {
        let spec = WatchSpec { range: Key(&key).into(), after: None, values: false };
        let (_, mut changes) = data::watch(&db, spec).await?;
        loop {
            let value = db.kv().get_many(at, vec![key.clone()]).await?.value.pop().flatten().map(|found| found.value);
            let must_pause = waiting.upgrade().ok_or(Error::Closed)?.offer(&key, value.as_ref());
            tokio::select! {
                changed = changes.next() => drop(changed.ok_or(Error::Closed)??),
                () = check.notified() => {}
                () = sleep(RETRY_PAUSE), if must_pause => {}
            }
        }
    };
    loop {
        let is_compacted = matches!(offer_changes().await, Err(Error::Compacted { .. }));
        let Some(waiting) = waiting.upgrade() else { return };
        if !is_compacted {
            // An attempt finds out whether the node can still serve its clients, and reports the error if not.
            let first = waiting.state.lock().queues.get(&key).and_then(|queue| queue.clients.front().copied());
            first.map(|client| waiting.wake(client));
            drop(waiting);
            sleep(FAILURE_PAUSE).await;
        }
    }
}

/// A blocked client's registration, which is removed on drop.
pub(super) struct Waiter {
    waiting: Arc<Waiting>,
    pub(super) id: u64,
    notify: Arc<Notify>,
}

impl Waiter {
    /// Waits until another attempt is worthwhile.
    pub(super) async fn sleep(&self, block: Block) {
        {
            let mut state = self.waiting.state.lock();
            let State { clients, queues } = &mut *state;
            let Some(client) = clients.get_mut(&self.id) else { return };
            for (key, _) in &block.keys {
                let queue = queues.entry(key.clone()).or_insert_with(|| {
                    let check = Arc::new(Notify::new());
                    let waiting = Arc::downgrade(&self.waiting);
                    let task = tokio::spawn(watch(waiting, self.waiting.db.clone(), key.clone(), check.clone()));
                    Queue { clients: VecDeque::new(), check, watch: task.abort_handle() }
                });
                if client.block.is_none() {
                    queue.clients.push_back(self.id);
                }
                queue.check.notify_one();
            }
            (client.block, client.asleep_since) = (Some(block), Some(Instant::now()));
        }
        self.notify.notified().await;
        if let Some(client) = self.waiting.state.lock().clients.get_mut(&self.id) {
            client.asleep_since = None;
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut state = self.waiting.state.lock();
        let block = state.clients.remove(&self.id).and_then(|client| client.block);
        for (key, _) in block.into_iter().flat_map(|block| block.keys) {
            let Some(queue) = state.queues.get_mut(&key) else { continue };
            queue.clients.retain(|client| *client != self.id);
            // The element that this client was woken for may still be there.
            queue.check.notify_one();
            if queue.clients.is_empty() {
                queue.watch.abort();
                state.queues.remove(&key);
            }
        }
    }
}
