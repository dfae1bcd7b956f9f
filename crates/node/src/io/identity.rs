//! A store's identity (C1), and the cluster format that it records (C26).

use std::{collections::BTreeMap, sync::Arc};

use coracle_core::{ClusterId, GroupId, Incarnation, NodeId};
use coracle_replica::{FormatLog, FormatSnapshots};
use coracle_storage::{Identity, LogStore, SnapshotStore, StorageError, Store};
use parking_lot::{Mutex, RwLock};

use crate::error::{Configuration, StartError};

/// Group into which backups are restored.
const RESTORED_GROUP: GroupId = GroupId(1);

/// A function that generates a node ID.
pub type IdGenerator = Box<dyn FnOnce() -> NodeId + Send + Sync>;

/// Reads the store's identity, or creates and persists it in a new store. A new store must contain neither a log for
/// `group` nor a partly restored backup.
pub(crate) fn establish(
    store: &dyn Store,
    cluster_name: &str,
    group: Option<GroupId>,
    new_id: Option<IdGenerator>,
) -> Result<Identity, StartError> {
    let Some(identity) = store.identity()? else {
        if let Some(group) = group
            && !store.log().recover(group, 0)?.is_empty()
        {
            return Err(Configuration::IdentityMissing.into());
        }
        if store.has_begun_snapshot(RESTORED_GROUP)? {
            return Err(Configuration::RestoreIncomplete.into());
        }
        let node = match new_id {
            Some(new_id) => new_id(),
            None => NodeId(random()?),
        };
        // Memberships use the largest ID to mark their format, and messages use 0 for a missing ID.
        if matches!(node, NodeId(0 | u64::MAX)) {
            return Err(Configuration::Invalid { what: format!("invalid node ID {node}: this ID is reserved") }.into());
        }
        let identity = Identity {
            node,
            incarnation: Incarnation(random()?),
            engine: store.engine().to_owned(),
            cluster_name: cluster_name.to_owned(),
            clusters: BTreeMap::new(),
            format: 1,
        };
        store.set_identity(&identity)?;
        return Ok(identity);
    };
    if identity.engine != store.engine() {
        return Err(Configuration::Engine { found: identity.engine, expected: store.engine() }.into());
    }
    if identity.cluster_name != cluster_name {
        let expected = cluster_name.to_owned();
        return Err(Configuration::ClusterName { found: identity.cluster_name, expected }.into());
    }
    Ok(identity)
}

/// An open store's identity, which all groups in the process read and extend.
pub(crate) struct SharedIdentity {
    /// Never locked during a write, so async tasks may read it.
    copy: Mutex<Identity>,
    /// Groups record their clusters concurrently and share syncs, but rewriting the whole identity excludes them.
    writes: RwLock<()>,
}

impl SharedIdentity {
    pub(crate) fn new(identity: Identity) -> Arc<SharedIdentity> {
        Arc::new(SharedIdentity { copy: Mutex::new(identity), writes: RwLock::new(()) })
    }

    pub(crate) fn format(&self) -> u32 {
        self.copy.lock().format
    }

    pub(crate) fn cluster(&self, group: GroupId) -> Option<ClusterId> {
        self.copy.lock().clusters.get(&group).copied()
    }

    /// Returns the number of groups.
    pub(crate) fn len(&self) -> usize {
        self.copy.lock().clusters.len()
    }

    /// Returns the groups that have ever had a replica in the store.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.copy.lock().clusters.keys().copied().collect()
    }

    /// Durably records a group's cluster.
    pub(crate) fn set_cluster(
        &self,
        store: &dyn Store,
        group: GroupId,
        cluster: ClusterId,
    ) -> Result<(), StorageError> {
        let _shared = self.writes.read();
        store.set_cluster(group, cluster)?;
        self.copy.lock().clusters.insert(group, cluster);
        Ok(())
    }

    /// Durably locks out versions that do not support `format` (C26).
    pub(crate) fn raise_format(&self, store: &dyn Store, format: u32) -> Result<(), StorageError> {
        if self.format() >= format {
            return Ok(());
        }
        let _exclusive = self.writes.write();
        let mut next = self.copy.lock().clone();
        if next.format < format {
            next.raise_format(format);
            store.set_identity(&next)?;
            tracing::info!(
                format,
                "upgraded the store's cluster format; versions that do not support it can no longer open this store"
            );
            *self.copy.lock() = next;
        }
        Ok(())
    }
}

/// Returns the store's log, wrapped so that it locks out older versions before writing an entry that they do not
/// support (C26).
pub(crate) fn format_log(store: &Arc<dyn Store>, identity: &Arc<SharedIdentity>) -> Arc<dyn LogStore> {
    Arc::new(FormatLog::new(store.log(), raise_format(store, identity)))
}

/// Returns a group's snapshot store, wrapped so that it locks out older versions before completing a snapshot that they
/// do not support (C26).
pub(crate) fn format_snapshots(
    store: &Arc<dyn Store>,
    identity: &Arc<SharedIdentity>,
    group: GroupId,
) -> Result<Arc<dyn SnapshotStore>, StorageError> {
    Ok(Arc::new(FormatSnapshots::new(store.snapshots(group)?, raise_format(store, identity))))
}

/// Returns a function that raises the cluster format in the store's identity. The function does not keep the store
/// open.
fn raise_format(
    store: &Arc<dyn Store>,
    identity: &Arc<SharedIdentity>,
) -> impl Fn(u32) -> Result<(), StorageError> + Send + Sync + 'static {
    let store = Arc::downgrade(store);
    let identity = identity.clone();
    move |format| {
        if identity.format() >= format {
            return Ok(());
        }
        let store = store.upgrade().ok_or_else(|| StorageError::Stopped("it is closed".into()))?;
        identity.raise_format(&*store, format)
    }
}

/// Returns a random number from the operating system.
pub(crate) fn random() -> Result<u64, StartError> {
    getrandom::u64().map_err(|error| StartError::Environment {
        what: "cannot get random numbers from the operating system",
        source: std::io::Error::other(error.to_string()),
    })
}
