//! A Raft toolkit, and a replicated key-value store to embed.
//!
//! [`Node::builder`] creates a node from addresses and a storage URL. [`Node::db`] returns its replicated, linearizable, ordered key-value store.
//! [`Groups`] runs several Raft groups in one process.
//! [`Builder::state_machine`] replicates your own state machine instead, also with its state in a file or a database of your own ([`ExternalState`]). [`Builder::store`] and [`Builder::transport`] accept your own storage and transport.
//! This crate only combines the layers `coracle-node`, `coracle-replica`, `coracle-core` and `coracle-level` with the adapters for storage and transport.
//!
//! ```
//! use coracle::Node;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let node = Node::builder().address("/memory/4711").storage("memory:").build().await?;
//! let db = node.db();
//! db.put("boat", "coracle").await?;
//! assert_eq!(db.get("boat").await?.as_deref(), Some(&b"coracle"[..]));
//! node.shutdown().await;
//! # Ok(())
//! # }
//! ```

mod builder;
mod compare;
mod compat;
mod error;
mod groups;
mod incomplete_restore;
mod local_kv;
mod local_users;
mod machine;
#[cfg(feature = "file-redb")]
mod memory;
mod metrics;
mod multi_transport;
mod no_kv;
mod node;
mod open;
mod overlay;
mod pinned_revisions;
mod prepared;
#[cfg(feature = "metrics")]
mod recorder;
mod recovery;
mod runtime;
mod settings;
#[cfg(all(feature = "file-redb", feature = "sled"))]
mod sled_state;
mod space;
#[cfg(feature = "file-redb")]
mod state;
mod storage_url;
mod stored_machine;

pub mod prelude;

pub use builder::Builder;
pub use compat::*;
pub use error::BuildError;
pub use groups::{GroupBuilder, Groups, GroupsBuilder};
pub use incomplete_restore::incomplete_restore;
pub use local_kv::LocalKv;
#[cfg(feature = "file-redb")]
pub use memory::machine_memory;
pub use metrics::{Labels, Metric, Metrics, Samples};
pub use node::Node;
pub use open::{StoreOptions, TransportOptions, open_store, open_store_with, open_transport};
pub use prepared::PreparedNode;
pub use recovery::{BackupReader, RecoveryError, RestoredCluster, StoppedNode, restore, restore_at};
pub use space::{Defragmented, DiskUsage};
pub use storage_url::{StateEngine, StorageUrl, StorageUrlError};

#[cfg(feature = "client")]
pub use coracle_client as client;
pub use coracle_core as core;
pub use coracle_level as level;
pub use coracle_node::{
    AppliedError, BootstrapControl, BootstrapMode, Configuration, Detail, FoundingRefusal, GroupOptions, JoinError,
    JoinRefusal, JoinRole, LeaveOutError, MemberRequestError, MemberStatus, MessageSummary, MetadataError,
    NodeEvent, NodeOptions, NodeRole, NodeStatus, Observation, Observer, PeerProgress, PeerStatistics, PromotionError,
    StartError, StopReason, TransferError,
};
pub use coracle_node::{External, ExternalError, ExternalState, StateFailure};
pub use coracle_node::{LATENCY_BOUNDS, LatencyHistogram, NodeMeasurements};
pub use coracle_replica::{CompactionPolicy, Consistency, LogUse, Reply, RequestError};
pub use coracle_storage as storage;
#[cfg(feature = "redis")]
pub use coracle_storage_redis::RedisClient;
pub use coracle_transport as transport;
#[cfg(feature = "memory")]
pub use coracle_transport_memory::MemoryNetwork;
