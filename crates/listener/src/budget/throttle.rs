//! Slows bulk writes down while a member falls behind in applying the log (C34).

use std::time::Duration;

use coracle_kv::Result;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Account, Budget, Purpose, Reservation, SMALL_BYTES,
    account::{BUSY, WAIT_TIMEOUT},
};

/// Each owner's rate during a throttled period.
const BYTES_PER_SECOND: f64 = (1 << 20) as f64;
/// Time after which a period ends unless it is renewed, so that a member that stops or catches up need not end it.
const PERIOD_MIN: Duration = Duration::from_millis(600);
/// Maximum length of a period, which is well below the usual request timeout.
const PERIOD_MAX: Duration = Duration::from_secs(4);
/// Time without throttling after which a new period may start, so that a stuck member cannot starve writes.
const PERIOD_GAP: Duration = Duration::from_secs(1);

/// A time during which bulk writes are throttled.
#[derive(Clone, Copy)]
pub(super) struct Period {
    start: Instant,
    end: Instant,
}

impl Budget {
    /// Interval at which [`Budget::throttle`] must be called to keep writes throttled.
    pub const THROTTLE_INTERVAL: Duration = Duration::from_millis(250);

    /// Starts or extends a period in which bulk writes are throttled.
    pub fn throttle(&self) {
        if self.0.throttle_log.permit().is_some() {
            tracing::info!("throttling bulk writes because a voter's apply lag is high");
        }
        let now = Instant::now();
        let mut period = self.0.throttled.lock();
        let start = period.filter(|period| now < period.end + PERIOD_GAP).map_or(now, |period| period.start);
        *period = Some(Period { start, end: (now + PERIOD_MIN).min(start + PERIOD_MAX) });
    }
}

impl Account {
    /// Returns how long the owner must wait before it checks again, or `None` if it is not throttled.
    pub fn throttle_delay(&self) -> Option<Duration> {
        let end = self.budget().0.throttled.lock().as_ref()?.end;
        let now = Some(Instant::now()).filter(|now| *now < end)?;
        let due = self.owner().next_bulk_write.lock().filter(|due| now < *due)?;
        Some(due.min(end) - now)
    }

    /// Charges a write of this size against the owner's throttled rate. Small writes are free.
    pub fn charge_write(&self, bytes: usize) {
        if bytes > SMALL_BYTES {
            let due = Instant::now() + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);
            let owner = self.owner();
            let mut next = owner.next_bulk_write.lock();
            // A write that is exempt from the throttle must not cancel an earlier write's delay.
            *next = next.max(Some(due));
        }
    }

    /// Charges a write unless it is throttled. Returns whether it may proceed.
    #[must_use]
    pub fn try_charge_write(&self, bytes: usize) -> bool {
        let may_proceed = bytes <= SMALL_BYTES || self.throttle_delay().is_none();
        if may_proceed {
            self.charge_write(bytes);
        }
        may_proceed
    }

    /// Waits for a call's place in the node's queue, and until it may write `written_bytes`. Cancel safe.
    ///
    /// # Errors
    /// Same as [`Account::reserve`].
    pub async fn admit_call(&self, queue_bytes: usize, written_bytes: usize) -> Result<Reservation> {
        let (purpose, bytes) = Purpose::of_call(queue_bytes);
        let admitting = async {
            loop {
                let place = self.reserve(purpose, bytes).await?;
                if self.try_charge_write(written_bytes) {
                    return Ok(place);
                }
                // Other owners must not wait for this place in the meantime.
                drop(place);
                while let Some(delay) = self.throttle_delay() {
                    sleep(delay).await;
                }
            }
        };
        timeout(WAIT_TIMEOUT, admitting).await.unwrap_or(Err(BUSY))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn c34_throttle_delays_only_bulk_writes_above_the_owners_rate() {
        let budget = Budget::default();
        let [greedy, modest] = [(); 2].map(|()| budget.account("test", None));
        assert_eq!([4 << 20; 2].map(|bytes| greedy.try_charge_write(bytes)), [true; 2]);
        budget.throttle();
        assert_eq!([SMALL_BYTES, SMALL_BYTES + 1].map(|bytes| greedy.try_charge_write(bytes)), [true, false]);
        assert!(modest.try_charge_write(128 << 10));
        assert_eq!(modest.throttle_delay(), Some(Duration::from_millis(125)));
        advance(PERIOD_MIN).await;
        assert!(greedy.try_charge_write(4 << 20));
    }

    #[tokio::test(start_paused = true)]
    async fn c34_smaller_write_does_not_shorten_the_delay() {
        let account = Budget::default().account("test", None);
        account.budget().throttle();
        account.charge_write(512 << 10);
        account.charge_write(128 << 10);
        assert_eq!(account.throttle_delay(), Some(Duration::from_millis(500)));
    }

    #[tokio::test(start_paused = true)]
    async fn c34_endless_requests_leave_a_fifth_of_the_time_unthrottled() {
        let account = Budget::default().account("test", None);
        let mut timeline = String::new();
        account.charge_write(100 << 20);
        for _ in 0..60 {
            account.budget().throttle();
            timeline.push(if account.throttle_delay().is_some() { '#' } else { '.' });
            advance(Budget::THROTTLE_INTERVAL).await;
        }
        assert_eq!(timeline, "################....".repeat(3));
    }
}
