//! Timeouts that follow the measured duration of an exchange with a peer.

use std::time::Duration;

/// An exchange times out after this multiple of the slowest recent one.
const MARGIN: u32 = 3;
/// Each exchange lowers the estimate by one part in this many, unless it is slower.
const DECAY: u32 = 8;

/// The duration of the slowest recent exchange.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LatencyEstimate(Duration);

impl LatencyEstimate {
    pub(crate) fn record(&mut self, took: Duration) {
        self.0 = took.max(self.0 - self.0 / DECAY);
    }

    /// Returns a timeout of at least `min`, and otherwise at most `max`.
    pub(crate) fn timeout(self, min: Duration, max: Duration) -> Duration {
        self.0.saturating_mul(MARGIN).min(max).max(min)
    }
}
