//! A timer shared by all watchers on a feed. A timer per watcher would cost as much as delivering its changes.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Waker,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    time::{Instant, MissedTickBehavior, interval_at},
};

/// Minimum time between two ticks.
const INTERVAL: Duration = Duration::from_secs(3);

/// Wakes all watchers at each tick, as long as there are any.
#[derive(Default)]
pub(super) struct Ticker {
    ticks: AtomicU64,
    is_running: AtomicBool,
    /// Wakers by watcher number.
    wakers: Mutex<HashMap<u64, Waker>>,
}

impl Ticker {
    /// Wakes a watcher at each tick until it is removed.
    pub(super) fn add(&self, watcher: u64, waker: Waker) {
        self.wakers.lock().insert(watcher, waker);
    }

    pub(super) fn remove(&self, watcher: u64) {
        self.wakers.lock().remove(&watcher);
    }

    pub(super) fn ticks(&self) -> u64 {
        self.ticks.load(Ordering::Acquire)
    }

    /// Starts the timer if it is not running. Without a tokio runtime, there are no ticks.
    pub(super) fn keep_running(self: &Arc<Ticker>) {
        if self.is_running.load(Ordering::Acquire) || Handle::try_current().is_err() {
            return;
        }
        if self.is_running.swap(true, Ordering::AcqRel) {
            return;
        }
        let running = Running(Arc::clone(self));
        let mut timer = interval_at(Instant::now() + INTERVAL, INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        tokio::spawn(async move {
            loop {
                timer.tick().await;
                if !running.tick() {
                    break;
                }
            }
        });
    }

    fn wake_all(&self) -> usize {
        let wakers: Vec<Waker> = self.wakers.lock().values().cloned().collect();
        let count = wakers.len();
        wakers.into_iter().for_each(Waker::wake);
        count
    }
}

/// The running timer. Its task may be dropped with its runtime while watchers on other runtimes remain.
struct Running(Arc<Ticker>);

impl Running {
    /// Returns whether there are any watchers.
    fn tick(&self) -> bool {
        self.0.ticks.fetch_add(1, Ordering::AcqRel);
        self.0.wake_all() > 0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.is_running.store(false, Ordering::Release);
        // The next watcher to be polled restarts the timer.
        self.0.wake_all();
    }
}
