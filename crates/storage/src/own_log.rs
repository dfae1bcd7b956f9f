//! A store for which an application supplies only the log.

use std::{path::Path, sync::Arc};

use coracle_core::{ClusterId, GroupId};

use crate::{Capabilities, Durability, Identity, KvStore, LogStore, Result, SnapshotStore, Store};

/// Combines an application's own [`LogStore`] with another store, which keeps the identity, the snapshots and the
/// key-value data.
///
/// The log must be at least as durable as that store, whose engine name and durability the node reports. Keep, copy and
/// delete the two together: a node refuses to start if it finds only one of them. Groups cannot be deleted, and offline
/// commands such as `coracle backup --from` do not see the log.
pub struct OwnLog {
    log: Arc<dyn LogStore>,
    rest: Arc<dyn Store>,
}

impl OwnLog {
    /// Creates the store. `rest` usually comes from `coracle::open_store`, and its own log stays empty.
    pub fn new(log: Arc<dyn LogStore>, rest: Arc<dyn Store>) -> OwnLog {
        OwnLog { log, rest }
    }
}

impl Store for OwnLog {
    fn log(&self) -> Arc<dyn LogStore> {
        self.log.clone()
    }

    fn engine(&self) -> &'static str {
        self.rest.engine()
    }

    fn durability(&self) -> Durability {
        self.rest.durability()
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.rest.identity()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.rest.set_identity(identity)
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        self.rest.snapshots(group)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.rest.kv(group)
    }

    fn durability_doubt(&self) -> Option<&'static str> {
        self.rest.durability_doubt()
    }

    fn may_answer(&self) -> bool {
        self.rest.may_answer()
    }

    fn close(&self) {
        self.rest.close();
    }

    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        self.rest.set_cluster(group, cluster)
    }

    fn has_begun_snapshot(&self, group: GroupId) -> Result<bool> {
        self.rest.has_begun_snapshot(group)
    }

    fn directory(&self) -> Option<&Path> {
        self.rest.directory()
    }

    fn unflushed_bytes(&self) -> u64 {
        self.rest.unflushed_bytes()
    }

    fn reusable_bytes(&self) -> u64 {
        self.rest.reusable_bytes()
    }

    fn state_bytes(&self) -> u64 {
        self.rest.state_bytes()
    }

    fn set_reserve(&self, bytes: u64) {
        self.rest.set_reserve(bytes);
    }

    fn capabilities(&self) -> Capabilities {
        self.rest.capabilities()
    }
}
