//! What a connection reports to the listener, and the listener's requests to close it.

use std::{
    sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering},
    task::{Context, Poll},
    time::Duration,
};

use coracle_listener::{Account, Activity};
use futures_util::task::AtomicWaker;
use tokio::time::Instant;

/// Values of [`Usage::ending`]. The value only increases.
const OPEN: u8 = 0;
/// The server is shutting down: close at the end of the current pipeline.
const DRAINING: u8 = 1;
/// Other clients need the room: close even if the client has not read its replies.
const EVICTED: u8 = 2;
/// The node has lost its majority: close without waiting for the commands in flight.
const CUT_OFF: u8 = 3;

/// Value of [`Usage::idle_since`] while a command is in flight or the client is subscribed.
const BUSY: u64 = u64::MAX;

/// A connection's idle time and memory use. Lock-free, because every request updates it several times.
pub(crate) struct Usage {
    pub(super) opened: Instant,
    /// When the connection started waiting for its client, in nanoseconds after `opened`, or [`BUSY`].
    idle_since: AtomicU64,
    /// When a write began to wait for the client, likewise, or [`BUSY`] if none waits.
    stalled_since: AtomicU64,
    pub(crate) account: Account,
    /// Buffer size.
    bytes: AtomicUsize,
    /// Whether the connection must close, and why.
    ending: AtomicU8,
    task: AtomicWaker,
}

impl Usage {
    pub(crate) fn new(account: Account) -> Usage {
        let idle_since = AtomicU64::new(0);
        let bytes = AtomicUsize::new(0);
        let ending = AtomicU8::new(OPEN);
        let stalled_since = AtomicU64::new(BUSY);
        Usage { opened: Instant::now(), idle_since, stalled_since, account, bytes, ending, task: AtomicWaker::new() }
    }

    /// Records progress by the client or a command. `is_idle` means that the connection now only waits for its client.
    pub(crate) fn record_progress(&self, is_idle: bool) {
        let idle_since = if is_idle { self.opened.elapsed().as_nanos() as u64 } else { BUSY };
        self.idle_since.store(idle_since, Ordering::Relaxed);
    }

    /// Records that a write has to wait for the client, or that it has succeeded.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        match is_stalled {
            true => drop(self.stalled_since.fetch_min(self.opened.elapsed().as_nanos() as u64, Ordering::Relaxed)),
            false => self.stalled_since.store(BUSY, Ordering::Relaxed),
        }
    }

    fn time(&self, nanos: &AtomicU64) -> Option<Instant> {
        let nanos = nanos.load(Ordering::Relaxed);
        (nanos != BUSY).then(|| self.opened + Duration::from_nanos(nanos))
    }

    pub(crate) fn record_bytes(&self, bytes: usize) {
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    /// Waits until the connection must close, for any reason.
    pub(crate) fn poll_end(&self, cx: &Context<'_>) -> Poll<()> {
        self.poll_ending(cx, DRAINING)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.ending.load(Ordering::Acquire) == DRAINING
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.ending.load(Ordering::Acquire) == EVICTED
    }

    pub(crate) fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        self.poll_ending(cx, EVICTED)
    }

    pub(crate) fn poll_cut_off(&self, cx: &Context<'_>) -> Poll<()> {
        self.poll_ending(cx, CUT_OFF)
    }

    pub(crate) fn cut_off(&self) {
        self.end(CUT_OFF);
    }

    pub(super) fn wake(&self) {
        self.task.wake();
    }

    fn end(&self, ending: u8) {
        self.ending.fetch_max(ending, Ordering::Release);
        self.task.wake();
    }

    fn poll_ending(&self, cx: &Context<'_>, least: u8) -> Poll<()> {
        if self.ending.load(Ordering::Acquire) < least {
            self.task.register(cx.waker());
            // The value may have changed before the waker was registered.
            if self.ending.load(Ordering::Acquire) < least {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}

impl Activity for Usage {
    fn idle_since(&self) -> Option<Instant> {
        self.time(&self.idle_since)
    }

    fn stalled_since(&self) -> Option<Instant> {
        self.time(&self.stalled_since).or_else(|| self.idle_since())
    }

    fn account(&self) -> Option<&Account> {
        Some(&self.account)
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn evict(&self) {
        self.end(EVICTED);
    }

    fn drain(&self) {
        self.end(DRAINING);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use coracle_listener::Budget;

    use super::*;

    #[test]
    fn stop_ends_connections_and_leaves_time_to_write_replies() {
        let usage = Usage::new(Budget::default().account("Redis", None));
        let cx = Context::from_waker(Waker::noop());
        assert!(usage.poll_end(&cx).is_pending());
        usage.drain();
        assert!(usage.poll_end(&cx).is_ready());
        assert!(usage.poll_evicted(&cx).is_pending());
    }

    #[tokio::test(start_paused = true)]
    async fn progress_restarts_the_idle_time() {
        let usage = Usage::new(Budget::default().account("Redis", None));
        usage.record_progress(false);
        assert_eq!(usage.idle_since(), None);
        tokio::time::advance(Duration::from_secs(3)).await;
        usage.record_progress(true);
        assert_eq!(usage.idle_since(), Some(Instant::now()));
    }
}
