//! Node and member status.

use std::sync::{Arc, Weak};

use coracle_core::{
    CalledOff, ClusterId, GroupId, Incarnation, Index, MemberRole, NodeId, Progress, Role, Status, Term,
};
use coracle_storage::{Durability, Store};
use coracle_transport::PeerStats;
use parking_lot::Mutex;
use serde::Serialize;

use crate::{StopReason, node::Shared, shared_state::MembershipState};

/// A point-in-time view of a node, returned by [`Node::status`](crate::Node::status).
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
    /// The node's role: `follower`, `pre-candidate`, `candidate`, `leader`, `learner`, `joining` or `removed`. [`NodeStatus::role()`] returns it as an enum.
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
    /// Whether the state is older than the first log entry, or is being rebuilt after corruption. The node serves no reads until it has caught up.
    pub is_state_behind: bool,
    /// Describes the space shortage if the log is blocked by a full disk. Meanwhile, the node rejects commands and does not campaign.
    pub no_space: Option<String>,
    /// Whether a log write has exceeded its timeout. Meanwhile, the node does not campaign.
    pub is_disk_slow: bool,
    /// The highest index known to be committed.
    pub commit_index: Index,
    /// The highest index applied to the state machine.
    pub applied_index: Index,
    /// Which failures an acknowledged write survives, given the store's current settings.
    pub durability: Durability,
    /// Why durability may be weaker than stated.
    pub durability_doubt: Option<&'static str>,
    /// The storage engine.
    pub engine: String,
    /// Peer messages dropped because the queue was full.
    pub messages_dropped: u64,
    /// All cluster members, ordered by ID.
    pub members: Vec<MemberStatus>,
    /// Recent membership changes that this node aborted while it was the leader.
    pub called_off: Vec<CalledOff>,
    /// Why the node stopped, if it has.
    pub stopped: Option<String>,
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
    /// The member's role: `voter`, `learner`, `promotable`, `retiring` or `demoting`. [`MemberStatus::role()`] returns it as an enum.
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

/// Properties of a store, which are available after it is closed, too. This does not keep the store open.
#[derive(Debug)]
pub(crate) struct StoreInfo {
    pub(crate) engine: &'static str,
    store: Weak<dyn Store>,
    /// Last known durability, with the doubt about it.
    durability: Mutex<(Durability, Option<&'static str>)>,
}

impl StoreInfo {
    pub(crate) fn new(store: &Arc<dyn Store>) -> StoreInfo {
        let durability = Mutex::new((store.durability(), store.durability_doubt()));
        StoreInfo { engine: store.engine(), store: Arc::downgrade(store), durability }
    }

    /// Returns the current durability: the settings of a storage server may change while the node runs.
    fn durability(&self) -> (Durability, Option<&'static str>) {
        let mut durability = self.durability.lock();
        if let Some(store) = self.store.upgrade() {
            *durability = (store.durability(), store.durability_doubt());
        }
        *durability
    }
}

pub(crate) fn node_status(shared: &Shared) -> NodeStatus {
    let Shared { state, transport, store, .. } = shared;
    // Read before the status: a node publishes its last status before it reports that it has stopped.
    let stopped = shared.stopped.borrow().as_ref().map(StopReason::to_string);
    let status = shared.status.borrow().clone();
    let (own, cluster) = (state.own(), state.bootstrap.cluster());
    let (durability, durability_doubt) = store.durability();
    let members = status.membership.nodes.iter().map(|node| {
        let is_self = node.id == own.id;
        let stats = if is_self { PeerStats::default() } else { transport.stats(own.group, node.id) };
        MemberStatus {
            id: node.id,
            incarnation: node.incarnation,
            addresses: node.addresses.clone(),
            client_address: node.client_address.clone(),
            role: member_role(node.role).to_owned(),
            is_self,
            is_connected: is_self || stats.is_connected,
            progress: status.peers.iter().find(|peer| peer.id == node.id).map(progress),
            frames_sent: stats.frames_sent,
            frames_received: stats.frames_received,
            frames_dropped: stats.frames_dropped,
        }
    });
    NodeStatus {
        group: own.group,
        id: own.id,
        incarnation: own.incarnation,
        cluster_name: own.cluster_name.clone(),
        cluster,
        is_founded: cluster.is_some(),
        role: role(&status, state.membership()).to_owned(),
        term: status.term,
        leader: status.leader,
        leader_client_address: leader_client_address(&status),
        base_index: status.base_index,
        last_index: status.last_index,
        durable_index: status.durable_index,
        damaged_entries: status.damaged_entries,
        lost_entry: status.lost_entry,
        is_state_behind: status.is_state_behind,
        no_space: state.no_space().filter(|_| status.is_full),
        is_disk_slow: status.is_disk_slow,
        commit_index: status.commit_index,
        applied_index: status.applied_index,
        durability,
        durability_doubt,
        engine: store.engine.to_owned(),
        messages_dropped: shared.inbox.messages_dropped(),
        members: members.collect(),
        called_off: status.called_off.clone(),
        stopped,
    }
}

/// Returns the leader's address for clients, if the leader is known and has one.
pub(crate) fn leader_client_address(status: &Status) -> Option<String> {
    let leader = status.membership.node(status.leader?)?;
    (!leader.client_address.is_empty()).then(|| leader.client_address.clone())
}

fn role(status: &Status, membership: MembershipState) -> &'static str {
    match status.role {
        Role::Leader => "leader",
        _ if membership == MembershipState::Removed => "removed",
        _ if membership == MembershipState::Joining => "joining",
        Role::Follower if !status.membership.is_voter(status.id) => "learner",
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
    }
}

fn member_role(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Promotable => "promotable",
        MemberRole::Retiring => "retiring",
        MemberRole::Demoting => "demoting",
    }
}

fn progress(peer: &Progress) -> PeerProgress {
    PeerProgress {
        match_index: peer.match_index,
        next_index: peer.next_index,
        is_active: peer.is_active,
        is_installing: peer.is_installing,
    }
}
