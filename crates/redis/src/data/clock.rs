//! Conversions between Unix time and the log's time, which alone decides that a deadline has passed (C27).

use std::{
    sync::atomic::{AtomicI64, Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use coracle_level::Expiry;

/// Drift between the two clocks, in milliseconds, above which their distance is measured again.
const DRIFT_MILLIS_MAX: u64 = 500;

/// The distance between this node's Unix time and the log's time.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    /// Unix time at which the log's time was zero, in milliseconds.
    log_start: AtomicI64,
}

impl Clock {
    /// Returns the Unix time for the log's current time, in milliseconds.
    ///
    /// A deadline keeps its Unix time as long as the clocks keep their distance, although the log's time advances in
    /// steps.
    pub(crate) fn unix_millis(&self, log_time: Duration) -> i64 {
        let log_time = i64::try_from(log_time.as_millis()).unwrap_or(i64::MAX);
        let start = unix_millis().saturating_sub(log_time);
        let known = self.log_start.load(Ordering::Relaxed);
        if known.abs_diff(start) <= DRIFT_MILLIS_MAX {
            return known + log_time;
        }
        self.log_start.store(start, Ordering::Relaxed);
        start + log_time
    }
}

/// Returns this node's Unix time, in milliseconds.
pub(crate) fn unix_millis() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the expiry for a TTL, capped at the ten years that the store permits.
pub(crate) fn after(ttl: Duration) -> Expiry {
    const TTL_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);
    Expiry::After(ttl.min(TTL_MAX))
}
