//! Events that a node publishes to its subscribers.

use coracle_core::{Event, Index, NodeId};

/// Details of an [`Observation::Warning`](crate::Observation::Warning), [`Error`](crate::Observation::Error) or
/// [`Event`](crate::Observation::Event).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeEvent {
    /// A Raft protocol event.
    Replica(Event),
    /// The connection to a peer was lost or could not be established.
    Unreachable {
        /// The peer.
        peer: NodeId,
    },
    /// This node had a leader, but has now been without one for several seconds. Only reported by nodes that run in a
    /// server.
    QuorumLost,
    /// This node has a leader again after [`QuorumLost`](NodeEvent::QuorumLost).
    QuorumRestored,
    /// A snapshot was aborted for lack of disk space. The node retries later, and does not report this again until a
    /// snapshot has succeeded.
    SnapshotGivenUp {
        /// Describes the space shortage.
        what: String,
    },
    /// The state machine refused a snapshot, because compacting the log behind it would lose data. The log grows until
    /// the cause is fixed. Not reported again until a snapshot has succeeded.
    SnapshotRefused {
        /// The cause, and how to fix it.
        reason: String,
    },
    /// The state machine has [suspended](crate::Group::suspension) this replica.
    Suspended {
        /// The cause, and how to fix it.
        reason: String,
    },
    /// A replica comparison has found differences that may be harmless, such as the order of a sequence.
    ComparisonInconclusive {
        /// The differences.
        reason: String,
    },
    /// A call to the [external state](crate::ExternalState) failed and is being retried. No further entries are applied
    /// until it succeeds. Reported once per call.
    StateFailing(StateFailure),
    /// The state loaded by [`ExternalState::refresh`](crate::ExternalState::refresh) was discarded. The leader sends a
    /// snapshot instead.
    StateRefused {
        /// The error, or the leader's reason for rejecting the state.
        reason: String,
    },
    /// The node is no longer a member: its removal was committed, or a majority of the voters rejects it. It keeps
    /// running, but takes no part in the cluster. With a key-value store beside a typed state machine, this event waits
    /// until both groups have removed the node.
    Removed,
    /// A peer rejected this node because another process has the same identity. One data directory was copied from the
    /// other, so stop one of the two nodes.
    Copied,
    /// This leader has begun to replace a member that has lost its data with the empty node at its address.
    ReplacingMember {
        /// The member, which leaves once its successor has caught up.
        member: NodeId,
        /// The new node.
        successor: NodeId,
    },
}

/// A failed [`ExternalState`](crate::ExternalState) call that is being retried.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateFailure {
    /// The method name.
    pub operation: &'static str,
    /// The last log index that the call covers.
    pub index: Index,
    /// Number of failed attempts.
    pub attempts: u32,
    /// The error from the latest attempt.
    pub error: String,
}
