//! The schedule for a request that is repeated until it has an effect.

use std::time::Duration;

use coracle_transport::links::Backoff;
use tokio::time::Instant;

const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(8);

pub(super) struct Reminder {
    due: Instant,
    backoff: Backoff,
}

impl Reminder {
    pub(super) fn after(first_delay: Duration) -> Reminder {
        Reminder { due: Instant::now() + first_delay, backoff: Backoff::new(INTERVAL_MIN, INTERVAL_MAX) }
    }

    /// Returns whether the request is due. If so, schedules the next one.
    pub(super) fn is_due(&mut self) -> bool {
        let is_due = Instant::now() >= self.due;
        if is_due {
            self.due = Instant::now() + self.backoff.next_wait();
        }
        is_due
    }
}
