//! The empty node's part in a replacement.

use std::time::Duration;

use coracle_core::{ClusterId, MemberRole, Status};
use coracle_replica::{FoundingRefusal, JoinAnswer, JoinRefusal, Wire};
use coracle_transport::{Address, Transport};
use tokio::time::timeout;

use super::{ReplaceRequest, predecessors};
use crate::{
    bootstrap::{
        decode_answer,
        join_cluster::{RequestKind, join_cluster},
        side_log, timed_out,
    },
    cluster::{bootstrap_state::BootstrapState, request_header::Tag},
    error::StartError,
    handle::Group,
    io::resources::Resources,
    options::BootstrapMode,
    process::Process,
};

/// Returns whether a node may have been refused only because it is the successor of a member.
pub(crate) fn is_wiped(error: &StartError) -> bool {
    matches!(
        error,
        // Peers compare a node only with the first membership, which lacks the members that joined later.
        StartError::Refused(FoundingRefusal::Wiped { .. } | FoundingRefusal::NotMember { .. })
            | StartError::NotTakenIn(JoinRefusal::Wiped { .. })
    )
}

/// Asks one member. Returns `None` if it runs a version without replacements.
pub(crate) async fn send_request(
    state: &BootstrapState,
    transport: &dyn Transport,
    to: &Address,
) -> Result<Option<JoinAnswer>, String> {
    let request = ReplaceRequest {
        group: state.own.group,
        record: state.record(MemberRole::Learner),
        cluster_name: state.own.cluster_name.clone(),
        machine: state.machine.clone(),
    };
    let answer = transport.ask(to, Tag::Replace.encode(&[], &request.encode())).await.map_err(|it| it.to_string())?;
    if answer.is_empty() { Ok(None) } else { decode_answer(&answer).map(Some) }
}

/// Asks to replace the member at this node's address, until the leader has begun to. From here on, this process never
/// bootstraps a cluster (C2).
///
/// # Errors
/// Returns `refusal` if there is no such member, or the leader does not replace members.
pub(crate) async fn request_replacement(
    state: &BootstrapState,
    process: &Process,
    mode: &BootstrapMode,
    limit: Duration,
    refusal: StartError,
) -> Result<ClusterId, StartError> {
    tracing::warn!("this node has no data, but its cluster exists; asking to replace the member at its address");
    let mut missing = Vec::new();
    let members = mode.addresses();
    let joining = join_cluster(state, process, &members, RequestKind::Replace, &mut missing);
    match timeout(limit, joining).await {
        Ok(Ok(cluster)) => Ok(cluster),
        Ok(Err(JoinRefusal::Membership { why })) => {
            tracing::warn!("cannot replace a member: {why}");
            Err(refusal)
        }
        Ok(Err(other)) => Err(other.into()),
        Err(_) => Err(timed_out(limit, &missing)),
    }
}

/// Returns whether a successor has taken its predecessor's place, by a committed change.
fn has_replaced(status: &Status) -> bool {
    let membership = &status.membership;
    let Some(own) = membership.node(status.id) else { return false };
    let is_pending = predecessors(membership, own).any(|former| match own.role {
        MemberRole::Learner | MemberRole::Promotable => true,
        MemberRole::Voter => membership.is_joint() && former.role == MemberRole::Retiring,
        MemberRole::Retiring | MemberRole::Demoting => false,
    });
    !is_pending && status.membership_index <= status.commit_index
}

impl Group {
    /// Waits until this successor's swap has committed. It keeps asking in the meantime, because the leader aborts a
    /// change that stalls.
    pub(crate) async fn finish_replacement(&self, resources: Resources, limit: Duration) -> Result<(), StartError> {
        let mut status = self.shared.status.clone();
        let group = self.shared.options.group;
        let mode = self.shared.options.founding.clone();
        let finishing = async {
            tokio::select! {
                biased;
                done = status.wait_for(|status| has_replaced(status)) => done.is_ok(),
                () = self.background().repeat_request(mode, RequestKind::Replace) => false,
            }
        };
        match timeout(limit, finishing).await {
            Ok(true) => resources.blocking(move |it| Ok(side_log::clear_successor(&*it.store.log(), group)?)).await,
            Ok(false) => Err(StartError::Stopped(self.stopped().await)),
            Err(_) => {
                let reason = "this node has not taken the place of the member at its address".to_owned();
                Err(StartError::BootstrapTimeout { timeout: limit, missing: Vec::new(), reason })
            }
        }
    }
}
