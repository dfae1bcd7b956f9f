//! The store of a node, and its identity.

use std::{collections::BTreeMap, fmt, sync::Arc};

use coracle_core::{ClusterId, GroupId, Incarnation, NodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{KvStore, LogStore, Result, SnapshotStore, StorageError, StoreRoles};

/// The kinds of failure that an acknowledged write survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// None: the data is lost when the process exits.
    Volatile,
    /// A process crash, but not a machine crash.
    ProcessCrash,
    /// A power loss.
    PowerLoss,
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Durability::Volatile => "volatile",
            Durability::ProcessCrash => "process-crash",
            Durability::PowerLoss => "power-loss",
        })
    }
}

/// Identity of the node that owns a store. It is created once, before the node responds to any peer or client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredIdentity", into = "StoredIdentity")]
pub struct Identity {
    /// ID of the node.
    pub node: NodeId,
    /// The node's incarnation. A node whose data was deleted comes back with a different one.
    pub incarnation: Incarnation,
    /// Name of the engine that created the store.
    pub engine: String,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Cluster ID of each bootstrapped group; groups are bootstrapped independently.
    pub clusters: BTreeMap<GroupId, ClusterId>,
    /// The highest cluster format that the store may contain. It is 1 until a group switches to a newer format.
    pub format: u32,
}

/// Separates the engine's name from the cluster format in a stored identity.
const FORMAT_SEPARATOR: &str = " with cluster format ";

impl Identity {
    /// Raises the cluster format that the store may contain. A lower value has no effect. Once the identity is
    /// [stored](Store::set_identity), versions that do not support the format refuse to open the store.
    pub fn raise_format(&mut self, format: u32) {
        self.format = self.format.max(format);
    }
}

/// An identity in its stored form.
/// If the cluster format is above 1, it follows the engine's name.
/// Released versions compare the name with their own, so they refuse the store as one of a newer version.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredIdentity {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) engine: String,
    pub(crate) cluster_name: String,
    pub(crate) clusters: BTreeMap<GroupId, ClusterId>,
}

impl From<Identity> for StoredIdentity {
    fn from(identity: Identity) -> StoredIdentity {
        let Identity { node, incarnation, mut engine, cluster_name, clusters, format } = identity;
        if format > 1 {
            engine = format!("{engine}{FORMAT_SEPARATOR}{format}");
        }
        StoredIdentity { node, incarnation, engine, cluster_name, clusters }
    }
}

impl From<StoredIdentity> for Identity {
    fn from(stored: StoredIdentity) -> Identity {
        let StoredIdentity { node, incarnation, engine, cluster_name, clusters } = stored;
        let raised = engine.split_once(FORMAT_SEPARATOR).and_then(|(name, format)| Some((name, format.parse().ok()?)));
        let (engine, format) = raised.unwrap_or((engine.as_str(), 1));
        Identity { node, incarnation, engine: engine.to_owned(), cluster_name, clusters, format: format.max(1) }
    }
}

/// A node's storage. Its log, snapshots and key-value data belong together.
///
/// Calls may block, and come from several threads. The log, snapshot and key-value handles keep the store open after it
/// is dropped. A location can be open only once at a time. A durable store acknowledges data only after a sync that
/// started after the write.
///
/// Optional features, such as the disk reserve and deleting groups, are [roles](Store::roles).
pub trait Store: Send + Sync {
    /// Returns the engine name as it appears in the storage URL, for example `memory` or `sled`.
    fn engine(&self) -> &'static str;

    /// Returns the durability of acknowledged writes. This may change while the store is open, for example when a
    /// server is reconfigured. Must not block.
    fn durability(&self) -> Durability;

    /// Returns the identity, or `None` if the store is new.
    ///
    /// # Errors
    /// Fails if the identity cannot be read or is damaged.
    fn identity(&self) -> Result<Option<Identity>>;

    /// Stores the identity. It is durable when this method returns.
    ///
    /// # Errors
    /// Fails if the identity cannot be written. Unless the store is volatile, fails with [`StorageError::Engine`] if
    /// the identity names another engine.
    fn set_identity(&self, identity: &Identity) -> Result<()>;

    /// Returns the logs for all groups.
    fn log(&self) -> Arc<dyn LogStore>;

    /// Returns a group's snapshots.
    ///
    /// # Errors
    /// Fails if the snapshots cannot be opened.
    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>>;

    /// Returns a group's key-value data.
    ///
    /// # Errors
    /// Fails if the data cannot be opened.
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>>;

    /// Returns the optional features. A wrapper returns the inner store's, and so keeps all of them, including those
    /// of later releases. Called often; must not block.
    fn roles(&self) -> StoreRoles<'_>;

    /// Adds or replaces one entry of [`Identity::clusters`]. It is durable when this method returns.
    ///
    /// Calls may run concurrently. A concurrent [`Store::set_identity`] takes effect before or after this call, and
    /// replaces all entries. The default rewrites the whole identity and must not overlap with `set_identity`, so a
    /// store that hosts many groups should implement this method.
    ///
    /// # Errors
    /// Fails if the store has no identity yet, or if the entry cannot be written.
    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        // A provided method has no state, so all stores that use it share one lock.
        static REWRITING: Mutex<()> = Mutex::new(());
        let _rewriting = REWRITING.lock();
        let mut identity = self.identity()?.ok_or_else(StorageError::no_identity)?;
        identity.clusters.insert(group, cluster);
        self.set_identity(&identity)
    }
}
