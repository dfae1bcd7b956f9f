//! Time of a group, which its log contains (C27).

use core::{
    fmt,
    ops::{Add, AddAssign, Sub},
    time::Duration,
};

use bytes::Bytes;

use crate::{ClusterFormat, Entry, EntryKind};

/// Upper bound on how stale the log time can be at a command: less than this elapses between the last time entry and
/// the command.
///
/// To compute a deadline that never fires early, add both this and the duration to the command's log time. This holds
/// in every cluster format, and [`ClusterFormat::time_resolution`] has the tightest bound for each.
pub const TIME_RESOLUTION: Duration = Duration::from_millis(100);

/// Upper bound on the time from a [date entry](Entry::date) to the commands and time entries before the next one.
pub const DATE_RESOLUTION: Duration = Duration::from_millis(500);

/// The resolution in a format with [light time entries](Entry::light_time).
const FINE_RESOLUTION: Duration = Duration::from_millis(5);

/// The byte that follows the time in a light time entry.
const LIGHT: u8 = 1;
/// The byte that follows the time in a dated time entry, before the two ends of its [`WallTime`].
const DATED: u8 = 2;
/// The first byte of a date entry, before the two ends of its [`WallTime`].
const DATE: u8 = 3;

/// First cluster format with time entries. It precedes `ClusterFormat::V0_1_1`, because other drivers of the core may
/// have chosen this number.
pub(crate) const TIME_FORMAT: u32 = 2;

/// First cluster format with light time entries.
pub(crate) const LIGHT_TIME_FORMAT: u32 = ClusterFormat::V0_1_4.number();

/// First cluster format with dated time entries.
pub(crate) const DATED_TIME_FORMAT: u32 = ClusterFormat::V0_2_0.number();

/// The time of day on which a majority of the voters agree, in milliseconds since the Unix epoch.
///
/// The true time lies between the two ends, unless most voters' clocks are wrong. Unlike [`LogTime`], it includes
/// outages, and it jumps in either direction when a majority corrects its clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WallTime {
    /// A majority's clocks have reached this time.
    pub earliest: i64,
    /// A majority's clocks have not passed this time.
    pub latest: i64,
}

impl WallTime {
    /// Stands for a time on which the voters do not agree.
    pub const UNKNOWN: WallTime = WallTime { earliest: i64::MIN, latest: i64::MAX };

    /// Returns whether this places the entries that a [date entry](Entry::date) precedes within two seconds.
    pub const fn is_precise(self) -> bool {
        self.latest.saturating_sub(self.earliest) <= 2000 - DATE_RESOLUTION.as_millis() as i64
    }

    fn encode(self) -> [[u8; 8]; 2] {
        [self.earliest, self.latest].map(i64::to_be_bytes)
    }

    fn decode(bytes: &[u8]) -> Option<WallTime> {
        let (&[earliest, latest], []) = bytes.as_chunks() else { return None };
        Some(WallTime { earliest: i64::from_be_bytes(earliest), latest: i64::from_be_bytes(latest) })
    }

