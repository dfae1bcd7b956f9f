//! An embeddable, replicated key-value store, and a Raft toolkit for your own state machines.
//!
//! Coracle runs inside your tokio application and keeps its data consistent across a cluster. It handles leader
//! election, the write-ahead log, snapshots and membership changes, and stays available as long as a majority of the
//! nodes is up.
//!
//! # Getting started
//!
//! This starts a single in-memory node:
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
//!
//! For a durable three-node cluster, run this on each machine with its own address. Any node accepts reads and writes.
//! Unless you trust the network, use `/tls` addresses and `Builder::tls` instead of plaintext.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let peers = ["/ip4/10.0.0.1/tcp/9490", "/ip4/10.0.0.2/tcp/9490", "/ip4/10.0.0.3/tcp/9490"];
//! let builder = coracle::Node::builder().address(peers[0]).peers(peers).insecure_plaintext_peers(true);
//! let node = builder.storage("file:./data").build().await?;
//! let visits = node.db().increment("visits", 1).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Where to go next
//!
//! | To | Use |
//! |---|---|
//! | Configure and start a node | [`Builder`] |
//! | Read, write, scan and watch keys, with transactions, TTLs and leases | [`Node::db`] and the [`level`] module |
//! | Check a node's state, or follow its events | [`status`](Node::status), [`observe`](Node::observe) and [`Node::metrics`] |
//! | Add and remove members | [`Builder::join`], [`join`](Node::join) and [`leave`](Node::leave) |
//! | Replicate your own state machine | [`machine`](macro@machine) and the [`typed`] module, or the raw [`StateMachine`](coracle_storage::StateMachine) trait |
//! | Use keys, locks and users beside it, and act only on the leader | [`Builder::key_value_store`] and [`while_leader`](Node::while_leader) |
//! | Test your application under crashes and partitions | The `testing` module |
//! | Run many Raft groups in one process | [`Groups`] |
//! | Plug in your own storage or transport | [`Builder::store`] and [`Builder::custom_transport`] |
//! | Back up, restore, or recover from quorum loss | [`Node::backup`] and [`Recovery`] |
//! | Back up continuously, and restore to any second | [`Builder::archive`] |
//! | Stream committed commands to another system | [`subscribe`](Node::subscribe) |
//!
//! # Serving clients
//!
//! An embedded node listens only for its peers. To also serve gRPC, the Redis protocol, or HTTP metrics and the
//! dashboard from it, add the `coracle-service` crate. The `coracle` CLI, `redis-cli` and remote clients can then
//! connect to your application.
//!
//! # Cargo features
//!
//! | Feature | Default | Enables |
//! |---|---|---|
//! | `memory` | yes | In-memory storage (`memory:` and `?state=memory`) and networking (`/memory/…`), mainly for tests |
//! | `file` | yes | `file-redb` and `sled`, so that data directories in the first layout are migrated automatically |
//! | `file-redb` | yes | `file:` storage without sled: a write-ahead log in plain files, and key-value data in redb |
//! | `machine-memory` | yes | `machine_memory`, from which the default memory budgets are derived; `file-redb` enables it |
//! | `sled` | yes | `sled:` storage |
//! | `tcp` | yes | Peer connections over TCP and Unix sockets |
//! | `redis` | no | `redis:` storage on a Redis server |
//! | `grpc` | no | Peer connections over gRPC |
//! | `tls` | no | TLS for peer and client connections |
//! | `client` | no | The `client` module, a gRPC client for a remote cluster, and `typed::RemoteHandle` |
//! | `metrics` | no | `Node::record_metrics`, which exports to the `metrics` crate |
//! | `conformance` | no | `testing::check_store` and similar checks for your own adapters |
//!
//! To leave sled out of your build, set `default-features = false` and enable `file-redb` and `tcp`. Such a build
//! refuses to open a directory that still holds sled data, and leaves it untouched.

mod archive;
mod builder;
mod combined;
mod compare;
mod diagnosis;
mod ephemeral;
mod error;
mod group_calls;
mod groups;
mod incomplete_restore;
mod local_kv;
mod local_users;
mod long_keys;
mod machine;
#[cfg(feature = "machine-memory")]
mod memory;
mod metrics;
mod multi_transport;
mod no_kv;
mod node;
mod open;
mod overlay;
mod pinned_revisions;
mod plaintext;
mod prepared;
mod prepared_group;
#[cfg(feature = "metrics")]
mod recorder;
mod recovery;
mod reply_expiry;
mod runtime;
mod settings;
#[cfg(all(feature = "file-redb", feature = "sled"))]
mod sled_state;
mod space;
mod startup;
#[cfg(feature = "file-redb")]
mod state;
mod storage_url;
mod stored_machine;

