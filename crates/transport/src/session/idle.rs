//! Idle timer for connections.

use std::{pin::Pin, time::Duration};

use tokio::time::{Instant, Sleep, sleep};

/// Measures the time since the last activity. Activity only reads the clock, which is cheaper than resetting a timer
/// for every frame.
pub(super) struct IdleTimer {
    limit: Duration,
    since: Instant,
    /// Fires at the limit or earlier.
    sleep: Pin<Box<Sleep>>,
}

impl IdleTimer {
    pub(super) fn new(limit: Duration) -> IdleTimer {
        IdleTimer { limit, since: Instant::now(), sleep: Box::pin(sleep(limit)) }
    }

    pub(super) fn restart(&mut self) {
        self.since = Instant::now();
    }

    /// Waits until the idle time reaches the limit. Cancel safe.
    pub(super) async fn expired(&mut self) {
        loop {
            self.sleep.as_mut().await;
            let left = self.limit.saturating_sub(self.since.elapsed());
            if left.is_zero() {
                return;
            }
            self.sleep.set(sleep(left));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn idle_time_counts_from_the_last_activity() {
        let start = Instant::now();
        let mut timer = IdleTimer::new(10 * SECOND);
        for _ in 0..3 {
            assert!(timeout(7 * SECOND, timer.expired()).await.is_err());
            timer.restart();
        }
        timer.expired().await;
        assert_eq!(start.elapsed(), 31 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn longest_limit_does_not_expire() {
        assert!(timeout(1000 * SECOND, IdleTimer::new(Duration::MAX).expired()).await.is_err());
    }
}
