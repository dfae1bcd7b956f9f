//! Node and member status.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use coracle_core::{CalledOff, ClusterId, GroupId, Incarnation, Index, MemberRole, NodeId, Term};
use coracle_storage::Durability;
use serde::Serialize;

/// A point-in-time view of a node, returned by [`Group::status`](crate::Group::status).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeStatus {
    /// The node's Raft group.
    pub group: GroupId,
    /// The node ID.
    pub id: NodeId,
    /// The node's incarnation, a random number assigned to each new store.
    pub incarnation: Incarnation,
    /// The cluster name.
    pub cluster_name: String,
    /// The cluster ID, once the node belongs to a cluster.
    pub cluster: Option<ClusterId>,
    /// Whether the node belongs to a cluster.
    pub is_founded: bool,
    /// The node's role: `follower`, `pre-candidate`, `candidate`, `leader`, `learner`, `joining` or `removed`.
    /// [`NodeStatus::role()`] returns it as an enum.
    pub role: String,
    /// The current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The leader's client address, if known.
    pub leader_client_address: Option<String>,
    /// The last index removed by log compaction.
    pub base_index: Index,
    /// The last log index.
    pub last_index: Index,
    /// The last index that is durable on this node.
    pub durable_index: Index,
    /// Number of corrupt log entries awaiting repair. The node neither votes nor campaigns while there are any.
    pub damaged_entries: usize,
    /// A corrupt entry that no other member has. It remains until a leader elected without this node overwrites it.
    pub lost_entry: Option<Index>,
    /// Whether the state is older than the first log entry, or is being rebuilt after corruption. The node serves no
    /// reads until it has caught up.
    pub is_state_behind: bool,
    /// Describes the space shortage if the log is blocked by a full disk. Meanwhile, the node rejects commands and does
    /// not campaign.
    pub no_space: Option<String>,
    /// Whether a log write has exceeded its timeout. Meanwhile, the node does not campaign.
    pub is_disk_slow: bool,
    /// The highest index known to be committed.
    pub commit_index: Index,
    /// The highest index applied to the state machine.
    pub applied_index: Index,
    /// The failures that an acknowledged write survives, given the store's current settings.
    pub durability: Durability,
    /// The reason durability may be weaker than stated.
    pub durability_doubt: Option<&'static str>,
    /// The storage engine.
    pub engine: String,
    /// Peer messages dropped because the queue was full.
    pub messages_dropped: u64,
    /// All cluster members, ordered by ID.
    pub members: Vec<MemberStatus>,
    /// Recent membership changes that this node aborted while it was the leader.
    pub called_off: Vec<CalledOff>,
    /// A [summary](crate::StopReason::summary) of why the node stopped, if it has.
    pub stopped: Option<String>,
}

impl NodeStatus {
    /// Returns the `role` field as an enum, or `None` if it has been set to an unknown name.
    pub fn role(&self) -> Option<NodeRole> {
        use NodeRole::*;
        [Leader, Follower, PreCandidate, Candidate, Learner, Joining, Removed]
            .into_iter()
            .find(|role| role.as_str() == self.role)
    }
}

/// A node's current role in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NodeRole {
    /// The leader.
    Leader,
    /// A voter that follows the leader, or is waiting for one.
    Follower,
    /// A voter that is running a pre-vote.
    PreCandidate,
    /// A voter that is running an election.
    Candidate,
    /// A member that replicates the log but does not vote.
    Learner,
    /// A node whose log does not list it as a member yet.
    Joining,
    /// A node that has been removed from the cluster.
    Removed,
}

impl NodeRole {
    /// Returns the name used in [`NodeStatus`], such as `pre-candidate`.
    pub fn as_str(self) -> &'static str {
        match self {
            NodeRole::Leader => "leader",
            NodeRole::Follower => "follower",
            NodeRole::PreCandidate => "pre-candidate",
            NodeRole::Candidate => "candidate",
            NodeRole::Learner => "learner",
            NodeRole::Joining => "joining",
            NodeRole::Removed => "removed",
        }
    }
}

/// A member's status, as seen by the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MemberStatus {
    /// The member's ID.
    pub id: NodeId,
    /// The member's incarnation.
    pub incarnation: Incarnation,
    /// The member's peer addresses.
    pub addresses: Vec<String>,
    /// The member's client address.
    pub client_address: String,
    /// The member's role: `voter`, `learner`, `promotable`, `retiring` or `demoting`. [`MemberStatus::role()`] returns
    /// it as an enum.
    pub role: String,
    /// Whether this member is the reporting node.
    pub is_self: bool,
    /// Whether the member is connected. Always true for the reporting node.
    pub is_connected: bool,
    /// The member's replication progress. `None` unless the reporting node is the leader.
    pub progress: Option<PeerProgress>,
    /// Frames sent to the member.
    pub frames_sent: u64,
    /// Frames received from the member.
    pub frames_received: u64,
    /// Outgoing frames that were dropped.
    pub frames_dropped: u64,
}

impl MemberStatus {
    /// Returns the `role` field as an enum, or `None` if it has been set to an unknown name.
    pub fn role(&self) -> Option<MemberRole> {
        use MemberRole::*;
        [Voter, Learner, Promotable, Retiring, Demoting].into_iter().find(|role| member_role_name(*role) == self.role)
    }
}

/// A follower's replication progress, as tracked by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PeerProgress {
    /// The highest index known to be durably replicated on the follower.
    pub match_index: Index,
    /// The next index to send.
    pub next_index: Index,
    /// Whether the follower has responded recently.
    pub is_active: bool,
    /// Whether the leader is sending a snapshot to the follower.
    pub is_installing: bool,
}

pub(crate) fn member_role_name(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Promotable => "promotable",
        MemberRole::Retiring => "retiring",
        MemberRole::Demoting => "demoting",
    }
}

/// Per-peer statistics, counted since this node started.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStatistics {
    /// The peer's ID.
    pub id: NodeId,
    /// When the current connection was established, or `None` if the peer is disconnected.
    pub connected_since: Option<SystemTime>,
    /// Messages sent to the peer.
    pub messages_sent: u64,
    /// Messages received from the peer.
    pub messages_received: u64,
    /// Outgoing messages that were dropped.
    pub messages_dropped: u64,
    /// Bytes sent to the peer. Always 0 on an in-memory network.
    pub bytes_sent: u64,
    /// Bytes received from the peer. Always 0 on an in-memory network.
    pub bytes_received: u64,
    /// Outgoing messages by [type](crate::MessageSummary::kind), including dropped messages.
    pub sent_by_type: BTreeMap<&'static str, u64>,
    /// Processed incoming messages by type.
    pub received_by_type: BTreeMap<&'static str, u64>,
    /// Smoothed heartbeat round-trip time, including processing time on both nodes. `None` until this node has been the
    /// leader.
    pub round_trip: Option<Duration>,
    /// The highest index known to be durably replicated on the peer. `None` unless this node is the leader.
    pub match_index: Option<Index>,
    /// The peer's lag in entries. `None` unless this node is the leader.
    pub lag: Option<u64>,
}

/// A node's view of the current term and its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) term: Term,
    pub(crate) leader: Option<NodeId>,
}
