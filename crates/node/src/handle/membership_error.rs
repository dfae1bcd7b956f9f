//! The error of every call that changes the membership or waits for a change.

use coracle_core::{CallOff, NodeId, RejectReason};
use coracle_replica::JoinRefusal;
use coracle_transport::AddressError;

use crate::handle::{Group, forward::describe_not_leader};

/// Error from adding or removing members, or from waiting for such a change.
///
/// After [`Unknown`](Self::Unknown), [`TimedOut`](Self::TimedOut) and [`Stopped`](Self::Stopped), the change may still
/// complete, so keep a leaving member running. Every other variant is a definite answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// The request could not be forwarded to a leader.
    #[error("{}", describe_not_leader(*leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
        /// The leader's client address, if known.
        client_address: Option<String>,
    },
    /// The node to add is unreachable or not ready.
    #[error("no response from the node at {address}: {reason}")]
    Unreachable {
        /// The node's address.
        address: String,
        /// The reason.
        reason: String,
    },
    /// The node to add, or the cluster, refused the join.
    #[error("cannot add the node at {address}: {refusal}")]
    Refused {
        /// The node's address.
        address: String,
        /// The reason.
        refusal: JoinRefusal,
    },
    /// Another membership change is still in progress. Retry later.
    #[error("another membership change is in progress: try again later")]
    ChangeInProgress,
    /// The leader rejected the change, and the membership is unchanged.
    #[error("cannot change the membership: {0}")]
    Rejected(RejectReason),
    /// The text passed to [`Group::join_at`] is not an address.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The member remains a learner: it joined as one, or its promotion was aborted.
    #[error("the node remains a learner: {}", explain(*reason, "it joined as one, or did not catch up in time"))]
    StillLearner {
        /// The reason for the abort, which only the leader that aborted the change knows.
        reason: Option<CallOff>,
    },
    /// The node stays a member: its removal was aborted, or never requested.
    #[error("the node stays a member: {}", explain(*reason, "no removal is in progress"))]
    StillMember {
        /// The reason for the abort, which only the leader that aborted the change knows.
        reason: Option<CallOff>,
    },
    /// The node that was to be promoted is no longer a member.
    #[error("the node is no longer a member")]
    NotMember,
    /// The change may or may not have taken effect. Check the member list.
    #[error("the outcome of the membership change is unknown")]
    Unknown,
    /// The wait ended before the change did.
    #[error("timed out waiting for the membership change")]
    TimedOut,
    /// This node stopped during the wait.
    #[error("this node has stopped")]
    Stopped,
}

fn explain(reason: Option<CallOff>, otherwise: &str) -> String {
    reason.map_or_else(|| otherwise.to_owned(), |reason| reason.to_string())
}

impl Group {
    /// Returns the error for a change that had no effect.
    pub(crate) fn rejected_change(&self, reason: RejectReason) -> MembershipError {
        match reason {
            RejectReason::NotLeader { leader } => {
                MembershipError::NotLeader { leader, client_address: leader.and_then(|_| self.leader_client_address()) }
            }
            RejectReason::ChangeInProgress => MembershipError::ChangeInProgress,
            reason => MembershipError::Rejected(reason),
        }
    }
}
