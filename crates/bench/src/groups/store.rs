//! A store that counts the writes to its log.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use coracle_core::{GroupId, Index, LogRead};
use coracle_storage::{
    Durability, Identity, KvStore, LogBatch, LogStore, RecoveredLog, Result, SnapshotStore, Store, StoreRoles,
};

/// Counters of a log.
#[derive(Debug, Default)]
pub(super) struct Writes {
    pub(super) calls: AtomicU64,
    /// Number of batches in all calls. Usually a call has one for each group.
    pub(super) batches: AtomicU64,
}

/// Forwards to another store, and counts the writes to its log.
pub(super) struct CountingStore {
    pub(super) store: Arc<dyn Store>,
    pub(super) writes: Arc<Writes>,
}

#[deny(clippy::missing_trait_methods)]
impl Store for CountingStore {
    fn engine(&self) -> &'static str {
        self.store.engine()
    }

    fn durability(&self) -> Durability {
        self.store.durability()
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.store.identity()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.store.set_identity(identity)
    }

    fn set_cluster(&self, group: GroupId, cluster: coracle_core::ClusterId) -> Result<()> {
        self.store.set_cluster(group, cluster)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        Arc::new(CountingLog { log: self.store.log(), writes: self.writes.clone() })
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        self.store.snapshots(group)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.store.kv(group)
    }

    fn roles(&self) -> StoreRoles<'_> {
        self.store.roles()
    }
}

struct CountingLog {
    log: Arc<dyn LogStore>,
    writes: Arc<Writes>,
}

impl LogStore for CountingLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        self.log.recover(group, tail_bytes_max)
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        self.writes.calls.fetch_add(1, Relaxed);
        self.writes.batches.fetch_add(batches.len() as u64, Relaxed);
        self.log.write(batches)
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        self.log.read(group, from, to, bytes_max)
    }

    fn never_blocks(&self) -> bool {
        self.log.never_blocks()
    }
}
