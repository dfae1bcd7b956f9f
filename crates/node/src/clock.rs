//! The clock of all replicas in a process.

use std::time::Instant;

use coracle_core::Time;

/// Monotonic time since the process started, in nanoseconds. All groups of a process share one clock, so that their
/// heartbeats are due together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock(Instant::now())
    }

    pub(crate) fn now(self) -> Time {
        Time::ZERO.plus(self.0.elapsed())
    }

    /// Converts `at`, unless it is beyond the range of the system's clock.
    pub(crate) fn instant(self, at: Time) -> Option<Instant> {
        self.0.checked_add(at.since(Time::ZERO))
    }
}
