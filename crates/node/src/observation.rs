//! Observations: everything that subscribers can learn about a node as it happens.

use std::time::Duration;

use coracle_core::{AppendResult, Body, EntryBatch, Forwarded, Index, Message, NodeId, NodeRecord, Role, Term};

use crate::{NodeEvent, StopReason};

/// Something that a node has observed. [`Node::observe`](crate::Node::observe) subscribes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Observation {
    /// The node has recovered its log and its state.
    Loaded {
        /// Last index of the log.
        last_index: Index,
        /// Last index that the state contains.
        applied_index: Index,
    },
    /// The node accepts requests.
    Started,
    /// The node's role changed.
    RoleChanged {
        /// The new role.
        role: Role,
        /// The current term.
        term: Term,
    },
    /// The node received nothing from a leader during its election timeout. It asks the others whether they would elect it.
    HeartbeatTimeout {
        /// The current term.
        term: Term,
    },
    /// The node requests votes.
    ElectionStarted {
        /// The new term.
        term: Term,
    },
    /// Another node leads, the leader was elected again, or the leader is unknown.
    LeaderChanged {
        /// The current term.
        term: Term,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A committed membership has another member, with this record.
    MemberJoined(NodeRecord),
    /// A committed membership has another record of a member.
    MemberChanged(NodeRecord),
    /// A committed membership lacks a former member. This is its last record.
    MemberLeft(NodeRecord),
    /// The node has the peer's addresses, and connects when it has a message for the peer.
    PeerConnecting {
        /// The peer.
        peer: NodeId,
    },
    /// The node and the peer have accepted each other.
    PeerConnected {
        /// The peer.
        peer: NodeId,
    },
    /// The node and the peer have accepted each other again, after a loss.
    PeerReconnected {
        /// The peer.
        peer: NodeId,
    },
    /// The connection to the peer was lost. The node keeps trying to reach it.
    PeerDisconnected {
        /// The peer.
        peer: NodeId,
    },
    /// The node has stored a snapshot of its state.
    SnapshotTaken {
        /// Last index that the snapshot covers.
        index: Index,
    },
    /// A peer has received a snapshot, or needs none any more.
    SnapshotSent {
        /// The peer.
        peer: NodeId,
    },
    /// A snapshot from the leader replaced the node's state.
    SnapshotInstalled {
        /// Last index that the snapshot covers.
        index: Index,
    },
    /// The state machine has applied further entries. Only with [`Detail::Traffic`](crate::Detail::Traffic).
    Applied {
        /// Last index that the state contains.
        index: Index,
    },
    /// The node sent a message, or could not send it. Only with [`Detail::Traffic`](crate::Detail::Traffic).
    MessageSent(MessageSummary),
    /// The node received a message. Only with [`Detail::Traffic`](crate::Detail::Traffic).
    MessageReceived(MessageSummary),
    /// An event that an operator should look at.
    Warning(NodeEvent),
    /// An event that an operator has to act on.
    Error(NodeEvent),
    /// Any other event.
    Event(NodeEvent),
    /// The node has stopped. This is the last observation.
    Stopped(StopReason),
    /// The observer was too slow, and has missed the observations at this place.
    Missed {
        /// Number of missed observations.
        count: u64,
    },
}

/// Summary of a Raft message, without its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageSummary {
    /// The receiver of a sent message, or the sender of a received one.
    pub peer: NodeId,
    /// Name of the message, as in [`Body`]: the Raft paper's name, with `Response` for answers.
    pub kind: &'static str,
    /// Term of the sender.
    pub term: Term,
    /// Number of log entries or commands in the message.
    pub entries: usize,
    /// Whether the message rejects a request.
    pub is_rejection: bool,
    /// Reason for the rejection, or the reason why the message was not sent.
    pub error: Option<&'static str>,
    /// Time between a response and the latest request that it answers. `None` for requests, and if that request was not observed.
    pub latency: Option<Duration>,
}

impl MessageSummary {
    pub(crate) fn new(peer: NodeId, message: &Message) -> MessageSummary {
        let count = |runs: &[EntryBatch]| runs.iter().map(EntryBatch::len).sum::<usize>();
        let entries = match &message.body {
            Body::AppendEntries { entries, .. } => count(entries),
            Body::FetchEntriesResponse { entries, .. } => count(entries),
            Body::Propose { commands, .. } => commands.len(),
            Body::ProposeResponse { outcomes, .. } => outcomes.len(),
            _ => 0,
        };
        let error = rejection(&message.body);
        let kind = KINDS[kind(&message.body)];
        MessageSummary { peer, kind, term: message.term, entries, is_rejection: error.is_some(), error, latency: None }
    }
}

/// Names of the messages. The name of a response follows that of its request.
pub(crate) const KINDS: [&str; 17] = [
    "PreVote",
    "PreVoteResponse",
    "RequestVote",
    "RequestVoteResponse",
    "AppendEntries",
    "AppendEntriesResponse",
    "Heartbeat",
    "HeartbeatResponse",
    "ReadIndex",
    "ReadIndexResponse",
    "InstallSnapshot",
    "InstallSnapshotResponse",
    "FetchEntries",
    "FetchEntriesResponse",
    "Propose",
    "ProposeResponse",
    "TimeoutNow",
];

/// Returns the position of a message's name in [`KINDS`].
#[inline]
pub(crate) fn kind(body: &Body) -> usize {
    match body {
        Body::PreVote { .. } => 0,
        Body::PreVoteResponse { .. } => 1,
        Body::RequestVote { .. } => 2,
        Body::RequestVoteResponse { .. } => 3,
        Body::AppendEntries { .. } => 4,
        Body::AppendEntriesResponse { .. } => 5,
        Body::Heartbeat { .. } => 6,
        Body::HeartbeatResponse { .. } => 7,
        Body::ReadIndex { .. } => 8,
        Body::ReadIndexResponse { .. } => 9,
        Body::InstallSnapshot(_) => 10,
        Body::InstallSnapshotResponse { .. } => 11,
        Body::FetchEntries { .. } => 12,
        Body::FetchEntriesResponse { .. } => 13,
        Body::Propose { .. } => 14,
        Body::ProposeResponse { .. } => 15,
        Body::TimeoutNow => 16,
    }
}

/// Returns the reason if a message rejects a request.
fn rejection(body: &Body) -> Option<&'static str> {
    match body {
        Body::PreVoteResponse { granted: false, .. } => Some("the peer would not vote for this candidate"),
        Body::RequestVoteResponse { granted: false } => Some("the peer does not vote for this candidate"),
        Body::AppendEntriesResponse { result: AppendResult::Rejected { .. }, .. } => {
            Some("the follower's log lacks the entry before the new ones")
        }
        Body::ReadIndexResponse { index: None, .. } => Some("the leader could not confirm its leadership"),
        Body::FetchEntriesResponse { entries, .. } if entries.is_empty() => Some("the peer does not have the entries"),
        Body::ProposeResponse { outcomes, .. }
            if outcomes.iter().any(|outcome| matches!(outcome, Forwarded::NotLeader | Forwarded::Busy)) =>
        {
            Some("the leader rejected a command")
        }
        _ => None,
    }
}
