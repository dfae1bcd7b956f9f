//! Administration: membership changes, leadership transfer and snapshots.

use std::time::Duration;

use coracle_core::{Event, Index, MembershipChange, NodeId};
use coracle_replica::{Input, RequestError};
use tokio::sync::broadcast::error::RecvError;

use crate::{handle::Node, inbox::Item, observe::event::NodeEvent};

/// Longest wait for the next leader. A transfer gives each voter that it asks the maximum election timeout.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(30);

/// Error from a leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// There is no other voter, or the target is not a voter or does not respond.
    #[error("no eligible voter to transfer leadership to")]
    Nobody,
    /// The target did not take over in time. Either this node is still the leader, or another node was elected.
    #[error("leadership transfer timed out")]
    TimedOut,
}

impl Node {
    /// Changes the group's membership and waits for the change to commit. Must be called on the leader. New voters are
    /// promoted once they have caught up, which you can follow with [`Node::observe`] or [`Node::status`].
    ///
    /// # Errors
    /// Returns `Rejected` if the change definitely had no effect: this node is not the leader, another change is in
    /// progress, or the new membership is invalid. Returns `Unknown` if it may have taken effect.
    pub async fn change_membership(&self, change: MembershipChange) -> Result<Index, RequestError> {
        let reply = self.submit(|request| Input::ChangeMembership { request, change }).await?;
        Ok(reply.index)
    }

    /// Removes a member. Must be called on the leader. A leader that removes itself transfers leadership.
    ///
    /// # Errors
    /// See [`Node::change_membership`].
    pub async fn leave(&self, id: NodeId) -> Result<Index, RequestError> {
        self.change_membership(MembershipChange { set: Vec::new(), remove: vec![id] }).await
    }

    /// Takes a snapshot and compacts the log as far as the snapshot is durable. Returns the last index in the snapshot.
    ///
    /// # Errors
    /// Fails if the node has no state to snapshot, or if it stops.
    pub async fn snapshot(&self) -> Result<Index, RequestError> {
        let reply = self.submit(|request| Input::TakeSnapshot { request }).await?;
        Ok(reply.index)
    }

    /// Compacts the log down to a short tail to free disk space. Unlike [`Node::snapshot`], this takes a snapshot only
    /// if the state needs one or the existing snapshot is oversized.
    ///
    /// # Errors
    /// See [`Node::snapshot`].
    pub async fn shrink_log(&self) -> Result<(), RequestError> {
        let request = self.next_request();
        self.shared.inbox.push([Item::Reclaim(request)]);
        self.submit_as(request, Input::TakeSnapshot { request }).await.map(drop)
    }

    /// Makes the node avoid leadership for `duration`: a leader hands over, and a follower lets others campaign first.
    /// A zero duration cancels this.
    pub fn weaken(&self, duration: Duration) {
        self.shared.inbox.push_input(Input::Weaken { duration });
    }

    /// Transfers leadership to the voter `to`, or to the most up-to-date voter, and returns the new leader.
    ///
    /// # Errors
    /// Fails if this node is not the leader, or if no voter takes over.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let (own, mut events) = (self.id(), self.shared.events.subscribe());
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
