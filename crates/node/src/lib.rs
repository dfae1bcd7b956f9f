//! The tokio runtime layer for Coracle's Raft replicas: threads, timers, connections and events.
//!
//! Most applications should use the `coracle` crate, which adds a builder, storage and transport adapters, and a
//! key-value store.
//!
//! [`Group::start`] bootstraps or joins a cluster if the store is empty, recovers the log, and runs the replica until
//! it shuts down or fails. [`Groups`] does the same for many Raft groups that share one store and one transport.
//!
//! Each replica is owned by a single task that never blocks on I/O. A few threads, shared by all groups, handle log,
//! state machine and snapshot work that may block. All consensus decisions are made in `coracle-replica`, which does no
//! I/O.
//!
//! Start with [`Group`] and [`NodeOptions`].
//!
//! This runs a single node with a store, a transport and any `StateMachine`. For brevity, it uses the untyped
//! `Machine` trait:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::{sync::Arc, time::Duration};
//!
//! use bytes::Bytes;
//! use coracle_node::{Consistency, Group, NodeOptions, StartOptions};
//! use coracle_storage::{InMemory, Machine};
//! use coracle_storage_memory::MemoryStore;
//! use coracle_transport_memory::MemoryNetwork;
//!
//! /// Remembers the last command, and replies with the previous one.
//! struct Register(Bytes);
//!
//! impl Machine for Register {
//!     fn apply(&mut self, command: &[u8]) -> Bytes {
//!         std::mem::replace(&mut self.0, Bytes::copy_from_slice(command))
//!     }
//!     fn query(&self, _: &[u8]) -> Bytes {
//!         self.0.clone()
//!     }
//!     fn save(&self) -> Bytes {
//!         self.0.clone()
//!     }
//!     fn load(&mut self, state: &[u8]) -> Result<(), String> {
//!         self.0 = Bytes::copy_from_slice(state);
//!         Ok(())
//!     }
//! }
//!
//! let options = NodeOptions::new("boats", vec!["/memory/1".parse()?]);
//! let (store, transport) = (Arc::new(MemoryStore::new()), Arc::new(MemoryNetwork::new().transport()));
//! let machine = Box::new(InMemory::new(Register(Bytes::new())));
//! let node = Group::start(options, StartOptions::default(), store, transport, machine).await?;
//! node.wait_for_leader(Duration::from_secs(60)).await.ok_or("no leader")?;
//! node.propose("coracle").await?;
//! assert_eq!(node.query("", Consistency::Linearizable).await?.data, "coracle");
//! node.shutdown().await;
//! # Ok(())
//! # }
//! ```

mod balancer;
mod bootstrap;
mod clock;
mod cluster;
mod companion;
mod deletion;
mod error;
mod event_loop;
mod groups;
mod handle;
mod host;
mod inbox;
mod io;
mod observe;
mod options;
mod pacing;
mod process;
mod request;
mod runtime;
mod start;

#[cfg(test)]
mod tests;

pub use bootstrap::side_log::{has_tombstone, machine_record, record_recovery, recorded_machine};
pub use cluster::bootstrap_control::BootstrapControl;
pub use cluster::metadata::MetadataError;
pub use coracle_replica::{Consistency, FoundingRefusal, JoinRefusal, JoinRole, LeaveOutError, Reply, RequestError};
pub use deletion::DeleteError;
pub use error::{Configuration, StartError, StopReason};
pub use groups::{GroupState, Groups};
pub use handle::{
    AppliedError, CommittedCommand, Group, MemberRequestError, Pipeline, StoredSnapshots, Subscription,
    SubscriptionError, TransferError, WeakGroup, leading::FencingToken, membership_error::MembershipError, ping::Ping,
    upgrade::UpgradeStatus,
};
pub use host::Reservation;
pub use io::disk_reserve::{DiskReserve, DiskUsage};
pub use io::external::{External, ExternalError, ExternalState};
pub use io::identity::IdGenerator;
pub use observe::diagnosis::{Diagnosis, Problem, ProblemKind, Severity};
pub use observe::event::{NodeEvent, StateFailure};
pub use observe::measurements::{LATENCY_BOUNDS, LatencyHistogram, NodeMeasurements};
pub use observe::observation::{MessageSummary, Observation};
pub use observe::observers::{Detail, Observer, Observers};
pub use observe::status::{MemberStatus, NodeRole, NodeStatus, PeerProgress, PeerStatistics};
pub use options::{BootstrapMode, DiscoveredNodes, GroupOptions, NodeOptions, ProcessOptions, StartOptions};
pub use process::identify;
pub use runtime::NodeRuntime;

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use crate::{
        bootstrap::{
            FirstEntry, lost_writes,
            side_log::{contradicted_by, is_restoring, set_restoring},
        },
        cluster::{
            archive_link::UploadRequest,
            users::{UserSource, Users},
        },
        companion::start_companion,
        event_loop::wait::yield_once,
        handle::{
            admin::snapshot_keeping_log,
            archive::{ArchiveHandle, change_archive_record},
            command_bytes_max,
            hash_details::{hash_details, set_hash_details},
            inspect::publish_event,
            other_groups::OtherGroups,
            propose_unchecked,
        },
        inbox::Pinned,
        io::external::ExternalDriver,
    };
}
