//! Clock of a simulated node. It has an offset, runs faster or slower than the simulator's time, and may jump forward.

use std::time::Duration;

use coracle_core::{Rng, Time};

/// Rate of a clock that runs as fast as the simulator's time.
const EVEN: u32 = 1024;

/// Rate of a clock, relative to `EVEN`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rate(u32);

impl Rate {
    pub(crate) const EVEN: Rate = Rate(EVEN);

    /// Draws a rate that is at most `percent` slower than `EVEN`. Two such clocks drift apart by at most that.
    pub(crate) fn draw_within(rng: &mut Rng, percent: u32) -> Rate {
        let span = EVEN * percent / 100;
        Rate(EVEN - rng.below(u64::from(span) + 1) as u32)
    }

    /// Draws a rate between half and double.
    pub(crate) fn draw(rng: &mut Rng) -> Rate {
        Rate(EVEN / 2 + rng.below(u64::from(EVEN) * 3 / 2 + 1) as u32)
    }
}

/// Clock of a node. It uses only integers, and so reads the same on every platform.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// Simulator time when the clock was last set.
    at: Time,
    /// Local time at that moment.
    local: Time,
    rate: Rate,
}

impl Clock {
    /// Creates a clock that reads `local` at `now`.
    pub(crate) fn new(now: Time, local: Time, rate: Rate) -> Clock {
        Clock { at: now, local, rate }
    }

    /// Returns the local time at `now`.
    pub(crate) fn read(&self, now: Time) -> Time {
        let passed = now.since(self.at).as_nanos() * u128::from(self.rate.0) / u128::from(EVEN);
        self.local.plus(nanos(passed))
    }

    /// Returns the first simulator time at which the clock reads `local` or later.
    pub(crate) fn when(&self, local: Time) -> Time {
        let left = local.since(self.local).as_nanos() * u128::from(EVEN);
        self.at.plus(nanos(left.div_ceil(u128::from(self.rate.0))))
    }

    /// Changes the rate from now on.
    pub(crate) fn set_rate(&mut self, now: Time, rate: Rate) {
        *self = Clock::new(now, self.read(now), rate);
    }

    /// Jumps forward.
    pub(crate) fn step(&mut self, now: Time, by: Duration) {
        *self = Clock::new(now, self.read(now).plus(by), self.rate);
    }
}

fn nanos(nanos: u128) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_reaches_a_local_time_exactly_at_the_predicted_time() {
        let mut rng = Rng::new(1);
        for _ in 0..1000 {
            let clock = Clock::new(Time(rng.below(1000)), Time(rng.below(1 << 40)), Rate::draw(&mut rng));
            let local = Time(clock.local.0 + rng.below(1 << 40));
            let when = clock.when(local);
            assert!(clock.read(when) >= local && (when == clock.at || clock.read(Time(when.0 - 1)) < local));
        }
    }

    #[test]
    fn clocks_with_bounded_drift_stay_within_the_bound() {
        let mut rng = Rng::new(3);
        let rates: Vec<u32> = (0..1000).map(|_| Rate::draw_within(&mut rng, 20).0).collect();
        assert!(rates.iter().all(|rate| (EVEN * 80 / 100..=EVEN).contains(rate)));
    }

    #[test]
    fn clock_never_goes_back() {
        let mut rng = Rng::new(2);
        let mut clock = Clock::new(Time(5), Time(100), Rate::EVEN);
        let mut last = Time(100);
        for now in (10..1000).step_by(7).map(Time) {
            match rng.below(3) {
                0 => clock.set_rate(now, Rate::draw(&mut rng)),
                1 => clock.step(now, Duration::from_nanos(rng.below(50))),
                _ => {}
            }
            assert!(clock.read(now) >= last);
            last = clock.read(now);
        }
    }
}
