//! Invitations of nodes, sent by the leader: to a node that an operator adds, and to members that are silent.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use coracle_core::{CallOff, Incarnation, Index, MemberRole, MembershipChange, NodeId, RejectReason, Status};
use coracle_replica::{
    Inquiry, Invite, InviteAnswer, JoinRefusal, JoinRole, RequestError, conflict, is_member, proposed, unsupported,
};
use coracle_transport::{Address, Introduction, links::Backoff};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    bootstrap::{
        inquire, inquire_as,
        moved::{MovedMembers, find_copy},
        reach,
    },
    cluster::{background::Background, shared_state::SharedNodeState},
    handle::Node,
};

/// Delay before the first invitation to an inactive member, and the upper bound of the backoff after it.
const SILENCE_MIN: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(8);

/// Error from [`Node::join`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// This node is not the leader, so it cannot change the membership.
    #[error("this node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
        /// The leader's client address, if known.
        client_address: Option<String>,
    },
    /// The node is unreachable or not ready.
    #[error("no response from the node at {address}: {reason}")]
    Unreachable {
        /// The node's address.
        address: String,
        /// The reason.
        reason: String,
    },
    /// The node or the cluster refused the join.
    #[error("cannot add the node at {address}: {refusal}")]
    Refused {
        /// The node's address.
        address: String,
        /// The reason.
        refusal: JoinRefusal,
    },
    /// Another membership change is in progress, or the leader was only just elected. Retry later.
    #[error("another membership change is in progress: try again later")]
    ChangeInProgress,
    /// The leader rejected the change, and the membership is unchanged.
    #[error("cannot change the membership: {0}")]
    Rejected(RejectReason),
    /// The node may or may not have joined. Check the member list.
    #[error("the outcome of the membership change is unknown")]
    Unknown,
}

/// Error from [`Node::wait_until_voter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PromotionError {
    /// The promotion was aborted, and the member remains a learner.
    #[error("the node remains a learner: {reason}")]
    CalledOff {
        /// The reason.
        reason: CallOff,
    },
    /// The member remains a learner: it joined as one, or a previous leader aborted its promotion.
    #[error("the node remains a learner: it joined as one, or did not catch up in time")]
    Learner,
    /// The node is no longer a member.
    #[error("the node is no longer a member")]
    NotMember,
    /// The member was not promoted in time.
    #[error("timed out waiting for the node to become a voter")]
    TimedOut,
    /// This node has stopped.
    #[error("this node has stopped")]
    Stopped,
}

impl Node {
    /// Adds the node at `address` to the cluster and waits for the membership change to commit. Must be called on the
    /// leader. A new voter starts as a learner and is promoted once it has caught up; see [`Node::wait_until_voter`].
    ///
    /// Adding an existing member updates its addresses and can promote a learner. It never demotes a voter.
    ///
    /// # Errors
    /// Fails if this node is not the leader, if the other node is unreachable or refuses, or if the change fails.
    pub async fn join(&self, address: &Address, role: JoinRole) -> Result<NodeId, JoinError> {
        let status = self.leader_status()?;
        let invite = invite(&self.shared.state, &status, None);
        let answer = inquire_as(&self.shared.state.bootstrap.machine, &*self.shared.transport, address, &invite).await;
        let (answer, _) = answer.map_err(|reason| JoinError::Unreachable { address: address.to_string(), reason })?;
        let refused = |refusal| JoinError::Refused { address: address.to_string(), refusal };
        let record = match answer {
            InviteAnswer::Accepted { record } => record,
            InviteAnswer::Refused(refusal) => return Err(refused(refusal)),
        };
        let status = self.leader_status()?;
        let refusal = conflict(&status.membership, &record).or_else(|| unsupported(&status.membership, &record));
        if let Some(refusal) = refusal.or_else(|| reach::conflict(&status.membership, &record)) {
            return Err(refused(refusal));
        }
        let id = record.id;
        if let Some(known) = status.membership.node(id)
            && known.addresses != record.addresses
            && let Some(refusal) = find_copy(&self.shared.state, &self.shared.transport, known, &record, address).await
        {
            return Err(refused(refusal));
        }
        if is_member(&status.membership, &record, role) && status.membership_index <= status.commit_index {
            return Ok(id);
        }
        let set = vec![proposed(&status.membership, record, role)];
        match self.change_membership(MembershipChange { set, remove: Vec::new() }).await {
            Ok(_) => Ok(id),
            Err(RequestError::Rejected(reason)) => Err(match reason {
                RejectReason::NotLeader { leader } => self.not_leader(leader),
                RejectReason::ChangeInProgress => JoinError::ChangeInProgress,
                RejectReason::Membership { why } => refused(JoinRefusal::Membership { why: why.to_owned() }),
                reason => JoinError::Rejected(reason),
            }),
            Err(_) => Err(JoinError::Unknown),
        }
    }

    /// Returns the status if this node is the leader.
    fn leader_status(&self) -> Result<Arc<Status>, JoinError> {
        let status = self.shared.status.borrow().clone();
        if status.leader == Some(status.id) { Ok(status) } else { Err(self.not_leader(status.leader)) }
    }

