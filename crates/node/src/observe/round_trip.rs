//! Round-trip times between a leader and its peers, measured by heartbeats.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{NodeId, Time};

/// Minimum interval between samples per peer. Heavy read traffic causes thousands of heartbeats per second.
const INTERVAL: Duration = Duration::from_millis(50);
/// Time after which an unanswered heartbeat counts as lost. A distant peer's response arrives only after later
/// heartbeats have been sent.
const LOST_AFTER: Duration = Duration::from_secs(2);

/// Latest measured heartbeat of each peer.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips(BTreeMap<NodeId, Heartbeat>);

#[derive(Debug)]
struct Heartbeat {
    /// `None` once the peer has answered.
    round: Option<u64>,
    sent_at: Time,
}

impl RoundTrips {
    /// Starts a measurement, unless the last one is recent.
    pub(crate) fn sent(&mut self, peer: NodeId, round: u64, now: Time) {
        let heartbeat = Heartbeat { round: Some(round), sent_at: now };
        match self.0.get_mut(&peer) {
            Some(last) if now.since(last.sent_at) < if last.round.is_some() { LOST_AFTER } else { INTERVAL } => {}
            Some(last) => *last = heartbeat,
            None => {
                self.0.insert(peer, heartbeat);
            }
        }
    }

    /// Returns the round-trip time if this is the answer to the measured heartbeat.
    pub(crate) fn answered(&mut self, peer: NodeId, round: u64, now: Time) -> Option<Duration> {
        let last = self.0.get_mut(&peer)?;
        last.round.take_if(|measured| *measured == round)?;
        Some(now.since(last.sent_at))
    }

    pub(crate) fn remove(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_answer_to_a_measured_heartbeat_counts() {
        let mut round_trips = RoundTrips::default();
        let peer = NodeId(2);
        let at = |millis| Time::ZERO.plus(Duration::from_millis(millis));
        round_trips.sent(peer, 1, at(0));
        round_trips.sent(peer, 2, at(10));
        assert_eq!(round_trips.answered(peer, 2, at(15)), None, "this heartbeat is not measured");
        assert_eq!(round_trips.answered(peer, 1, at(20)), Some(Duration::from_millis(20)));
        assert_eq!(round_trips.answered(peer, 1, at(25)), None);
        round_trips.sent(peer, 3, at(50));
        assert_eq!(round_trips.answered(peer, 3, at(51)), Some(Duration::from_millis(1)));
        assert_eq!(round_trips.answered(NodeId(3), 3, at(51)), None);
    }
}
