//! The keys whose direct writes would starve procedures, and therefore go through the executor for a while.
//!
//! Every node learns of each conflict from the log.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for which a conflict marks a key as contended.
const CONTENTION_TIME: Duration = Duration::from_secs(5);
const KEYS_MAX: usize = 10_000;

pub(super) struct Contention {
    conflicts: Mutex<Conflicts>,
    has_any: AtomicBool,
}

/// The most recent conflict times.
struct Conflicts {
    by_key: HashMap<Bytes, Instant>,
    of_all_keys: Option<Instant>,
    latest: Instant,
}

impl Contention {
    pub(super) fn new() -> Contention {
        let conflicts = Conflicts { by_key: HashMap::new(), of_all_keys: None, latest: Instant::now() };
        Contention { conflicts: Mutex::new(conflicts), has_any: AtomicBool::new(false) }
    }

    /// Records a conflict on one key, or on all.
    pub(super) fn add(&self, key: Option<&Bytes>) {
        let mut conflicts = self.conflicts.lock();
        let now = Instant::now();
        if conflicts.by_key.len() == KEYS_MAX {
            conflicts.by_key.clear();
        }
        match key {
            Some(key) => drop(conflicts.by_key.insert(key.clone(), now)),
            None => conflicts.of_all_keys = Some(now),
        }
        conflicts.latest = now;
        self.has_any.store(true, Ordering::Relaxed);
    }

    pub(super) fn includes(&self, key: &Bytes) -> bool {
        if !self.has_any.load(Ordering::Relaxed) {
            return false;
        }
        let mut conflicts = self.conflicts.lock();
        if conflicts.latest.elapsed() > CONTENTION_TIME {
            conflicts.by_key = HashMap::new();
            self.has_any.store(false, Ordering::Relaxed);
        }
        let last = conflicts.by_key.get(key).copied().max(conflicts.of_all_keys);
        last.is_some_and(|conflict| conflict.elapsed() <= CONTENTION_TIME)
    }
}
