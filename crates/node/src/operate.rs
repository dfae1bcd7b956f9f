//! Operators' calls: members, leadership and snapshots.

use std::time::Duration;

use coracle_core::{Event, Index, MembershipChange, NodeId};
use coracle_replica::{Input, RequestError};
use tokio::sync::broadcast::error::RecvError;

use crate::{MemberStatus, Node, NodeEvent, inbox::Item};

/// Longest wait for the next leader. A transfer gives each voter that it asks the maximum election timeout.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(30);

/// Reasons why a leadership transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// There is no other voter, or the target is not a voter or does not answer.
    #[error("no such voter could take over the leadership")]
    Nobody,
    /// The target did not take over in time. This node remains the leader, or another node is elected.
    #[error("the target did not take over the leadership in time")]
    TimedOut,
}

impl Node {
    /// Changes the members of the group. Only the leader can do this. Returns once the change is committed.
    /// The leader promotes new voters as soon as they have caught up, which [`NodeEvent`]s and [`Node::members`] show.
    ///
    /// # Errors
    /// Returns `Rejected` if the change surely has no effect: this node is not the leader, another change is in progress, or the new membership would be invalid. Returns `Unknown` if it may have an effect.
    pub async fn change_membership(&self, change: MembershipChange) -> Result<Index, RequestError> {
        let reply = self.submit(|request| Input::ChangeMembership { request, change }).await?;
        Ok(reply.index)
    }

    /// Removes a member. Only the leader can do this. A leader that removes itself transfers its leadership.
    ///
    /// # Errors
    /// Returns the errors of [`Node::change_membership`].
    pub async fn leave(&self, id: NodeId) -> Result<Index, RequestError> {
        self.change_membership(MembershipChange { set: Vec::new(), remove: vec![id] }).await
    }

    /// Returns all members of the cluster, as this node sees them.
    pub fn members(&self) -> Vec<MemberStatus> {
        self.status().members
    }

    /// Takes a snapshot, and compacts the log as far as the snapshot is durable. Returns the last index that the snapshot covers.
    ///
    /// # Errors
    /// Returns an error if the node has no state to take a snapshot of, or stops.
    pub async fn snapshot(&self) -> Result<Index, RequestError> {
        let reply = self.submit(|request| Input::TakeSnapshot { request }).await?;
        Ok(reply.index)
    }

    /// Compacts the log down to a short tail, to return its disk space. Unlike [`Node::snapshot`], this takes a snapshot only if the state needs one, or an old one is oversized.
    ///
    /// # Errors
    /// Returns the errors of [`Node::snapshot`].
    pub async fn shrink_log(&self) -> Result<(), RequestError> {
        let request = self.next_request();
        self.shared.inbox.push([Item::Reclaim(request)]);
        self.submit_as(request, Input::TakeSnapshot { request }).await.map(drop)
    }

    /// Makes the node avoid leadership for `duration`: a leader transfers it, and a follower campaigns only after others. Zero ends this.
    pub fn weaken(&self, duration: Duration) {
        self.shared.inbox.push_input(Input::Weaken { duration });
    }

    /// Transfers the leadership to the voter `to`, or to the one with the most complete log, and waits until another node is the leader.
    ///
    /// # Errors
    /// Returns an error if this node is not the leader, or no voter takes over.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let (own, mut events) = (self.id(), self.events());
        let status = self.shared.status.borrow().clone();
        if status.leader != Some(own) {
            return Err(TransferError::NotLeader { leader: status.leader });
        }
        if status.membership.voters().all(|voter| voter == own) || to == Some(own) {
            return Err(TransferError::Nobody);
        }
        self.shared.inbox.push_input(Input::Transfer { to });
        let taken_over = async {
            loop {
                match events.recv().await {
                    Ok(NodeEvent::Replica(Event::TransferAborted { to: None })) => return Err(TransferError::Nobody),
                    Ok(NodeEvent::Replica(Event::TransferAborted { .. })) => return Err(TransferError::TimedOut),
                    Ok(NodeEvent::Replica(Event::Role { leader: Some(leader), .. })) if leader != own => {
                        return Ok(leader);
                    }
                    Ok(NodeEvent::Stopped(_)) | Err(RecvError::Closed) => return Err(TransferError::TimedOut),
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                }
            }
        };
        tokio::time::timeout(TRANSFER_DEADLINE, taken_over).await.unwrap_or(Err(TransferError::TimedOut))
    }
}
