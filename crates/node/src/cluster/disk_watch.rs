//! Measures free disk space for every group's disk reserve (C30).

use std::{
    mem,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task,
    time::{Instant, timeout_at},
};
use tracing::Span;

use crate::{
    cluster::shared_state::{Activity, SharedNodeState},
    inbox::{Inbox, Item},
    io::disk_reserve::DiskReserve,
};

/// Measurement interval. The leader admits only a fraction of the last reported space, so this bounds the write rate.
const INTERVAL: Duration = Duration::from_secs(1);
/// Free space below which measurements are ten times as frequent.
const TIGHT_BYTES: u64 = 2 << 30;
/// A hibernating or queued group is measured once in this many intervals. The next turn also checks its state's health.
const HIBERNATING_ROUNDS: u64 = 60;

/// Measures disk space for all groups with a single task and a single blocking call.
#[derive(Default)]
pub(crate) struct DiskWatch {
    /// Groups that have not been measured yet.
    added: Mutex<Vec<Arc<Watched>>>,
    has_added: Notify,
}

struct Watched {
    reserve: DiskReserve,
    state: Arc<SharedNodeState>,
    inbox: Arc<Inbox>,
    span: Span,
}

impl DiskWatch {
    /// Sends measurements to a group until it stops, starting immediately.
    pub(crate) fn watch(&self, reserve: DiskReserve, state: Arc<SharedNodeState>, inbox: Arc<Inbox>) {
        self.added.lock().push(Arc::new(Watched { reserve, state, inbox, span: Span::current() }));
        self.has_added.notify_one();
    }

    pub(crate) async fn run(&self) {
        let mut groups = Vec::new();
        let mut is_tight = false;
        let mut measurements = 0;
        for round in 0..=u64::MAX {
            let began = Instant::now();
            loop {
                if groups.is_empty() {
                    self.has_added.notified().await;
                } else {
                    let due = began + if is_tight { INTERVAL / 10 } else { INTERVAL };
                    if Instant::now() >= due || timeout_at(due, self.has_added.notified()).await.is_err() {
                        break;
                    }
                }
                let added = mem::take(&mut *self.added.lock());
                groups.extend(added.iter().cloned());
                is_tight = measure(added, &mut measurements).await.unwrap_or_default() || is_tight;
            }
            let mut due = Vec::new();
            let mut position = round;
            let period = HIBERNATING_ROUNDS * if is_tight { 10 } else { 1 };
            groups.retain(|group| {
                position += 1;
                let activity = group.state.activity();
                if activity == Activity::Awake || activity != Activity::Ended && position % period == 0 {
                    due.push(group.clone());
                }
                activity != Activity::Ended
            });
            is_tight = measure(due, &mut measurements).await.unwrap_or(is_tight);
        }
    }
}

/// Measures each group's free space on another thread, because the system call can block. Returns whether any is short
/// of space, or `None` if nothing was measured.
async fn measure(groups: Vec<Arc<Watched>>, count: &mut u64) -> Option<bool> {
    if groups.is_empty() {
        return None;
    }
    let round = mem::replace(count, *count + 1);
    let measuring = task::spawn_blocking(move || {
        // Read first: the measurement covers at least these entries.
        let applied: Vec<_> =
            groups.iter().filter_map(|group| Some((group, group.state.status()?.applied_index))).collect();
        let rooms = applied.into_iter().filter_map(|(group, applied)| {
            let snapshot_estimate = group.state.meter.snapshot_estimate.load(Ordering::Relaxed);
            let room = group.span.in_scope(|| (group.reserve.measure)(round, snapshot_estimate))?;
            group.inbox.push([Item::DiskRoom { room, applied }]);
            Some(room.bytes)
        });
        rooms.min().is_some_and(|bytes| bytes < TIGHT_BYTES)
    });
    measuring.await.ok()
}
