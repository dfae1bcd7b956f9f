//! The event loop's reports to subscribers: events, observations, and the current leader.

use std::{collections::BTreeMap, mem};

use coracle_core::{
    Body, Event, Membership, Message, NodeId, NodeRecord, Role, SideMessage, Signal, Status, Term, Time,
};
use coracle_transport::{Frame, Sent};

use crate::{
    event_loop::EventLoop,
    observe::{
        event::NodeEvent,
        latency::Latencies,
        measurements::count,
        observation::{MessageSummary, Observation},
        observers::Detail,
        round_trip::RoundTrips,
        status::Leadership,
    },
};

/// State that the next reports are compared with.
pub(crate) struct Reported {
    role: Role,
    members: Vec<NodeRecord>,
    /// The memberships in the last events of each kind.
    appended: Membership,
    committed: Membership,
    /// Content ID of the snapshot that is being sent to each peer.
    pub(crate) sending: BTreeMap<NodeId, u64>,
    round_trips: RoundTrips,
    latencies: Latencies,
}

impl Reported {
    pub(crate) fn new(status: &Status) -> Reported {
        let members = status.membership.nodes.clone();
        Reported {
            role: status.role,
            members,
            appended: status.membership.clone(),
            committed: status.membership.clone(),
            sending: BTreeMap::new(),
            round_trips: RoundTrips::default(),
            latencies: Latencies::default(),
        }
    }

    /// Forgets a former member.
    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.sending.remove(&peer);
        self.round_trips.remove(peer);
        self.latencies.remove(peer);
    }
}

impl EventLoop {
    /// Publishes an event to the observers.
    pub(crate) fn emit(&mut self, event: NodeEvent) {
        if matches!(event, NodeEvent::Replica(Event::SnapshotInstalled { .. })) {
            count(&self.state.meter.snapshots_installed);
        }
        match &event {
            NodeEvent::Replica(Event::Role { role, term, leader }) => self.report_role(*role, *term, *leader),
            NodeEvent::Replica(Event::MembershipCommitted { .. }) => self.report_members(),
            event => self.state.observers.publish(Detail::Changes, || observation(event)),
        }
    }

    fn report_role(&mut self, role: Role, term: Term, leader: Option<NodeId>) {
        let (last, current) = (*self.leadership.borrow(), Leadership { term, leader });
        if current != last {
            self.leadership.send_replace(current);
        }
        let publish = |observation| self.state.observers.publish(Detail::Changes, || observation);
        if mem::replace(&mut self.reported.role, role) != role {
            publish(Observation::RoleChanged { role, term });
        }
        match role {
            Role::PreCandidate => publish(Observation::HeartbeatTimeout { term }),
            Role::Candidate => {
                count(&self.state.meter.elections);
                publish(Observation::ElectionStarted { term });
            }
            Role::Follower | Role::Leader => {}
        }
        if leader != last.leader || leader.is_some() && term != last.term {
            if leader.is_some() {
                count(&self.state.meter.leader_changes);
            }
            publish(Observation::LeaderChanged { term, leader });
        }
    }

    /// Publishes the failing external state call, unless it has since succeeded.
    pub(crate) fn report_state_failure(&mut self) {
        let failure = self.state.external().and_then(|external| external.failure());
        if let Some(failure) = failure {
            self.emit(NodeEvent::StateFailing(failure));
        }
    }

    /// Returns whether an event's membership differs from the previous event's only in its archive record. That changes
    /// every few seconds, and concerns neither the log nor the application.
    pub(super) fn is_only_archive_record(&mut self, event: &Event) -> bool {
        let (index, last) = match event {
            Event::Membership { index } => (index, &mut self.reported.appended),
            Event::MembershipCommitted { index } => (index, &mut self.reported.committed),
            _ => return false,
        };
        let current = self.replica.raft().membership_at(*index).1;
        let last = mem::replace(last, current.clone());
        !current.archive_record.is_empty() && last.with_archive_record(&current.archive_record) == *current
    }

    /// Publishes the differences between the last committed membership and the current one.
    pub(super) fn report_members(&mut self) {
        let status = self.replica.status();
        if status.membership_index > status.commit_index {
            // Both changes are reported when the next membership commits.
            return;
        }
        let members = &status.membership;
        let publish = |observation| self.state.observers.publish(Detail::Changes, || observation);
        for node in &members.nodes {
            match self.reported.members.iter().find(|last| last.id == node.id) {
                None => publish(Observation::MemberJoined(node.clone())),
                Some(last) if last != node => publish(Observation::MemberChanged(node.clone())),
                Some(_) => {}
            }
        }
        for last in self.reported.members.iter().filter(|last| members.node(last.id).is_none()) {
            publish(Observation::MemberLeft(last.clone()));
        }
        self.reported.members = status.membership.nodes;
    }

