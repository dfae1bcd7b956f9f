//! Statistics of a node's peers.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use coracle_core::{Index, NodeId};

use crate::Node;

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
    /// Smoothed heartbeat round-trip time, including processing time on both nodes. `None` until this node has been the leader.
    pub round_trip: Option<Duration>,
    /// The highest index known to be durably replicated on the peer. `None` unless this node is the leader.
    pub match_index: Option<Index>,
    /// How many entries the peer is behind. `None` unless this node is the leader.
    pub lag: Option<u64>,
}

impl Node {
    /// Returns traffic and replication statistics for the other members, ordered by ID.
    pub fn peers(&self) -> Vec<PeerStatistics> {
        let (state, transport) = (&self.shared.state, &self.shared.transport);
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
