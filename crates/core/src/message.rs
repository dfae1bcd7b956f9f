//! Messages between the replicas of a group.

use alloc::{boxed::Box, vec::Vec};

use bytes::Bytes;

use crate::{Base, EntryBatch, EntryBatches, Index, Membership, NodeId, SideMessage, Term};

/// A message between two replicas in a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Message {
    /// ID of the sender.
    pub from: NodeId,
    /// ID of the receiver.
    pub to: NodeId,
    /// The sender's term at the time of sending. A `PreVote` carries the proposed term in its body.
    pub term: Term,
    /// Message body.
    pub body: Body,
}

/// A message body. Requests are named as in the Raft paper, and each response is named after its request.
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
    /// Response to `PreVote`.
    PreVoteResponse {
        /// Requested term.
        next_term: Term,
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// Requests a vote (Raft §5.2).
    RequestVote {
        /// Index of the candidate's last entry.
        last_log_index: Index,
        /// Term of the candidate's last entry.
        last_log_term: Term,
        /// Whether the leader requested this election. If so, receivers vote even if they have a current leader (thesis
        /// §4.2.3).
        is_transfer: bool,
    },
    /// Response to `RequestVote`.
    RequestVoteResponse {
        /// Whether the vote is granted.
        granted: bool,
    },
    /// Replicates entries (Raft §5.3).
    AppendEntries {
        /// Index of the entry immediately preceding the new ones.
        prev_log_index: Index,
        /// Term of the entry immediately preceding the new ones.
        prev_log_term: Term,
        /// The leader's commit index.
        leader_commit: Index,
        /// New entries. Empty if the leader is only probing whether the logs match.
        #[cfg_attr(feature = "serde", serde(with = "crate::entry::as_bytes"))]
        entries: EntryBatches,
    },
    /// Response to `AppendEntries`. Another response follows when more entries become durable.
    AppendEntriesResponse {
        /// Result of the request.
        result: AppendResult,
        /// Whether the sender needs a snapshot because its state machine is behind its log base.
        needs_snapshot: bool,
    },
    /// Signals that the leader is alive. The Raft paper uses an empty `AppendEntries`; a separate message ensures that
    /// read rounds never wait for entries to become durable.
    Heartbeat {
        /// The leader's latest round number, or 0 if no response is needed.
        round: u64,
        /// Minimum of the leader's commit index and the receiver's match index.
        leader_commit: Index,
    },
    /// Response to `Heartbeat`. Proves that the sender was still in this term after the round started.
    HeartbeatResponse {
        /// Round of the request.
        round: u64,
        /// Length of the sender's vote hold in nanoseconds, starting at this response, or 0 for none. The sender will
        /// not help elect another leader until it expires.
        promise: u64,
    },
    /// Asks the leader for the index that a follower must apply before serving a linearizable read (thesis §6.4).
    ReadIndex {
        /// The sender's boot nonce.
        nonce: u64,
        /// Request sequence number, assigned by the sender.
        sequence: u64,
    },
    /// Response to `ReadIndex`.
    ReadIndexResponse {
        /// Boot nonce from the request.
        nonce: u64,
        /// Sequence number from the request.
        sequence: u64,
        /// The read index, or `None` if it could not be determined and the read must be retried.
        index: Option<Index>,
    },
    /// Tells the receiver, whose log is up to date, to start an election immediately (thesis §3.10).
    TimeoutNow,
    /// A snapshot chunk (Raft §7). Boxed because it is rare and larger than the other variants.
    InstallSnapshot(Box<InstallSnapshot>),
    /// Response to `InstallSnapshot`, naming the next chunk that the sender needs.
    InstallSnapshotResponse {
        /// Snapshot content ID.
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
    /// Response to `FetchEntries`.
    FetchEntriesResponse {
        /// First requested index.
        first: Index,
        /// As many of the requested entries as the sender has, starting at `first`. Empty if it lacks the first one.
        #[cfg_attr(feature = "serde", serde(with = "crate::entry::as_bytes"))]
        entries: Vec<EntryBatch>,
        /// The sender's log base, if `first` has been compacted.
        base: Option<Box<Base>>,
    },
    /// Forwards client commands from a follower to the leader. The receiver rejects them if it is in a different term.
    Propose {
        /// The sender's boot nonce.
        nonce: u64,
        /// Sequence number of the first command. The rest are numbered consecutively.
        sequence: u64,
        /// Commands, in order.
        commands: Vec<Bytes>,
    },
    /// Full or partial response to `Propose`.
    ProposeResponse {
        /// Boot nonce from the request.
        nonce: u64,
        /// Sequence number of the command that the first outcome belongs to. The rest follow consecutively.
        sequence: u64,
        /// Outcomes of the commands.
        outcomes: Vec<Forwarded>,
    },
    /// A message that is not part of Raft. Coracle's nodes send it [as another variant](SideMessage::to_body_for),
    /// which earlier releases can decode, so their transports never receive this one.
    Side(SideMessage),
}

impl Body {
    /// Returns whether the message should overtake entries and snapshots that are in flight: it is small, an election
    /// or a read waits for it, and it does not depend on them.
    pub fn is_urgent(&self) -> bool {
        match self {
            Body::PreVote { .. }
            | Body::PreVoteResponse { .. }
            | Body::RequestVote { .. }
            | Body::RequestVoteResponse { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatResponse { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexResponse { .. } => true,
            // A clock reading, for one, may have to precede a vote. A time request is ordered like a forwarded command.
            Body::Side(side) => *side != SideMessage::TimeRequest,
            // `TimeoutNow` has to follow the outcomes of forwarded commands, which its receiver would give up on.
            _ => false,
        }
    }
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
    /// The receiver's log lacks the entry preceding the new ones.
    Rejected {
        /// The request's `prev_log_index`, which lets the leader recognize stale responses.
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
        /// The state machine's reply.
        reply: Bytes,
    },
    /// The command was never appended: the receiver is not the leader of that term.
    NotLeader,
    /// The command was never appended: the leader's queue is full.
    Busy,
    /// The command may or may not take effect.
    Unknown,
}

/// Snapshot metadata.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotMeta {
    /// Content ID: a hash of the data, index and term. An interrupted transfer resumes only if the ID is unchanged.
    pub content: u64,
    /// Index of the last entry that the snapshot covers.
    pub last_included_index: Index,
    /// Term of the last entry that the snapshot covers.
    pub last_included_term: Term,
    /// Index of the membership entry in effect at `last_included_index`.
    pub membership_index: Index,
    /// The membership in effect at `last_included_index`, with full records and both halves of a joint configuration.
    pub membership: Membership,
    /// Size of the state, in bytes.
    pub size: u64,
    /// CRC-32 (IEEE) of the state.
    pub checksum: u32,
}

/// A snapshot chunk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct InstallSnapshot {
    /// Snapshot metadata.
    pub meta: SnapshotMeta,
    /// Byte offset of this chunk.
    pub offset: u64,
    /// Chunk data. Empty if the leader is only asking how much the receiver already has.
    pub data: Bytes,
}
