//! The replica comparison gRPC service. The gate ensures that only admins can start one.

use coracle::{
    client::pb::{self, verification_server::Verification},
    level::{
        Error,
        machine::{ComparedReplica, Comparison},
    },
};
use tonic::{Request, Response};

use super::{
    cluster::ClusterService,
    kv::{RpcResult, to_status},
};

#[tonic::async_trait]
impl Verification for ClusterService {
    async fn start(&self, request: Request<pb::StartComparisonRequest>) -> RpcResult<pb::StartComparisonResponse> {
        let revision = self.node.start_comparison(request.into_inner().trust_majority).await.map_err(to_status)?;
        Ok(Response::new(pb::StartComparisonResponse { revision: revision.0 }))
    }

    async fn latest(&self, request: Request<pb::LatestComparisonRequest>) -> RpcResult<pb::LatestComparisonResponse> {
        let awaited = request.into_inner().revision;
        if awaited > 0 && self.node.is_store_comparing().await.map_err(to_status)? {
            return Ok(Response::new(pb::LatestComparisonResponse { comparison: None }));
        }
        let mut comparison = self.node.last_comparison();
        if let Some(finished) = comparison.as_mut().filter(|latest| (1..=latest.revision.0).contains(&awaited)) {
            self.node.name_reordered_fields(finished).await;
        }
        let comparison = comparison.map(to_wire);
        let is_pending = comparison.as_ref().map_or(0, |latest| latest.revision) < awaited;
        let status = self.node.status();
        if is_pending && (status.leader_id.is_none() || status.is_state_behind) {
            let why = "the comparison has not finished, and this node has no leader or is behind";
            return Err(to_status(Error::Unavailable(why.to_owned())));
        }
        Ok(Response::new(pb::LatestComparisonResponse { comparison }))
    }
}

fn to_wire(comparison: Comparison) -> pb::Comparison {
    let replica = |replica: &ComparedReplica| pb::ComparedReplica {
        node_id: replica.id,
        is_voter: replica.is_voter,
        hash: replica.hash.map(|hash| hash.to_string()).unwrap_or_default(),
        hash_version: replica.hash.map_or(0, |hash| hash.version),
        standing: replica.standing.name().to_owned(),
    };
    pb::Comparison {
        revision: comparison.revision.0,
        verdict: comparison.verdict.name().to_owned(),
        replicas: comparison.replicas.iter().map(replica).collect(),
        suspects: comparison.suspects,
        reordered_fields: comparison.reordered_fields,
    }
}
