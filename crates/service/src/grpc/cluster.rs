//! The admin gRPC service: status, members and cluster changes.

use std::{sync::Arc, time::Duration};

use coracle::{
    client::{
        Refusal, RefusalKind,
        pb::{
            self, cluster_server::Cluster, diagnostics_server::Diagnostics, inspection_server::Inspection,
            metadata_server::Metadata, monitoring_server::Monitoring, problems_server::Problems, scope_server::Scope,
            upgrades_server::Upgrades,
        },
        status,
    },
    core::NodeId,
    level::Error,
    transport::Address,
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{Request, Response, Status};

use super::gate::caller;
use crate::admin::{NodeControl, to_status};

/// Maximum number of concurrent operations. Each one may wait for peers.
const OPERATIONS_MAX: usize = 16;
/// Time after which a client should retry an operation beyond this limit.
const RETRY_AFTER: Duration = Duration::from_millis(100);
const ADDRESS_BYTES_MAX: usize = 1024;
/// Maximum time for which one request can make a node avoid leadership.
const WEAKEN_MAX: Duration = Duration::from_secs(86_400);

/// Serves every gRPC service that only needs the node.
pub(crate) struct ClusterService {
    pub(super) node: Arc<dyn NodeControl>,
    permits: Semaphore,
}

impl ClusterService {
    pub(crate) fn new(node: Arc<dyn NodeControl>) -> ClusterService {
        ClusterService { node, permits: Semaphore::new(OPERATIONS_MAX) }
    }

    /// Acquires a permit to hold for an operation's duration.
    fn permit(&self) -> Result<SemaphorePermit<'_>, Status> {
        self.permits.try_acquire().map_err(|_| status::from_error(&Error::Busy { retry_after: RETRY_AFTER }))
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(&self, _: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        Ok(Response::new(self.node.status()))
    }

    async fn members(&self, _: Request<pb::MembersRequest>) -> Result<Response<pb::MembersResponse>, Status> {
        Ok(Response::new(self.node.members().await))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinResponse>, Status> {
        let caller = caller(&request)?;
        let pb::JoinRequest { address, learner } = request.into_inner();
        let address = parse_address(&address)?;
        let _permit = self.permit()?;
        let action = caller.audit().admin_action("add member", &address.to_string());
        let id = action.run(self.node.join(address, learner)).await.map_err(to_status)?;
        Ok(Response::new(pb::JoinResponse { node_id: id.0 }))
    }

    async fn leave(&self, request: Request<pb::LeaveRequest>) -> Result<Response<pb::LeaveResponse>, Status> {
        let _permit = self.permit()?;
        let caller = caller(&request)?;
        let id = NodeId(request.get_ref().node_id);
        caller
            .audit()
            .admin_action("remove member", &id.to_string())
            .run(self.node.leave(id))
            .await
            .map_err(to_status)?;
        Ok(Response::new(pb::LeaveResponse {}))
    }

    async fn transfer(&self, request: Request<pb::TransferRequest>) -> Result<Response<pb::TransferResponse>, Status> {
        let _permit = self.permit()?;
        let leader = self.node.transfer(request.into_inner().node_id.map(NodeId)).await.map_err(to_status)?;
        Ok(Response::new(pb::TransferResponse { leader_id: leader.0 }))
    }

    async fn weaken(&self, request: Request<pb::WeakenRequest>) -> Result<Response<pb::WeakenResponse>, Status> {
        let duration = Duration::from_millis(request.into_inner().duration_ms);
        if duration > WEAKEN_MAX {
            return Err(limit_exceeded("`weaken` duration in ms", WEAKEN_MAX.as_millis(), duration.as_millis()));
        }
        self.node.weaken(duration);
        Ok(Response::new(pb::WeakenResponse {}))
    }

    async fn snapshot(
        &self,
        _: Request<pb::TakeSnapshotRequest>,
    ) -> Result<Response<pb::TakeSnapshotResponse>, Status> {
        let _permit = self.permit()?;
        let index = self.node.snapshot().await.map_err(to_status)?;
        Ok(Response::new(pb::TakeSnapshotResponse { index: index.0 }))
    }
}

#[tonic::async_trait]
impl Metadata for ClusterService {
    async fn list(&self, _: Request<pb::MetadataRequest>) -> Result<Response<pb::MetadataResponse>, Status> {
        Ok(Response::new(self.node.metadata()))
    }
}

#[tonic::async_trait]
impl Monitoring for ClusterService {
    async fn measure(&self, _: Request<pb::MeasureRequest>) -> Result<Response<pb::Measurements>, Status> {
        Ok(Response::new(self.node.measure()))
    }
}

#[tonic::async_trait]
impl Inspection for ClusterService {
    async fn inspect(&self, _: Request<pb::InspectRequest>) -> Result<Response<pb::NodeDetails>, Status> {
        Ok(Response::new(self.node.details()))
    }
}

#[tonic::async_trait]
impl Upgrades for ClusterService {
    async fn get_upgrade_status(
        &self,
        _: Request<pb::GetUpgradeStatusRequest>,
    ) -> Result<Response<pb::UpgradeStatus>, Status> {
        Ok(Response::new(self.node.upgrade_status().await))
    }
}

#[tonic::async_trait]
impl Problems for ClusterService {
    async fn list_problems(&self, _: Request<pb::ListProblemsRequest>) -> Result<Response<pb::ProblemList>, Status> {
        Ok(Response::new(self.node.problems()))
    }
}

#[tonic::async_trait]
impl Scope for ClusterService {
    async fn get_scope(&self, _: Request<pb::GetScopeRequest>) -> Result<Response<pb::GetScopeResponse>, Status> {
        Ok(Response::new(pb::GetScopeResponse { other_groups: self.node.other_groups() }))
    }
}

#[tonic::async_trait]
impl Diagnostics for ClusterService {
    async fn diagnose(&self, _: Request<pb::DiagnoseRequest>) -> Result<Response<pb::Diagnosis>, Status> {
        Ok(Response::new(self.node.timing()))
    }

    async fn list_clients(
        &self,
        _: Request<pb::ListClientsRequest>,
    ) -> Result<Response<pb::ListClientsResponse>, Status> {
        Ok(Response::new(self.node.heaviest_clients()))
    }
}

/// Parses a node address from a request.
pub(super) fn parse_address(address: &str) -> Result<Address, Status> {
    if address.len() > ADDRESS_BYTES_MAX {
        return Err(limit_exceeded("address length", ADDRESS_BYTES_MAX as u128, address.len() as u128));
    }
    address.parse().map_err(|error: coracle::transport::AddressError| {
        Refusal::new(RefusalKind::Refused, error.to_string()).to_status()
    })
}

fn limit_exceeded(limit: &str, max: u128, got: u128) -> Status {
    let saturating = |number| u64::try_from(number).unwrap_or(u64::MAX);
    status::from_error(&Error::LimitExceeded { limit: limit.to_owned(), max: saturating(max), got: saturating(got) })
}
