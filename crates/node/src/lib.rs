//! Runs Raft replicas on tokio, with their threads, timers, connections and events.
//!
//! [`Node::start`] gives a new store an identity, bootstraps or joins a cluster if the store is empty, recovers the log, and runs the replica until it is shut down or fails.
//! [`Groups`] does this for any number of Raft groups over one store and one transport.
//! One task owns each replica and never waits for a device: a few threads, shared by all groups, access logs, state machines and snapshots that may block.
//! All decisions about consensus are in `coracle-replica`, which has no I/O.
//!
//! Read [`Node`] and [`NodeOptions`] first.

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
