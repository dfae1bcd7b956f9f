//! Operations on the cluster: its members, its leader, and snapshots of its state.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use coracle_level::Error;
use parking_lot::Mutex;
use tonic::{Response, Status};

use crate::{
    Client, Refusal, RefusalKind,
    connection::{
        Endpoint,
        connector::Origin,
        failure::{Failure, RequestKind, RpcResult},
    },
    pb,
    routing::{Target, discovery},
    wire,
};

/// Pause before a retry while another membership change is in progress.
const CHANGE_PAUSE: Duration = Duration::from_millis(100);

/// An error from a cluster management call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The cluster rejected the operation, and nothing changed. [`Refusal::kind`] tells you what to do.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The request failed. The [`Error`] tells you whether it may have taken effect.
    #[error(transparent)]
    Call(#[from] Error),
}

type Result<T> = std::result::Result<T, ClusterError>;

impl Client {
    /// Lists the members as the leader sees them. Without a leader, another node responds, and `leader_id` differs from
    /// `node_id`.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if no node responds.
    pub async fn members(&self) -> Result<pb::MembersResponse> {
        // Ignore any error here, because the request reports it again.
        let _ = self.inner.discover().await;
        let members = self.operate(RequestKind::Read, Target::Leader, |node| async move {
            node.cluster().members(pb::MembersRequest {}).await
        });
        members.await
    }

    /// Lists member metadata, sorted by node ID. Each node sets its own, such as a rack name or another service's
    /// address.
    ///
    /// # Errors
    /// [`ClusterError::Call`] if no node responds, or the node's version is too old for metadata.
    pub async fn metadata(&self) -> Result<Vec<pb::MemberMetadata>> {
        let listed = self.operate(RequestKind::Read, Target::Leader, |node| async move {
            node.metadata().list(pb::MetadataRequest {}).await
        });
        Ok(listed.await?.members)
    }

    /// Adds the node with the peer address `address` as a voter or learner, and returns its ID.
    /// Adding an existing learner as a voter promotes it.
    ///
    /// A new voter starts as a learner and is promoted once it has caught up; poll [`Client::members`] to see when.
    /// If the promotion is aborted, the node stays a learner.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the cluster or the node rejects the change, or the node is unreachable. Otherwise
    /// as for a write.
    pub async fn join(&self, address: &str, learner: bool) -> Result<u64> {
        let request = pb::JoinRequest { address: address.to_owned(), learner };
        let joined = self.operate(RequestKind::Idempotent, Target::Leader, |node| {
            let request = request.clone();
            async move { node.cluster().join(request).await }
        });
        Ok(joined.await?.node_id)
    }

    /// Removes a member. [`Client::members`] lists the member until the change is complete.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the node is not a member or cannot be removed safely. Otherwise as for a write.
    pub async fn leave(&self, node_id: u64) -> Result<()> {
        // Whether an earlier attempt may have removed the member, in which case a missing member means success.
        let may_be_removed = AtomicBool::new(false);
        let left = self.operate(RequestKind::Idempotent, Target::Leader, |node| leave(node, node_id, &may_be_removed));
        left.await.map(drop)
    }

    /// Transfers leadership to the given voter, or by default to the most up-to-date one. Returns the new leader's ID.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if no voter takes over. Otherwise as for a write.
    pub async fn transfer(&self, to: Option<u64>) -> Result<u64> {
        // Without a target, a retry would take leadership away from the new leader.
        let kind = if to.is_some() { RequestKind::Idempotent } else { RequestKind::NonIdempotent };
        let transferred = self.operate(kind, Target::Leader, |node| async move {
            node.cluster().transfer(pb::TransferRequest { node_id: to }).await
        });
        Ok(transferred.await?.leader_id)
    }

    /// Makes a node avoid leadership for `duration`: a leader hands over, and a follower lets others campaign first.
    /// A zero duration cancels an earlier call.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the node is not a member or is unreachable. Otherwise as for a read.
    pub async fn weaken(&self, node_id: u64, duration: Duration) -> Result<()> {
        let target = Target::Node(self.member_endpoint(node_id).await?);
        let duration_ms = wire::whole_ms(duration);
        let weakened = self.operate(RequestKind::Idempotent, target, |node| async move {
            node.cluster().weaken(pb::WeakenRequest { duration_ms }).await
        });
        weakened.await.map(drop)
    }

