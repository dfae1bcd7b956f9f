//! Joins an existing cluster: waits for an invitation, or asks members to accept this node.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use coracle_core::{ClusterId, MemberRole};
use coracle_replica::{Founder, Inquiry, JoinAnswer, JoinRefusal, JoinRequest, JoinRole, members};
use coracle_transport::{Address, Introduction, Transport, links::Backoff};
use tokio::time::{Instant, timeout_at};

use crate::{
    bootstrap::{
        Missing, PROGRESS_INTERVAL, describe, inquire_as,
        moved::{START_CHECK_MAX, ask_all, question_for},
        persist::Restored,
        replace,
    },
    cluster::{
        addresses::dial_order, background::Background, bootstrap_state::BootstrapState, known_peers::MembershipHint,
        shared_state::MembershipState, users,
    },
    inbox::Control,
    options::{BootstrapMode, GroupOptions},
    process::Process,
};

/// Maximum interval between rounds of join requests.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the warnings of an accepted node that has not heard from the leader.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// Delay after the first round, usually long enough for the leader to commit the change.
const FIRST_INTERVAL: Duration = Duration::from_millis(10);

/// The request that a new node sends to the members.
#[derive(Clone, Copy)]
pub(super) enum RequestKind {
    Join(JoinRole),
    /// Take the place of the member at this node's address.
    Replace,
}

