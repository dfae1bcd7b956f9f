//! The data size, its quota, and disk space.

use coracle_level::Error;
use tonic::Status;

use super::ClusterError;
use crate::{
    Client,
    connection::failure::{Failure, RequestKind, is_unsupported, read_error},
    pb,
    routing::Target,
    status,
};

impl Client {
    /// Returns the data size and the quota, including every write that was acknowledged before the call.
    ///
    /// # Errors
    /// Same as for a read.
    pub async fn data_size(&self) -> Result<pb::DataUsage, ClusterError> {
        let usage = self.operate(RequestKind::Read, Target::Leader, |node| async move {
            node.space().usage(pb::UsageRequest { linearizable: true }).await.map_err(explain)
        });
        let why = "the data size requires cluster format 9; upgrade all members";
        usage.await?.data.ok_or_else(|| Error::Unsupported(why.to_owned()).into())
    }

    /// Returns the data size and disk space as the node at `endpoint` sees them. Works without a leader.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if the node does not respond, or its version is too old for this call.
    pub async fn space_usage(&self, endpoint: &str) -> Result<pb::UsageResponse, ClusterError> {
        let mut space = self.endpoint(endpoint).map_err(read_error)?.space();
        let usage = async { space.usage(pb::UsageRequest { linearizable: false }).await.map_err(explain) };
        self.ask_within(self.inner.options.status, usage).await
    }

    /// Checks that the node at `endpoint` can serve a linearizable read, without retrying. This needs no role, and
    /// takes at most half of the client's deadline.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if the read fails, or the node's version is too old for this call.
    pub async fn check_reads(&self, endpoint: &str) -> Result<(), ClusterError> {
        let mut space = self.endpoint(endpoint).map_err(read_error)?.space();
        let usage = async { space.usage(pb::UsageRequest { linearizable: true }).await.map_err(explain) };
        let options = &self.inner.options;
        self.ask_within(options.attempt.min(options.deadline / 2), usage).await.map(drop)
    }

    /// Sets or removes the quota on the total length of all keys and values. Requires the admin role.
    ///
    /// # Errors
    /// Same as for a write.
    pub async fn set_quota(&self, quota_bytes: Option<u64>) -> Result<(), ClusterError> {
        let set = self.operate(RequestKind::Idempotent, Target::Leader, |node| async move {
            node.space().set_quota(pb::SetQuotaRequest { quota_bytes }).await.map_err(explain)
        });
        set.await.map(drop)
    }

    /// Makes the node at `endpoint` release its unused space to the file system. Requires the admin role.
    ///
    /// The call can take minutes, so it has no deadline, and is never retried.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if the node is unreachable or already defragmenting, or if defragmentation fails.
    pub async fn defragment(&self, endpoint: &str) -> Result<pb::DefragmentResponse, ClusterError> {
        let mut space = self.endpoint(endpoint).map_err(read_error)?.space();
        match space.defragment(pb::DefragmentRequest {}).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(read_error(Failure::from(explain(status))).into()),
        }
    }
}

/// Explains the failure if a node lacks the service.
fn explain(status: Status) -> Status {
    if !is_unsupported(&status) {
        return status;
    }
    status::from_error(&Error::Unsupported("the node's version is too old for quotas and defragmentation".to_owned()))
}
