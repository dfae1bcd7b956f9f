//! A leader's clock, which continues the log time (C27).

use std::time::Duration;

use coracle_core::{LogTime, TIME_RESOLUTION, Time};

/// Maximum interval between time entries while a deadline is pending. A crash of all nodes loses the time since the
/// last entry.
pub(crate) const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// Clock that continues the log time. It runs on the leader's monotonic clock, so clock settings do not matter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogClock {
    /// Log time at `started_at`.
    start: LogTime,
    started_at: Time,
    /// Last time in the log.
    written: LogTime,
}

impl LogClock {
    /// Creates a clock that reads `start` at `now`, or `written`, the last time in the log, if that is later.
    pub(crate) fn new(written: LogTime, start: LogTime, now: Time) -> LogClock {
        LogClock { start: start.max(written), started_at: now, written }
    }

    /// Returns the log time at `now`.
    pub(crate) fn read(&self, now: Time) -> LogTime {
        // Rounded down: the time in the log is never ahead of the clock.
        let passed = u64::try_from(now.since(self.started_at).as_millis()).unwrap_or(u64::MAX);
        LogTime::from_millis(self.start.as_millis().saturating_add(passed))
    }

    /// Records that `time` is now the last time in the log.
    pub(crate) fn wrote(&mut self, time: LogTime) {
        self.written = time;
    }

    /// Returns whether the last time in the log is too old for a command.
    pub(crate) fn is_outdated(&self, now: Time) -> bool {
        now >= self.reaches(self.written.after(TIME_RESOLUTION))
    }

    /// Returns when to write the next time entry, given the state machine's next deadline.
    ///
    /// That is at least [`TIME_RESOLUTION`] after the last entry, so that many deadlines share one.
    pub(crate) fn due_at(&self, deadline: LogTime) -> Time {
        self.reaches(deadline.clamp(self.written.after(TIME_RESOLUTION), self.written.after(CHECKPOINT_INTERVAL)))
    }

    /// Returns when to write the next time entry if the last one left work: as soon as the time has advanced.
    pub(crate) fn next_tick(&self) -> Time {
        self.reaches(self.written.after(Duration::from_millis(1)))
    }

    /// Returns the first moment at which the clock reads `time` or later.
    fn reaches(&self, time: LogTime) -> Time {
        self.started_at.plus(time.since(self.start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn log(millis: u64) -> LogTime {
        LogTime::from_millis(millis)
    }

    #[test]
    fn clock_continues_the_last_time_in_the_log() {
        // The monotonic clocks of two leaders have nothing in common.
        for started_at in [Time::ZERO, Time(7 * MS + 5), Time(u64::MAX / 2)] {
            let clock = LogClock::new(log(5000), log(4000), started_at);
            assert_eq!(clock.read(started_at), log(5000));
            assert_eq!(clock.read(Time(started_at.0 + 3 * MS - 1)), log(5002));
            assert_eq!(clock.read(Time(started_at.0 + 3 * MS)), log(5003));
            assert_eq!(clock.read(Time(started_at.0.saturating_sub(1))), log(5000), "an earlier reading");
        }
    }

    /// The real time at a command is the exact reading of the clock, which may be almost a millisecond ahead of the
    /// time that was written.
    #[test]
    fn time_is_outdated_before_it_is_older_than_the_resolution() {
        let mut clock = LogClock::new(log(10), log(10), Time(0));
        let resolution = TIME_RESOLUTION.as_nanos() as u64;
        assert!(!clock.is_outdated(Time(resolution - 1)) && clock.is_outdated(Time(resolution)));
        let now = Time(resolution + MS - 1);
        clock.wrote(clock.read(now));
        assert!(!clock.is_outdated(Time(2 * resolution - 1)));
        assert!(clock.is_outdated(Time(2 * resolution)), "a resolution after `now` is too late");
    }

    #[test]
    fn clock_that_starts_ahead_of_the_log_counts_the_gap() {
        let clock = LogClock::new(log(0), log(20_000), Time(MS));
        assert!(clock.is_outdated(Time(MS)));
        assert_eq!(clock.due_at(log(u64::MAX)), Time(10_001 * MS), "the checkpoint is not postponed");
    }

    #[test]
    fn deadlines_share_time_entries() {
        let mut clock = LogClock::new(log(0), log(0), Time(0));
        let after = |millis| Time::ZERO.plus(Duration::from_millis(millis));
        assert_eq!(clock.due_at(log(5000)), after(5000));
        clock.wrote(log(5000));
        assert_eq!((clock.due_at(log(5001)), clock.due_at(log(5100))), (after(5100), after(5100)));
        assert_eq!(clock.due_at(log(5101)), after(5101));
        assert_eq!(clock.due_at(log(5000)), after(5100), "more to do than fitted into the last entry");
    }
}