/// Waits until one of the `members` accepts this node, or a leader invites it, and returns the cluster ID. In the
/// meantime, `missing` lists the members that have not decided.
///
/// # Errors
/// Returns the cluster's reason for refusing the node.
pub(super) async fn join_cluster(
    state: &BootstrapState,
    process: &Process,
    members: &[Address],
    kind: RequestKind,
    missing: &mut Vec<Missing>,
) -> Result<ClusterId, JoinRefusal> {
    state.begin_joining();
    let accepted = async {
        if !members.is_empty() {
            return request_until_accepted(state, process, members, kind, missing).await;
        }
        loop {
            if let Some(suppressed) = process.pacer.progress_log.permit() {
                tracing::info!(suppressed, "standing by; waiting to be added to a cluster");
            }
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };
    tokio::select! {
        cluster = state.invited() => Ok(cluster),
        accepted = accepted => accepted,
    }
}

/// Rejects a configuration that tells a node to join one cluster after it has bootstrapped another. Its data directory
/// would keep it in its own cluster.
///
/// Nodes that joined later, and nodes in a recovered cluster, are exempt: they keep the join option in their
/// configuration, and its addresses may belong to other clusters by now.
pub(super) async fn check_own_cluster(
    options: &GroupOptions,
    own: &Founder,
    transport: &Arc<dyn Transport>,
    restored: &Restored,
) -> Result<(), JoinRefusal> {
    let BootstrapMode::Join(members) = &options.founding else { return Ok(()) };
    if restored.first_membership().is_none_or(|first| first.node(own.id).is_none()) {
        return Ok(());
    }
    if has_only_other_clusters(own, transport, members, restored.cluster).await {
        return Err(JoinRefusal::OtherCluster { cluster: restored.cluster });
    }
    Ok(())
}

/// Returns whether some nodes at `addresses` belong to other clusters, and none to `cluster`.
async fn has_only_other_clusters(
    own: &Founder,
    transport: &Arc<dyn Transport>,
    addresses: &[Address],
    cluster: ClusterId,
) -> bool {
    let question = question_for(own, &own.record(MemberRole::Voter), own.addresses.clone());
    let others = addresses.iter().filter(|address| !own.addresses.contains(&address.to_string())).cloned();
    let mut questions = ask_all(transport, &question, others);
    let deadline = Instant::now() + START_CHECK_MAX;
    let mut found = false;
    while let Ok(Some(answered)) = timeout_at(deadline, questions.join_next()).await {
        let Ok((_, Ok(answer))) = answered else { continue };
        // The list may name this node by an alias.
        match answer.state.cluster().filter(|_| answer.boot_nonce != own.boot_nonce) {
            Some(theirs) if theirs == cluster => return false,
            Some(_) => found = true,
            None => {}
        }
    }
    found
}

pub(super) fn request_backoff() -> Backoff {
    Backoff::new(FIRST_INTERVAL, REQUEST_INTERVAL)
}

async fn request_until_accepted(
    state: &BootstrapState,
    process: &Process,
    members: &[Address],
    kind: RequestKind,
    missing: &mut Vec<Missing>,
) -> Result<ClusterId, JoinRefusal> {
    let mut progress_at = Instant::now() + PROGRESS_INTERVAL;
    let mut backoff = request_backoff();
    loop {
        let round = request_round(state, &*process.transport, members, kind).await;
        if let Some(cluster) = round.decided(state, missing)? {
            return Ok(cluster);
        }
        if Instant::now() >= progress_at {
            progress_at = Instant::now() + PROGRESS_INTERVAL;
            if let Some(suppressed) = process.pacer.progress_log.permit() {
                tracing::warn!(asked = describe(missing), suppressed, "no member has accepted this node yet");
            }
        }
        process.pacer.pause(backoff.next_wait()).await;
    }
}

/// Result of sending one join request to each address.
pub(super) enum Round {
    Accepted(MembershipHint),
    Refused(JoinRefusal),
    /// No member has decided.
    Pending(Vec<Missing>),
}

impl Round {
    /// Returns the cluster to join if a member has accepted this node. Otherwise, stores the undecided members in
    /// `missing`.
    pub(super) fn decided(
        self,
        state: &BootstrapState,
        missing: &mut Vec<Missing>,
    ) -> Result<Option<ClusterId>, JoinRefusal> {
        match self {
            Round::Accepted(hint) => {
                tracing::info!(cluster = %hint.membership.cluster, "the cluster accepted this node");
                Ok(Some(state.accepted(hint)))
            }
            Round::Refused(refusal) => Err(refusal),
            Round::Pending(undecided) => {
                *missing = undecided;
                Ok(None)
            }
        }
    }
}

/// Sends the request to one member. Returns `None` if its version does not know this kind.
async fn send(
    state: &BootstrapState,
    transport: &dyn Transport,
    to: &Address,
    kind: RequestKind,
) -> Result<Option<JoinAnswer>, String> {
    let RequestKind::Join(role) = kind else {
        return replace::send_request(state, transport, to).await;
    };
    let request = JoinRequest {
        group: state.own.group,
        record: state.record(role.member_role()),
        role,
        cluster_name: state.own.cluster_name.clone(),
    };
    Ok(Some(inquire_as(&state.machine, transport, to, &Inquiry::Join(request)).await?.0))
}

/// Tries each address in turn, following redirects to the leader.
pub(super) async fn request_round(
    state: &BootstrapState,
    transport: &dyn Transport,
    addresses: &[Address],
    kind: RequestKind,
) -> Round {
    let own = &state.own;
    let mut missing = Vec::new();
    let mut refused = None;
    let mut unsupported = None;
    let mut is_considered = false;
    for address in addresses.iter().filter(|address| !own.addresses.contains(&address.to_string())) {
        let mut targets = VecDeque::from([address.clone()]);
        let mut is_redirected = false;
        while let Some(target) = targets.pop_front() {
            let Some(answer) = send(state, transport, &target, kind).await.transpose() else {
                let why = format!("the node at {target} runs a version that does not replace members");
                unsupported = Some(JoinRefusal::Membership { why });
                continue;
            };
            is_considered |= matches!(answer, Ok(JoinAnswer::NotYet { .. }));
            let reason = match answer {
                Ok(JoinAnswer::Accepted { cluster, membership, index }) => {
                    return match members(&membership, cluster) {
                        Ok(membership) => Round::Accepted(MembershipHint { index, membership }),
                        Err(refusal) => Round::Refused(refusal),
                    };
                }
                // The remaining addresses may still belong to this node's cluster.
                Ok(JoinAnswer::Refused(refusal @ JoinRefusal::ClusterName { .. })) => {
                    refused = Some(refusal);
                    continue;
                }
                Ok(JoinAnswer::Refused(refusal)) => return Round::Refused(users::received(refusal)),
                Ok(JoinAnswer::AskLeader { addresses }) => {
                    if !is_redirected {
                        targets.extend(dial_order(
                            &Introduction::parse_addresses(&own.addresses),
                            Introduction::parse_addresses(&addresses),
                        ));
                    }
                    is_redirected = true;
                    continue;
                }
                Ok(JoinAnswer::NotYet { reason }) | Err(reason) => reason,
            };
            // Every follower redirects to the same leader.
            missing.retain(|(asked, _): &Missing| *asked != target.to_string());
            missing.push((target.to_string(), reason));
        }
    }
    // Only the leader has to know the request, so an older follower decides nothing.
    refused.or(unsupported.filter(|_| !is_considered)).map_or(Round::Pending(missing), Round::Refused)
}

impl Background {
    /// Retries the request until this node is a member, because a leader on an older version accepts before it commits.
    ///
    /// A pending round is cancelled at that point, because a late request would undo an operator's removal.
    pub(super) async fn keep_joining(self, mode: BootstrapMode, role: JoinRole) {
        let state = self.state.clone();
        let mut status = self.status.clone();
        let joined =
            async { while state.membership() == MembershipState::Joining && status.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            () = joined => {}
            () = self.repeat_request(mode, RequestKind::Join(role)) => {}
        }
    }

    pub(super) async fn repeat_request(mut self, mode: BootstrapMode, kind: RequestKind) {
        let mut reported = None;
        let mut warn_at = Instant::now() + PROGRESS_INTERVAL;
        while self.wait(REQUEST_INTERVAL).await {
            if self.status.borrow().leader.is_none() && Instant::now() >= warn_at {
                warn_at = Instant::now() + WARNING_INTERVAL;
                tracing::warn!("{}", self.state.joining());
            }
            let membership = self.status.borrow().membership.clone();
            let known = membership.nodes.iter().flat_map(|node| &node.addresses).filter_map(|text| text.parse().ok());
            let mut addresses = mode.addresses();
            let others: Vec<Address> = known.filter(|address| !addresses.contains(address)).collect();
            addresses.extend(others);
            match request_round(&self.state.bootstrap, &*self.transport, &addresses, kind).await {
                Round::Accepted(hint) => {
                    let is_own = self.state.bootstrap.cluster() == Some(hint.membership.cluster);
                    if is_own && self.state.bootstrap.add_hint(hint) {
                        self.inbox.push_control(Control::PeersHinted);
                    }
                }
                Round::Refused(refusal) if reported.as_ref() != Some(&refusal) => {
                    tracing::warn!(%refusal, "the cluster rejected this node");
                    reported = Some(refusal);
                }
                _ => {}
            }
        }
    }
}
