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
    /// Last time in an entry that is not [light](coracle_core::Entry::light_time).
    written_in_full: LogTime,
}

impl LogClock {
    /// Creates a clock that reads `start` at `now`, or `written`, the last time in the log, if that is later.
    pub(crate) fn new(written: LogTime, start: LogTime, now: Time) -> LogClock {
        LogClock { start: start.max(written), started_at: now, written, written_in_full: written }
    }

    /// Returns the log time at `now`.
    pub(crate) fn read(&self, now: Time) -> LogTime {
        // Rounded down: the time in the log is never ahead of the clock.
        let passed = u64::try_from(now.since(self.started_at).as_millis()).unwrap_or(u64::MAX);
        LogTime::from_millis(self.start.as_millis().saturating_add(passed))
    }

    /// Records that `time` is now the last time in the log.
    pub(crate) fn wrote(&mut self, time: LogTime, is_light: bool) {
        self.written = time;
        if !is_light {
            self.written_in_full = time;
        }
    }

    /// Returns whether the last time in the log is too old for a command.
    pub(crate) fn is_outdated(&self, now: Time, resolution: Duration) -> bool {
        now >= self.reaches(self.written.after(resolution))
    }

    /// Returns when the next time entry has to be a full one, so that the state machine's background work goes on.
    pub(crate) fn full_entry_at(&self) -> Time {
        self.reaches(self.written_in_full.after(TIME_RESOLUTION))
    }

    /// Returns when to write the next time entry, given the state machine's next deadline.
    ///
    /// That is at least `resolution` after the last entry, so that many deadlines share one. A deadline that the last
    /// entry has not ended waits for the next full one.
    pub(crate) fn due_at(&self, deadline: LogTime, resolution: Duration) -> Time {
        if deadline <= self.written {
            return self.full_entry_at();
        }
        self.reaches(deadline.clamp(self.written.after(resolution), self.written.after(CHECKPOINT_INTERVAL)))
    }

    /// Returns when to write the next time entry if the last one left work: as soon as the time has advanced.
    pub(crate) fn next_tick(&self) -> Time {
        self.reaches(self.written_in_full.after(Duration::from_millis(1)))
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
        assert!(
            !clock.is_outdated(Time(resolution - 1), TIME_RESOLUTION)
                && clock.is_outdated(Time(resolution), TIME_RESOLUTION)
        );
        let now = Time(resolution + MS - 1);
        clock.wrote(clock.read(now), false);
        assert!(!clock.is_outdated(Time(2 * resolution - 1), TIME_RESOLUTION));
        assert!(clock.is_outdated(Time(2 * resolution), TIME_RESOLUTION), "a resolution after `now` is too late");
    }

    #[test]
    fn clock_that_starts_ahead_of_the_log_counts_the_gap() {
        let clock = LogClock::new(log(0), log(20_000), Time(MS));
        assert!(clock.is_outdated(Time(MS), TIME_RESOLUTION));
        assert_eq!(clock.due_at(log(u64::MAX), TIME_RESOLUTION), Time(10_001 * MS), "the checkpoint is not postponed");
    }

    #[test]
    fn deadlines_share_time_entries() {
        let mut clock = LogClock::new(log(0), log(0), Time(0));
        let after = |millis| Time::ZERO.plus(Duration::from_millis(millis));
        assert_eq!(clock.due_at(log(5000), TIME_RESOLUTION), after(5000));
        clock.wrote(log(5000), false);
        assert_eq!(
            (clock.due_at(log(5001), TIME_RESOLUTION), clock.due_at(log(5100), TIME_RESOLUTION)),
            (after(5100), after(5100))
        );
        assert_eq!(clock.due_at(log(5101), TIME_RESOLUTION), after(5101));
        assert_eq!(clock.due_at(log(5000), TIME_RESOLUTION), after(5100), "more to do than fitted into the last entry");
    }

    #[test]
    fn light_entries_do_not_postpone_full_ones() {
        let mut clock = LogClock::new(log(0), log(0), Time(0));
        let resolution = Duration::from_millis(5);
        clock.wrote(log(40), true);
        assert_eq!(clock.due_at(log(41), resolution), Time(45 * MS));
        assert_eq!(clock.due_at(log(40), resolution), Time(100 * MS), "more than a light entry does");
        assert_eq!((clock.full_entry_at(), clock.next_tick()), (Time(100 * MS), Time(MS)));
    }
}
