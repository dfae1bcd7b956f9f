//! Node state shared between the event loop, the bootstrap, the handles and the transport's tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock, Weak, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{ClusterId, Fatal, GroupId, Index, NodeId, NodeRecord, Status, Term, Withdrawal};
use coracle_replica::Founder;
use coracle_storage::MachineId;
use coracle_transport::{Address, GroupHello, LogLimit, Refusal, links::LOG_INTERVAL};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::{
    cluster::{
        addresses::AddressUpdates,
        applied::MemberQuestion,
        archive_link::ArchiveLink,
        bootstrap_state::BootstrapState,
        format_support::FormatSupport,
        lone::{LoneCluster, Origin},
        member_requests::MemberRequests,
        metadata::OwnMetadata,
        moves::{Announced, Moves, texts},
        replacements::Replacements,
        state_questions::StateQuestions,
        users::KnownUsers,
    },
    error::StopReason,
    io::external::ExternalLink,
    observe::{
        connections::{Connections, Handshake},
        measurements::Meter,
        message_totals::MessageTotals,
        observation::Observation,
        observers::{Detail, ObserverList},
        symptoms::Symptoms,
    },
};

pub(crate) struct SharedNodeState {
    pub(crate) addresses: AddressUpdates,
    pub(crate) bootstrap: BootstrapState,
    pub(crate) connections: Connections,
    /// The peers whose handshakes the start is waiting for.
    pub(crate) greeted: watch::Sender<BTreeSet<NodeId>>,
    /// The event loop of the group's companion obeys this too.
    pub(crate) lone: Arc<LoneCluster>,
    pub(crate) observers: Arc<ObserverList>,
    pub(crate) member_requests: MemberRequests,
    pub(crate) message_totals: MessageTotals,
    pub(crate) metadata: OwnMetadata,
    pub(crate) meter: Meter,
    pub(crate) moves: Moves,
    /// Rate limits log lines about moved members and copies.
    pub(crate) moved_log: LogLimit,
    /// Rate limits audit events about refused joins.
    pub(crate) refused_log: LogLimit,
    /// Notified when a member record needs attention, which wakes a hibernating group's background task.
    pub(crate) record_work: Notify,
    pub(crate) replacements: Replacements,
    pub(crate) state_questions: StateQuestions,
    pub(crate) symptoms: Mutex<Symptoms>,
    pub(crate) users: KnownUsers,
    pub(crate) activity: watch::Sender<Activity>,
    /// Voters that this node may transfer leadership to. Empty unless it leads a group that can be balanced.
    pub(crate) successors: Mutex<Vec<NodeId>>,
    /// The applied index, for command subscriptions. Updated only while a subscription exists.
    pub(crate) applied: watch::Sender<Index>,
    /// The disk room that a majority does not exceed. Updated only on a leader, and only while it is short.
    pub(crate) majority_room: watch::Sender<u64>,
    /// The latest disk measurement.
    pub(crate) disk_usage: Mutex<Option<crate::DiskUsage>>,
    /// The Raft error that stopped the node.
    pub(crate) fatal: OnceLock<Fatal>,
    pub(crate) withdrawal: OnceLock<Withdrawal>,
    /// The reason for the replica's suspension. It is set before the status shows the state as behind.
    pub(crate) suspension: Arc<OnceLock<String>>,
    /// The details of this replica's last hash, which other members may ask for (C29).
    pub(crate) hash_details: Mutex<Bytes>,
    pub(crate) archive: ArchiveLink,
    /// The group's companion, once that has started.
    pub(crate) companion: OnceLock<Weak<SharedNodeState>>,
    /// The reason that the group's companion has stopped, which stops this group too.
    pub(crate) companion_failure: OnceLock<StopReason>,
    /// Whether a server lets operators administer this group.
    pub(crate) is_served: AtomicBool,
    /// Link to the state machine, if its state lives outside the store.
    external: OnceLock<Arc<ExternalLink>>,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Awake,
    /// The group is idle and has no timers (C17).
    Hibernating,
    /// The group has no leader, and waits for its turn to campaign.
    Queued,
    Ended,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MembershipState {
    /// No committed membership in the node's log has listed the node yet.
    Joining,
    #[default]
    Member,
    /// A committed membership has removed the node.
    Removed,
}

#[derive(Default)]
struct State {
    /// Only meaningful once the node belongs to a cluster.
    membership: MembershipState,
    /// Nodes that may connect to this one. `None` until the store has been read.
    peers: Option<BTreeMap<NodeId, NodeRecord>>,
    /// Peers that rejected this node because it is not in their membership.
    rejected_by: BTreeMap<NodeId, Rejection>,
    /// Describes the space shortage while the log is blocked by a full disk.
    no_space: Option<String>,
    /// Cluster format in effect at the log's end (C26).
    format: u32,
    /// The cluster formats that each peer supports and holds, according to its latest handshake.
    peer_formats: BTreeMap<NodeId, FormatSupport>,
    /// The peers whose latest hello announced the carrier for side messages.
    with_carrier: BTreeSet<NodeId>,
    /// The candidate that this node voted for in the current term.
    vote: Option<NodeId>,
    /// The replica's status, once it is running.
    status: Option<watch::Receiver<Arc<Status>>>,
    /// The last log entry's term and index, as last published.
    log_end: (Term, Index),
}

/// A peer's refusal to treat this node as a member. It counts only if it came from that peer, and not from another
/// process at its address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rejection {
    New,
    Checking,
    Confirmed,
}

