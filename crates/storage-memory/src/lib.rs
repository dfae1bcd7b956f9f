//! In-memory storage for Coracle, for tests and for nodes that can afford to lose their data.
//!
//! [`MemoryStore`] never blocks. Its data is lost when the last clone is dropped.
//!
//! ```
//! use coracle_core::{Entry, EntryBatch, GroupId, Index, Term};
//! use coracle_storage::{LogBatch, Store};
//! use coracle_storage_memory::MemoryStore;
//!
//! let store = MemoryStore::new();
//! let entries = EntryBatch::new(Index(1), Term(1), [Entry::command("coracle")]);
//! store.log().write(&[LogBatch::append(GroupId(0), vec![entries])])?;
//! assert_eq!(store.log().recover(GroupId(0), 0)?.last_index, Index(1));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod log;
mod snapshot;

use std::{collections::HashMap, sync::Arc};

use coracle_core::{ClusterId, GroupId};
use coracle_storage::{
    DeleteGroups, Durability, Identity, KvStore, LogStore, MemoryKvStore, Result, SnapshotStore, StorageError, Store,
    StoreRoles,
};
use parking_lot::Mutex;

use crate::{log::MemoryLog, snapshot::MemorySnapshots};

/// An in-memory store. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    identity: Mutex<Option<Identity>>,
    log: Arc<MemoryLog>,
    groups: Mutex<HashMap<GroupId, Group>>,
}

#[derive(Debug, Default)]
struct Group {
    snapshots: Arc<MemorySnapshots>,
    kv: Arc<MemoryKvStore>,
}

impl MemoryStore {
    /// Creates an empty store.
    pub fn new() -> MemoryStore {
        MemoryStore::default()
    }
}

impl Store for MemoryStore {
    fn engine(&self) -> &'static str {
        "memory"
    }

    fn durability(&self) -> Durability {
        Durability::Volatile
    }

    fn identity(&self) -> Result<Option<Identity>> {
        Ok(self.shared.identity.lock().clone())
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        *self.shared.identity.lock() = Some(identity.clone());
        Ok(())
    }

    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        self.shared.identity.lock().as_mut().ok_or_else(StorageError::no_identity)?.clusters.insert(group, cluster);
        Ok(())
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.shared.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        Ok(self.shared.groups.lock().entry(group).or_default().snapshots.clone())
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        Ok(self.shared.groups.lock().entry(group).or_default().kv.clone())
    }

    fn roles(&self) -> StoreRoles<'_> {
        let mut roles = StoreRoles::default();
        roles.deletion = Some(self);
        roles
    }
}

impl DeleteGroups for MemoryStore {
    fn delete_group(&self, group: GroupId) -> Result<()> {
        self.shared.log.delete(group);
        let deleted = self.shared.groups.lock().remove(&group);
        // Freeing a large group takes a while, so the lock is released first.
        drop(deleted);
        Ok(())
    }
}
