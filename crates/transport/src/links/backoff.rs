//! Reconnect backoff.

use std::time::Duration;

/// Exponential backoff with jitter: the delay doubles with each consecutive failure.
#[derive(Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Creates a backoff that grows from `min` to `max`.
    pub fn new(min: Duration, max: Duration) -> Backoff {
        Backoff { min, max, next: min }
    }

    /// Resets the delay to its minimum, after a success.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// Returns the next delay, randomized between half and all of the current step so that processes do not retry in
    /// lockstep.
    pub fn next_wait(&mut self) -> Duration {
        let whole = self.next.min(self.max);
        self.next = (whole * 2).min(self.max);
        // Without a random number, the delay is still valid and only lacks jitter.
        let draw = getrandom::u32().unwrap_or_default();
        whole / 2 + (whole / 2).mul_f64(f64::from(draw) / f64::from(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_limit_and_are_spread() {
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(150));
        for whole in [50, 100, 150, 150] {
            let wait = backoff.next_wait();
            assert!(wait >= Duration::from_millis(whole / 2) && wait <= Duration::from_millis(whole), "{wait:?}");
        }
        backoff.reset();
        assert!(backoff.next_wait() <= Duration::from_millis(50));
    }
}