impl SharedNodeState {
    pub(crate) fn new(
        own: Founder,
        machine: MachineId,
        cluster: Option<ClusterId>,
        formats: FormatSupport,
        observers: Arc<ObserverList>,
    ) -> SharedNodeState {
        let state = State { format: 1, ..State::default() };
        SharedNodeState {
            addresses: AddressUpdates::default(),
            bootstrap: BootstrapState::new(own, machine, cluster, formats),
            connections: Connections::default(),
            greeted: watch::Sender::default(),
            lone: Arc::default(),
            observers,
            member_requests: MemberRequests::default(),
            message_totals: MessageTotals::default(),
            metadata: OwnMetadata::default(),
            meter: Meter::default(),
            moves: Moves::default(),
            moved_log: LogLimit::new(1, LOG_INTERVAL),
            refused_log: LogLimit::new(60, Duration::from_secs(60)),
            record_work: Notify::new(),
            replacements: Replacements::default(),
            state_questions: StateQuestions::default(),
            symptoms: Mutex::default(),
            users: KnownUsers::default(),
            activity: watch::Sender::new(Activity::Awake),
            successors: Mutex::default(),
            applied: watch::Sender::new(Index::ZERO),
            disk_usage: Mutex::default(),
            majority_room: watch::Sender::new(u64::MAX),
            fatal: OnceLock::new(),
            withdrawal: OnceLock::new(),
            suspension: Arc::default(),
            hash_details: Mutex::default(),
            archive: ArchiveLink::default(),
            companion: OnceLock::new(),
            companion_failure: OnceLock::new(),
            is_served: false.into(),
            external: OnceLock::new(),
            state: Mutex::new(state),
        }
    }

    /// Returns this node's description for other nodes.
    pub(crate) fn own(&self) -> &Founder {
        &self.bootstrap.own
    }

    pub(crate) fn group(&self) -> GroupId {
        self.own().group
    }

    pub(crate) fn activity(&self) -> Activity {
        *self.activity.borrow()
    }

    pub(crate) fn is_hibernating(&self) -> bool {
        self.activity() == Activity::Hibernating
    }

    pub(crate) fn set_log_end(&self, log_end: (Term, Index)) {
        self.state.lock().log_end = log_end;
    }

    pub(crate) fn log_end(&self) -> (Term, Index) {
        self.state.lock().log_end
    }

