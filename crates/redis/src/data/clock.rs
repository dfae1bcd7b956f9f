//! Conversions between Unix time and log time, which alone decides that a deadline has passed (C27).
//!
//! For keys and fields, log time includes outages (C41). The conversions use this node's clock, which is the most
//! precise one at hand, unless the cluster's wall clock contradicts it.

use std::{
    sync::atomic::{AtomicI64, Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use coracle_level::{
    Error, ReadAt,
    procedure::StateReader,
    store::{Kv, KvExt, ReadRequest, ReadResponse, WriteRequest},
};
use parking_lot::Mutex;

use crate::data::{self, Db};

/// The longest TTL that every cluster format accepts as a duration. A longer one is sent as a deadline.
pub(crate) const RELATIVE_TTL_MAX: Duration = coracle_level::internal::LEASE_TTL_MAX;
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

/// See [`StateReader::unix_start`].
pub(crate) type AgreedStart = Option<(i64, i64)>;

/// The offset between Unix time and log time.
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
    pub(crate) fn unix_millis(&self, log_time: Duration, agreed: AgreedStart) -> i64 {
        self.log_start(log_time, agreed).saturating_add(millis(log_time))
    }

    fn log_start(&self, log_time: Duration, agreed: AgreedStart) -> i64 {
        let own = unix_millis().saturating_sub(millis(log_time));
        let start = correction(own, agreed).unwrap_or(own);
        let known = self.log_start.load(Ordering::Relaxed);
        if known.abs_diff(start) <= DRIFT_MILLIS_MAX {
            return known;
        }
        self.log_start.store(start, Ordering::Relaxed);
        start
    }

    /// Returns a Unix time for the log's start such that no deadline expires early, however far the replica lags.
    pub(super) fn safe_log_start(&self, log_time: Duration, reading: Option<ClockReading>, agreed: AgreedStart) -> i64 {
        let start = self.log_start(log_time, agreed);
        let Some(ClockReading { log_time, resolution, unix_millis: (before, after) }) = reading else { return start };
        let [earliest, latest] = [before, after].map(|unix| unix.saturating_sub(millis(log_time)));
        let limit = agreed.map_or(i64::MAX, |(_, latest)| latest);
        let [earliest, latest] =
            correction(latest, agreed).map_or([earliest.min(limit), latest.min(limit)], |it| [it; 2]);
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

/// Returns this node's Unix time.
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns this node's Unix time, in milliseconds.
pub(crate) fn unix_millis() -> i64 {
    millis(unix_time())
}

impl Db<'_> {
    /// Returns the time of day: this node's, unless the cluster's wall clock contradicts it.
    pub(crate) fn unix_time(&self) -> data::Result<Duration> {
        let source = self.settings.source;
        let agreed = source.unix_start();
        let log_time = if agreed.is_some() { source.times()?.1 } else { Duration::ZERO };
        let own = unix_time();
        let corrected = nearest_agreed(own, log_time, agreed);
        if corrected >= own {
            return Ok(corrected);
        }
        // The replica's estimate of log time can be hours old, so only a reading proves that this clock is ahead.
        let Some(reading) = (self.settings.read_clock)()? else { return Ok(own) };
        Ok(nearest_agreed(unix_time(), source.times()?.1.max(reading.log_time), source.unix_start()))
    }

    /// Returns [`Db::unix_time`] in milliseconds.
    pub(crate) fn unix_millis(&self) -> data::Result<i64> {
        self.unix_time().map(millis)
    }
}

/// Returns the nearest Unix time that the cluster's wall clock allows at `log_time`, or `own` if that is close enough.
fn nearest_agreed(own: Duration, log_time: Duration, agreed: AgreedStart) -> Duration {
    let Some((earliest, latest)) = agreed else { return own };
    let [earliest, latest] = [earliest, latest].map(|start| start.saturating_add(millis(log_time)));
    let nearest = millis(own).min(latest).max(earliest);
    if nearest.abs_diff(millis(own)) <= DRIFT_MILLIS_MAX {
        own
    } else {
        Duration::from_millis(nearest.max(0).unsigned_abs())
    }
}

/// Returns whether a Unix time in milliseconds has passed, both on this node's clock and on the cluster's.
pub(super) fn has_passed(end: i64, log_time: Duration, agreed: AgreedStart) -> bool {
    let end = end.saturating_sub(millis(log_time));
    let own = unix_millis().saturating_sub(millis(log_time));
    end <= own && correction(own, agreed).is_none_or(|start| end <= start)
}

/// Returns the earliest start on which the cluster agrees, which expires nothing early, if this node's is far from it.
fn correction(own: i64, agreed: AgreedStart) -> Option<i64> {
    agreed.map(|(earliest, _)| earliest).filter(|earliest| earliest.abs_diff(own) > DRIFT_MILLIS_MAX)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_level::{Expiry, KeyRange, Revision, procedure::KeyCount, store::ScanPage};

    use super::*;
    use crate::data::{Settings, source::Source};

    const HOUR: i64 = 3_600_000;
    const LOG_TIME: Duration = Duration::from_secs(100);

    /// Returns the log's start according to a cluster whose clock is `ahead` of this node's.
    fn agreed(ahead: i64) -> (i64, i64) {
        let start = unix_millis() - millis(LOG_TIME) + ahead;
        (start - 3, start + 3)
    }

    #[test]
    fn c41_wrong_local_clock_does_not_move_unix_deadlines() {
        // In the last case, this node's clock has widened the interval.
        for agreed in [agreed(HOUR), agreed(-HOUR), (agreed(-4000).0, agreed(0).1)] {
            let clock = Clock::default();
            let now = unix_millis();
            let reading = ClockReading { log_time: LOG_TIME, resolution: RESOLUTION_MIN, unix_millis: (now, now) };
            assert_eq!(clock.safe_log_start(LOG_TIME, Some(reading), Some(agreed)), agreed.0);
            assert_eq!(clock.unix_millis(LOG_TIME, Some(agreed)), agreed.0 + millis(LOG_TIME));
        }
    }

    /// A replica without rows, with its estimate of log time and the log's agreed start.
    struct Replica(Duration, (i64, i64));

    impl Source for Replica {
        fn get(&self, _: &Bytes) -> Result<Option<(Bytes, Revision)>, Error> {
            Ok(None)
        }

        fn expiry(&self, _: &Bytes) -> Result<Option<Expiry>, Error> {
            Ok(None)
        }

        fn lease_deadline(&self, _: &Bytes) -> Result<Option<Duration>, Error> {
            Ok(None)
        }

        fn page(&self, _: &KeyRange, _: bool, _: usize) -> Result<ScanPage, Error> {
            Ok(ScanPage::default())
        }

        fn key_count(&self, _: u32) -> Result<Option<KeyCount>, Error> {
            Ok(None)
        }

        fn times(&self) -> Result<(Duration, Duration), Error> {
            Ok((self.0, self.0))
        }

        fn unix_start(&self) -> AgreedStart {
            Some(self.1)
        }
    }

    #[test]
    fn c41_time_of_day_follows_the_cluster_but_no_outdated_estimate() {
        let log_time = Duration::from_secs(36_000);
        // The cluster's lead, the replica's estimate, whether it can read the log clock, and the expected correction.
        for (ahead, estimate, has_reading, expected) in [
            (HOUR, log_time, false, HOUR),
            (-HOUR, log_time, true, -HOUR),
            (0, Duration::ZERO, true, 0),
            (0, Duration::ZERO, false, 0),
        ] {
            let now = unix_millis();
            let start = now - millis(log_time) + ahead;
            let replica = Replica(estimate, (start - 3, start + 3));
            let reading = ClockReading { log_time, resolution: RESOLUTION_MIN, unix_millis: (now, now) };
            let read_clock = &|| Ok(has_reading.then_some(reading));
            let clock = Clock::default();
            let db = Db::new(Settings { read_clock, ..Settings::new(&replica, &clock) }, 0);
            let time = db.unix_millis().unwrap();
            assert!(time.abs_diff(now + expected) < 600_000, "{ahead} {estimate:?} {has_reading}: {}", time - now);
        }
    }

    #[test]
    fn c41_unix_time_has_passed_only_if_the_cluster_agrees() {
        let end = unix_millis() - HOUR / 2;
        assert!(has_passed(end, LOG_TIME, None) && has_passed(end, LOG_TIME, Some(agreed(0))));
        assert!(!has_passed(end, LOG_TIME, Some(agreed(-HOUR))));
        let behind = agreed(-HOUR);
        assert!(!has_passed(behind.0 + millis(LOG_TIME) + 1, LOG_TIME, Some(behind)));
    }
}
