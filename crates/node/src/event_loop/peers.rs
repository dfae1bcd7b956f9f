//! Keeps the transport's peers and the node's membership state in sync with the log.

use coracle_core::{MemberRole, NodeId, NodeRecord, Status, Time};
use coracle_transport::{Address, Peer, Transport};

use crate::{
    cluster::{
        applied::MemberQuestion,
        known_peers::PeerChange,
        request_header::Tag,
        shared_state::{MembershipState, SharedNodeState},
    },
    event_loop::EventLoop,
    inbox::Control,
    observe::{event::NodeEvent, observation::Observation, observers::Detail},
};

impl EventLoop {
    /// Updates the known peers from the effective membership and the latest hint.
    pub(super) fn sync_peers(&mut self, now: Time) {
        if let Some(hint) = self.state.bootstrap.take_hint() {
            self.known_peers.add_hint(hint);
        }
        let status = self.replica.status();
        let Status { membership, membership_index, commit_index, .. } = &status;
        let changes = self.known_peers.update(membership, *membership_index, *commit_index, now);
        self.state.set_format(status.format());
        self.publish_archive_record();
        self.update_transport_peers(changes);
        self.enable_process_heartbeats(status.format());
        self.update_membership_state(now, &status);
    }

    pub(super) fn update_transport_peers(&mut self, changes: Vec<PeerChange>) {
        let own = self.state.own();
        // This comes first: a peer may connect as soon as the transport has its address.
        let mut peers = self.known_peers.records();
        peers.insert(own.id, own.record(MemberRole::Voter));
        self.state.set_peers(peers);
        let group = own.group;
        for change in changes {
            match change {
                PeerChange::Set(node) => self.set_transport_peer(&node),
                PeerChange::Remove(id) => {
                    self.transport.remove_peer(group, id);
                    self.unwatch_process(id);
                    self.state.connections.remove(id);
                    self.state.message_totals.remove(id);
                    self.reported.forget(id);
                }
            }
        }
    }

    pub(super) fn transport_peer(&self, node: &NodeRecord) -> Peer {
        let addresses = self.state.dial_order(self.state.moves.addresses(node.id, parse_addresses(node)));
        Peer { group: self.state.group(), id: node.id, incarnation: node.incarnation, addresses }
    }

    fn set_transport_peer(&self, node: &NodeRecord) {
        let peer = node.id;
        self.transport.set_peer(self.transport_peer(node));
        self.watch_process(node);
        self.state.observers.publish(Detail::Changes, || Observation::PeerConnecting { peer });
    }

    /// Passes moved members' new addresses to the transport before the membership records them.
    pub(super) fn dial_moved_peers(&self) {
        let records = self.known_peers.records();
        let moved = self.state.moves.take_changed();
        moved.iter().filter_map(|id| records.get(id)).for_each(|node| self.set_transport_peer(node));
    }

    /// Tells the replica which cluster formats its peers are ready for.
    pub(super) fn update_peer_formats(&mut self) {
        for (peer, formats) in self.state.peer_formats() {
            self.replica.set_peer_format(peer, formats.target());
        }
    }

    /// Updates whether this node is a member, once the membership is committed.
    pub(super) fn update_membership_state(&mut self, now: Time, status: &Status) {
        // A rejoining replica replays the memberships of its former self (C32).
        if status.membership_index > status.commit_index || self.replica.raft().is_rejoining() {
            return;
        }
        let own = self.state.own();
        let record = status.membership.node(own.id);
        if record.is_some_and(|node| node.incarnation == own.incarnation) {
            self.state.set_membership(MembershipState::Member);
        } else if self.state.membership() == MembershipState::Member {
            self.report_removal(now);
        }
    }

    /// Concludes that this node was removed while it was down if there is no leader and most voters reject the node.
    pub(super) fn check_rejections(&mut self, now: Time) {
        let status = self.replica.status();
        for member in self.state.take_unconfirmed_rejections() {
            let question = MemberQuestion { group: self.state.group(), cluster: status.membership.cluster, member };
            let state = self.state.clone();
            let transport = self.transport.clone();
            let inbox = self.inbox.clone();
            tokio::spawn(async move {
                let is_member = answers_as_member(&state, &*transport, question).await;
                state.settle_rejection(member, is_member);
                inbox.push_control(Control::Rejected);
            });
        }
        let rejected_by = self.state.rejected_by();
        let voters: Vec<NodeId> = status.membership.voters().filter(|id| *id != status.id).collect();
        let count = voters.iter().filter(|id| rejected_by.contains(id)).count();
        let is_rejected = status.leader.is_none() && 2 * count > voters.len();
        if is_rejected && self.state.membership() == MembershipState::Member {
            self.report_removal(now);
        }
    }

    fn report_removal(&mut self, now: Time) {
        self.state.set_membership(MembershipState::Removed);
        self.has_announced_removal = false;
        self.publish(now);
        match &self.main_inbox {
            Some(main) => main.push_control(Control::CompanionRemoved),
            None => self.announce_removal(),
        }
    }

    /// Announces that the node can be stopped, once neither this group nor its companion needs it (C38).
    pub(super) fn announce_removal(&mut self) {
        if self.state.membership() != MembershipState::Removed || self.has_announced_removal {
            return;
        }
        if self.state.is_needed_by_companion() {
            tracing::info!(
                "this node is leaving the cluster; keep it running until the key-value store has removed it"
            );
            return;
        }
        self.has_announced_removal = true;
        tracing::warn!("this node has been removed from the cluster and can be stopped");
        self.emit(NodeEvent::Removed);
    }
}

/// Returns whether the member itself runs at its address. A replaced member that returns with its old data has the same
/// address, and rejects the newer members too.
async fn answers_as_member(state: &SharedNodeState, transport: &dyn Transport, question: MemberQuestion) -> bool {
    for address in state.possible_addresses(question.member) {
        if transport.ask(&address, question.encode(Tag::Applied)).await.is_ok_and(|answer| !answer.is_empty()) {
            return true;
        }
    }
    false
}

/// Returns the member's addresses that this version can parse.
fn parse_addresses(node: &NodeRecord) -> Vec<Address> {
    let parsed = node.addresses.iter().filter_map(|text| match text.parse() {
        Ok(address) => Some(address),
        Err(error) => {
            tracing::warn!(peer = %node.id, %error, "ignored an invalid member address");
            None
        }
    });
    parsed.collect()
}
