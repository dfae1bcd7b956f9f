//! Round-trip time and clock skew to another member.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use coracle_core::NodeId;
use tokio::time::Instant;

use crate::{
    cluster::applied::{CLOCK_QUESTION, decode_clock},
    handle::Group,
};

/// The result of [`Group::ping`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ping {
    /// The round-trip time. The first ping also includes the time to connect.
    pub round_trip: Duration,
    /// The member's wall clock minus this node's, in microseconds and accurate to half the round trip. `None` if the
    /// member's version does not report it.
    pub clock_skew_us: Option<i64>,
}

impl Group {
    /// Measures the round-trip time to another member and the skew of its clock, with a single request that does not
    /// wait behind log entries. Returns `None` if the member does not respond within a few seconds.
    pub async fn ping(&self, member: NodeId) -> Option<Ping> {
        for address in self.shared.state.possible_addresses(member) {
            let began = Instant::now();
            let own_clock = SystemTime::now();
            let Ok(answer) = self.shared.transport.ask(&address, Bytes::from_static(CLOCK_QUESTION)).await else {
                continue;
            };
            let round_trip = began.elapsed();
            let micros = |duration: Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
            let skew = |clock: SystemTime| match clock.duration_since(own_clock + round_trip / 2) {
                Ok(ahead) => micros(ahead),
                Err(behind) => -micros(behind.duration()),
            };
            return Some(Ping { round_trip, clock_skew_us: decode_clock(&answer).map(skew) });
        }
        None
    }
}
