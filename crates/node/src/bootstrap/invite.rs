//! Invitations, which the leader sends to nodes that an operator adds and to unresponsive members. This module also
//! serves the admin calls that other members forward to the leader.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{CallOff, Incarnation, Index, MemberRole, MembershipChange, NodeId, RejectReason, Status};
use coracle_replica::{
    Inquiry, Invite, InviteAnswer, JoinRefusal, JoinRole, Wire, conflict, is_member, proposed, unsupported,
};
use coracle_transport::{Address, AddressError, Introduction, links::Backoff};
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing::Instrument;

use crate::{
    bootstrap::{
        inquire, inquire_as,
        join_requests::is_recorded,
        moved::{MovedMembers, find_copy},
        reach,
        reminder::Reminder,
    },
    cluster::{
        background::Background,
        member_requests::{ANSWER_TIMEOUT, Answering, Recipient},
        shared_state::SharedNodeState,
    },
    handle::{
        Group,
        forward::{Answer, Attempts, Failure, Operation},
        membership_error::MembershipError,
    },
};

/// Delay before the first invitation to an inactive member.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// Backoff bounds for asking the leader about a promotion.
const PROMOTION_POLL_MIN: Duration = Duration::from_millis(5);
const PROMOTION_POLL_MAX: Duration = Duration::from_millis(500);

impl Group {
    /// Adds the node at `address` to the cluster and waits for the membership change to commit. A new voter starts as a
    /// learner and is promoted once it has caught up; see [`Group::wait_until_voter`].
    /// Works on any member, like [`Group::change_membership`].
    ///
    /// Adding an existing member updates its addresses and can promote a learner. It never demotes a voter.
    ///
    /// # Errors
    /// Fails if there is no leader, if the leader cannot reach the other node, if that node refuses, or if the change
    /// fails.
    pub async fn join(&self, address: &Address, role: JoinRole) -> Result<NodeId, MembershipError> {
        let operation = Operation::Join { address: address.to_string(), role };
        let mut attempts = Attempts::new(self);
        let (id, index) = loop {
            match self.on_leader(&operation, self.join_as_leader(address, role)).await {
                Ok(joined) => break joined,
                Err(failure) => attempts.retry(self, failure).await.map_err(|it| self.join_error(address, it))?,
            }
        };
        self.await_change(index).await;
        Ok(id)
    }

    /// Like [`Group::join`], but takes an address as the builders do, such as `"/ip4/10.0.0.4/tcp/9490"`.
    ///
    /// # Errors
    /// See [`Group::join`]. Also fails if the address is invalid.
    pub async fn join_at(&self, address: impl ToString, role: JoinRole) -> Result<NodeId, MembershipError> {
        let address = address.to_string().parse()?;
        self.join(&address, role).await
    }

    async fn join_as_leader(&self, address: &Address, role: JoinRole) -> Result<(NodeId, Index), Failure> {
        let invite = invite(&self.shared.state, &*self.leader_status()?, None);
        let answer = inquire_as(&self.shared.state.bootstrap.machine, &*self.shared.transport, address, &invite).await;
        let record = match answer.map_err(Failure::Unreachable)?.0 {
            InviteAnswer::Accepted { record } => record,
            InviteAnswer::Refused(refusal) => return Err(Failure::Refused(refusal)),
        };
        let status = self.leader_status()?;
        let refusal = conflict(&status.membership, &record).or_else(|| unsupported(&status.membership, &record));
        if let Some(refusal) = refusal.or_else(|| reach::conflict(&status.membership, &record)) {
            return Err(Failure::Refused(refusal));
        }
        let id = record.id;
        if let Some(known) = status.membership.node(id)
            && known.addresses != record.addresses
            && let Some(refusal) = find_copy(&self.shared.state, &self.shared.transport, known, &record, address).await
        {
            return Err(Failure::Refused(refusal));
        }
        if is_member(&status.membership, &record, role) && status.membership_index <= status.commit_index {
            return Ok((id, status.membership_index));
        }
        let set = vec![proposed(&status.membership, record, role)];
        match self.change_as_leader(MembershipChange { set, remove: Vec::new() }, false).await {
            Err(Failure::Rejected(RejectReason::Membership { why })) => {
                Err(Failure::Refused(JoinRefusal::Membership { why: why.to_owned() }))
            }
            changed => Ok((id, changed?)),
        }
    }

    fn join_error(&self, address: &Address, failure: Failure) -> MembershipError {
        let address = address.to_string();
        match failure {
            Failure::Rejected(reason) => self.rejected_change(reason),
            Failure::Unreachable(reason) => MembershipError::Unreachable { address, reason },
            Failure::Refused(refusal) => MembershipError::Refused { address, refusal },
            _ => MembershipError::Unknown,
        }
    }

