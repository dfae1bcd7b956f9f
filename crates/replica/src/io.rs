//! Inputs, completions and effects of a replica.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{
    EntryBatches, Event, Fatal, Index, InstallSnapshot, LogRead, MembershipChange, Message, NodeId, Persist,
    RejectReason, SnapshotMeta, Term, Time, WriteSeq,
};
use coracle_storage::Applied;

use crate::NoSpace;

/// Driver's name for a client request. Exactly one [`Effect::Reply`] answers each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Freshness that a query asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The query sees every write that was acknowledged before the query arrived.
    Linearizable,
    /// Like `Linearizable`, but a leader with a valid lease answers without a round of messages.
    /// This holds only while clocks drift apart by no more than the configured bound and no machine is suspended.
    Lease,
    /// The query sees every write that was acknowledged longer ago than `max_age`. A replica that cannot prove this asks the leader.
    Bounded {
        /// Maximum age of the state that the query sees.
        max_age: Duration,
    },
    /// The query sees the state that this replica has applied, however old it is.
    Stale,
}

/// Event that the driver passes to the replica.
///
/// Rare large variants are boxed, here and in the other types of this module, because inputs are moved in large numbers.
#[derive(Debug)]
pub enum Input {
    /// Message from a peer.
    Message(Message),
    /// Command of a client. A follower forwards it to the leader.
    Propose {
        /// Name of the request.
        request: RequestId,
        /// The command.
        command: Bytes,
    },
    /// Query of a client.
    Query {
        /// Name of the request.
        request: RequestId,
        /// The query.
        query: Bytes,
        /// Required freshness.
        consistency: Consistency,
    },
    /// The client no longer waits for this request, and gets no reply.
    Cancel {
        /// Name of the request.
        request: RequestId,
    },
    /// Change the members of the group. A follower rejects the request and names the leader.
    /// The reply is sent when the intent is committed. The leader then carries out the change and reports it by events.
    ChangeMembership {
        /// Name of the request.
        request: RequestId,
        /// The requested change.
        change: MembershipChange,
    },
    /// Avoid leadership for this duration, and hand over if this node leads.
    Weaken {
        /// Duration; zero ends the preference.
        duration: Duration,
    },
    /// Take a snapshot now, and compact the log below its durable part. The reply has the last index that the snapshot covers.
    TakeSnapshot {
        /// Name of the request.
        request: RequestId,
    },
    /// Transfer leadership. Commands wait until the transfer ends.
    Transfer {
        /// Next leader; `None` selects the most up-to-date voter.
        to: Option<NodeId>,
    },
    /// An effect was carried out.
    Done(Completion),
    /// A peer is unreachable.
    Unreachable {
        /// The unreachable peer.
        peer: NodeId,
    },
    /// Time has passed. Pass this last in a batch of inputs, so that messages that already arrived are handled before timers fire.
    Time,
}