    fn not_leader(&self, leader: Option<NodeId>) -> JoinError {
        JoinError::NotLeader { leader, client_address: self.leader_client_address() }
    }

    /// Waits up to `deadline` for a member's promotion to voter to commit. Call it on the leader, because other nodes
    /// may have a stale membership.
    ///
    /// # Errors
    /// Fails if the member remains a learner or `deadline` passes.
    pub async fn wait_until_voter(&self, id: NodeId, deadline: Duration) -> Result<Index, PromotionError> {
        let mut status = self.shared.status.clone();
        let mut stopped = self.shared.stopped.clone();
        let promoted = async {
            let mut was_member = false;
            loop {
                if let Some(result) = promotion_result(&status.borrow_and_update(), id, &mut was_member) {
                    return result;
                }
                tokio::select! {
                    changed = status.changed() => changed.map_err(|_| PromotionError::Stopped)?,
                    _ = stopped.wait_for(Option::is_some) => return Err(PromotionError::Stopped),
                }
            }
        };
        tokio::time::timeout(deadline, promoted).await.unwrap_or(Err(PromotionError::TimedOut))
    }
}

/// Returns the result of the promotion of `id`, once a committed membership shows it.
fn promotion_result(status: &Status, id: NodeId, was_member: &mut bool) -> Option<Result<Index, PromotionError>> {
    let role = status.membership.node(id).map(|node| node.role);
    let was = mem::replace(was_member, *was_member || role.is_some());
    if status.membership_index > status.commit_index || status.membership.is_joint() {
        return None;
    }
    match role {
        Some(MemberRole::Voter | MemberRole::Retiring | MemberRole::Demoting) => Some(Ok(status.membership_index)),
        Some(MemberRole::Learner) => {
            let aborted = status.called_off.iter().rev().find(|change| change.nodes.contains(&id));
            let error = |change: &coracle_core::CalledOff| PromotionError::CalledOff { reason: change.reason };
            Some(Err(aborted.map_or(PromotionError::Learner, error)))
        }
        Some(MemberRole::Promotable) => None,
        None => was.then_some(Err(PromotionError::NotMember)),
    }
}

/// Returns an invitation to the cluster. With `expected`, only that node accepts it.
fn invite(state: &SharedNodeState, status: &Status, expected: Option<(NodeId, Incarnation)>) -> Inquiry {
    let own = state.own();
    Inquiry::Invite(Invite {
        group: own.group,
        cluster: status.membership.cluster,
        cluster_name: own.cluster_name.clone(),
        membership: status.membership.encode(),
        index: status.membership_index,
        expected,
    })
}

impl Background {
    /// Looks after the members: follows those that have moved, and sends the membership to silent ones while this node
    /// is the leader. Their own may be empty or so old that they refuse the leader.
    pub(super) async fn look_after_members(mut self, mut moved: MovedMembers) {
        let mut silent: BTreeMap<NodeId, Silence> = BTreeMap::new();
        let mut invitations: JoinSet<()> = JoinSet::new();
        while self.wait(SILENCE_MIN / 2).await {
            while invitations.try_join_next().is_some() {}
            let status = self.status.borrow().clone();
            moved.follow(&self, &status);
            silent.retain(|id, _| status.peers.iter().any(|peer| peer.id == *id && !peer.is_active));
            for peer in status.peers.iter().filter(|peer| !peer.is_active) {
                let silence = silent.entry(peer.id).or_insert_with(Silence::new);
                if silence.is_invitation_due() && invitations.len() < status.peers.len() {
                    invitations.spawn(self.clone().invite_member(status.clone(), peer.id));
                }
            }
        }
    }

    async fn invite_member(self, status: Arc<Status>, id: NodeId) {
        let Some(node) = status.membership.node(id) else { return };
        let invite = invite(&self.state, &status, Some((id, node.incarnation)));
        for address in self.state.moves.addresses(id, Introduction::parse_addresses(&node.addresses)) {
            match inquire(&*self.transport, &address, &invite).await {
                Ok(InviteAnswer::Accepted { .. }) => return,
                Ok(InviteAnswer::Refused(refusal)) => {
                    tracing::debug!(%address, %refusal, "an inactive member refused the invitation")
                }
                Err(reason) => {
                    tracing::debug!(%address, reason, "an inactive member did not respond to the invitation")
                }
            }
        }
    }
}

/// Schedule of the invitations to a silent member.
struct Silence {
    due: Instant,
    backoff: Backoff,
}

impl Silence {
    fn new() -> Silence {
        Silence { due: Instant::now() + SILENCE_MIN, backoff: Backoff::new(2 * SILENCE_MIN, SILENCE_MAX) }
    }

    /// Returns whether an invitation is due. If so, schedules the next one.
    fn is_invitation_due(&mut self) -> bool {
        let is_due = Instant::now() >= self.due;
        if is_due {
            self.due = Instant::now() + self.backoff.next_wait();
        }
        is_due
    }
}
