//! The gRPC service for data size, quota and disk space. The gate has already authorized the client.

use std::sync::Arc;

use coracle::client::pb::{self, space_server::Space};
use tonic::{Request, Response};

use super::{
    NodeControl,
    kv::{RpcResult, to_status},
};

pub(super) struct SpaceService(pub(super) Arc<dyn NodeControl>);

#[tonic::async_trait]
impl Space for SpaceService {
    async fn usage(&self, request: Request<pb::UsageRequest>) -> RpcResult<pb::UsageResponse> {
        self.0.space_usage(request.into_inner().linearizable).await.map(Response::new).map_err(to_status)
    }

    async fn set_quota(&self, request: Request<pb::SetQuotaRequest>) -> RpcResult<pb::SetQuotaResponse> {
        self.0.set_quota(request.into_inner().quota_bytes).await.map_err(to_status)?;
        Ok(Response::new(pb::SetQuotaResponse {}))
    }

    async fn defragment(&self, _: Request<pb::DefragmentRequest>) -> RpcResult<pb::DefragmentResponse> {
        self.0.defragment().await.map(Response::new).map_err(to_status)
    }
}
