//! Defers value log collection while writes are stalled.
//!
//! Each replica collects on its own schedule, but the leader sets the pace of the writes. A follower that collected
//! under full load would fall behind, and its reads would time out (C34).
//!
//! A shrink is not deferred. Replicas begin it at about the same time, so the leader slows down with its followers.

use std::time::{Duration, Instant};

use super::Shared;

/// Time without a write stall after which a deferred job continues.
pub(crate) const QUIET_TIME: Duration = Duration::from_secs(3);
/// Maximum total deferral per job.
const TIME_MAX: Duration = Duration::from_secs(600);
/// The files may grow by 1 / `GROWTH_DIVISOR` times their size while one job is deferred.
const GROWTH_DIVISOR: u64 = 4;

/// Limits how long one job is deferred.
pub(crate) struct Deferral {
    pub(crate) time_left: Duration,
    growth_left: u64,
    /// The time and the files' size at the previous check, if that check deferred the job.
    previous: Option<(Instant, u64)>,
}

impl Deferral {
    pub(crate) fn new(shared: &Shared) -> Deferral {
        Deferral { time_left: TIME_MAX, growth_left: stored_bytes(shared) / GROWTH_DIVISOR, previous: None }
    }

    /// Returns whether the job should wait, and check again later.
    pub(crate) fn should_wait(&mut self, shared: &Shared) -> bool {
        let now = Instant::now();
        let bytes = stored_bytes(shared);
        if let Some((then, bytes_then)) = self.previous {
            self.time_left = self.time_left.saturating_sub(now - then);
            self.growth_left = (self.growth_left + bytes_then).saturating_sub(bytes);
        }
        // The disk must have room for a copy of all files. Errors are left for the job to report.
        let should_wait = shared.maintenance.should_yield()
            && !self.time_left.is_zero()
            && self.growth_left > 0
            && shared.check_open().is_ok()
            && shared.is_low_on_space_after(bytes).is_ok_and(|is_low| !is_low);
        self.previous = should_wait.then_some((now, bytes));
        should_wait
    }
}

fn stored_bytes(shared: &Shared) -> u64 {
    shared.file_bytes() + shared.database.values.bytes()
}
