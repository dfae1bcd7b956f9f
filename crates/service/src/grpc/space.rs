//! The gRPC service for data size, quota and disk space. The gate has already authorized the client.

use coracle::client::pb::{self, space_server::Space};
use tonic::{Request, Response};

use super::{
    cluster::ClusterService,
    kv::{RpcResult, to_status},
};

#[tonic::async_trait]
impl Space for ClusterService {
    async fn usage(&self, request: Request<pb::UsageRequest>) -> RpcResult<pb::UsageResponse> {
        self.node.space_usage(request.into_inner().linearizable).await.map(Response::new).map_err(to_status)
    }

    async fn set_quota(&self, request: Request<pb::SetQuotaRequest>) -> RpcResult<pb::SetQuotaResponse> {
        self.node.set_quota(request.into_inner().quota_bytes).await.map_err(to_status)?;
        Ok(Response::new(pb::SetQuotaResponse {}))
    }

    async fn defragment(&self, _: Request<pb::DefragmentRequest>) -> RpcResult<pb::DefragmentResponse> {
        self.node.defragment().await.map(Response::new).map_err(to_status)
    }
}
