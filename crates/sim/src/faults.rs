//! Kinds and rates of faults in a run.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::Rng;

use crate::{FaultMix, schedule::FaultKind};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Longest fixed delay of a link, and of a log write.
const DISTANCE_MAX: Duration = Duration::from_millis(300);
const SYNC_TIME_MAX: Duration = Duration::from_secs(3);
/// Length of a link's queue that normal traffic does not fill.
pub(crate) const QUEUE_LONG: usize = 4096;

/// Faults of one seed. Each kind is on with probability one half, with a random rate. Several mixes find more than one
/// mix of everything.
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    pub(crate) network: NetworkFaults,
    pub(crate) disk: DiskFaults,
    /// Mean time between two faults of each kind.
    every: BTreeMap<FaultKind, Duration>,
    /// Probability of a crash between two effects, once a crash is due.
    pub(crate) crash_between_effects: f64,
    /// Mean downtime of a node.
    pub(crate) down: Duration,
    /// Mean duration of a partition.
    pub(crate) partition: Duration,
    /// Maximum duration of a pause.
    pub(crate) pause_max: Duration,
    /// Maximum time for which a link holds messages back.
    pub(crate) stall_max: Duration,
}

/// Faults of the network.
#[derive(Clone, Debug)]
pub(crate) struct NetworkFaults {
    /// Mean of the random part of each delay.
    pub(crate) delay: Duration,
    /// The fixed part of each delay.
    pub(crate) distance: Duration,
    /// Probability that a message takes `TAIL` times as long.
    pub(crate) tail: f64,
    pub(crate) drop: f64,
    pub(crate) duplicate: f64,
    /// Maximum delay of a duplicate.
    pub(crate) duplicate_delay_max: Duration,
    /// Whether the messages of a link arrive in the order in which they were sent.
    pub(crate) in_order: bool,
    /// Maximum number of messages in flight on one link. Further messages are dropped.
    pub(crate) queue_max: usize,
}

/// Faults of the disks.
#[derive(Clone, Debug)]
pub(crate) struct DiskFaults {
    /// Mean of the random part of each operation's duration.
    pub(crate) latency: Duration,
    /// The fixed part of each log write's duration.
    pub(crate) sync_time: Duration,
    /// Maximum delay of a write on a slow disk.
    pub(crate) slow_max: Duration,
    /// Probability that the first lost batch is torn after a crash.
    pub(crate) torn: f64,
}

/// Maximum time for which a disk is full.
const FULL_MAX: Duration = Duration::from_secs(20);

impl Faults {
    /// Draws the faults of a seed.
    pub(crate) fn draw(rng: &mut Rng, mix: FaultMix) -> Faults {
        let mut every = BTreeMap::new();
        for kind in FaultKind::ALL {
            let (min, max) = match kind {
                FaultKind::PowerCut | FaultKind::CrashAfterReply | FaultKind::ClockStep => (10 * SECOND, 60 * SECOND),
                FaultKind::DiskError | FaultKind::DiskFull | FaultKind::Wipe | FaultKind::Rot => {
                    (20 * SECOND, 120 * SECOND)
                }
                FaultKind::Membership | FaultKind::Crash => (SECOND / 2, 10 * SECOND),
                _ => (SECOND, 20 * SECOND),
            };
            let drawn = rng.duration(min, max);
            // A mix of crashes only always has at least one kind of them.
            let is_on = rng.chance(0.5) || (kind == FaultKind::Crash && mix == FaultMix::Crashes);
            if is_on && mix.has(kind) {
                every.insert(kind, drawn);
            }
        }
        Faults {
            network: NetworkFaults::draw(rng, mix),
            disk: DiskFaults::draw(rng, mix),
            every,
            crash_between_effects: 0.2,
            // Some supervisors restart a process at once, while its vote hold still counts.
            down: if rng.chance(0.4) { rng.duration(MS, 100 * MS) } else { rng.duration(50 * MS, 12 * SECOND) },
            partition: rng.duration(100 * MS, 12 * SECOND),
            pause_max: rng.duration(100 * MS, 10 * SECOND),
            stall_max: rng.duration(100 * MS, 5 * SECOND),
        }
    }

    /// Returns the mean time between two faults of a kind, or `None` if the seed has none of them.
    pub(crate) fn every(&self, kind: FaultKind) -> Option<Duration> {
        self.every.get(&kind).copied()
    }

    /// Draws the time for which a disk is full.
    pub(crate) fn full_duration(rng: &mut Rng) -> Duration {
        rng.duration(SECOND, FULL_MAX)
    }
}