    /// Sends a message, and records it for statistics and observers.
    #[inline]
    pub(crate) fn send(&mut self, now: Time, mut message: Message) {
        let to = message.to;
        let is_urgent = message.body.is_urgent();
        let summary = if let Body::Side(side) = message.body {
            if matches!(side, SideMessage::Signal(Signal::AwaitingEntries { .. })) && self.receives_bulk_from(to) {
                // The link is slow rather than broken, and this group's entries are queued behind others (C37).
                return;
            }
            let Some(body) = side.to_body_for(self.state.has_carrier(to)) else { return };
            let summary = self.note_sent(now, &message);
            message.body = body;
            summary
        } else {
            self.note_sent(now, &message)
        };
        let frame = Frame { group: self.state.group(), message };
        let sent = match is_urgent {
            _ if self.is_silent => Sent::Unreachable,
            true => self.transport.send_urgent(frame),
            false => self.transport.send(frame),
        };
        if sent == Sent::Unreachable {
            self.unreachable.insert(to);
        }
        let Some(summary) = summary else { return };
        let error = match sent {
            Sent::Queued => summary.error,
            Sent::Full => Some("the peer's send queue is full"),
            Sent::Unreachable => Some("the peer is unreachable"),
        };
        let observation = || Observation::MessageSent(MessageSummary { error, ..summary });
        self.state.observers.publish(Detail::Traffic, observation);
    }

    /// Records an outgoing message. Returns its summary if an observer wants it.
    fn note_sent(&mut self, now: Time, message: &Message) -> Option<MessageSummary> {
        if let Body::Heartbeat { round, .. } = message.body
            && round > 0
        {
            self.reported.round_trips.sent(message.to, round, now);
        }
        self.state.message_totals.add_sent(message);
        if !self.state.observers.is_observed(Detail::Traffic) {
            return None;
        }
        self.reported.latencies.sent(message, now);
        Some(MessageSummary::new(message.to, message))
    }

    /// Records an incoming message before the replica handles it.
    #[inline]
    pub(crate) fn note_received(&mut self, now: Time, message: &Message) {
        let peer = message.from;
        match &message.body {
            Body::HeartbeatResponse { round, .. } => {
                if let Some(measured) = self.reported.round_trips.answered(peer, *round, now) {
                    self.state.connections.add_round_trip(peer, measured);
                }
            }
            Body::InstallSnapshotResponse { content, done: true, .. }
                if self.reported.sending.get(&peer) == Some(content) =>
            {
                self.reported.sending.remove(&peer);
                count(&self.state.meter.snapshots_sent);
                self.state.observers.publish(Detail::Changes, || Observation::SnapshotSent { peer });
            }
            _ => {}
        }
        self.state.message_totals.add_received(message);
        if self.state.observers.is_observed(Detail::Traffic) {
            let latency = self.reported.latencies.received(message, now);
            let summary = MessageSummary { latency, ..MessageSummary::new(peer, message) };
            self.state.observers.publish(Detail::Traffic, || Observation::MessageReceived(summary));
        }
    }
}

/// Returns the observation for an event that has no further consequences.
fn observation(event: &NodeEvent) -> Observation {
    match event {
        NodeEvent::Replica(Event::SnapshotInstalled { index }) => Observation::SnapshotInstalled { index: *index },
        NodeEvent::Copied
        | NodeEvent::SnapshotRefused { .. }
        | NodeEvent::Suspended { .. }
        | NodeEvent::Replica(Event::Irreparable { .. } | Event::Withdrew(_)) => Observation::Error(event.clone()),
        NodeEvent::Removed
        | NodeEvent::ReplacingMember { .. }
        | NodeEvent::QuorumLost
        | NodeEvent::SnapshotGivenUp { .. }
        | NodeEvent::StateFailing(_)
        | NodeEvent::ComparisonInconclusive { .. }
        | NodeEvent::StateRefused { .. }
        | NodeEvent::Replica(
            Event::ChangeCalledOff(_)
            | Event::CatchUpAbandoned { .. }
            | Event::TransferAborted { .. }
            | Event::Damaged { .. }
            | Event::StateDamaged
            | Event::ReplicationStalled
            | Event::DiskSlow
            | Event::DiskFull
            | Event::PeerFault { .. },
        ) => Observation::Warning(event.clone()),
        _ => Observation::Event(event.clone()),
    }
}
