//! Measures free disk space for every group's disk reserve (C30).

use std::{
    mem,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use coracle_storage::{
    DiskMeasurement,
    internal::{DiskPolicy, DiskRoom},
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
    io::{
        disk_reserve::{DiskReserve, DiskUsage},
        resources::StoreInfo,
    },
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
    /// Whether the state can be given up for a snapshot (C35).
    can_give_up: bool,
    state: Arc<SharedNodeState>,
    inbox: Arc<Inbox>,
    span: Span,
}

impl Watched {
    /// Applies the group's policy, and logs when it reaches its reserve or recovers. Returns `None` if the reserve is
    /// disabled.
    fn room(&self, disk: DiskMeasurement) -> Option<DiskRoom> {
        let reserve_bytes = self.reserve.bytes.unwrap_or(DiskPolicy::default_reserve(disk.size));
        let snapshot = self.state.meter.snapshot_estimate.load(Ordering::Relaxed);
        let room = DiskPolicy { reserve_bytes }.room(disk, snapshot, self.can_give_up);
        let free_bytes = disk.free;
        let usage = DiskUsage { free_bytes, reserve_bytes, room_bytes: room.bytes, state_bytes: disk.state };
        let last = self.state.disk_usage.lock().replace(usage);
        let _span = self.span.enter();
        match (last.is_some_and(|last| last.is_low()), usage.is_low()) {
            (false, true) => tracing::warn!(
                free_bytes,
                reserve_bytes,
                "reached the disk reserve; writes that add data will be rejected unless a majority has room"
            ),
            (true, false) => tracing::info!(free_bytes, reserve_bytes, "free disk space is above the reserve again"),
            _ => {}
        }
        (reserve_bytes > 0).then_some(room)
    }
}

impl DiskWatch {
    /// Sends measurements to a group until it stops, starting immediately.
    pub(crate) fn watch(
        &self,
        reserve: DiskReserve,
        can_give_up: bool,
        state: Arc<SharedNodeState>,
        inbox: Arc<Inbox>,
    ) {
        self.added.lock().push(Arc::new(Watched { reserve, can_give_up, state, inbox, span: Span::current() }));
        self.has_added.notify_one();
    }

    pub(crate) async fn run(&self, store: Arc<StoreInfo>) {
        let mut groups = Vec::new();
        let mut is_tight = false;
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
                is_tight = measure(added, store.clone()).await.unwrap_or_default() || is_tight;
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
            is_tight = measure(due, store.clone()).await.unwrap_or(is_tight);
        }
    }
}

/// Measures the volume once for all groups, on another thread, because the system call can block. Returns whether any
/// group is short of space, or `None` if there is no group.
async fn measure(groups: Vec<Arc<Watched>>, store: Arc<StoreInfo>) -> Option<bool> {
    if groups.is_empty() {
        return None;
    }
    let measuring = task::spawn_blocking(move || {
        // Read first: the measurement covers at least these entries.
        let applied: Vec<_> =
            groups.iter().filter_map(|group| Some((group, group.state.status()?.applied_index))).collect();
        let disk = store.store().and_then(|store| store.roles().volume?.measure().ok());
        let Some(disk) = disk.filter(|disk| disk.size > 0) else { return false };
        let rooms = applied.into_iter().filter_map(|(group, applied)| {
            let room = group.room(disk)?;
            group.inbox.push([Item::DiskRoom { room, applied }]);
            Some(room.bytes)
        });
        rooms.min().is_some_and(|bytes| bytes < TIGHT_BYTES)
    });
    measuring.await.ok()
}