impl FaultMix {
    /// Returns whether the mix can have this kind of fault.
    fn has(self, kind: FaultKind) -> bool {
        match self {
            FaultMix::Crashes => {
                let crashes =
                    [FaultKind::Crash, FaultKind::PowerCut, FaultKind::CrashAfterReply, FaultKind::CrashInInstall];
                crashes.contains(&kind)
            }
            FaultMix::Mixed | FaultMix::Swarm => true,
            FaultMix::Slow => false,
        }
    }
}

impl NetworkFaults {
    fn draw(rng: &mut Rng, mix: FaultMix) -> NetworkFaults {
        // With a mean delay of up to 100 ms in every seed, most seeds would show little but elections.
        let delay = if rng.chance(0.25) { rng.duration(MS, 100 * MS) } else { rng.duration(MS / 5, 10 * MS) };
        let drawn = NetworkFaults {
            delay,
            distance: Duration::ZERO,
            tail: if rng.chance(0.5) { 0.01 } else { 0.0 },
            drop: rate(rng, 0.3),
            duplicate: rate(rng, 0.3),
            duplicate_delay_max: rng.duration(MS, 60 * SECOND),
            in_order: rng.chance(0.5),
            queue_max: if rng.chance(0.25) { 2 + rng.below(63) as usize } else { QUEUE_LONG },
        };
        match mix {
            FaultMix::Crashes => NetworkFaults { delay, ..NetworkFaults::none() },
            FaultMix::Slow => NetworkFaults { distance: rng.duration(MS, DISTANCE_MAX), ..NetworkFaults::none() },
            FaultMix::Mixed | FaultMix::Swarm => drawn,
        }
    }

    /// Returns a network that only has a small delay.
    pub(crate) fn none() -> NetworkFaults {
        NetworkFaults {
            delay: MS,
            distance: Duration::ZERO,
            tail: 0.0,
            drop: 0.0,
            duplicate: 0.0,
            duplicate_delay_max: MS,
            in_order: true,
            queue_max: 1 << 20,
        }
    }
}

impl DiskFaults {
    fn draw(rng: &mut Rng, mix: FaultMix) -> DiskFaults {
        let is_slow = mix == FaultMix::Slow && rng.chance(0.5);
        DiskFaults {
            sync_time: if is_slow { rng.duration(100 * MS, SYNC_TIME_MAX) } else { Duration::ZERO },
            latency: if rng.chance(0.1) { Duration::ZERO } else { rng.duration(MS / 20, 20 * MS) },
            slow_max: rng.duration(100 * MS, 5 * SECOND),
            torn: 0.5,
        }
    }

    /// Returns a disk that only has a small delay.
    pub(crate) fn none() -> DiskFaults {
        DiskFaults { latency: MS, sync_time: Duration::ZERO, slow_max: MS, torn: 0.0 }
    }
}

/// Draws a probability: zero in one half of the cases, otherwise up to `max`, with small values more often.
fn rate(rng: &mut Rng, max: f64) -> f64 {
    let drawn = rng.below(1 << 20) as f64 / (1u64 << 20) as f64;
    if rng.chance(0.5) { max * drawn * drawn } else { 0.0 }
}

/// Draws an exponentially distributed duration with the given mean, limited to 20 times the mean.
pub(crate) fn exponential(rng: &mut Rng, mean: Duration) -> Duration {
    let uniform = ((rng.next_u64() >> 11) as f64 + 1.0) / (1u64 << 53) as f64;
    mean.mul_f64((-natural_logarithm(uniform)).min(20.0))
}

/// Returns the logarithm of a number in (0, 1], by the series of the inverse hyperbolic tangent.
/// `f64::ln` may differ between platforms, and would then change the whole run.
fn natural_logarithm(x: f64) -> f64 {
    let bits = x.to_bits();
    let exponent = ((bits >> 52) & 0x7ff) as f64 - 1023.0;
    let mantissa = f64::from_bits((bits & 0x000f_ffff_ffff_ffff) | (1023u64 << 52));
    let t = (mantissa - 1.0) / (mantissa + 1.0);
    let square = t * t;
    let mut power = t;
    let mut sum = 0.0;
    for odd in [1.0, 3.0, 5.0, 7.0, 9.0, 11.0] {
        sum += power / odd;
        power *= square;
    }
    exponent * std::f64::consts::LN_2 + 2.0 * sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logarithm_is_close_to_the_standard_one() {
        for i in 1..=1000 {
            let x = f64::from(i) / 1000.0;
            assert!((natural_logarithm(x) - x.ln()).abs() < 1e-5, "{x}");
        }
    }

    #[test]
    fn exponential_durations_have_the_given_mean() {
        let mut rng = Rng::new(1);
        let sum: Duration = (0..100_000).map(|_| exponential(&mut rng, MS)).sum();
        let mean = sum / 100_000;
        assert!(mean > MS * 98 / 100 && mean < MS * 102 / 100, "{mean:?}");
    }
}