    /// Replaces the nodes that may connect to this one.
    pub(crate) fn set_peers(&self, peers: BTreeMap<NodeId, NodeRecord>) {
        self.moves.update(&peers);
        let mut state = self.state.lock();
        state.peer_formats.retain(|id, _| peers.contains_key(id));
        state.with_carrier.retain(|id| peers.contains_key(id));
        state.peers = Some(peers);
    }

    /// Sets the effective cluster format. From now on, peers that do not support it are refused.
    pub(crate) fn set_format(&self, format: u32) {
        self.state.lock().format = format;
    }

    pub(crate) fn peer_formats(&self) -> BTreeMap<NodeId, FormatSupport> {
        self.state.lock().peer_formats.clone()
    }

    /// Records the cluster formats that an admitted process supports. Refuses the process if it lacks the floor or the
    /// format in effect, or would hold the group below the floor. Returns whether a peer's format has changed.
    pub(crate) fn admit_version(&self, theirs: &GroupHello, formats: FormatSupport) -> Result<bool, Refusal> {
        let peer = theirs.node;
        let mut state = self.state.lock();
        let is_peer = state.peers.as_ref().is_some_and(|peers| peers.contains_key(&peer));
        let has_changed = is_peer && state.peer_formats.insert(peer, formats) != Some(formats);
        let floor = self.bootstrap.formats.floor();
        // A hold that has come too late has no effect, and a joining node does not know the format yet.
        let is_hold_effective = is_peer && state.format < floor && state.membership != MembershipState::Joining;
        let format = if is_hold_effective { formats.target() } else { formats.max };
        let required = state.format.max(floor);
        drop(state);
        self.end_greeting(peer);
        if format >= required {
            return Ok(has_changed);
        }
        if has_changed && format < floor {
            tracing::warn!(%peer, format, required, "rejected a peer that runs 0.1.2 or older, or holds such a format; restart it with this version and without that hold");
        } else if has_changed {
            tracing::warn!(%peer, format, required, "rejected a peer that does not support the cluster format; upgrade that peer");
        }
        Err(Refusal::unsupported_format(required, format))
    }

    fn end_greeting(&self, peer: NodeId) {
        self.greeted.send_if_modified(|greeted| greeted.remove(&peer));
    }

    /// Records whether a peer has announced the carrier for side messages.
    pub(crate) fn set_carrier(&self, node: NodeId, has_carrier: bool) {
        let mut state = self.state.lock();
        if has_carrier && state.peers.as_ref().is_some_and(|peers| peers.contains_key(&node)) {
            state.with_carrier.insert(node);
        } else {
            state.with_carrier.remove(&node);
        }
    }

    pub(crate) fn has_carrier(&self, node: NodeId) -> bool {
        self.state.lock().with_carrier.contains(&node)
    }

    /// Returns the record of a node that may connect to this one.
    pub(crate) fn peer(&self, node: NodeId) -> Option<NodeRecord> {
        self.state.lock().peers.as_ref()?.get(&node).cloned()
    }

    /// Returns the recorded addresses of a node that may connect to this one, and none for any other node.
    pub(crate) fn addresses_of(&self, node: NodeId) -> Vec<Address> {
        let Some(record) = self.peer(node) else { return Vec::new() };
        // Newer versions may use address types that this version cannot parse.
        record.addresses.iter().filter_map(|text| text.parse().ok()).collect()
    }

    /// Returns the addresses at which a member may respond: its new addresses if it has moved, then the recorded
    /// addresses.
    pub(crate) fn possible_addresses(&self, node: NodeId) -> Vec<Address> {
        self.dial_order(self.moves.addresses(node, self.addresses_of(node)))
    }

    /// Checks whether a process may act as an admitted node: it may have moved, or be a copy.
    pub(crate) fn admit_boot(&self, theirs: &GroupHello, process: Announced) -> Result<(), Refusal> {
        let own = self.own();
        let node = theirs.node;
        if node == own.id && process.boot_nonce != own.boot_nonce {
            self.report_copy(&texts(&process.addresses));
            return Err(Refusal::Copied { node });
        }
        match self.peer(node) {
            // A transport need not pass the addresses on.
            Some(record) if node != own.id && !process.addresses.is_empty() => self.moves.admit(&record, process),
            _ => Ok(()),
        }
    }

