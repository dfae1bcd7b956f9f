//! The operations that the ports need from a node.

use std::time::Duration;

use coracle::{
    client::{ClusterError, pb, status},
    core::{Index, NodeId, Term},
    level::{Error, Revision, machine::Comparison},
    storage::SnapshotSource,
    transport::Address,
};
use tonic::Status;

use super::ConnectionCount;

pub(crate) type OperatorResult<T> = Result<T, ClusterError>;

/// Access to a node for operators.
#[tonic::async_trait]
pub(crate) trait NodeControl: Send + Sync + 'static {
    /// Returns the node's current status.
    fn status(&self) -> pb::StatusResponse;
    /// Returns the node's status together with its measurements.
    fn measure(&self) -> pb::Measurements;
    /// Returns the node's name, data counts and readiness.
    fn details(&self) -> pb::NodeDetails;
    /// Returns the node's sync time, its distance from the other members, and the warnings about both.
    fn diagnose(&self) -> pb::Diagnosis;
    /// Notes that a complete backup has just been sent.
    fn record_backup(&self);
    /// Counts a gRPC connection until the result is dropped.
    fn count_connection(&self) -> ConnectionCount;
    /// Returns the members that the node knows.
    async fn members(&self) -> pb::MembersResponse;
    /// Returns the metadata of the members that have some.
    fn metadata(&self) -> pb::MetadataResponse;
    /// Adds a node to the cluster.
    async fn join(&self, address: Address, learner: bool) -> OperatorResult<NodeId>;
    /// Removes a member.
    async fn leave(&self, id: NodeId) -> OperatorResult<()>;
    /// Starts a comparison of the replicas.
    async fn start_comparison(&self, trusts_majority: bool) -> Result<Revision, Error>;
    /// Returns the newest finished comparison.
    fn last_comparison(&self) -> Option<Comparison>;
    /// Transfers leadership.
    async fn transfer(&self, to: Option<NodeId>) -> OperatorResult<NodeId>;
    /// Makes the node avoid leadership for this time.
    fn weaken(&self, duration: Duration);
    /// Takes a snapshot of the state.
    async fn snapshot(&self) -> OperatorResult<Index>;
    /// Returns a backup of the writes that the node has applied.
    async fn stale_backup(&self) -> Result<Box<dyn SnapshotSource>, Error>;
    /// Starts a backup of a custom state machine. Returns `None` for the key-value store.
    async fn custom_backup(&self) -> Result<Option<Box<dyn SnapshotSource>>, Error> {
        Ok(None)
    }
    /// Returns the term and the index of the last log entry.
    fn log_end(&self) -> (Term, Index);
    /// Replaces the filter of the log that this program writes.
    fn set_log_level(&self, filter: &str) -> OperatorResult<()>;
    /// Returns the data size, the quota, and the node's disk space.
    async fn space_usage(&self, linearizable: bool) -> Result<pb::UsageResponse, Error>;
    /// Sets or removes the cluster's quota.
    async fn set_quota(&self, bytes: Option<u64>) -> Result<(), Error>;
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
