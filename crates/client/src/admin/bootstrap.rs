//! Operations on nodes that do not belong to a cluster yet.

use std::{future::Future, time::Duration};

use tokio::time;
use tonic::{Response, Status};

use super::ClusterError;
use crate::{
    Client, Refusal,
    connection::failure::{Failure, RpcResult, read_error},
    pb,
};

impl Client {
    /// Lists the peers that the node at `endpoint` is waiting for before it bootstraps the cluster.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if the node does not respond or already belongs to a cluster.
    pub async fn missing_nodes(&self, endpoint: &str) -> Result<Vec<pb::MissingNode>, ClusterError> {
        let mut bootstrap = self.endpoint(endpoint).map_err(read_error)?.bootstrap();
        Ok(self.ask_once(bootstrap.missing(pb::MissingRequest {})).await?.nodes)
    }

    /// Tells the node at `endpoint` to bootstrap without the missing peer at `address`, as listed by
    /// [`Client::missing_nodes`]. Make the same call for every other waiting node.
    ///
    /// This can cause a split brain if the missing peer already belongs to a cluster that another node has lost along
    /// with its data.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the peer is reachable or is not being waited for. Otherwise as for
    /// [`Client::missing_nodes`].
    pub async fn leave_out(&self, endpoint: &str, address: &str) -> Result<(), ClusterError> {
        let mut bootstrap = self.endpoint(endpoint).map_err(read_error)?.bootstrap();
        let request = pb::LeaveOutRequest { address: address.to_owned() };
        self.ask_once(bootstrap.leave_out(request)).await.map(drop)
    }

    /// Tells the empty node at `endpoint`, which has no peers, to bootstrap a single-node cluster.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the node is not waiting for this. Otherwise as for [`Client::missing_nodes`].
    pub async fn bootstrap_alone(&self, endpoint: &str) -> Result<(), ClusterError> {
        let mut bootstrap = self.endpoint(endpoint).map_err(read_error)?.bootstrap();
        self.ask_once(bootstrap.alone(pb::AloneRequest {})).await.map(drop)
    }

    /// Awaits one node's response, without retrying.
    pub(crate) async fn ask_once<T>(
        &self,
        request: impl Future<Output = RpcResult<Response<T>>>,
    ) -> Result<T, ClusterError> {
        self.ask_within(self.inner.options.status, request).await
    }

    /// Awaits one node's response, with a timeout.
    pub(crate) async fn ask_within<T>(
        &self,
        time_max: Duration,
        request: impl Future<Output = RpcResult<Response<T>>>,
    ) -> Result<T, ClusterError> {
        let late = |_| Err(Status::deadline_exceeded(format!("no response within {} ms", time_max.as_millis())));
        match time::timeout(time_max, request).await.unwrap_or_else(late) {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(match Refusal::from_status(&status) {
                Some(refusal) => refusal.into(),
                None => read_error(Failure::from_status(&status)).into(),
            }),
        }
    }
}
