//! Conversions between Unix time and log time, which alone decides that a deadline has passed (C27).

use std::{
    sync::atomic::{AtomicI64, Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use coracle_kv::{
    Error, Expiry, ReadAt,
    procedure::StateReader,
    store::{Kv, ReadRequest, ReadResponse, WriteRequest},
};
use parking_lot::Mutex;

/// The longest TTL that the store permits.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Drift between the two clocks, in milliseconds, above which their offset is measured again.
const DRIFT_MILLIS_MAX: u64 = 500;
/// Bounds on the resolution of log time, for a store in another process, whose cluster format is unknown.
pub(super) const RESOLUTION_MIN: Duration = Duration::from_millis(5);
const RESOLUTION_MAX: Duration = Duration::from_millis(100);

/// The log time, and this node's Unix time before and after it was read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReading {
    pub(super) log_time: Duration,
    /// The maximum lag of `log_time` behind the leader's clock.
    pub(super) resolution: Duration,
    unix_millis: (i64, i64),
}

impl ClockReading {
    /// Makes the leader record its time, which it does before any command, and waits until this node has applied that.
    pub(crate) async fn take(kv: &dyn Kv, state: Option<&dyn StateReader>) -> Result<ClockReading, Error> {
        let resolution = state.map_or(RESOLUTION_MAX, StateReader::time_resolution);
        let before = unix_millis();
        kv.update(WriteRequest::KeepAlive(Vec::new()), None).await.map_err(crate::error::without_effect)?;
        match kv.lookup(ReadAt::Linearizable, ReadRequest::Deadlines(Vec::new())).await?.value {
            ReadResponse::Deadlines { now, .. } => {
                Ok(ClockReading { log_time: now, resolution, unix_millis: (before, unix_millis()) })
            }
            _ => Err(Error::Protocol("unexpected response type".to_owned())),
        }
    }
}

/// The offset between this node's Unix time and log time.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    /// Unix time at which log time was zero, in milliseconds.
    log_start: AtomicI64,
    /// The last such time that a reading has shown not to be too late, and that reading's resolution.
    confirmed: Mutex<(i64, Duration)>,
}

impl Clock {
    /// Returns the Unix time for the log's current time, in milliseconds.
    ///
    /// A deadline keeps its Unix time as long as the clock offset is stable, even though log time advances in steps.
    pub(crate) fn unix_millis(&self, log_time: Duration) -> i64 {
        self.log_start(log_time).saturating_add(millis(log_time))
    }

    fn log_start(&self, log_time: Duration) -> i64 {
        let start = unix_millis().saturating_sub(millis(log_time));
        let known = self.log_start.load(Ordering::Relaxed);
        if known.abs_diff(start) <= DRIFT_MILLIS_MAX {
            return known;
        }
        self.log_start.store(start, Ordering::Relaxed);
        start
    }

    /// Returns a Unix time for the log's start such that no deadline expires early, however far the replica lags.
    pub(super) fn safe_log_start(&self, log_time: Duration, reading: Option<ClockReading>) -> i64 {
        let start = self.log_start(log_time);
        let Some(ClockReading { log_time, resolution, unix_millis: (before, after) }) = reading else { return start };
        let [earliest, latest] = [before, after].map(|unix| unix.saturating_sub(millis(log_time)));
        // A slow reading is less precise than a fast one, and must not shift existing deadlines' Unix times.
        let mut confirmed = self.confirmed.lock();
        if *confirmed == (start, resolution) && start <= latest.saturating_add(millis(resolution)) {
            return start;
        }
        let start = start.min(earliest);
        self.log_start.store(start, Ordering::Relaxed);
        *confirmed = (start, resolution);
        start
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// Returns this node's Unix time, in milliseconds.
pub(crate) fn unix_millis() -> i64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Returns the expiry for a TTL, capped at [`TTL_MAX`].
pub(crate) fn after(ttl: Duration) -> Expiry {
    Expiry::After(ttl.min(TTL_MAX))
}
