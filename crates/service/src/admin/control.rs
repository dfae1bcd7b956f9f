//! The operations that the ports need from a node.

use std::time::Duration;

use coracle::{
    client::{ClusterError, pb, status},
    core::{Index, NodeId},
    internal::LogPage,
    level::{Error, Revision, machine::Comparison},
    storage::SnapshotSource,
    transport::Address,
};
use tonic::Status;

use super::ConnectionCount;

pub(crate) type OperatorResult<T> = Result<T, ClusterError>;

/// The admin operations on a node.
#[tonic::async_trait]
pub(crate) trait NodeControl: Send + Sync + 'static {
    /// Returns the node's current status.
    fn status(&self) -> pb::StatusResponse;
    /// Returns the node's status together with its measurements.
    fn measure(&self) -> pb::Measurements;
    /// Returns the node's name, data counts and readiness.
    fn details(&self) -> pb::NodeDetails;
    /// Returns the node's diagnosis.
    fn problems(&self) -> pb::ProblemList;
    /// Returns the node's sync time, its latency to the other members, and its warnings.
    fn timing(&self) -> pb::Diagnosis;
    /// Returns whether the upgrade to this version is final, and what waits for it.
    async fn upgrade_status(&self) -> pb::UpgradeStatus;
    /// Returns the users and connections that load the node most.
    fn heaviest_clients(&self) -> pb::ListClientsResponse;
    /// Records that a complete backup has just been sent.
    fn record_backup(&self);
    /// Counts a gRPC connection until the result is dropped.
    fn count_connection(&self) -> ConnectionCount;
    async fn members(&self) -> pb::MembersResponse;
    /// Returns each member's metadata, if it has any.
    fn metadata(&self) -> pb::MetadataResponse;
    /// Adds a node to the cluster.
    async fn join(&self, address: Address, learner: bool) -> OperatorResult<NodeId>;
    async fn leave(&self, id: NodeId) -> OperatorResult<()>;
    /// Starts a replica comparison.
    async fn start_comparison(&self, trusts_majority: bool) -> Result<Revision, Error>;
    /// Returns the latest completed replica comparison.
    fn last_comparison(&self) -> Option<Comparison>;
    /// Asks the members for the fields that have made a comparison inconclusive.
    async fn name_reordered_fields(&self, _: &mut Comparison) {}
    /// Returns whether the key-value store beside a typed state machine has yet to finish its comparison.
    async fn is_store_comparing(&self) -> Result<bool, Error> {
        Ok(false)
    }
    /// Counts the groups in this process that the server does not cover.
    fn other_groups(&self) -> u64 {
        0
    }
    async fn transfer(&self, to: Option<NodeId>) -> OperatorResult<NodeId>;
    /// Makes the node avoid leadership for this time.
    fn weaken(&self, duration: Duration);
    async fn snapshot(&self) -> OperatorResult<Index>;
    /// Returns a backup of the node's applied state, which may be stale.
    async fn stale_backup(&self) -> Result<Box<dyn SnapshotSource>, Error>;
    /// Starts backing up a custom state machine. Returns `None` for the key-value store.
    async fn custom_backup(&self) -> Result<Option<Box<dyn SnapshotSource>>, Error> {
        Ok(None)
    }
    /// Returns a typed state machine's new snapshot, and its index.
    async fn read_state(&self) -> Result<(Index, Box<dyn SnapshotSource>), Error>;
    /// Returns a typed state machine's applied commands from an index on.
    async fn read_log(&self, from: Index) -> Result<LogPage, Error>;
    /// Returns the last entry in the node's log, and in that of the key-value store beside it.
    fn log_end(&self) -> pb::LogEndResponse;
    /// Replaces the process's log filter.
    fn set_log_level(&self, filter: &str) -> OperatorResult<()>;
    /// Returns the data size, the quota, and the node's disk space.
    async fn space_usage(&self, linearizable: bool) -> Result<pb::UsageResponse, Error>;
    /// Sets or removes the cluster's quota.
    async fn set_quota(&self, bytes: Option<u64>) -> Result<(), Error>;
    /// Turns the cluster's archive on, with its members' options, or off.
    async fn set_archive(&self, is_enabled: bool) -> Result<(), Error>;
    /// Returns the node's unused space to the file system.
    async fn defragment(&self) -> Result<pb::DefragmentResponse, Error>;
}

pub(crate) fn to_status(error: ClusterError) -> Status {
    match error {
        ClusterError::Refused(refusal) => refusal.to_status(),
        ClusterError::Call(error) => status::from_error(&error),
        other => status::from_error(&Error::Protocol(other.to_string())),
    }
}
