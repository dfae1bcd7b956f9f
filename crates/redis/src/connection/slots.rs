//! Open connections. When they reach a limit, one that waits for its client is closed for the others.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Minimum time that a connection has to be idle before it can be closed for others. Its client connects again when necessary.
const IDLE_TIME_MIN: Duration = Duration::from_secs(5);

/// Values of [`Usage::ending`]. A higher one replaces a lower one.
const OPEN: u8 = 0;
/// The server stops: the connection ends after the commands in flight.
const STOPPING: u8 = 1;
/// Others need the room: the connection also ends if the client does not read its replies.
const GIVING_WAY: u8 = 2;

/// Value of [`Usage::idle_since`] while a command is in flight, or the client waits for messages.
const BUSY: u64 = u64::MAX;

/// Open connections.
pub(crate) struct Slots {
    /// Start of the times in [`Usage::idle_since`].
    start: Instant,
    /// Use of each connection by its ID.
    open: Mutex<BTreeMap<u64, Arc<Usage>>>,
}

/// Place of a connection, until this is dropped.
pub(crate) struct Slot {
    slots: Arc<Slots>,
    id: u64,
    usage: Arc<Usage>,
}

/// Use of a connection.
struct Usage {
    /// Time since which the connection only waits for its client, in nanoseconds, or [`BUSY`].
    idle_since: AtomicU64,
    /// Size of the buffers.
    bytes: AtomicUsize,
    /// Whether the connection has to end, and the reason.
    ending: AtomicU8,
    /// Waker of the connection. With it, a look at `ending` takes some nanoseconds, and each request needs several.
    task: AtomicWaker,
}

impl Default for Slots {
    fn default() -> Slots {
        Slots { start: Instant::now(), open: Mutex::default() }
    }
}

impl Slots {
    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Usage>>> {
        self.open.lock()
    }

    /// Returns the time since the start, in nanoseconds.
    fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    /// Adds a connection.
    pub(crate) fn occupy(self: &Arc<Slots>, id: u64) -> Slot {
        let idle_since = AtomicU64::new(self.now());
        let (bytes, ending, task) = (AtomicUsize::new(0), AtomicU8::new(OPEN), AtomicWaker::new());
        let usage = Arc::new(Usage { idle_since, bytes, ending, task });
        self.open().insert(id, usage.clone());
        Slot { slots: self.clone(), id, usage }
    }

    /// Ends all connections after their commands in flight.
    pub(crate) fn stop(&self) {
        self.open().values().for_each(|usage| usage.end(STOPPING));
    }

    /// Closes the connection with the longest idle time, if that is at least [`IDLE_TIME_MIN`]. Returns whether there was one.
    pub(crate) fn close_idle(&self) -> bool {
        self.close(|since, _| Some(Reverse(since)))
    }

    /// Closes the connection with the highest rank among the idle ones.
    fn close<R: Ord>(&self, rank: impl Fn(u64, usize) -> Option<R>) -> bool {
        let (now, mut open) = (self.now(), self.open());
        let idle = open.iter().filter_map(|(id, usage)| {
            let since = usage.idle_since.load(Ordering::Relaxed);
            // `BUSY` is later than now, which gives no idle time.
            if Duration::from_nanos(now.saturating_sub(since)) < IDLE_TIME_MIN {
                return None;
            }
            Some((rank(since, usage.bytes.load(Ordering::Relaxed))?, *id))
        });
        let Some((_, id)) = idle.max() else { return false };
        if let Some(usage) = open.remove(&id) {
            usage.end(GIVING_WAY);
        }
        true
    }
}

impl Usage {
    fn end(&self, ending: u8) {
        self.ending.fetch_max(ending, Ordering::Release);
        self.task.wake();
    }

    /// Waits until `ending` has at least this value.
    fn poll_ending(&self, cx: &Context<'_>, least: u8) -> Poll<()> {
        if self.ending.load(Ordering::Acquire) < least {
            self.task.register(cx.waker());
            // The value may have changed before the registration.
            if self.ending.load(Ordering::Acquire) < least {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

impl Slot {
    /// Records that the client or a command has made progress. An idle connection only waits for its client from now on.
    pub(crate) fn record_progress(&self, is_idle: bool) {
        let idle_since = if is_idle { self.slots.now() } else { BUSY };
        self.usage.idle_since.store(idle_since, Ordering::Relaxed);
    }

    /// Records the size of the connection's buffers.
    pub(crate) fn record_bytes(&self, bytes: usize) {
        self.usage.bytes.store(bytes, Ordering::Relaxed);
    }

    /// Closes the idle connection with the largest buffers, if they have at least `bytes_min`. Returns whether there was one.
    pub(crate) fn free_buffers(&self, bytes_min: usize) -> bool {
        self.slots.close(|_, bytes| (bytes >= bytes_min).then_some(bytes))
    }

    /// Waits until the connection has to end, for any reason.
    pub(crate) fn poll_end(&self, cx: &Context<'_>) -> Poll<()> {
        self.usage.poll_ending(cx, STOPPING)
    }

    /// Waits until the connection has to end for others.
    pub(crate) fn poll_giving_way(&self, cx: &Context<'_>) -> Poll<()> {
        self.usage.poll_ending(cx, GIVING_WAY)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.open().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::time::advance;

    use super::*;

    fn is_closing(slot: &Slot) -> bool {
        slot.poll_giving_way(&Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn stop_ends_connections_and_leaves_time_to_write_replies() {
        let slots = Arc::new(Slots::default());
        let (slot, cx) = (slots.occupy(1), Context::from_waker(Waker::noop()));
        assert!(slot.poll_end(&cx).is_pending());
        slots.stop();
        assert!(slot.poll_end(&cx).is_ready());
        assert!(slot.poll_giving_way(&cx).is_pending());
    }

    #[tokio::test(start_paused = true)]
    async fn connection_with_the_longest_idle_time_is_closed() {
        let slots = Arc::new(Slots::default());
        let [busy, recent, ended, longest] = [1, 2, 3, 4].map(|id| slots.occupy(id));
        busy.record_progress(false);
        drop(ended);
        assert!(!slots.close_idle(), "no connection was idle for long enough");
        advance(IDLE_TIME_MIN / 2).await;
        recent.record_progress(true);
        advance(IDLE_TIME_MIN / 2).await;
        assert!(slots.close_idle());
        assert_eq!([&busy, &recent, &longest].map(is_closing), [false, false, true]);
        assert!(!slots.close_idle(), "a connection is closed once");
        advance(IDLE_TIME_MIN).await;
        assert!(slots.close_idle());
        assert_eq!([&busy, &recent].map(is_closing), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_with_the_largest_buffers_gives_way() {
        let slots = Arc::new(Slots::default());
        let [own, small, large, busy] = [1, 2, 3, 4].map(|id| slots.occupy(id));
        for (slot, bytes) in [(&small, 10), (&large, 100), (&busy, 1000)] {
            slot.record_bytes(bytes);
        }
        busy.record_progress(false);
        advance(IDLE_TIME_MIN).await;
        assert!(own.free_buffers(50));
        assert_eq!([&own, &small, &large, &busy].map(is_closing), [false, false, true, false]);
        assert!(!own.free_buffers(50), "the others have small buffers");
    }
}
