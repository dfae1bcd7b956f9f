//! Inputs, completions and effects of a replica.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use coracle_core::{
    EntryBatches, Event, Fatal, Index, InstallSnapshot, LogRead, MembershipChange, Message, NodeId, Persist,
    RejectReason, SnapshotMeta, Term, Time, WriteSeq,
};
pub use coracle_storage::Consistency;
use coracle_storage::{Applied, Health};

use crate::NoSpace;

/// Identifies a client request. The driver assigns it, and each request receives exactly one [`Effect::Reply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Event that the driver passes to the replica.
///
/// Rare, large variants are boxed, here and in the related types, because these values are moved very often.
#[derive(Debug)]
pub enum Input {
    /// Message from a peer.
    Message(Message),
    /// A client command. A follower forwards it to the leader.
    Propose {
        /// Request ID.
        request: RequestId,
        /// The command.
        command: Bytes,
    },
    /// A client query.
    Query {
        /// Request ID.
        request: RequestId,
        /// The query.
        query: Bytes,
        /// Required consistency level.
        consistency: Consistency,
    },
    /// Like a query, but the state machine is not asked. The reply has no data, and its index tells how far the state
    /// has applied.
    Barrier {
        /// Request ID.
        request: RequestId,
        /// Required consistency level.
        consistency: Consistency,
    },
    /// Cancel a request that the client is no longer waiting for. No reply is sent.
    Cancel {
        /// Request ID.
        request: RequestId,
    },
    /// Change the group's membership. A follower rejects the request with a leader hint. The reply is sent once the
    /// intent is committed; the leader then carries out the change and reports progress through events.
    ChangeMembership {
        /// Request ID.
        request: RequestId,
        /// The requested change.
        change: MembershipChange,
    },
    /// Avoid leadership for this long, handing it over if this node is the leader.
    Weaken {
        /// Duration for which to avoid leadership. Zero cancels it.
        duration: Duration,
    },
    /// Take a snapshot now, and compact the log up to the durable state. The reply carries the last index that the
    /// snapshot covers.
    TakeSnapshot {
        /// Request ID.
        request: RequestId,
    },
    /// Transfer leadership. Commands wait until the transfer finishes.
    Transfer {
        /// Transfer target. `None` selects the most up-to-date voter.
        to: Option<NodeId>,
    },
    /// An effect has completed.
    Done(Completion),
    /// A peer is unreachable.
    Unreachable {
        /// The unreachable peer.
        peer: NodeId,
    },
    /// Time has passed. Pass this last in a batch of inputs, so that messages that already arrived are handled before
    /// timers fire.
    Time,
}

impl Input {
    /// Returns the ID if this input is a request, which receives an [`Effect::Reply`].
    #[inline]
    pub fn request(&self) -> Option<RequestId> {
        match *self {
            Input::Propose { request, .. }
            | Input::Query { request, .. }
            | Input::Barrier { request, .. }
            | Input::ChangeMembership { request, .. }
            | Input::TakeSnapshot { request } => Some(request),
            _ => None,
        }
    }
}