    /// Reports another process that runs as this node and announces `addresses`.
    pub(crate) fn report_copy(&self, addresses: &[String]) {
        if let Some(suppressed) = self.moved_log.permit() {
            let copy = addresses.join(", ");
            tracing::error!(
                copy,
                suppressed,
                "rejected a second process with this node's identity: its data directory is a copy of this node's"
            );
        }
    }

    /// Records that this node and `peer` have accepted each other.
    pub(crate) fn peer_connected(&self, peer: NodeId) {
        let handshake = if peer == self.own().id { None } else { self.connections.connected(peer) };
        let Some(handshake) = handshake else { return };
        self.observers.publish(Detail::Changes, || match handshake {
            Handshake::First => Observation::PeerConnected { peer },
            Handshake::Again => Observation::PeerReconnected { peer },
        });
    }

    /// Records that the connection to `peer` was lost or could not be established.
    pub(crate) fn peer_lost(&self, peer: NodeId) {
        self.end_greeting(peer);
        if self.connections.lost(peer) {
            self.observers.publish(Detail::Changes, || Observation::PeerDisconnected { peer });
        }
    }

    pub(crate) fn membership(&self) -> MembershipState {
        self.state.lock().membership
    }

    pub(crate) fn set_membership(&self, membership: MembershipState) {
        self.state.lock().membership = membership;
    }

    /// Describes the space shortage while the log is blocked by a full disk.
    pub(crate) fn no_space(&self) -> Option<String> {
        self.state.lock().no_space.clone()
    }

    /// Sets or clears the space shortage. Returns whether there was a shortage before.
    pub(crate) fn set_no_space(&self, no_space: Option<String>) -> bool {
        std::mem::replace(&mut self.state.lock().no_space, no_space).is_some()
    }

    pub(crate) fn vote(&self) -> Option<NodeId> {
        self.state.lock().vote
    }

    pub(crate) fn set_vote(&self, vote: Option<NodeId>) {
        self.state.lock().vote = vote;
    }

    pub(crate) fn external(&self) -> Option<&ExternalLink> {
        self.external.get().map(|external| &**external)
    }

    pub(crate) fn set_external(&self, external: Option<Arc<ExternalLink>>) {
        if let Some(external) = external {
            // A node has one state machine.
            let _ = self.external.set(external);
        }
    }

    pub(crate) fn set_status(&self, status: watch::Receiver<Arc<Status>>) {
        self.state.lock().status = Some(status);
    }

    /// Returns the last published status, once the replica runs.
    pub(crate) fn status(&self) -> Option<Arc<Status>> {
        let status = self.state.lock().status.clone();
        status.map(|status| status.borrow().clone())
    }

    /// Returns the status, if the question is addressed to this node and the replica is running.
    pub(crate) fn status_for(&self, question: MemberQuestion) -> Option<Arc<Status>> {
        let is_own = question.member == self.own().id && Some(question.cluster) == self.bootstrap.cluster();
        self.status().filter(|_| is_own)
    }

    /// Returns whether the group's companion still has this node as a member.
    pub(crate) fn is_needed_by_companion(&self) -> bool {
        self.companion.get().and_then(Weak::upgrade).is_some_and(|it| it.membership() == MembershipState::Member)
    }

    /// Records that `peer` rejected this node as a non-member. Returns whether the rejection is new.
    pub(crate) fn add_rejection(&self, peer: NodeId) -> bool {
        let mut state = self.state.lock();
        let is_new = state.peers.as_ref().is_some_and(|peers| peers.contains_key(&peer))
            && !state.rejected_by.contains_key(&peer);
        if is_new {
            state.rejected_by.insert(peer, Rejection::New);
        }
        is_new
    }

