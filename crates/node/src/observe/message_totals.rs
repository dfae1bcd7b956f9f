//! Message counts per peer, direction and type.

use std::collections::BTreeMap;

use coracle_core::{Message, NodeId};
use parking_lot::Mutex;

use crate::observe::observation::{KINDS, kind};

/// Maximum number of tracked peers, since any process may send messages to a node that does not know its members yet.
const PEERS_MAX: usize = 1024;

/// Message counts, in [`KINDS`] order.
type Counts = [u64; KINDS.len()];

#[derive(Default)]
pub(crate) struct MessageTotals(Mutex<BTreeMap<NodeId, PeerTotals>>);

#[derive(Clone, Copy, Default)]
struct PeerTotals {
    sent: Counts,
    received: Counts,
}

impl MessageTotals {
    pub(crate) fn add_sent(&self, message: &Message) {
        self.update(message.to, |totals| totals.sent[kind(&message.body)] += 1);
    }

    pub(crate) fn add_received(&self, message: &Message) {
        self.update(message.from, |totals| totals.received[kind(&message.body)] += 1);
    }

    /// Returns the sent and received message counts by type name, omitting zero counts.
    pub(crate) fn get(&self, peer: NodeId) -> [BTreeMap<&'static str, u64>; 2] {
        let PeerTotals { sent, received } = self.0.lock().get(&peer).copied().unwrap_or_default();
        [sent, received].map(|counts| KINDS.into_iter().zip(counts).filter(|(_, count)| *count > 0).collect())
    }

    pub(crate) fn remove(&self, peer: NodeId) {
        self.0.lock().remove(&peer);
    }

    fn update(&self, peer: NodeId, change: impl FnOnce(&mut PeerTotals)) {
        let mut peers = self.0.lock();
        if let Some(totals) = peers.get_mut(&peer) {
            change(totals);
        } else if peers.len() < PEERS_MAX {
            change(peers.entry(peer).or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Body, Term};

    use super::*;

    #[test]
    fn messages_are_counted_by_peer_direction_and_type() {
        let totals = MessageTotals::default();
        let message = |from, to, body| Message { from: NodeId(from), to: NodeId(to), term: Term(1), body };
        for round in 0..3 {
            totals.add_sent(&message(1, 2, Body::HeartbeatResponse { round, promise: 0 }));
        }
        totals.add_received(&message(2, 1, Body::TimeoutNow));
        let [sent, received] = totals.get(NodeId(2));
        assert_eq!(sent, BTreeMap::from([("HeartbeatResponse", 3)]));
        assert_eq!(received, BTreeMap::from([("TimeoutNow", 1)]));
        totals.remove(NodeId(2));
        assert!(totals.get(NodeId(2)).iter().all(BTreeMap::is_empty));
    }

    #[test]
    fn unknown_processes_cannot_fill_the_memory() {
        let totals = MessageTotals::default();
        for from in 0..5_000 {
            totals.add_received(&Message { from: NodeId(from), to: NodeId(1), term: Term(1), body: Body::TimeoutNow });
        }
        assert_eq!(totals.0.lock().len(), PEERS_MAX);
    }
}