    /// Waits up to `deadline` for a member's promotion to voter to commit. Works on any member, including the one being
    /// promoted: a follower confirms its own view with the leader.
    ///
    /// # Errors
    /// Fails if the member remains a learner or `deadline` passes.
    pub async fn wait_until_voter(&self, id: NodeId, deadline: Duration) -> Result<Index, MembershipError> {
        let mut status = self.shared.status.clone();
        let mut was_member = false;
        let mut backoff = Backoff::new(PROMOTION_POLL_MIN, PROMOTION_POLL_MAX);
        let promoted = async {
            loop {
                let own_view = {
                    let status = status.wait_for(|status| {
                        was_member |= status.membership.node(id).is_some();
                        was_member && promotion(status, id).is_some()
                    });
                    let status = status.await.map_err(|_| MembershipError::Stopped)?;
                    promotion(&status, id)
                };
                let confirmed = match self.on_leader(&Operation::Promotion { id }, async { Ok(own_view) }).await {
                    Ok(confirmed) => confirmed,
                    // The leader runs an older version.
                    Err(Failure::Rejected(RejectReason::NotLeader { leader: Some(_) })) => own_view,
                    Err(_) if !self.is_running() || self.is_removed() => own_view,
                    Err(_) => None,
                };
                match confirmed {
                    Some(Promotion::Voter(index)) => {
                        self.await_change(index).await;
                        return Ok(index);
                    }
                    Some(Promotion::CalledOff(reason)) => {
                        return Err(MembershipError::StillLearner { reason: Some(reason) });
                    }
                    Some(Promotion::Learner) => return Err(MembershipError::StillLearner { reason: None }),
                    Some(Promotion::NotMember) => return Err(MembershipError::NotMember),
                    None => sleep(backoff.next_wait()).await,
                }
            }
        };
        timeout(deadline, promoted).await.unwrap_or(Err(MembershipError::TimedOut))
    }

    /// Starts serving the admin calls that other members forward to this node.
    pub(crate) fn answer_forwarded(&self) {
        // The node owns the handler, so a strong reference would keep it running.
        let node = self.downgrade();
        let handler = move |request: Bytes| -> Answering {
            let node = node.upgrade();
            Box::pin(async move {
                let failed = |failure| Answer::<()>(Err(failure)).encode();
                let Some(node) = node else { return failed(Failure::Rejected(RejectReason::Stopped)) };
                // An empty answer tells a newer version that the operation is unsupported.
                let Ok(operation) = Operation::decode(&request) else { return Bytes::new() };
                timeout(ANSWER_TIMEOUT, node.perform(operation)).await.unwrap_or_else(|_| failed(Failure::Unknown))
            })
        };
        self.shared.state.member_requests.set_handler(Recipient::Node, Arc::new(handler), self.runtime().clone());
    }

    /// Performs a forwarded operation, without forwarding it again.
    async fn perform(&self, operation: Operation) -> Bytes {
        match operation {
            Operation::Join { address, role } => Answer(match address.parse() {
                Ok(address) => self.join_as_leader(&address, role).await,
                Err::<_, AddressError>(error) => Err(Failure::Unreachable(error.to_string())),
            })
            .encode(),
            Operation::Change { change, is_repeat } => Answer(self.change_as_leader(change, is_repeat).await).encode(),
            Operation::Transfer { to, from } => Answer(self.transfer_as_leader(to, from).await).encode(),
            Operation::Promotion { id } => Answer(self.leader_status().map(|status| promotion(&status, id))).encode(),
            Operation::ArchiveRecord { old, new } => Answer(self.set_archive_record(old, new).await).encode(),
        }
    }
}

/// A promotion's result. New variants go last, because their position is their wire tag.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Promotion {
    Voter(Index),
    CalledOff(CallOff),
    Learner,
    NotMember,
}

/// Returns the promotion result for `id`, once a committed membership shows it.
fn promotion(status: &Status, id: NodeId) -> Option<Promotion> {
    if status.membership_index > status.commit_index || status.membership.is_joint() {
        return None;
    }
    let Some(node) = status.membership.node(id) else { return Some(Promotion::NotMember) };
    match node.role {
        MemberRole::Voter | MemberRole::Retiring | MemberRole::Demoting => {
            Some(Promotion::Voter(status.membership_index))
        }
        MemberRole::Learner => {
            let aborted = status.called_off.iter().rev().find(|change| change.nodes.contains(&id));
            Some(aborted.map_or(Promotion::Learner, |change| Promotion::CalledOff(change.reason)))
        }
        MemberRole::Promotable => None,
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
    /// Tracks members that have moved and, while this node is the leader, sends the membership to unresponsive members.
    /// Their own membership may be empty, or so stale that they refuse the leader. It also replaces wiped members.
    pub(super) async fn look_after_members(mut self, mut moved: MovedMembers) {
        let mut silent: BTreeMap<NodeId, Silence> = BTreeMap::new();
        let mut invitations: JoinSet<()> = JoinSet::new();
        let mut replacement: JoinSet<()> = JoinSet::new();
        while self.wait(SILENCE_MIN / 2).await {
            while invitations.try_join_next().is_some() {}
            let status = self.status.borrow().clone();
            moved.follow(&self, &status);
            silent.retain(|id, _| status.peers.iter().any(|peer| peer.id == *id && !peer.is_active));
            for peer in status.peers.iter().filter(|peer| !peer.is_active) {
                let new = || Silence { since: Instant::now(), invitations: Reminder::after(SILENCE_MIN) };
                if silent.entry(peer.id).or_insert_with(new).invitations.is_due()
                    && invitations.len() < status.peers.len()
                {
                    invitations.spawn(self.clone().invite_member(status.clone(), peer.id));
                }
            }
            while replacement.try_join_next().is_some() {}
            let silent_for = |id| silent.get(&id).map_or(Duration::ZERO, |silence| silence.since.elapsed());
            if replacement.is_empty()
                && let Some(successor) = self.state.take_due_successor(&status, silent_for)
            {
                replacement.spawn(self.clone().replace_with(successor).in_current_span());
            }
        }
    }

    async fn invite_member(self, status: Arc<Status>, id: NodeId) {
        let Some(node) = status.membership.node(id).filter(|_| is_recorded(&status, id)) else { return };
        let invite = invite(&self.state, &status, Some((id, node.incarnation)));
        let addresses = self.state.moves.addresses(id, Introduction::parse_addresses(&node.addresses));
        for address in self.state.dial_order(addresses) {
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

/// An unresponsive member.
struct Silence {
    since: Instant,
    invitations: Reminder,
}