    /// Moves both ends by `millis`, which may be negative. Saturates on overflow.
    #[must_use]
    pub const fn shifted(self, millis: i64) -> WallTime {
        WallTime { earliest: self.earliest.saturating_add(millis), latest: self.latest.saturating_add(millis) }
    }
}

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

    /// Creates a light time entry, which needs cluster format 19.
    ///
    /// A leader writes these between the others, up to 200 times a second. A state machine should handle passed
    /// deadlines, but leave its background work to the other time entries.
    pub fn light_time(time: LogTime) -> Entry {
        Entry { kind: EntryKind::Noop, data: [&time.0.to_be_bytes()[..], &[LIGHT]].concat().into() }
    }

    /// Creates a dated time entry: a full one that also holds the wall time. It needs cluster format 26.
    pub fn dated_time(time: LogTime, wall: WallTime) -> Entry {
        let data = [&time.0.to_be_bytes()[..], &[DATED], wall.encode().as_flattened()].concat();
        Entry { kind: EntryKind::Noop, data: data.into() }
    }

    /// Creates a date entry, which tells an archive when the next entries in its term were appended. It is not a time
    /// entry, and has no effect on any state, so it is valid in every cluster format.
    pub fn date(wall: WallTime) -> Entry {
        Entry { kind: EntryKind::Noop, data: [&[DATE], wall.encode().as_flattened()].concat().into() }
    }

    /// Returns the wall time if this is a [date entry](Entry::date).
    pub fn as_date(&self) -> Option<WallTime> {
        let data = (self.kind == EntryKind::Noop).then_some(&self.data[..])?;
        WallTime::decode(data.strip_prefix(&[DATE])?)
    }

    /// Returns the time if this is any kind of time entry.
    pub fn log_time(&self) -> Option<LogTime> {
        let data = (self.kind == EntryKind::Noop).then_some(&self.data[..])?;
        let (time, rest) = data.split_first_chunk()?;
        (matches!(rest, [] | [LIGHT]) || self.wall_time().is_some()).then(|| LogTime(u64::from_be_bytes(*time)))
    }

    /// Returns the wall time if this is a [dated time entry](Entry::dated_time).
    pub fn wall_time(&self) -> Option<WallTime> {
        let data = (self.kind == EntryKind::Noop).then_some(&self.data[..])?;
        WallTime::decode(data.get(size_of::<u64>()..)?.strip_prefix(&[DATED])?)
    }

    /// Returns whether this is a [light time entry](Entry::light_time).
    pub fn is_light_time(&self) -> bool {
        self.kind == EntryKind::Noop && self.data.get(size_of::<u64>()..) == Some(&[LIGHT])
    }
}

impl ClusterFormat {
    /// Returns the bound that replaces [`TIME_RESOLUTION`] for the commands in this format: 5 ms from format 19 on.
    pub const fn time_resolution(self) -> Duration {
        resolution_in(self.number())
    }
}

/// Returns the time resolution in the format with this number.
pub(crate) const fn resolution_in(format: u32) -> Duration {
    if format >= LIGHT_TIME_FORMAT { FINE_RESOLUTION } else { TIME_RESOLUTION }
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
    fn light_time_entry_has_one_more_byte() {
        let time = LogTime::from_millis(0x0102);
        let light = Entry::light_time(time);
        assert_eq!(light.data, [0, 0, 0, 0, 0, 0, 1, 2, 1][..]);
        assert_eq!((light.log_time(), light.is_light_time()), (Some(time), true));
        assert!(!Entry::time(time).is_light_time() && !Entry::command(light.data).is_light_time());
        let unknown = Entry { kind: EntryKind::Noop, data: Bytes::from_static(&[2; 9]) };
        assert_eq!((unknown.log_time(), unknown.is_light_time()), (None, false));
    }

    #[test]
    fn dated_time_entry_holds_both_ends_of_the_wall_time() {
        let time = LogTime::from_millis(3);
        let wall = WallTime { earliest: 0x0405, latest: 0x0406 };
        let dated = Entry::dated_time(time, wall);
        assert_eq!(dated.data, b"\0\0\0\0\0\0\0\x03\x02\0\0\0\0\0\0\x04\x05\0\0\0\0\0\0\x04\x06"[..]);
        assert_eq!((dated.log_time(), dated.wall_time(), dated.is_light_time()), (Some(time), Some(wall), false));
        let cut = Entry { kind: EntryKind::Noop, data: dated.data.slice(..24) };
        for other in [Entry::time(time), Entry::light_time(time), Entry::command(dated.data), cut] {
            assert_eq!(other.wall_time(), None, "{other:?}");
        }
    }

    #[test]
    fn date_entry_is_no_time_entry() {
        let wall = WallTime { earliest: 2, latest: 0x0406 };
        let date = Entry::date(wall);
        assert_eq!(date.data, b"\x03\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x04\x06"[..]);
        assert_eq!((date.as_date(), date.log_time(), date.wall_time()), (Some(wall), None, None));
        for other in [Entry::noop(), Entry::dated_time(LogTime(3 << 56), wall), Entry::command(date.data)] {
            assert_eq!(other.as_date(), None, "{other:?}");
        }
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
