//! The events that observers receive.

use std::time::Duration;

use coracle_core::{AppendResult, Body, EntryBatch, Forwarded, Index, Message, NodeId, NodeRecord, Role, Term};

use crate::{error::StopReason, observe::event::NodeEvent};

/// An event on a node. Subscribe with [`Group::observe`](crate::Group::observe).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Observation {
    /// The node recovered its log and state.
    Loaded {
        /// The last log index.
        last_index: Index,
        /// The applied index.
        applied_index: Index,
    },
    /// The node started accepting requests.
    Started,
    /// The node's role changed.
    RoleChanged {
        /// The new role.
        role: Role,
        /// The current term.
        term: Term,
    },
    /// The election timeout expired without contact from a leader, and the node started a pre-vote.
    HeartbeatTimeout {
        /// The current term.
        term: Term,
    },
    /// The node started an election.
    ElectionStarted {
        /// The new term.
        term: Term,
    },
    /// The leader changed, was re-elected or became unknown.
    LeaderChanged {
        /// The current term.
        term: Term,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A member was added, and the change is committed.
    MemberJoined(NodeRecord),
    /// A member's record changed, and the change is committed.
    MemberChanged(NodeRecord),
    /// A member was removed, and the change is committed. Contains its last record.
    MemberLeft(NodeRecord),
    /// The node learned a peer's addresses, and will connect when it has a message to send.
    PeerConnecting {
        /// The peer.
        peer: NodeId,
    },
    /// The handshake with a peer succeeded.
    PeerConnected {
        /// The peer.
        peer: NodeId,
    },
    /// A lost peer connection was re-established.
    PeerReconnected {
        /// The peer.
        peer: NodeId,
    },
    /// A peer connection was lost. The node keeps trying to reconnect.
    PeerDisconnected {
        /// The peer.
        peer: NodeId,
    },
    /// The node saved a snapshot.
    SnapshotTaken {
        /// The last index in the snapshot.
        index: Index,
    },
    /// A peer received a snapshot, or no longer needs it.
    SnapshotSent {
        /// The peer.
        peer: NodeId,
    },
    /// The node installed a snapshot from the leader.
    SnapshotInstalled {
        /// The last index in the snapshot.
        index: Index,
    },
    /// The state machine applied more entries. Requires [`Detail::Traffic`](crate::Detail::Traffic).
    Applied {
        /// The new applied index.
        index: Index,
    },
    /// The node sent a message, or tried to. Requires [`Detail::Traffic`](crate::Detail::Traffic).
    MessageSent(MessageSummary),
    /// The node received a message. Requires [`Detail::Traffic`](crate::Detail::Traffic).
    MessageReceived(MessageSummary),
    /// Something that an operator should look into.
    Warning(NodeEvent),
    /// Something that an operator must fix.
    Error(NodeEvent),
    /// Any other event.
    Event(NodeEvent),
    /// The node stopped. This is the last observation.
    Stopped(StopReason),
    /// The observer fell behind, and observations were dropped at this point.
    Missed {
        /// Number of missed observations.
        count: u64,
    },
}

impl Observation {
    /// Returns the details of a `Warning`, `Error` or `Event`, whatever its severity.
    pub fn event(&self) -> Option<&NodeEvent> {
        match self {
            Observation::Warning(event) | Observation::Error(event) | Observation::Event(event) => Some(event),
            _ => None,
        }
    }
}

/// A summary of a Raft message, without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageSummary {
    /// The recipient if the message was sent, or the sender if it was received.
    pub peer: NodeId,
    /// The message type, named as in [`Body`] and the Raft paper. Response names end in `Response`.
    pub kind: &'static str,
    /// The sender's term.
    pub term: Term,
    /// Number of log entries or commands in the message.
    pub entries: usize,
    /// Whether the message rejects a request.
    pub is_rejection: bool,
    /// The reason the request was rejected or the message was not sent.
    pub error: Option<&'static str>,
    /// For a response, the time since the latest request it answers. `None` for requests, or if that request was not
    /// observed.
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

/// Message type names. Each response directly follows its request.
pub(crate) const KINDS: [&str; 18] = [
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
    "Side",
];

/// Returns a message's index in [`KINDS`].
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
        Body::Side(_) => 17,
    }
}

/// Returns the reason if a message rejects a request.
fn rejection(body: &Body) -> Option<&'static str> {
    match body {
        Body::PreVoteResponse { granted: false, .. } => Some("pre-vote denied"),
        Body::RequestVoteResponse { granted: false } => Some("vote denied"),
        Body::AppendEntriesResponse { result: AppendResult::Rejected { .. }, .. } => {
            Some("log mismatch: the follower does not have the preceding entry")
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
