//! Peer connection state, based on the handshakes and disconnects that the transport reports.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use coracle_core::NodeId;
use parking_lot::Mutex;

/// Maximum number of tracked peers, since any process may connect to a node that does not know its members yet.
const PEERS_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct Connections(Mutex<BTreeMap<NodeId, Connection>>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Connection {
    /// Handshake time, or `None` after a disconnect.
    pub(crate) since: Option<SystemTime>,
    /// Smoothed heartbeat round-trip time.
    pub(crate) round_trip: Option<Duration>,
}

/// A connection state change caused by a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handshake {
    First,
    /// A lost connection was re-established.
    Again,
}

impl Connections {
    /// Records a handshake. Returns `None` if the peer was already connected.
    pub(crate) fn connected(&self, peer: NodeId) -> Option<Handshake> {
        let mut connections = self.0.lock();
        let is_full = connections.len() >= PEERS_MAX;
        let (connection, handshake) = match connections.get_mut(&peer) {
            Some(connection) if connection.since.is_some() => return None,
            Some(connection) => (connection, Handshake::Again),
            None if is_full => return None,
            None => (connections.entry(peer).or_default(), Handshake::First),
        };
        connection.since = Some(SystemTime::now());
        Some(handshake)
    }

    /// Records a disconnect. Returns whether the peer was connected.
    pub(crate) fn lost(&self, peer: NodeId) -> bool {
        self.0.lock().get_mut(&peer).is_some_and(|connection| connection.since.take().is_some())
    }

    /// Adds a measured round-trip time with a weight of 1/8, as TCP does (RFC 6298).
    pub(crate) fn add_round_trip(&self, peer: NodeId, measured: Duration) {
        if let Some(connection) = self.0.lock().get_mut(&peer) {
            connection.round_trip = Some(connection.round_trip.map_or(measured, |mean| (mean * 7 + measured) / 8));
        }
    }

    pub(crate) fn get(&self, peer: NodeId) -> Connection {
        self.0.lock().get(&peer).copied().unwrap_or_default()
    }

    pub(crate) fn remove(&self, peer: NodeId) {
        self.0.lock().remove(&peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(1);

    #[test]
    fn a_handshake_counts_once_until_the_connection_is_lost() {
        let connections = Connections::default();
        assert!(!connections.lost(PEER));
        assert_eq!((connections.connected(PEER), connections.connected(PEER)), (Some(Handshake::First), None));
        assert!(connections.get(PEER).since.is_some());
        assert_eq!((connections.lost(PEER), connections.lost(PEER)), (true, false));
        assert_eq!(connections.get(PEER).since, None);
        assert_eq!(connections.connected(PEER), Some(Handshake::Again));
        connections.remove(PEER);
        assert_eq!(connections.connected(PEER), Some(Handshake::First));
    }

    #[test]
    fn unknown_processes_cannot_fill_the_memory() {
        let connections = Connections::default();
        for id in 0..5_000 {
            connections.connected(NodeId(id));
        }
        assert_eq!(connections.0.lock().len(), PEERS_MAX);
    }

    #[test]
    fn a_single_slow_heartbeat_hardly_changes_the_round_trip_time() {
        let connections = Connections::default();
        connections.add_round_trip(PEER, Duration::from_millis(8));
        assert_eq!(connections.get(PEER).round_trip, None, "there is no such connection");
        connections.connected(PEER);
        for measured in [8, 16] {
            connections.add_round_trip(PEER, Duration::from_millis(measured));
        }
        assert_eq!(connections.get(PEER).round_trip, Some(Duration::from_millis(9)));
    }
}
