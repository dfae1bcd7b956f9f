//! Backups and other cluster maintenance.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_level::{Error, Result};
use tonic::{Response, Streaming};

use super::ClusterError;
use crate::{
    Client,
    connection::{
        Endpoint,
        failure::{Failure, RequestKind, RpcResult, is_unsupported, read_error},
    },
    pb,
    routing::Target,
};

/// Time that a leaderless node needs to check whether the client is an admin, plus a margin.
const ADMIN_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A streaming cluster backup at one revision. `read_backup` parses its
/// contents.
pub struct Backup {
    node: Arc<Endpoint>,
    pieces: Streaming<pb::BackupResponse>,
}

impl Backup {
    /// Returns the next chunk, or `None` at the end.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the connection breaks. Discard the chunks received so far.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        match self.pieces.message().await {
            Ok(piece) => Ok(piece.map(|piece| piece.data)),
            Err(status) => Err(match Failure::from_status(&status) {
                Failure::Error(error) => error,
                Failure::NotSent(why) | Failure::NoResponse(why) | Failure::Refused(why) => {
                    Error::Unavailable(format!("the backup from {} was interrupted: {why}", self.node.address))
                }
            }),
        }
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("node", &self.node.address).finish_non_exhaustive()
    }
}

impl Client {
    /// Starts a backup of all keys, leases and users, including every write acknowledged before the call.
    /// Like the other maintenance calls, it requires the admin role.
    ///
    /// # Errors
    /// [`ClusterError::Call`], as for a read.
    pub async fn backup(&self) -> std::result::Result<Backup, ClusterError> {
        let begun = self.inner.call(RequestKind::SlowRead, Target::Any, |node| async move {
            match node.maintenance().backup(pb::BackupRequest {}).await {
                Ok(pieces) => Ok(Backup { node, pieces: pieces.into_inner() }),
                // During an upgrade, another node may have a later version.
                Err(status) if is_unsupported(&status) => {
                    Err(Failure::NoResponse("the node's version is too old for backups".to_owned()))
                }
                Err(status) => Err(status.into()),
            }
        });
        Ok(begun.await?)
    }

    /// Starts a backup of the writes that the node at `endpoint` has applied. Works without a leader, so acknowledged
    /// writes may be missing.
    ///
    /// # Errors
    /// As for [`Client::log_end`].
    pub async fn stale_backup(&self, endpoint: &str) -> std::result::Result<Backup, ClusterError> {
        let node = self.endpoint(endpoint).map_err(read_error)?;
        let pieces = self.ask_as_admin(node.stale_backup().backup(pb::BackupRequest {})).await?;
        Ok(Backup { node, pieces })
    }

    /// Returns the position of the last log entry on the node at `endpoint`. Works without a leader.
    ///
    /// After quorum loss, the node with the highest term, then the highest index, has every committed entry that the
    /// other survivors have.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if the node does not respond, or its version is too old for this call.
    pub async fn log_end(&self, endpoint: &str) -> std::result::Result<pb::LogEndResponse, ClusterError> {
        let mut maintenance = self.endpoint(endpoint).map_err(read_error)?.maintenance();
        self.ask_as_admin(maintenance.log_end(pb::LogEndRequest {})).await
    }

    /// Changes the log filter of the node at `endpoint` until it restarts.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the filter is invalid. Otherwise as for [`Client::log_end`].
    pub async fn set_log_level(&self, endpoint: &str, filter: &str) -> std::result::Result<(), ClusterError> {
        let mut maintenance = self.endpoint(endpoint).map_err(read_error)?.maintenance();
        let request = pb::SetLogLevelRequest { filter: filter.to_owned() };
        self.ask_as_admin(maintenance.set_log_level(request)).await.map(drop)
    }

    /// Makes the cluster archive with its members' current options, or turns archiving off. Requires the admin role.
    ///
    /// # Errors
    /// Fails before cluster format 26. Otherwise as for a write.
    pub async fn set_archive(&self, is_enabled: bool) -> std::result::Result<(), ClusterError> {
        let set = self.operate(RequestKind::Idempotent, Target::Leader, |node| async move {
            node.maintenance().set_archive(pb::SetArchiveRequest { disable: !is_enabled }).await
        });
        set.await.map(drop)
    }

    /// Awaits the response to an admin request from one node, which may have no leader.
    async fn ask_as_admin<T>(
        &self,
        request: impl Future<Output = RpcResult<Response<T>>>,
    ) -> std::result::Result<T, ClusterError> {
        self.ask_within(self.inner.options.status.saturating_add(ADMIN_CHECK_TIMEOUT), request).await
    }
}
