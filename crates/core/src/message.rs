//! Messages between the replicas of a group.

use alloc::{boxed::Box, vec::Vec};

use bytes::Bytes;

use crate::{Base, EntryBatch, EntryBatches, Index, Membership, NodeId, Term};

/// Message between two replicas of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Message {
    /// ID of the sender.
    pub from: NodeId,
    /// ID of the receiver.
    pub to: NodeId,
    /// Term of the sender when it sent the message. A `PreVote` has the requested term in its body.
    pub term: Term,
    /// Contents of the message.
    pub body: Body,
}

/// Contents of a message. Requests have the names from the Raft paper, and a response has the name of its request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Body {
    /// Asks whether the receiver would vote for the sender in `next_term`. Changes no state (thesis §9.6).
    PreVote {
        /// Term in which the sender would campaign.
        next_term: Term,
        /// Index of the sender's last entry.
        last_log_index: Index,
        /// Term of the sender's last entry.
        last_log_term: Term,
    },
    /// Answers a `PreVote`.
    PreVoteResponse {
        /// Requested term.
        next_term: Term,
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// Asks for a vote (Raft §5.2).
    RequestVote {
        /// Index of the candidate's last entry.
        last_log_index: Index,
        /// Term of the candidate's last entry.
        last_log_term: Term,
        /// Whether the leader requested this campaign. If so, receivers vote even if they have a leader (thesis §4.2.3).
        is_transfer: bool,
    },
    /// Answers a `RequestVote`.
    RequestVoteResponse {
        /// Whether the vote is granted.
        granted: bool,
    },
    /// Replicates entries (Raft §5.3).
    AppendEntries {
        /// Index of the entry just before the new ones.
        prev_log_index: Index,
        /// Term of the entry just before the new ones.
        prev_log_term: Term,
        /// Commit index of the leader.
        leader_commit: Index,
        /// New entries; empty if the leader only wants to know whether the logs match.
        #[cfg_attr(feature = "serde", serde(with = "crate::entry::as_bytes"))]
        entries: EntryBatches,
    },
    /// Answers an `AppendEntries`. A further response follows when more entries are durable.
    AppendEntriesResponse {
        /// Result of the request.
        result: AppendResult,
        /// Whether the sender's state machine is behind the start of its log, and needs a snapshot.
        needs_snapshot: bool,
    },
    /// Shows that the leader is alive. The paper uses an empty `AppendEntries` instead. With a message of its own, a read round never waits for entries to become durable.
    Heartbeat {
        /// Number of the leader's newest round; 0 requests no response.
        round: u64,
        /// Minimum of the leader's commit index and the receiver's match index.
        leader_commit: Index,
    },
    /// Answers a `Heartbeat`. Proves that the sender was in this term after the round began.
    HeartbeatResponse {
        /// Round of the request.
        round: u64,
        /// Duration of the sender's vote hold in nanoseconds, counted from this response: until it ends, the sender does not help to elect another leader. 0 means no vote hold.
        promise: u64,
    },
    /// Asks the leader for the index from which a follower's read is linearizable (thesis §6.4).
    ReadIndex {
        /// Boot nonce of the sender.
        nonce: u64,
        /// Number of the request, counted by the sender.
        sequence: u64,
    },
    /// Answers a `ReadIndex`.
    ReadIndexResponse {
        /// Boot nonce of the request.
        nonce: u64,
        /// Number of the request.
        sequence: u64,
        /// Index for the read; `None` if the receiver could not determine it, so that the read has to be repeated.
        index: Option<Index>,
    },
    /// Asks the receiver to campaign immediately. Its log is complete (thesis §3.10).
    TimeoutNow,
    /// Piece of a snapshot (Raft §7). Boxed because it is rare and larger than the other variants.
    InstallSnapshot(Box<InstallSnapshot>),
    /// Answers an `InstallSnapshot` with the next piece that the sender needs.
    InstallSnapshotResponse {
        /// ID of the snapshot's content.
        content: u64,
        /// Offset of the first byte that the sender lacks.
        offset: u64,
        /// Whether the leader can stop sending: the snapshot is complete or not needed.
        done: bool,
    },
    /// Requests entries that are damaged in the sender's log. Terms are not compared, and no state changes.
    FetchEntries {
        /// First requested index.
        first: Index,
        /// Last requested index.
        last: Index,
        /// Term of all requested entries. Entries of another term do not match the request.
        entry_term: Term,
    },
    /// Answers a `FetchEntries`.
    FetchEntriesResponse {
        /// First requested index.
        first: Index,
        /// Requested entries from `first` on, as far as the sender's log holds them; empty if it does not hold the first.
        #[cfg_attr(feature = "serde", serde(with = "crate::entry::as_bytes"))]
        entries: Vec<EntryBatch>,
        /// Start of the sender's log, if it has compacted `first`.
        base: Option<Box<Base>>,
    },
    /// Forwards commands of clients from a follower to the leader. A receiver in another term than the message's rejects it.
    Propose {
        /// Boot nonce of the sender.
        nonce: u64,
        /// Number of the first command. The other commands have the following numbers.
        sequence: u64,
        /// Commands, in order.
        commands: Vec<Bytes>,
    },
    /// Answers a `Propose`, completely or in part.
    ProposeResponse {
        /// Boot nonce of the request.
        nonce: u64,
        /// Number of the first outcome's command. The other outcomes follow.
        sequence: u64,
        /// Outcomes of the commands.
        outcomes: Vec<Forwarded>,
    },
}

/// Result of an `AppendEntries`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum AppendResult {
    /// The receiver's log durably matches the leader's up to `index`.
    Matched {
        /// Last matching index.
        index: Index,
    },
    /// The receiver's log does not hold the entry before the new ones.
    Rejected {
        /// `prev_log_index` of the request. It lets the leader recognize a late response.
        prev_log_index: Index,
        /// Largest index at which both logs may match.
        hint_index: Index,
        /// Term of the receiver's entry at `hint_index`.
        hint_term: Term,
    },
}

/// Outcome of a forwarded command.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Forwarded {
    /// The command is committed and applied.
    Applied {
        /// Index of its entry.
        index: Index,
        /// Reply of the state machine.
        reply: Bytes,
    },
    /// The command was never appended: the receiver is not the leader of that term.
    NotLeader,
    /// The command was never appended: the leader's queue is full.
    Busy,
    /// The command may or may not take effect.
    Unknown,
}

/// Description of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotMeta {
    /// ID of the content: a hash of the bytes, the index and the term. An interrupted transfer resumes only with the same ID.
    pub content: u64,
    /// Index of the last entry that the snapshot covers.
    pub last_included_index: Index,
    /// Term of the last entry that the snapshot covers.
    pub last_included_term: Term,
    /// Index of the membership entry in force at `last_included_index`.
    pub membership_index: Index,
    /// Membership in force at `last_included_index`, with full records and both halves of a joint configuration.
    pub membership: Membership,
    /// Size of the state, in bytes.
    pub size: u64,
    /// CRC-32 (IEEE) of the state.
    pub checksum: u32,
}

/// Piece of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct InstallSnapshot {
    /// Description of the snapshot.
    pub meta: SnapshotMeta,
    /// Offset of the bytes in the state.
    pub offset: u64,
    /// Bytes of the state; empty if the leader only asks which bytes the receiver has.
    pub data: Bytes,
}
