//! Publishes a replica's user table within the process.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
};

use coracle_core::ClusterFormat::V0_1_1;
use coracle_kv::UserTable;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A replica's user table, republished after each change. Clones share the same table.
#[derive(Clone, Debug, Default)]
pub struct UserFeed(Arc<Published>);

#[derive(Debug, Default)]
struct Published {
    /// Whether the state is being rebuilt. The last complete table and format stay published meanwhile.
    is_paused: AtomicBool,
    /// Whether the table was loaded from a stored state, rather than replayed from a snapshot or the log.
    is_stored: AtomicBool,
    format: AtomicU32,
    version: AtomicU64,
    table: Mutex<Arc<UserTable>>,
    changed: Notify,
}

impl UserFeed {
    /// Returns the current user table.
    pub fn table(&self) -> Arc<UserTable> {
        self.0.table.lock().clone()
    }

    /// Returns the table's version. Read it before the table to avoid missing a change.
    pub fn version(&self) -> u64 {
        self.0.version.load(Ordering::Acquire)
    }

    /// Waits until the table's version differs from `version`.
    pub async fn changed(&self, version: u64) {
        loop {
            // This future receives every notification from here on, so no change is missed.
            let changed = self.0.changed.notified();
            if self.version() != version {
                return;
            }
            changed.await;
        }
    }

    /// Returns `true` once the replica has applied the upgrade to a cluster format that supports users.
    pub fn is_supported(&self) -> bool {
        self.format() >= V0_1_1.number()
    }

    /// Returns the cluster format that the replica has applied, which is therefore committed.
    pub fn format(&self) -> u32 {
        self.0.format.load(Ordering::Relaxed)
    }

    /// Returns whether the replica started from a stored state, which has every change that it published before,
    /// except while its disk was full.
    pub fn is_stored(&self) -> bool {
        self.0.is_stored.load(Ordering::Relaxed)
    }

    pub(crate) fn set_stored(&self, is_stored: bool) {
        self.0.is_stored.store(is_stored, Ordering::Relaxed);
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.0.is_paused.store(is_paused, Ordering::Relaxed);
    }

    pub(crate) fn set_format(&self, format: u32) {
        if !self.0.is_paused.load(Ordering::Relaxed) {
            self.0.format.store(format, Ordering::Relaxed);
        }
    }

    pub(crate) fn publish(&self, table: Arc<UserTable>) {
        if self.0.is_paused.load(Ordering::Relaxed) {
            return;
        }
        *self.0.table.lock() = table;
        self.0.version.fetch_add(1, Ordering::Release);
        self.0.changed.notify_waiters();
    }
}
