//! Time of a group, which its log contains (C27).

use core::{
    fmt,
    ops::{Add, AddAssign, Sub},
    time::Duration,
};

use bytes::Bytes;

use crate::{Entry, EntryKind};

/// Upper bound on how stale the log time can be at a command: less than this elapses between the last time entry and
/// the command.
///
/// To compute a deadline that never fires early, add both this and the duration to the command's log time.
pub const TIME_RESOLUTION: Duration = Duration::from_millis(100);

/// First cluster format with time entries. It precedes `ClusterFormat::V0_1_1`, because other drivers of the core may
/// have chosen this number.
pub(crate) const TIME_FORMAT: u32 = 2;

/// A group's replicated clock: the total time it has had a leader since it started keeping time. It is identical on all
/// replicas.
///
/// The leader advances it by appending time entries. It never goes backwards, is independent of the wall clock, and
/// pauses while there is no leader. The time at any index is the value of the latest time entry at or before that
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct LogTime(u64);

impl LogTime {
    /// The origin, and the time in a group that does not keep time yet.
    pub const ZERO: LogTime = LogTime(0);

    /// Creates a time from milliseconds since the origin.
    pub const fn from_millis(millis: u64) -> LogTime {
        LogTime(millis)
    }

    /// Returns the milliseconds since the origin.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// Returns this time plus `duration`, rounded up to whole milliseconds. Saturates on overflow.
    pub fn after(self, duration: Duration) -> LogTime {
        let millis = duration.as_nanos().div_ceil(1_000_000);
        LogTime(self.0.saturating_add(u64::try_from(millis).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub const fn since(self, earlier: LogTime) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// Same as [`LogTime::after`].
impl Add<Duration> for LogTime {
    type Output = LogTime;

    fn add(self, duration: Duration) -> LogTime {
        self.after(duration)
    }
}

impl AddAssign<Duration> for LogTime {
    fn add_assign(&mut self, duration: Duration) {
        *self = self.after(duration);
    }
}

/// Rounds down to whole milliseconds, and saturates at [`LogTime::ZERO`].
impl Sub<Duration> for LogTime {
    type Output = LogTime;

    fn sub(self, duration: Duration) -> LogTime {
        LogTime(self.0.saturating_sub(LogTime::ZERO.after(duration).0))
    }
}

/// Same as [`LogTime::since`].
impl Sub for LogTime {
    type Output = Duration;

    fn sub(self, earlier: LogTime) -> Duration {
        self.since(earlier)
    }
}

impl fmt::Display for LogTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms", self.0)
    }
}

impl Entry {
    /// Creates a time entry: a no-op whose data is the time. Older versions ignore the data.
    pub fn time(time: LogTime) -> Entry {
        Entry { kind: EntryKind::Noop, data: Bytes::copy_from_slice(&time.0.to_be_bytes()) }
    }

    /// Returns the time if this is a time entry.
    pub fn log_time(&self) -> Option<LogTime> {
        let data = (self.kind == EntryKind::Noop).then_some(&self.data[..])?;
        data.try_into().ok().map(u64::from_be_bytes).map(LogTime)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_entry_returns_its_time() {
        let time = LogTime::from_millis(1 << 40);
        assert_eq!(Entry::time(time).log_time(), Some(time));
        assert_eq!(Entry::noop().log_time(), None);
        assert_eq!(Entry::command(&b"\0\0\0\0\0\0\0\x01"[..]).log_time(), None);
    }

    #[test]
    fn operators_saturate() {
        let mut time = LogTime::from_millis(500);
        let second = Duration::from_secs(1);
        assert_eq!((time + second - time, time - (time + second)), (second, Duration::ZERO));
        assert_eq!(time - second, LogTime::ZERO);
        time += second;
        assert_eq!(time - second, LogTime::from_millis(500));
    }

    #[test]
    fn deadlines_are_rounded_up() {
        let time = LogTime::from_millis(5);
        assert_eq!(time.after(Duration::from_micros(1)), LogTime::from_millis(6));
        assert_eq!(time.after(Duration::MAX), LogTime::from_millis(u64::MAX));
        assert_eq!(LogTime::ZERO.since(time), Duration::ZERO);
    }
}
