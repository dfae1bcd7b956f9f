//! Administration: membership changes, leadership transfer and snapshots.

use std::time::Duration;

use coracle_core::{Event, Index, MemberRole, MembershipChange, NodeId, RejectReason, Status};
use coracle_replica::{Input, RequestError};

use crate::{
    handle::membership_error::MembershipError,
    handle::{
        Group,
        forward::{Attempts, Failure, Operation, describe_not_leader, no_leader},
    },
    inbox::Item,
    observe::{event::NodeEvent, observation::Observation, observers::Detail, status::member_role_name},
};

/// Error from a leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// The request could not be forwarded: there is no leader.
    #[error("{}", describe_not_leader(*leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// There is no other voter, or none responds.
    #[error("no eligible voter to transfer leadership to")]
    Nobody,
    /// The target did not take over in time. Either the leader is unchanged, or another node was elected.
    #[error("leadership transfer timed out")]
    TimedOut,
    /// The target is not a member.
    #[error("node {node} is not a member of the cluster")]
    NotMember {
        /// The target.
        node: NodeId,
    },
    /// The target is not a voter.
    #[error("node {node} is a {role}; only voters can become leader")]
    NotVoter {
        /// The target.
        node: NodeId,
        /// Its role, as in [`MemberStatus`](crate::MemberStatus).
        role: String,
    },
    /// This node has stopped.
    #[error("this node has stopped")]
    Stopped,
}

impl Group {
    /// Changes the group's membership and waits for the change to commit. New voters are promoted once they have caught
    /// up; see [`Group::wait_until_voter`].
    ///
    /// Works on any member, which forwards the request to the leader. The call retries across elections for ten
    /// election timeouts, and at least 10 s. It also waits a few seconds for another change to finish.
    ///
    /// # Errors
    /// Returns [`MembershipError::Unknown`] if the change may have taken effect. It had none if there is no leader,
    /// another change is still in progress, or the new membership is invalid.
    pub async fn change_membership(&self, change: MembershipChange) -> Result<Index, MembershipError> {
        let mut attempts = Attempts::new(self);
        let before = self.raft_status();
        let removes_members = change.remove.iter().all(|id| before.membership.node(*id).is_some());
        let is_own_removal = removes_members && change.set.is_empty() && change.remove == [self.id()];
        let index = loop {
            let is_repeat = attempts.may_have_effect && removes_members;
            let operation = Operation::Change { change: change.clone(), is_repeat };
            let failure = match self.on_leader(&operation, self.change_as_leader(change.clone(), is_repeat)).await {
                Ok(index) => break index,
                Err(failure) => failure,
            };
            match attempts.retry(self, failure).await {
                Ok(()) => {}
                // The next leader does not respond to a removed node.
                Err(Failure::Unknown) if is_own_removal && self.is_removed() => {
                    return Ok(self.raft_status().membership_index);
                }
                Err(Failure::Rejected(reason)) if !attempts.may_have_effect => {
                    return Err(self.rejected_change(reason));
                }
                Err(_) => return Err(MembershipError::Unknown),
            }
        };
        self.await_change(index).await;
        Ok(index)
    }

    pub(crate) async fn change_as_leader(
        &self,
        mut change: MembershipChange,
        is_repeat: bool,
    ) -> Result<Index, Failure> {
        if is_repeat {
            // Even an empty change is proposed, because only its commit proves that the earlier one is committed.
            let status = self.leader_status()?;
            change.remove.retain(|id| status.membership.node(*id).is_some());
        }
        if change.remove.contains(&self.id()) {
            self.upload_before_handover().await;
        }
        Ok(self.submit(|request| Input::ChangeMembership { request, change }).await?.index)
    }

    /// Gives a committed membership time to reach this node, so that the caller sees it in the status.
    pub(crate) async fn await_change(&self, index: Index) {
        self.await_status(|status| status.membership_index >= index).await;
    }

    /// Takes a snapshot and compacts the log as far as the snapshot is durable. Returns the last index in the snapshot.
    ///
    /// # Errors
    /// Fails if the node has no state to snapshot, if its state machine refuses, or if it stops.
    pub async fn snapshot(&self) -> Result<Index, RequestError> {
        let reply = self.submit(|request| Input::TakeSnapshot { request }).await?;
        Ok(reply.index)
    }

    /// Like [`Group::snapshot`], but also deletes the log's first entry, which is never a command. Whenever this node
    /// leads, new members then receive a snapshot instead of replaying the log onto their own initial state.
    ///
    /// # Errors
    /// See [`Group::snapshot`].
    pub async fn snapshot_for_new_members(&self) -> Result<Index, RequestError> {
        let index = self.snapshot().await?;
        self.shared.inbox.push([Item::CompactFirstEntry]);
        let mut status = self.shared.status.clone();
        let compacted = status.wait_for(|status| status.base_index > Index::ZERO);
        match tokio::time::timeout(self.election_timeout_max(), compacted).await {
            Ok(Ok(_)) => Ok(index),
            Ok(Err(_)) => Err(RequestError::Rejected(RejectReason::Stopped)),
            Err(_) => Err(RequestError::Rejected(RejectReason::Busy)),
        }
    }