/// Result of an effect.
#[derive(Debug)]
pub enum Completion {
    /// [`Effect::Write`] is durable.
    Written {
        /// Write sequence number.
        ticket: WriteSeq,
    },
    /// The write in flight ran out of space. It is retried until it succeeds, and then completes with
    /// [`Completion::Written`]. This may be reported any number of times.
    NoSpace(NoSpace),
    /// [`Effect::ReadLog`] has completed.
    LogRead {
        /// Read request number.
        request: u64,
        /// Entries, or the reason why there are none.
        result: LogRead,
    },
    /// [`Effect::ScrubLog`] has completed.
    LogScrubbed(LogRead),
    /// [`StateEffect::Apply`] has completed.
    Applied {
        /// The state machine's progress.
        applied: Applied,
        /// One reply for each command, in order.
        replies: Vec<Bytes>,
    },
    /// [`StateEffect::Query`] or [`StateEffect::Barrier`] has completed.
    Answered {
        /// Request ID.
        request: RequestId,
        /// The answer.
        answer: Bytes,
    },
    /// [`StateEffect::Check`] has found no damage. After [`Health::MayDiscard`], the state waits for a reset.
    Checked(Health),
    /// [`StateEffect::Reset`] has completed.
    Reset(Box<ResetOutcome>),
    /// [`StateEffect::Flush`] has completed.
    Flushed {
        /// The state machine's progress.
        applied: Applied,
    },
    /// [`StateEffect::TakeSnapshot`] has stored a snapshot.
    SnapshotTaken {
        /// Snapshot metadata.
        meta: Box<SnapshotMeta>,
    },
    /// [`StateEffect::TakeSnapshot`] was aborted for lack of space, or because the state was replaced.
    SnapshotNotTaken {
        /// Human-readable reason.
        what: String,
    },
    /// The state machine has [refused](coracle_storage::StorageError::SnapshotRefused) a [`StateEffect::TakeSnapshot`].
    SnapshotRefused {
        /// Human-readable reason.
        why: String,
    },
    /// [`Effect::ReadSnapshot`] has completed.
    SnapshotRead {
        /// Peer that the snapshot is for.
        peer: NodeId,
        /// Snapshot content ID.
        content: u64,
        /// Offset of the data in the snapshot.
        offset: u64,
        /// The data; `None` if the snapshot no longer exists.
        data: Option<Bytes>,
    },
    /// [`Effect::ScrubSnapshot`] has found no damage.
    SnapshotScrubbed {
        /// Number of bytes that were read; 0 if the snapshot no longer exists.
        len: usize,
    },
    /// [`Effect::PruneSnapshots`] has completed.
    SnapshotsPruned,
    /// [`Effect::ReadSnapshot`] or [`Effect::ScrubSnapshot`] found that the snapshot is damaged, and discarded it.
    SnapshotDamaged {
        /// Snapshot content ID.
        content: u64,
        /// Human-readable description of the damage and its location.
        what: String,
    },
    /// [`Effect::StoreSnapshot`] has completed.
    SnapshotStored {
        /// Sender of the snapshot.
        from: NodeId,
        /// Term of the message.
        term: Term,
        /// Snapshot metadata.
        meta: Box<SnapshotMeta>,
        /// Number of bytes stored so far.
        offset: u64,
        /// Whether the snapshot is complete, verified and durable.
        whole: bool,
    },
    /// [`Effect::StoreSnapshot`] dropped the chunk for lack of space.
    SnapshotNotStored {
        /// Human-readable reason.
        what: String,
    },
    /// [`StateEffect::InstallSnapshot`] has completed.
    SnapshotInstalled {
        /// The state machine's progress.
        applied: Applied,
    },
    /// The state machine has [suspended](coracle_storage::StorageError::Suspended) the replica. Every later
    /// [`StateEffect`] but a barrier completes like this too.
    Suspended {
        /// The cause, and how to fix it.
        reason: String,
    },
    /// An effect failed permanently. The replica stops.
    Failed {
        /// Human-readable description of the failure.
        what: String,
        /// Whether the log failed.
        is_log: bool,
        /// Whether data is damaged or lost. Otherwise the storage itself failed.
        is_damage: bool,
    },
}

