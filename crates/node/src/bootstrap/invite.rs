//! Invitations of nodes, sent by the leader: to a node that an operator adds, and to members that are silent.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use coracle_core::{CallOff, Incarnation, Index, MemberRole, MembershipChange, NodeId, RejectReason, Status};
use coracle_replica::{
    Inquiry, Invite, InviteAnswer, JoinRefusal, JoinRole, RequestError, conflict, is_member, proposed, unsupported,
};
use coracle_transport::{Address, Introduction};
use tokio::{task::JoinSet, time::Instant};

use super::{
    Background, inquire, inquire_as,
    moved::{MovedMembers, find_copy},
    reach,
};
use crate::{Node, shared_state::SharedNodeState};

/// Shortest and longest time between two invitations of a silent member.
const SILENCE_MIN: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(8);

/// Reasons why a node did not join.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// This node is not the leader. Only the leader changes the members.
    #[error("this node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
        /// The leader's address for clients, if known.
        client_address: Option<String>,
    },
    /// The node cannot be reached, or is not ready to answer.
    #[error("the node at {address} does not answer: {reason}")]
    Unreachable {
        /// The node's address.
        address: String,
        /// The reason.
        reason: String,
    },
    /// The node or the cluster refuses.
    #[error("the node at {address} does not join: {refusal}")]
    Refused {
        /// The node's address.
        address: String,
        /// The reason.
        refusal: JoinRefusal,
    },
    /// Another membership change is in progress, or the leader is new: try again later.
    #[error("another membership change is in progress: try again later")]
    ChangeInProgress,
    /// The leader rejected the membership change. The members are unchanged.
    #[error("the membership change was rejected: {0:?}")]
    Rejected(RejectReason),
    /// The node may have joined or not. The list of members shows which.
    #[error("the outcome of the membership change is unknown")]
    Unknown,
}

/// Reasons why a member does not vote, or not yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PromotionError {
    /// The promotion was aborted, and the member stays a learner.
    #[error("the node stays a learner: {reason}")]
    CalledOff {
        /// The reason.
        reason: CallOff,
    },
    /// The member stays a learner: it joined as one, or an earlier leader aborted its promotion.
    #[error("the node stays a learner: it joined as one, or did not catch up in time")]
    Learner,
    /// The node is not a member any more.
    #[error("the node is not a member any more")]
    NotMember,
    /// The member does not vote yet.
    #[error("the node does not vote yet")]
    TimedOut,
    /// This node has stopped.
    #[error("this node has stopped")]
    Stopped,
}

impl Node {
    /// Adds the node at `address` to the cluster: invites it, and proposes the membership change. Only the leader can do this.
    /// Returns once the change is committed. The leader promotes a new voter as soon as that has caught up ([`Node::wait_until_voter`]).
    ///
    /// A member that joins again gets its new addresses and, as a learner, may become a voter. A voter stays a voter.
    ///
    /// # Errors
    /// Returns an error if this node is not the leader, the other node does not answer or refuses, or the change fails.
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

    /// Waits until a committed membership lists the member as a voter, at most for `deadline`. Call it on the leader: other nodes may have an old membership.
    ///
    /// # Errors
    /// Returns an error if the member stays a learner, or `deadline` has passed.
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
    /// Looks after the members: follows those that have moved, and sends the membership to silent ones while this node is the leader. Their own may be empty or so old that they refuse the leader.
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
                Ok(InviteAnswer::Refused(refusal)) => tracing::debug!(%address, %refusal, "a silent member refused"),
                Err(reason) => tracing::debug!(%address, reason, "a silent member did not answer"),
            }
        }
    }
}

/// Schedule of the invitations to a silent member.
struct Silence {
    due: Instant,
    interval: Duration,
}

impl Silence {
    fn new() -> Silence {
        Silence { due: Instant::now() + SILENCE_MIN, interval: SILENCE_MIN }
    }

    /// Returns whether an invitation is due. The interval to the next one doubles.
    fn is_invitation_due(&mut self) -> bool {
        let is_due = Instant::now() >= self.due;
        if is_due {
            self.interval = (self.interval * 2).min(SILENCE_MAX);
            self.due = Instant::now() + self.interval;
        }
        is_due
    }
}