    /// Compacts the log down to a short tail to free disk space. Unlike [`Group::snapshot`], this takes a snapshot only
    /// if the state needs one or the existing snapshot is oversized.
    ///
    /// # Errors
    /// See [`Group::snapshot`].
    pub async fn shrink_log(&self) -> Result<(), RequestError> {
        let outcome = self.submit(|request| {
            self.shared.inbox.push([Item::Reclaim(request)]);
            Input::TakeSnapshot { request }
        });
        outcome.await.map(drop)
    }

    /// Makes the node avoid leadership for `duration`: a leader hands over, and a follower lets others campaign first.
    /// A zero duration cancels this.
    pub fn weaken(&self, duration: Duration) {
        self.shared.inbox.push_input(Input::Weaken { duration });
    }

    /// Transfers leadership to the voter `to`, or to the most up-to-date voter, and returns the new leader. Succeeds
    /// immediately if `to` is already the leader.
    ///
    /// Works on any member, like [`Group::change_membership`], so `node.transfer(Some(node.id()))` makes `node` the
    /// leader.
    ///
    /// # Errors
    /// Fails if there is no leader, if `to` is not a voter, or if no voter takes over.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let mut attempts = Attempts::new(self);
        let mut deposed = None;
        let leader = loop {
            // A retry must not transfer leadership a second time.
            deposed = deposed.or(self.raft_status().leader);
            let attempt = match deposed {
                Some(from) => {
                    self.on_leader(&Operation::Transfer { to, from }, self.transfer_as_leader(to, from)).await
                }
                None => Err(no_leader()),
            };
            let failure = match attempt {
                Ok(leader) => break leader,
                Err(failure) => failure,
            };
            attempts.retry(self, failure).await.map_err(|failure| match failure {
                Failure::Rejected(RejectReason::NotLeader { leader }) => TransferError::NotLeader { leader },
                Failure::Nobody => TransferError::Nobody,
                Failure::NotMember(node) => TransferError::NotMember { node },
                Failure::NotVoter(node, role) => TransferError::NotVoter { node, role },
                _ if !self.is_running() => TransferError::Stopped,
                _ => TransferError::TimedOut,
            })?;
        };
        self.await_status(|status| status.leader == Some(leader)).await;
        Ok(leader)
    }

    pub(crate) async fn transfer_as_leader(&self, to: Option<NodeId>, from: NodeId) -> Result<NodeId, Failure> {
        let own = self.id();
        let status = self.leader_status()?;
        if to.map_or(from != own, |to| to == own) {
            return Ok(own);
        }
        match to.map(|to| (to, status.membership.node(to).map(|node| node.role))) {
            Some((to, None)) => return Err(Failure::NotMember(to)),
            Some((to, Some(role))) if role != MemberRole::Voter => {
                return Err(Failure::NotVoter(to, member_role_name(role).to_owned()));
            }
            None if status.membership.voters().all(|voter| voter == own) => return Err(Failure::Nobody),
            _ => {}
        }
        // A new leader rejects targets that have not responded to it yet.
        let has_target = |status: &Status| {
            let mut ready = status.peers.iter().filter(|peer| peer.is_active && peer.match_index > Index::ZERO);
            ready.any(|peer| to.map_or(status.membership.is_voter(peer.id), |to| to == peer.id))
        };
        self.await_status(|status| status.leader != Some(own) || has_target(status)).await;
        self.upload_before_handover().await;
        let mut observer = self.observe(Detail::Changes);
        self.leader_status()?;
        self.shared.inbox.push_input(Input::Transfer { to });
        while let Some(observation) = observer.next().await {
            match (&observation, observation.event()) {
                (&Observation::LeaderChanged { leader: Some(leader), .. }, _) => {
                    let is_wanted = to.map_or(leader != own, |to| to == leader);
                    return if is_wanted { Ok(leader) } else { Err(Failure::OtherLeader) };
                }
                (_, Some(NodeEvent::Replica(Event::TransferAborted { to }))) => {
                    return Err(if to.is_some() { Failure::NotTakenOver } else { Failure::Nobody });
                }
                _ => {}
            }
        }
        Err(Failure::Unknown)
    }
}

/// Like [`Group::snapshot_for_new_members`], but deletes no other entry unless the log is over its limits.
///
/// # Errors
/// See [`Group::snapshot`].
pub async fn snapshot_keeping_log(node: &Group) -> Result<Index, RequestError> {
    node.shared.inbox.push([Item::KeepLog]);
    node.snapshot_for_new_members().await
}
