//! Backoff between retries.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

/// Lower bound on the first step, so that retries never busy-loop.
const STEP_MIN: Duration = Duration::from_millis(1);

/// Exponential backoff with jitter, for retrying one operation.
///
/// The step doubles after each delay, up to a maximum. Each delay is random, between half a step and a full step, so
/// that callers that failed together do not retry together.
///
/// ```
/// # use std::time::Duration;
/// let mut backoff = coracle_kv::Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// assert!(backoff.next_pause() <= Duration::from_millis(20));
/// assert!(backoff.next_pause() >= Duration::from_millis(20));
/// ```
#[derive(Clone, Debug)]
pub struct Backoff {
    step: Duration,
    step_max: Duration,
}

impl Backoff {
    /// Creates a backoff with the given initial and maximum step. The initial step is at least a millisecond.
    pub fn new(first: Duration, max: Duration) -> Backoff {
        let step = first.max(STEP_MIN);
        Backoff { step, step_max: max.max(step) }
    }

    /// Returns the next delay.
    pub fn next_pause(&mut self) -> Duration {
        let step = self.step;
        self.step = step.saturating_mul(2).min(self.step_max);
        step - step.mul_f64(random_fraction() / 2.0)
    }
}

/// Returns a random number from 0 to 1. The standard library's hasher seeds are random enough for jitter.
fn random_fraction() -> f64 {
    RandomState::new().hash_one(()) as f64 / u64::MAX as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Duration = Duration::from_millis(5);
    const MAX: Duration = Duration::from_millis(250);

    #[test]
    fn pauses_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(FIRST, MAX);
        let mut step = FIRST;
        for _ in 0..12 {
            let pause = backoff.next_pause();
            assert!(pause >= step / 2 && pause <= step, "{pause:?} of {step:?}");
            step = (step * 2).min(MAX);
        }
        assert_eq!(step, MAX);
    }

    #[test]
    fn pauses_are_random() {
        let first = Backoff::new(MAX, MAX).next_pause();
        assert!((0..100).any(|_| Backoff::new(MAX, MAX).next_pause() != first));
    }

    #[test]
    fn extreme_steps_are_accepted() {
        assert!(Backoff::new(Duration::ZERO, Duration::ZERO).next_pause() >= STEP_MIN / 2);
        let mut longest = Backoff::new(Duration::MAX, Duration::MAX);
        assert!(longest.next_pause() >= Duration::MAX / 4 && longest.next_pause() >= Duration::MAX / 4);
    }
}
