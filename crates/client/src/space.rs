//! The data size, its quota, and disk space.

use coracle_level::Error;
use tonic::Status;

use crate::{
    Client, ClusterError,
    client::read_error,
    failure::Failure,
    pb,
    pipeline::is_unsupported,
    routing::{RequestKind, Target},
    status,
};

impl Client {
    /// Returns the data size and the quota, including every write that was acknowledged before the call.
    ///
    /// # Errors
    /// [`Error::Unsupported`] before cluster format 5. Otherwise as for a read.
    pub async fn data_size(&self) -> Result<pb::DataUsage, ClusterError> {
        let usage = self.operate(RequestKind::Read, Target::Leader, |node| async move {
            node.space().usage(pb::UsageRequest { linearizable: true }).await.map_err(explain)
        });
        let why = "the data size needs cluster format 5, which starts once all members support it";
        usage.await?.data.ok_or_else(|| Error::Unsupported(why.to_owned()).into())
    }

    /// Returns the data size that the node at `endpoint` has applied, and the space on its disk. This needs no leader.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if the node does not answer, or runs an older version.
    pub async fn space_usage(&self, endpoint: &str) -> Result<pb::UsageResponse, ClusterError> {
        let mut space = self.endpoint(endpoint).map_err(read_error)?.space();
        let usage = async { space.usage(pb::UsageRequest { linearizable: false }).await.map_err(explain) };
        self.ask_within(self.inner.options.status, usage).await
    }

    /// Sets the quota on the total length of all keys and values, or removes it. Only an admin may call this.
    ///
    /// # Errors
    /// [`Error::Unsupported`] before cluster format 5. Otherwise as for a write.
    pub async fn set_quota(&self, quota_bytes: Option<u64>) -> Result<(), ClusterError> {
        let set = self.operate(RequestKind::Idempotent, Target::Leader, |node| async move {
            node.space().set_quota(pb::SetQuotaRequest { quota_bytes }).await.map_err(explain)
        });
        set.await.map(drop)
    }

    /// Makes the node at `endpoint` return its unused space to the file system. Only an admin may call this.
    ///
    /// The call can take minutes, so it has no deadline, and is never retried.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if the node is unreachable, is already defragmenting, or fails to.
    pub async fn defragment(&self, endpoint: &str) -> Result<pb::DefragmentResponse, ClusterError> {
        let mut space = self.endpoint(endpoint).map_err(read_error)?.space();
        match space.defragment(pb::DefragmentRequest {}).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(read_error(Failure::from(explain(status))).into()),
        }
    }
}

/// Names the cause if a node does not have the service.
fn explain(status: Status) -> Status {
    if !is_unsupported(&status) {
        return status;
    }
    status::from_error(&Error::Unsupported("the node runs a version without quotas and defragmentation".to_owned()))
}
