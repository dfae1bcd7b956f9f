//! A store for which an application supplies only the log.

use std::sync::Arc;

use coracle_core::{ClusterId, GroupId};

use crate::{Durability, Identity, KvStore, LogStore, Result, SnapshotStore, Store, StoreRoles};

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

#[deny(clippy::missing_trait_methods)]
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

    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        self.rest.set_cluster(group, cluster)
    }

    fn roles(&self) -> StoreRoles<'_> {
        StoreRoles { deletion: None, ..self.rest.roles() }
    }
}