pub mod prelude;
#[cfg(feature = "memory")]
pub mod testing;
pub mod typed;

pub use archive::ArchiveStatus;
pub use builder::Builder;
pub use error::BuildError;
pub use groups::{GroupBuilder, Groups, GroupsBuilder};
pub use incomplete_restore::incomplete_restore;
pub use local_kv::LocalKv;
#[cfg(feature = "machine-memory")]
pub use memory::machine_memory;
pub use metrics::{Labels, Metric, Metrics, Samples};
pub use node::Node;
pub use open::{StoreOptions, TransportOptions, open_store, open_store_with, open_transport};
pub use prepared::PreparedNode;
pub use recovery::{
    Backup, BackupError, BackupReader, Recovery, RecoveryError, RestoredCluster, RestoredGroup, StoppedNode,
    StoredGroup, convert_backup, restore, restore_at,
};
pub use space::Defragmented;
pub use storage_url::{StateEngine, StorageUrl, StorageUrlError};

#[cfg(feature = "client")]
pub use coracle_client as client;
pub use coracle_core as core;
pub use coracle_level as level;
#[doc = include_str!("typed/machine.md")]
pub use coracle_macros::machine;
pub use coracle_node::{
    AppliedError, BootstrapControl, BootstrapMode, Configuration, Detail, DiskUsage, FoundingRefusal, Group,
    GroupOptions, JoinRefusal, JoinRole, LeaveOutError, MemberRequestError, MemberStatus, MembershipError,
    MessageSummary, MetadataError, NodeEvent, NodeOptions, NodeRole, NodeStatus, Observation, Observer, PeerProgress,
    PeerStatistics, Ping, StartError, StopReason, TransferError, UpgradeStatus,
};
pub use coracle_node::{CommittedCommand, Subscription, SubscriptionError};
pub use coracle_node::{DeleteError, FencingToken, GroupState};
pub use coracle_node::{Diagnosis, Problem, ProblemKind, Severity};
pub use coracle_node::{External, ExternalError, ExternalState, StateFailure};
pub use coracle_node::{LATENCY_BOUNDS, LatencyHistogram, NodeMeasurements};
pub use coracle_replica::{CompactionPolicy, Consistency, LogUse, Reply, RequestError};
pub use coracle_storage as storage;
#[cfg(feature = "redis")]
pub use coracle_storage_redis::RedisClient;
pub use coracle_transport as transport;
#[cfg(feature = "memory")]
pub use coracle_transport_memory::MemoryNetwork;
#[cfg(feature = "tcp")]
pub use coracle_transport_tcp::{StreamTransport, TcpOptions};

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use coracle_typed::internal as typed;

    pub use coracle_node::internal::{ArchiveHandle, OtherGroups, Pinned, UploadRequest, lost_writes, publish_event};

    pub use crate::{
        archive::{
            ARCHIVE_RECORD_FORMAT, ArchiveAccess, ArchiveHealth, ArchiveLeading, ArchivePlace, ArchiveProgress,
            ArchiveRecord, ArchiveReport, ArchivedGroup, Archiver, Lineage,
        },
        combined::StoreState,
        compare::{is_store_comparing, name_reordered_fields},
        diagnosis::certificate_problem,
        ephemeral::check_lasting,
        plaintext::check_peer_addresses,
        recovery::internal::*,
        typed::{
            gateway::{Author, CheckedCommand, CheckedQuery, Gateway, ResponseMemory},
            waits::{Goal, Reached},
        },
    };
}

#[cfg(all(doctest, feature = "memory"))]
#[doc = include_str!("../../../docs/guides/backups.md")]
struct BackupGuide;

#[cfg(all(doctest, feature = "memory"))]
#[doc = include_str!("../../../docs/guides/state-machines.md")]
struct StateMachineGuide;

#[cfg(all(doctest, feature = "conformance", feature = "tcp"))]
#[doc = include_str!("../../../docs/guides/adapters.md")]
struct AdaptersGuide;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/groups.md")]
struct GroupsGuide;

#[cfg(all(doctest, feature = "metrics"))]
#[doc = include_str!("../../../docs/guides/observing.md")]
struct ObservingGuide;