/// Result of an effect.
#[derive(Debug)]
pub enum Completion {
    /// [`Effect::Write`] is durable.
    Written {
        /// Ticket of the write.
        ticket: WriteSeq,
    },
    /// There is no space for the write in flight. The write is retried until there is, and then completes with [`Completion::Written`]. This may be reported any number of times.
    NoSpace(NoSpace),
    /// [`Effect::ReadLog`] has ended.
    LogRead {
        /// Number of the read.
        request: u64,
        /// Entries, or the reason why there are none.
        result: LogRead,
    },
    /// [`StateEffect::Apply`] has ended.
    Applied {
        /// Progress of the state machine.
        applied: Applied,
        /// One reply for each command, in order.
        replies: Vec<Bytes>,
    },
    /// [`StateEffect::Query`] has ended.
    Answered {
        /// Name of the request.
        request: RequestId,
        /// The answer.
        answer: Bytes,
    },
    /// [`StateEffect::Flush`] has ended.
    Flushed {
        /// Progress of the state machine.
        applied: Applied,
    },
    /// [`StateEffect::TakeSnapshot`] has stored a snapshot.
    SnapshotTaken {
        /// Metadata of the snapshot.
        meta: Box<SnapshotMeta>,
    },
    /// [`StateEffect::TakeSnapshot`] was aborted for lack of space.
    SnapshotNotTaken {
        /// Human-readable reason.
        what: String,
    },
    /// [`Effect::ReadSnapshot`] has ended.
    SnapshotRead {
        /// Peer that the snapshot is for.
        peer: NodeId,
        /// Content ID of the snapshot.
        content: u64,
        /// Offset of the data in the snapshot.
        offset: u64,
        /// The data; `None` if the snapshot no longer exists.
        data: Option<Bytes>,
    },
    /// [`Effect::ReadSnapshot`] found that the snapshot is damaged. The snapshot was discarded.
    SnapshotDamaged {
        /// Content ID of the snapshot.
        content: u64,
        /// Human-readable description of the damage and its place.
        what: String,
    },
    /// [`Effect::StoreSnapshot`] has ended.
    SnapshotStored {
        /// Sender of the snapshot.
        from: NodeId,
        /// Term of the message.
        term: Term,
        /// Metadata of the snapshot.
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
    /// [`StateEffect::InstallSnapshot`] has ended.
    SnapshotInstalled {
        /// Progress of the state machine.
        applied: Applied,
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
/// Each effect that names a completion ends with exactly one of its completions. Effects for the same worker are carried out in order.
#[derive(Debug)]
pub enum Effect {
    /// Send a message. It may get lost.
    Send(Message),
    /// Write to the log, by the log's worker. Ends with [`Completion::Written`].
    Write(Persist),
    /// Read from the log. Ends with [`Completion::LogRead`]. May run while a write is in flight.
    ReadLog {
        /// Number of the read.
        request: u64,
        /// First index.
        from: Index,
        /// Last index.
        to: Index,
        /// Maximum number of bytes to return.
        bytes_max: usize,
    },
    /// Work for the state machine's worker.
    State(StateEffect),
    /// Read from a stored snapshot. Ends with [`Completion::SnapshotRead`] or [`Completion::SnapshotDamaged`].
    ReadSnapshot {
        /// Peer that the snapshot is for.
        peer: NodeId,
        /// Content ID of the snapshot.
        content: u64,
        /// Offset of the first byte.
        offset: u64,
        /// Maximum number of bytes to return.
        len: usize,
    },
    /// Store a chunk of a snapshot. Chunks are stored in order of arrival. Ends with [`Completion::SnapshotStored`] or [`Completion::SnapshotNotStored`].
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
        /// Name of the request.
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
        /// Latest time for the next [`Input::Time`].
        at: Option<Time>,
    },
}

/// Work for the state machine's worker, carried out in order.
#[derive(Debug)]
pub enum StateEffect {
    /// Apply entries. Ends with [`Completion::Applied`].
    Apply {
        /// The entries.
        entries: EntryBatches,
    },
    /// Answer a query. Ends with [`Completion::Answered`].
    Query {
        /// Name of the request.
        request: RequestId,
        /// The query.
        query: Bytes,
    },
    /// Make the state durable. Ends with [`Completion::Flushed`].
    Flush,
    /// Take a snapshot of the current state. Later work may run while the snapshot is written. Ends with [`Completion::SnapshotTaken`] or [`Completion::SnapshotNotTaken`].
    TakeSnapshot {
        /// Index, term and membership of the last entry that was submitted before this effect. The worker fills in the remaining fields.
        meta: Box<SnapshotMeta>,
    },
    /// Replace the state by a stored snapshot. Ends with [`Completion::SnapshotInstalled`].
    InstallSnapshot {
        /// Metadata of the snapshot.
        meta: Box<SnapshotMeta>,
    },
}

/// Result of a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// Reply or answer of the state machine.
    pub data: Bytes,
    /// Index of the committed command. For a query, the lowest index that the state machine had applied.
    pub index: Index,
}

/// Reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request had no effect.
    #[error("rejected: {0:?}")]
    Rejected(RejectReason),
    /// The command is too large to be sent to peers, and had no effect.
    #[error("command_bytes_max is {max}: got a command of {got} bytes")]
    TooLarge {
        /// Maximum size in bytes.
        max: usize,
        /// Size of the command in bytes.
        got: usize,
    },
    /// The command may or may not take effect.
    #[error("the outcome is unknown")]
    Unknown,
    /// The application's state machine returned this error for the query, which had no effect.
    #[error("{0}")]
    Query(String),
    /// The command may grow the state, and no majority has disk space left beyond its reserve. It had no effect.
    #[error("too many nodes are down to their disk reserve")]
    LowSpace,
}
