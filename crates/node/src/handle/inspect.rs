//! A node's status, events and statistics.

use std::{sync::Arc, time::Duration};

use coracle_core::{Index, NodeId, Progress, Role, Status, Term};
use coracle_transport::PeerStats;

use crate::{
    cluster::shared_state::MembershipState,
    handle::{Group, Shared},
    inbox::Item,
    observe::{
        event::{NodeEvent, StateFailure},
        measurements::NodeMeasurements,
        observers::{Detail, Observer},
        status::{MemberStatus, NodeRole, NodeStatus, PeerProgress, PeerStatistics, member_role_name},
    },
};

impl Group {
    /// Returns the node's current status: its role, leader, log positions and members. This reads the last published
    /// status, so it never interrupts the node.
    pub fn status(&self) -> NodeStatus {
        let Shared { state, transport, store, .. } = &*self.shared;
        // Read before the status: a node publishes its last status before it reports that it has stopped.
        let stopped = self.shared.stopped.borrow().as_ref().map(|reason| reason.summary().to_owned());
        let status = self.shared.status.borrow().clone();
        let own = state.own();
        let cluster = state.bootstrap.cluster();
        let (durability, durability_doubt) = store.durability();
        let members = status.membership.nodes.iter().map(|node| {
            let is_self = node.id == own.id;
            let stats = if is_self { PeerStats::default() } else { transport.stats(own.group, node.id) };
            MemberStatus {
                id: node.id,
                incarnation: node.incarnation,
                addresses: node.addresses.clone(),
                client_address: node.client_address.clone(),
                role: member_role_name(node.role).to_owned(),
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
            role: role(&status, state.membership()).as_str().to_owned(),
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
            messages_dropped: self.shared.inbox.messages_dropped(),
            members: members.collect(),
            called_off: status.called_off.clone(),
            stopped,
        }
    }

    /// Subscribes to the node's events. Up to [`events_max`](crate::NodeOptions::events_max) observations are buffered;
    /// a slower observer loses the oldest and is told how many it missed.
    pub fn observe(&self, detail: Detail) -> Observer {
        self.shared.state.observers.clone().observe(detail, self.shared.options.events_max)
    }

    /// Returns the Raft core's last published status. Much cheaper than [`Group::status`].
    pub fn raft_status(&self) -> Arc<Status> {
        self.shared.status.borrow().clone()
    }

    /// Returns whether this node was the leader when it last published its status. Leadership can move at any time, so
    /// run a leader's work with [`Group::while_leader`].
    pub fn is_leader(&self) -> bool {
        self.is_running() && self.shared.status.borrow().role == Role::Leader
    }

    /// Returns whether the state machine has [refused](NodeEvent::SnapshotRefused) the latest snapshot.
    pub fn is_snapshot_refused(&self) -> bool {
        self.shared.state.meter.is_snapshot_refused.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns why the state machine has [stopped the node](crate::StopReason::Application), if it has. Unlike
    /// [`Group::stopped`], this is known before the first request fails.
    pub fn application_failure(&self) -> Option<&str> {
        self.shared.state_time.application_failure()
    }

    /// Returns why the state machine has suspended this replica, if it has: this release would lose data, or a majority
    /// has contradicted its state. The text names the index and the remedy.
    ///
    /// A suspended replica applies nothing, and fails all commands, queries, snapshots and backups. It still stores
    /// entries and votes, so the other members keep their quorum. Only a restart ends a suspension.
    pub fn suspension(&self) -> Option<String> {
        self.shared.state.suspension.get().cloned()
    }

    /// Waits until this replica is [suspended](Group::suspension), and returns the reason. Returns `None` once the node
    /// has stopped without that.
    pub async fn suspended(&self) -> Option<String> {
        let mut status = self.shared.status.clone();
        // The channel closes when the node stops.
        let _ = status.wait_for(|_| self.shared.state.suspension.get().is_some()).await;
        self.suspension()
    }

    /// Returns whether the node is rebuilding a damaged state.
    pub fn is_rebuilding(&self) -> bool {
        self.shared.state.meter.is_rebuilding.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the term and index of the last log entry, as last published.
    ///
    /// After quorum loss, the node with the highest pair holds every committed entry that the other survivors hold.
    pub fn log_end(&self) -> (Term, Index) {
        self.shared.state.log_end()
    }

    /// Returns the applied index. Much cheaper than [`Group::status`].
    pub fn applied_index(&self) -> Index {
        self.shared.status.borrow().applied_index
    }

    /// Returns the cluster format in effect at the last log entry. It is 1 until the cluster upgrades.
    pub fn format(&self) -> u32 {
        self.shared.status.borrow().format()
    }

    /// Returns the leader's client address, if known.
    pub fn leader_client_address(&self) -> Option<String> {
        leader_client_address(&self.shared.status.borrow())
    }

    /// Returns the latest disk measurement, taken about once a second. Returns `None` without a
    /// [reserve](crate::StartOptions::disk_reserve), or if the store has no volume.
    pub fn disk_usage(&self) -> Option<crate::DiskUsage> {
        *self.shared.state.disk_usage.lock()
    }

    /// Returns a channel that receives the majority's disk room at each measurement, while this node leads a group
    /// that is short of space.
    pub fn watch_majority_room(&self) -> tokio::sync::watch::Receiver<u64> {
        self.shared.state.majority_room.subscribe()
    }

    /// Describes the space shortage if the log is blocked by a full disk. The node rejects commands until space is
    /// available.
    pub fn no_space(&self) -> Option<String> {
        self.shared.state.no_space()
    }

    /// Returns the failed [external state](crate::ExternalState) call that is being retried, if any. No further entries
    /// are applied until it succeeds.
    pub fn state_failure(&self) -> Option<StateFailure> {
        self.shared.state.external()?.failure()
    }

    /// Returns the candidate that this node voted for in the current term.
    pub fn vote(&self) -> Option<NodeId> {
        self.shared.state.vote()
    }

    /// Returns the latency histograms and event counters.
    ///
    /// Elections, leader changes and snapshots are counted from startup. Everything else is measured only after the
    /// first call, so applications that never call this pay nothing. From then on, each request costs two atomic
    /// additions.
    pub fn measurements(&self) -> NodeMeasurements {
        self.shared.state.meter.read()
    }

    /// Returns how long the slowest recent log writes took, including their syncs. A single stall does not count.
    pub fn write_time(&self) -> Duration {
        self.shared.state.meter.write_time()
    }

    /// Returns traffic and replication statistics for the other members, ordered by ID.
    pub fn peers(&self) -> Vec<PeerStatistics> {
        let state = &self.shared.state;
        let transport = &self.shared.transport;
        let status = self.shared.status.borrow().clone();
        let peers = status.membership.nodes.iter().filter(|node| node.id != status.id);
        let statistics = peers.map(|node| {
            let stats = transport.stats(state.group(), node.id);
            let connection = state.connections.get(node.id);
            let [sent_by_type, received_by_type] = state.message_totals.get(node.id);
            let progress = status.peers.iter().find(|peer| peer.id == node.id);
            PeerStatistics {
                id: node.id,
                connected_since: connection.since.filter(|_| stats.is_connected),
                messages_sent: stats.frames_sent,
                messages_received: stats.frames_received,
                messages_dropped: stats.frames_dropped,
                bytes_sent: stats.bytes_sent,
                bytes_received: stats.bytes_received,
                sent_by_type,
                received_by_type,
                round_trip: connection.round_trip,
                match_index: progress.map(|peer| peer.match_index),
                lag: progress.map(|peer| status.last_index.0.saturating_sub(peer.match_index.0)),
            }
        });
        statistics.collect()
    }
}

/// Returns the leader's client address, if the leader is known and has one.
fn leader_client_address(status: &Status) -> Option<String> {
    let leader = status.membership.node(status.leader?)?;
    (!leader.client_address.is_empty()).then(|| leader.client_address.clone())
}

fn role(status: &Status, membership: MembershipState) -> NodeRole {
    match status.role {
        Role::Leader => NodeRole::Leader,
        _ if membership == MembershipState::Removed => NodeRole::Removed,
        _ if membership == MembershipState::Joining => NodeRole::Joining,
        Role::Follower if !status.membership.is_voter(status.id) => NodeRole::Learner,
        Role::Follower => NodeRole::Follower,
        Role::PreCandidate => NodeRole::PreCandidate,
        Role::Candidate => NodeRole::Candidate,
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

/// Publishes an event from another Coracle crate to the node's observers.
pub fn publish_event(node: &Group, event: NodeEvent) {
    node.shared.inbox.push([Item::Event(Box::new(event))]);
}