    /// Makes a node, by default the leader, snapshot its state so that it can compact its log.
    /// Returns the last log index in the snapshot.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] if the node is not a member or is unreachable. Otherwise as for a read.
    pub async fn take_snapshot(&self, node_id: Option<u64>) -> Result<u64> {
        let target = match node_id {
            Some(node_id) => Target::Node(self.member_endpoint(node_id).await?),
            None => {
                // Otherwise the first request could make a follower take the snapshot. The request reports any
                // discovery error.
                let _ = self.inner.discover().await;
                Target::Leader
            }
        };
        let taken = self.operate(RequestKind::SlowRead, target, |node| async move {
            node.cluster().snapshot(pb::TakeSnapshotRequest {}).await
        });
        Ok(taken.await?.index)
    }

    /// Sends a request to the cluster service. Retries while another membership change is in progress.
    pub(crate) async fn operate<T, A, F>(&self, kind: RequestKind, target: Target, attempt: A) -> Result<T>
    where
        T: Send,
        A: Fn(Arc<Endpoint>) -> F + Send + Sync,
        F: Future<Output = RpcResult<Response<T>>> + Send,
    {
        // Error to return if the change is still in progress at the deadline.
        let in_progress = Mutex::new(None);
        let response = self.inner.call(kind, target, |node| {
            let request = attempt(node);
            let in_progress = &in_progress;
            async move {
                match split_refusal(request.await)? {
                    Err(refusal) if refusal.kind == RefusalKind::ChangeInProgress => {
                        *in_progress.lock() = Some(refusal);
                        Err(Failure::Error(Error::Busy { retry_after: CHANGE_PAUSE }))
                    }
                    response => Ok(response),
                }
            }
        });
        let response = response.await;
        let in_progress = in_progress.into_inner();
        match (response, in_progress) {
            (Ok(response), _) => Ok(response?),
            (Err(Error::Busy { .. }), Some(refusal)) => Err(refusal.into()),
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Finds the node with the given ID at a known address, or at its client address in the membership.
    async fn member_endpoint(&self, node_id: u64) -> Result<Arc<Endpoint>> {
        for endpoint in self.inner.known() {
            if self.has_id(&endpoint, node_id).await {
                return Ok(endpoint);
            }
        }
        let members = self.members().await?.members;
        let name = format!("node {node_id:016x}");
        let member = members.into_iter().find(|member| member.node_id == node_id);
        let Some(member) = member else {
            return Err(Refusal::new(RefusalKind::NotMember, format!("{name} is not a member")).into());
        };
        let unreachable = |why: String| ClusterError::from(Refusal::new(RefusalKind::Unreachable, why));
        let endpoint =
            Endpoint::new(&member.client_address, Origin::Advertised, &self.inner.options, &self.inner.cluster);
        let endpoint = endpoint.map_err(|error| unreachable(format!("{name} has no valid client address: {error}")))?;
        let endpoint = Arc::new(endpoint);
        if self.has_id(&endpoint, node_id).await {
            return Ok(endpoint);
        }
        Err(unreachable(format!("{name} is unreachable at its client address {}", endpoint.address)))
    }

    async fn has_id(&self, endpoint: &Endpoint, node_id: u64) -> bool {
        let status = discovery::status(endpoint, self.inner.options.status).await;
        status.is_ok_and(|status| status.node_id == node_id)
    }
}

async fn leave(
    node: Arc<Endpoint>,
    node_id: u64,
    may_be_removed: &AtomicBool,
) -> RpcResult<Response<pb::LeaveResponse>> {
    // The flag is set before the request, because the caller may cancel this attempt at any time.
    let earlier = may_be_removed.swap(true, Ordering::SeqCst);
    let left = node.cluster().leave(pb::LeaveRequest { node_id }).await;
    let Err(status) = &left else { return left };
    let refusal = Refusal::from_status(status);
    if earlier && refusal.as_ref().is_some_and(|refusal| refusal.kind == RefusalKind::NotMember) {
        return Ok(Response::new(pb::LeaveResponse {}));
    }
    if refusal.is_some() || !Failure::from_status(status).has_unknown_outcome() {
        may_be_removed.store(earlier, Ordering::SeqCst);
    }
    left
}

/// Separates refusals, which are final answers, from statuses that may lead to a retry.
fn split_refusal<T>(response: RpcResult<Response<T>>) -> std::result::Result<std::result::Result<T, Refusal>, Status> {
    match response {
        Ok(response) => Ok(Ok(response.into_inner())),
        Err(status) => Refusal::from_status(&status).map(Err).ok_or(status),
    }
}
