//! Tracks a port's connections, and picks one to evict when a limit is reached.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::Instant,
};

use crate::{Account, internal::wake_gate::gated};

/// Maximum number of evicted connections that are still closing. They do not count toward the connection limit.
pub(crate) const EVICTED_MAX: usize = 8;

/// A connection as the listener sees it. The methods run under a lock, so they must not block or call into [`Slots`].
pub trait Activity: Send + Sync {
    /// Returns when the connection became idle, or `None` while it is busy. Only idle connections are evicted.
    fn idle_since(&self) -> Option<Instant>;

    /// Returns the bytes buffered for the connection.
    fn bytes(&self) -> usize;

    /// Asks the connection to close promptly, because other clients need its slot or its memory.
    fn evict(&self);

    /// Asks the connection to finish its requests and close, because the server is shutting down.
    fn drain(&self);

    /// Returns when the client last read a part of the replies that wait for it. The default is the idle time.
    fn stalled_since(&self) -> Option<Instant> {
        self.idle_since()
    }

    /// Returns the connection's account, which lets the [`Budget`](crate::Budget) close it.
    fn account(&self) -> Option<&Account> {
        None
    }
}

/// A port's open connections.
pub struct Slots {
    pub(crate) port: &'static str,
    pub(crate) connections_max: usize,
    idle_time_min: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    next_id: u64,
    /// The abort handle is `None` only while the task is being spawned.
    open: BTreeMap<u64, (Arc<dyn Activity>, Option<AbortHandle>)>,
    /// Oldest first.
    evicted: VecDeque<AbortHandle>,
}

/// Frees a slot when its task ends or is aborted.
struct Slot(Arc<Mutex<State>>, u64);

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.lock().open.remove(&self.1);
    }
}

impl Slots {
    /// Creates slots for `connections_max` connections, each of which can be evicted once it has been idle for
    /// `idle_time_min`. `port` names the port in log lines.
    pub fn new(port: &'static str, connections_max: usize, idle_time_min: Duration) -> Slots {
        Slots { port, connections_max, idle_time_min, state: Arc::default() }
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.state.lock().open.len()
    }

    /// Returns whether another connection fits, evicting the longest-idle one if necessary.
    pub(crate) fn make_room(&self) -> bool {
        !self.is_crowded() || self.evict_longest_idle() || self.connections() < self.connections_max
    }

    /// Returns whether only the last sixteenth of the slots is free, which is for users who have at most half of them.
    fn is_crowded(&self) -> bool {
        self.connections() >= self.connections_max - self.connections_max / 16
    }

    /// Evicts the connection that has been idle the longest, if that is long enough. Ties go to the oldest.
    fn evict_longest_idle(&self) -> bool {
        let State { open, evicted, .. } = &mut *self.state.lock();
        let now = Instant::now();
        let candidates = open.iter().filter_map(|(id, (activity, _))| {
            let since = activity.idle_since().filter(|since| now.duration_since(*since) >= self.idle_time_min)?;
            Some((since, *id))
        });
        let Some((activity, task)) = candidates.min().and_then(|(_, id)| open.remove(&id)) else {
            return false;
        };
        tracing::debug!(port = self.port, bytes = activity.bytes(), "evicting an idle client connection");
        activity.evict();
        evicted.retain(|task| !task.is_finished());
        evicted.extend(task);
        if evicted.len() > EVICTED_MAX
            && let Some(oldest) = evicted.pop_front()
        {
            oldest.abort();
        }
        true
    }

    /// Spawns a connection's task, which holds a slot until it ends.
    pub(crate) fn spawn(
        &self,
        tasks: &mut JoinSet<()>,
        activity: Arc<dyn Activity>,
        connection: impl Future<Output = ()> + Send + 'static,
    ) {
        let user_connections_max = if self.is_crowded() { self.connections_max / 2 } else { usize::MAX };
        let account = activity.account().inspect(|account| account.attach(&activity, user_connections_max)).cloned();
        let id = {
            let State { next_id, open, .. } = &mut *self.state.lock();
            *next_id += 1;
            open.insert(*next_id, (activity, None));
            *next_id
        };
        let slot = Slot(Arc::clone(&self.state), id);
        // Not under the lock: a runtime that is shutting down drops the task, and with it the slot, right here.
        let task = tasks.spawn(async move {
            let _slot = slot;
            let Some(account) = account else { return connection.await };
            tokio::select! {
                biased;
                () = gated(account.wait_for_cut_off()) => {}
                () = connection => {}
            }
        });
        if let Some((_, handle)) = self.state.lock().open.get_mut(&id) {
            *handle = Some(task);
        }
    }

    pub(crate) fn drain(&self) {
        self.state.lock().open.values().for_each(|(activity, _)| activity.drain());
    }
}