    /// Returns the peers whose rejections have yet to be confirmed, once each.
    pub(crate) fn take_unconfirmed_rejections(&self) -> Vec<NodeId> {
        let mut state = self.state.lock();
        let new = state.rejected_by.iter_mut().filter(|(_, rejection)| **rejection == Rejection::New);
        new.map(|(peer, rejection)| {
            *rejection = Rejection::Checking;
            *peer
        })
        .collect()
    }

    /// Confirms a rejection if it came from the member itself, and otherwise forgets it.
    pub(crate) fn settle_rejection(&self, peer: NodeId, is_from_member: bool) {
        let rejected_by = &mut self.state.lock().rejected_by;
        if is_from_member {
            rejected_by.entry(peer).and_modify(|rejection| *rejection = Rejection::Confirmed);
        } else {
            rejected_by.remove(&peer);
        }
    }

    /// Returns the peers whose rejections are confirmed.
    pub(crate) fn rejected_by(&self) -> BTreeSet<NodeId> {
        let state = self.state.lock();
        state.rejected_by.iter().filter(|(_, it)| **it == Rejection::Confirmed).map(|(peer, _)| *peer).collect()
    }

    pub(crate) fn clear_rejections(&self) {
        self.state.lock().rejected_by.clear();
    }

    /// Returns the other nodes that may connect to this one.
    pub(crate) fn peer_ids(&self) -> Vec<NodeId> {
        let state = self.state.lock();
        state.peers.iter().flat_map(BTreeMap::keys).copied().filter(|id| *id != self.own().id).collect()
    }

    /// Returns whether this node is the only member of a cluster that is not settled.
    pub(crate) fn is_lone(&self) -> bool {
        self.lone.origin() != Origin::Settled && self.peer_ids().is_empty()
    }

    pub(crate) fn hello(&self) -> GroupHello {
        let own = self.own();
        GroupHello {
            group: own.group,
            cluster_name: own.cluster_name.clone(),
            cluster: self.bootstrap.cluster(),
            node: own.id,
            incarnation: own.incarnation,
        }
    }