/// Work for the driver.
///
/// Each effect that lists completions must be answered with exactly one of them. Effects for the same worker must be
/// carried out in order.
#[derive(Debug)]
pub enum Effect {
    /// Send a message. Delivery need not be reliable.
    Send(Message),
    /// Write to the log on the log worker. Completes with [`Completion::Written`].
    Write(Persist),
    /// Read from the log. Completes with [`Completion::LogRead`]. May run while a write is in flight.
    ReadLog {
        /// Read request number.
        request: u64,
        /// First index.
        from: Index,
        /// Last index.
        to: Index,
        /// Maximum number of bytes to return.
        bytes_max: usize,
    },
    /// Read from the log, bypassing caches, to find damage. Completes with [`Completion::LogScrubbed`]. May run while a
    /// write is in flight.
    ScrubLog {
        /// First index.
        from: Index,
        /// Last index.
        to: Index,
        /// Maximum number of bytes to read.
        bytes_max: usize,
    },
    /// Work for the state machine worker.
    State(StateEffect),
    /// Read from a stored snapshot. Completes with [`Completion::SnapshotRead`] or [`Completion::SnapshotDamaged`].
    ReadSnapshot {
        /// Peer that the snapshot is for.
        peer: NodeId,
        /// Snapshot content ID.
        content: u64,
        /// Offset of the first byte.
        offset: u64,
        /// Maximum number of bytes to return.
        len: usize,
    },
    /// Read from a stored snapshot, bypassing caches, to find damage. Completes with [`Completion::SnapshotScrubbed`]
    /// or [`Completion::SnapshotDamaged`].
    ScrubSnapshot {
        /// Snapshot content ID.
        content: u64,
        /// Offset of the first byte.
        offset: u64,
        /// Maximum number of bytes to read.
        len: usize,
    },
    /// Delete the stored snapshots on the snapshot worker, unless a newer one has arrived. Completes with
    /// [`Completion::SnapshotsPruned`].
    PruneSnapshots {
        /// Content ID of the newest snapshot that the replica knows.
        content: u64,
    },
    /// Store a snapshot chunk. Chunks are stored in arrival order. Completes with [`Completion::SnapshotStored`] or
    /// [`Completion::SnapshotNotStored`].
    StoreSnapshot {
        /// Sender of the snapshot.
        from: NodeId,
        /// Term of the message.
        term: Term,
        /// The chunk.
        piece: Box<InstallSnapshot>,
    },
    /// Reply to a client.
    Reply {
        /// Request ID.
        request: RequestId,
        /// Result of the request.
        result: Result<Reply, RequestError>,
    },
    /// Publish an event to subscribers.
    Event(Event),
    /// The replica has stopped permanently. Only replies to later requests and `Wake` follow.
    Fatal {
        /// Reason, if the core stopped the replica.
        reason: Option<Fatal>,
        /// Human-readable description.
        what: String,
    },
    /// There is nothing to do until the next input, or until `at`.
    Wake {
        /// Deadline for the next [`Input::Time`].
        at: Option<Time>,
    },
}

/// Work for the state machine worker, carried out in order.
#[derive(Debug)]
pub enum StateEffect {
    /// Apply entries. Completes with [`Completion::Applied`].
    Apply {
        /// The entries.
        entries: EntryBatches,
    },
    /// Answer a query. Completes with [`Completion::Answered`].
    Query {
        /// Request ID.
        request: RequestId,
        /// The query.
        query: Bytes,
    },
    /// Do nothing, after all earlier work. Completes with an empty [`Completion::Answered`].
    Barrier {
        /// Request ID.
        request: RequestId,
    },
    /// Poll the state machine for damage, and let it do its housekeeping. Completes with [`Completion::Checked`].
    Check,
    /// Replace a state that is damaged or was given up. Completes with [`Completion::Reset`]. This may block on the
    /// disk, even if the state machine never does otherwise.
    Reset(Reset),
    /// Make the state durable. Completes with [`Completion::Flushed`].
    Flush,
    /// Take a snapshot of the current state. Later work may run while the snapshot is being written. Completes with
    /// [`Completion::SnapshotTaken`], [`Completion::SnapshotNotTaken`] or [`Completion::SnapshotRefused`].
    TakeSnapshot {
        /// Index, term and membership of the last entry that was submitted before this effect. The worker fills in the
        /// remaining fields.
        meta: Box<SnapshotMeta>,
    },
    /// Replace the state with a stored snapshot. Completes with [`Completion::SnapshotInstalled`].
    InstallSnapshot {
        /// Snapshot metadata.
        meta: Box<SnapshotMeta>,
    },
}

/// The sources from which a new state can be restored.
#[derive(Debug)]
pub struct Reset {
    /// Applied indexes from which the local log can continue.
    pub continuable: RangeInclusive<Index>,
    /// Whether another voter exists, which could send a snapshot.
    pub has_peers: bool,
}

