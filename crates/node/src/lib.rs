//! The tokio runtime layer for Coracle's Raft replicas: threads, timers, connections and events.
//!
//! Most applications should use the `coracle` crate, which adds a builder, storage and transport adapters, and a key-value store.
//!
//! [`Node::start`] bootstraps or joins a cluster if the store is empty, recovers the log, and runs the replica until it shuts down or fails.
//! [`Groups`] does the same for many Raft groups that share one store and one transport.
//!
//! Each replica is owned by a single task that never blocks on I/O. A few threads, shared by all groups, handle log, state machine and snapshot work that may block.
//! All consensus decisions are made in `coracle-replica`, which does no I/O.
//!
//! Start with [`Node`] and [`NodeOptions`].

mod applied;
mod bootstrap;
mod clock;
mod compat;
mod connections;
mod disk_reserve;
mod error;
mod event;
mod external;
mod groups;
mod host;
mod identity;
mod inbox;
mod known_peers;
mod latency;
mod leadership;
mod log_thread;
mod long_queries;
mod measurements;
mod member_requests;
mod message_totals;
mod metadata;
mod moves;
mod node;
mod observation;
mod observers;
mod operate;
mod options;
mod peers;
mod pipeline;
mod pool;
mod process;
mod reads;
mod rebuild;
mod refresh;
mod report;
mod round_trip;
mod run;
mod runtime;
mod shared_state;
mod start;
mod status;
mod stopwatch;
mod storage;
mod wait;
mod weak;
mod workers;

#[cfg(test)]
mod tests;

pub use applied::AppliedError;
pub use bootstrap::{BootstrapControl, JoinError, PromotionError, recorded_machine};
pub use compat::*;
pub use coracle_replica::{Consistency, FoundingRefusal, JoinRefusal, JoinRole, LeaveOutError, Reply, RequestError};
pub use disk_reserve::DiskReserve;
pub use error::{Configuration, StartError, StopReason};
pub use event::NodeEvent;
pub use external::{External, ExternalError, ExternalState, StateFailure};
pub use groups::Groups;
pub use host::Reservation;
pub use identity::IdGenerator;
pub use leadership::Leadership;
pub use measurements::{LATENCY_BOUNDS, LatencyHistogram, NodeMeasurements};
pub use member_requests::MemberRequestError;
pub use metadata::MetadataError;
pub use node::Node;
pub use observation::{MessageSummary, Observation};
pub use observers::{Detail, Observer, Observers};
pub use operate::TransferError;
pub use options::{BootstrapMode, DiscoveredNodes, GroupOptions, NodeOptions, ProcessOptions, StartOptions};
pub use peers::PeerStatistics;
pub use pipeline::Pipeline;
pub use process::identify;
pub use runtime::NodeRuntime;
pub use status::{MemberStatus, NodeStatus, PeerProgress};
pub use weak::WeakNode;
