//! Peer bookkeeping for transports without send queues.

use std::collections::HashMap;

use coracle_core::{GroupId, NodeId};
use parking_lot::Mutex;

use crate::{Host, Peer, PeerStats};

/// Peer addresses and counters for a transport that sends frames immediately. Reports each lost peer to the host once.
#[derive(Default)]
pub struct PeerTable {
    peers: Mutex<HashMap<(GroupId, NodeId), Entry>>,
}

struct Entry {
    peer: Peer,
    stats: PeerStats,
    /// Whether the loss was reported to the host since the last frame reached the peer.
    is_reported: bool,
}

impl PeerTable {
    /// Implements [`set_peer`](crate::Transport::set_peer). Counters are kept, and so is the connection state if
    /// nothing changed.
    pub fn set(&self, peer: Peer) {
        let mut peers = self.peers.lock();
        let entry = peers.remove(&(peer.group, peer.id));
        let mut stats = entry.as_ref().map(|entry| entry.stats).unwrap_or_default();
        stats.is_connected &= entry.is_some_and(|entry| entry.peer == peer);
        peers.insert((peer.group, peer.id), Entry { peer, stats, is_reported: false });
    }

    /// Removes a peer.
    pub fn remove(&self, group: GroupId, id: NodeId) {
        self.peers.lock().remove(&(group, id));
    }

    /// Returns a peer as it was last set.
    pub fn peer(&self, group: GroupId, id: NodeId) -> Option<Peer> {
        self.peers.lock().get(&(group, id)).map(|entry| entry.peer.clone())
    }

    /// Returns a peer's counters.
    pub fn stats(&self, group: GroupId, id: NodeId) -> PeerStats {
        self.peers.lock().get(&(group, id)).map(|entry| entry.stats).unwrap_or_default()
    }

    /// Counts a delivered frame and marks the peer as connected.
    pub fn sent(&self, group: GroupId, id: NodeId, bytes: u64) {
        if let Some(entry) = self.peers.lock().get_mut(&(group, id)) {
            entry.stats.is_connected = true;
            entry.stats.frames_sent += 1;
            entry.stats.bytes_sent += bytes;
            entry.is_reported = false;
        }
    }

    /// Counts a frame from the peer.
    pub fn received(&self, group: GroupId, id: NodeId, bytes: u64) {
        if let Some(entry) = self.peers.lock().get_mut(&(group, id)) {
            entry.stats.frames_received += 1;
            entry.stats.bytes_received += bytes;
        }
    }

    /// Counts a frame that was dropped because the peer is unreachable, and reports the loss to the host.
    pub fn dropped(&self, host: &dyn Host, group: GroupId, id: NodeId) {
        let is_news = self.peers.lock().get_mut(&(group, id)).is_some_and(|entry| {
            entry.stats.frames_dropped += 1;
            entry.stats.is_connected = false;
            !std::mem::replace(&mut entry.is_reported, true)
        });
        if is_news {
            host.unreachable(group, id);
        }
    }

    /// Marks peers as unreachable and reports each to the host, once per outage.
    pub fn lost(&self, host: &dyn Host, which: impl Fn(&Peer) -> bool) {
        // Collected first, so that no lock is held while the host is called.
        let mut lost = Vec::new();
        for entry in self.peers.lock().values_mut().filter(|entry| which(&entry.peer)) {
            entry.stats.is_connected = false;
            if !std::mem::replace(&mut entry.is_reported, true) {
                lost.push((entry.peer.group, entry.peer.id));
            }
        }
        lost.into_iter().for_each(|(group, id)| host.unreachable(group, id));
    }
}