    /// Checks whether the process that sent this hello may exchange the group's messages with this node.
    pub(crate) fn admit(&self, theirs: &GroupHello) -> Result<(), Refusal> {
        let cluster = self.bootstrap.cluster();
        let ours = &self.own().cluster_name;
        if theirs.cluster_name != *ours {
            return Err(Refusal::ClusterName { ours: ours.clone(), theirs: theirs.cluster_name.clone() });
        }
        if let (Some(ours), Some(theirs)) = (cluster, theirs.cluster)
            && ours != theirs
        {
            self.note_other_cluster(theirs);
            return Err(Refusal::Cluster { ours, theirs });
        }
        let state = self.state.lock();
        let Some(peers) = &state.peers else {
            // A node without a cluster drops all messages anyway. A cluster member has not loaded its membership yet.
            return if cluster.is_none() { Ok(()) } else { Err(Refusal::NoGroup) };
        };
        match peers.get(&theirs.node) {
            Some(peer) if peer.incarnation == theirs.incarnation => Ok(()),
            Some(_) => Err(Refusal::Incarnation { node: theirs.node }),
            // A joining node can only check the cluster ID.
            None if state.membership == MembershipState::Joining && theirs.cluster.is_some() => Ok(()),
            None => Err(Refusal::Stranger { node: theirs.node }),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::Incarnation;

    use super::*;
    use crate::tests::{node_state, record};

    /// Returns the state of node 1 in cluster 5, with the members 1 and 2.
    fn member() -> SharedNodeState {
        let state = node_state(1, 1, Some(5));
        state.set_peers([1, 2].map(|id| (NodeId(id), record(id))).into());
        state
    }

    fn hello(node: u64, cluster: Option<u64>) -> GroupHello {
        node_state(1, node, cluster).hello()
    }

    #[test]
    fn c01_only_known_incarnations_of_members_are_admitted() {
        let state = member();
        assert_eq!(state.addresses_of(NodeId(2)), [Address::memory(2)]);
        assert_eq!(state.addresses_of(NodeId(3)), []);
        assert_eq!(state.admit(&hello(2, Some(5))), Ok(()));
        assert_eq!(state.admit(&hello(2, None)), Ok(()), "a member that has not copied the first entry yet");
        assert_eq!(state.admit(&hello(3, Some(5))), Err(Refusal::Stranger { node: NodeId(3) }));
        let restarted = GroupHello { incarnation: Incarnation(9), ..hello(2, Some(5)) };
        assert_eq!(state.admit(&restarted), Err(Refusal::Incarnation { node: NodeId(2) }));
    }

    #[test]
    fn c01_a_second_process_of_a_node_is_refused() {
        let state = member();
        let process = |boot_nonce, at| Announced { boot_nonce, addresses: vec![Address::memory(at)] };
        let own = hello(1, Some(5));
        let peer = hello(2, Some(5));
        assert_eq!(state.admit_boot(&own, process(1, 1)), Ok(()), "this process itself");
        assert_eq!(state.admit_boot(&own, process(9, 1)), Err(Refusal::Copied { node: NodeId(1) }));
        assert_eq!(state.admit_boot(&peer, process(9, 2)), Ok(()));
        assert_eq!(state.admit_boot(&peer, process(9, 7)), Err(Refusal::Moved { node: NodeId(2) }));
        let unannounced = Announced { boot_nonce: 9, addresses: Vec::new() };
        assert_eq!(state.admit_boot(&peer, unannounced), Ok(()));
    }

    #[test]
    fn c26_a_peer_without_the_clusters_format_is_refused() {
        let state = member();
        let up_to = |max| FormatSupport { max, hold: None };
        let peer = hello(2, Some(5));
        let other = hello(3, Some(5));
        assert_eq!([(); 2].map(|()| state.admit_version(&peer, up_to(19))), [Ok(true), Ok(false)]);
        assert_eq!(state.admit_version(&peer, up_to(15)), Ok(true));
        assert_eq!(state.admit_version(&other, up_to(19)), Ok(false));
        assert_eq!(state.peer_formats(), [(NodeId(2), up_to(15))].into());
        state.set_format(19);
        assert_eq!(state.admit_version(&peer, up_to(15)), Err(Refusal::unsupported_format(19, 15)));
        assert_eq!(state.admit_version(&peer, up_to(19)), Ok(true));
        assert_eq!(state.admit_version(&peer, FormatSupport { max: 19, hold: Some(1) }), Ok(true), "a late hold");
    }

    #[test]
    fn c26_a_peer_that_would_keep_the_group_below_the_floor_is_refused() {
        let state = member();
        state.set_format(9);
        let admit = |max, hold| state.admit_version(&hello(2, Some(5)), FormatSupport { max, hold }).map(drop);
        assert_eq!(admit(9, None), Err(Refusal::unsupported_format(15, 9)));
        assert_eq!(admit(19, Some(9)), Err(Refusal::unsupported_format(15, 9)));
        assert_eq!((admit(15, None), admit(19, Some(15))), (Ok(()), Ok(())));
        state.set_membership(MembershipState::Joining);
        assert_eq!((admit(19, Some(9)), admit(9, None).is_err()), (Ok(()), true));
    }

    #[test]
    fn c01_a_node_of_a_cluster_admits_no_peer_before_it_has_read_its_members() {
        assert_eq!(node_state(1, 1, Some(5)).admit(&hello(2, Some(5))), Err(Refusal::NoGroup));
        assert_eq!(node_state(1, 1, None).admit(&hello(2, Some(5))), Ok(()));
    }

    #[test]
    fn c02_other_clusters_are_not_admitted() {
        let state = member();
        let other = Refusal::Cluster { ours: ClusterId(5), theirs: ClusterId(6) };
        assert_eq!(state.admit(&hello(2, Some(6))), Err(other));
        let renamed = GroupHello { cluster_name: "other".to_owned(), ..hello(2, Some(5)) };
        assert!(matches!(state.admit(&renamed), Err(Refusal::ClusterName { .. })));
    }
}