/// Result of a [`StateEffect::Reset`].
#[derive(Debug)]
pub enum ResetOutcome {
    /// A background job still uses the old state.
    Busy,
    /// The state was replaced.
    Done {
        /// The new state's progress.
        applied: Applied,
        /// The snapshot that the new state was restored from, or `None` if it is empty.
        snapshot: Option<SnapshotMeta>,
        /// The index that the old state had reached.
        required: Index,
    },
    /// The old state was left in place, for this reason.
    Refused(String),
}

/// Result of a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The state machine's reply.
    pub data: Bytes,
    /// Index of the committed command. For a query, a lower bound on the index that the state machine had applied.
    pub index: Index,
}

/// Reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request was rejected and had no effect.
    #[error("request rejected: {0}")]
    Rejected(RejectReason),
    /// The command is too large to be sent to peers, and had no effect.
    #[error("command too large: {got} bytes, maximum {max} (command_bytes_max)")]
    TooLarge {
        /// Maximum size in bytes.
        max: usize,
        /// Size of the command in bytes.
        got: usize,
    },
    /// The command may or may not take effect.
    #[error("outcome unknown: the request may or may not have taken effect")]
    Unknown,
    /// The application's state machine returned this error for the query, which had no effect.
    #[error("{0}")]
    Query(String),
    /// The command could grow the state, and no quorum has free disk space beyond its reserve. It had no effect.
    #[error("low disk space: too many nodes have only their disk reserve left")]
    LowSpace,
    /// The node's state machine does not accept these bytes as a command. They were not proposed.
    #[error("invalid command: {0}")]
    InvalidCommand(String),
    /// The state machine refused a snapshot, because compacting the log behind it would lose data.
    #[error("snapshot refused: {0}")]
    SnapshotRefused(String),
    /// The replica is suspended for this reason, and the request had no effect. Use another node.
    #[error("this replica is suspended: {0}")]
    Suspended(String),
}

impl RequestError {
    /// Returns whether the request had no effect and failed for a transient reason, such as an election or a full
    /// queue. Sending it again, after a short delay, may succeed and cannot apply a command twice.
    ///
    /// [`Unknown`](RequestError::Unknown) is not retryable, because the command may already have been applied. Retry it
    /// only if the command is idempotent or belongs to a session.
    ///
    /// Errors that need an operator or a different request are not retryable either: a stopped node, a full disk, an
    /// oversized command or an invalid membership change.
    pub fn is_retryable(&self) -> bool {
        use RejectReason::{Busy, ChangeInProgress, NoQuorum, NotLeader};
        matches!(self, RequestError::Rejected(NotLeader { .. } | Busy | NoQuorum | ChangeInProgress))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_and_effects_stay_small() {
        let sizes = [size_of::<Input>(), size_of::<Effect>(), size_of::<StateEffect>()];
        let expected = [72, 104, 48];
        assert!(sizes.iter().zip(expected).all(|(size, max)| *size <= max), "{sizes:?}, expected at most {expected:?}");
    }

    #[test]
    fn only_transient_rejections_are_retryable() {
        let rejected = |reason| RequestError::Rejected(reason).is_retryable();
        assert!(rejected(RejectReason::NotLeader { leader: None }) && rejected(RejectReason::NoQuorum));
        assert!(rejected(RejectReason::Busy) && rejected(RejectReason::ChangeInProgress));
        assert!(!rejected(RejectReason::Stopped) && !rejected(RejectReason::NoSpace));
        assert!(!rejected(RejectReason::Membership { why: "at least one voter must remain" }));
        let others = [RequestError::Unknown, RequestError::LowSpace, RequestError::TooLarge { max: 1, got: 2 }];
        assert!(!others.iter().any(RequestError::is_retryable));
    }

    #[test]
    fn rejection_names_the_leader() {
        let text = |leader| RequestError::Rejected(RejectReason::NotLeader { leader }).to_string();
        assert_eq!(text(None), "request rejected: no leader is available; retry later");
        let named = "request rejected: this node is not the leader; the leader is node 000000000000002a";
        assert_eq!(text(Some(NodeId(42))), named);
    }
}
