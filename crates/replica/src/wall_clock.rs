//! A leader's wall clock: the time of day on which a majority of the voters agree (C41).
//!
//! Every clock is kept as the wall time at which the leader's monotonic clock read zero. Clocks that were read at
//! different moments are then comparable, and the monotonic clock extrapolates the result.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{Membership, NodeId, Time, WallTime};

/// Clocks agree if they differ by at most this many milliseconds, including the round trips that measured them.
const TOLERANCE_MILLIS: i64 = 5000;
/// Age at which a voter's reading no longer counts.
const READING_AGE_MAX: Duration = Duration::from_secs(10);
/// The monotonic clock is assumed to be off by at most one part in this many.
const DRIFT_DIVISOR: i64 = 5000;

/// The voters' clocks, and their latest agreement.
#[derive(Debug, Default)]
pub(crate) struct WallClock {
    readings: BTreeMap<NodeId, Reading>,
    agreed: Option<Reading>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    /// The wall time at the monotonic clock's zero.
    origin: WallTime,
    taken_at: Time,
}

impl Reading {
    /// Returns the origin, with the uncertainty that drift has added by `now`.
    fn origin_at(self, now: Time) -> WallTime {
        let drift = millis(now.since(self.taken_at)) / DRIFT_DIVISOR;
        WallTime {
            earliest: self.origin.earliest.saturating_sub(drift),
            latest: self.origin.latest.saturating_add(drift),
        }
    }
}

impl WallClock {
    /// Records that a voter's clock has read `unix_millis` at some moment between `asked_at` and `now`.
    pub(crate) fn record(&mut self, voter: NodeId, unix_millis: i64, asked_at: Time, now: Time) {
        // Both clocks are rounded down to milliseconds.
        let earliest = unix_millis.saturating_sub(uptime_millis(now) + 2);
        let latest = unix_millis.saturating_sub(uptime_millis(asked_at) - 2);
        if self.readings.get(&voter).is_none_or(|known| known.taken_at <= asked_at) {
            self.readings.insert(voter, Reading { origin: WallTime { earliest, latest }, taken_at: asked_at });
        }
    }

    /// Adopts the time on which a quorum's recent readings agree. If there is none, the previous time runs on.
    ///
    /// Every quorum includes a right clock if a majority is right. A time that a quorum has reached therefore cannot be
    /// in the future, and one that a quorum has not passed cannot be in the past.
    pub(crate) fn agree(&mut self, membership: &Membership, now: Time) {
        self.readings.retain(|id, reading| membership.is_voter(*id) && now.since(reading.taken_at) < READING_AGE_MAX);
        let origins = || self.readings.iter().map(|(id, reading)| (*id, reading.origin_at(now)));
        let is_quorum = |holds: &dyn Fn(WallTime) -> bool| {
            let voters: Vec<NodeId> = origins().filter(|(_, origin)| holds(*origin)).map(|(id, _)| id).collect();
            membership.is_quorum(&voters)
        };
        let reached = origins().map(|(_, it)| it.earliest).filter(|time| is_quorum(&|it| it.earliest >= *time)).max();
        let unpassed = origins().map(|(_, it)| it.latest).filter(|time| is_quorum(&|it| it.latest <= *time)).min();
        let Some((earliest, latest)) = reached.zip(unpassed) else { return };
        // Without this, the middle one of three unrelated clocks would win.
        let is_near =
            |it: WallTime| is_precise(WallTime { earliest: it.earliest.min(earliest), latest: it.latest.max(latest) });
        if is_quorum(&is_near) {
            self.agreed = Some(Reading { origin: WallTime { earliest, latest }, taken_at: now });
        }
    }

    /// Returns the agreed wall time at the monotonic clock's zero, unless it is unknown or has become too uncertain.
    pub(crate) fn origin(&self, now: Time) -> Option<WallTime> {
        self.agreed.map(|agreed| agreed.origin_at(now)).filter(|origin| is_precise(*origin))
    }

    /// Returns whether every voter's clock is known, so that waiting cannot bring an agreement.
    pub(crate) fn knows_all(&self, membership: &Membership) -> bool {
        membership.nodes.iter().all(|node| !membership.is_voter(node.id) || self.readings.contains_key(&node.id))
    }
}

fn is_precise(time: WallTime) -> bool {
    time.latest.saturating_sub(time.earliest) <= TOLERANCE_MILLIS
}

/// Returns a reading of the monotonic clock in whole milliseconds.
pub(crate) fn uptime_millis(time: Time) -> i64 {
    millis(time.since(Time::ZERO))
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use coracle_core::Rng;

    use super::*;

    const TRUE: i64 = 1_800_000_000_000;
    const HOUR: i64 = 3_600_000;

    fn at(millis: u64) -> Time {
        Time::ZERO.plus(Duration::from_millis(millis))
    }

    fn voters(count: u64) -> Membership {
        Membership::of_voters((1..=count).map(NodeId))
    }

    /// Reads clocks that are off by `errors` at `millis`, without delay. Returns how far the result is off.
    fn agree(clock: &mut WallClock, membership: &Membership, millis: u64, errors: &[i64]) -> Option<(i64, i64)> {
        for (id, error) in (1..).zip(errors) {
            clock.record(NodeId(id), TRUE + millis as i64 + error, at(millis), at(millis));
        }
        clock.agree(membership, at(millis));
        clock.origin(at(millis)).map(|origin| (origin.earliest - TRUE, origin.latest - TRUE))
    }

    #[test]
    fn c41_minority_of_wrong_clocks_has_no_effect() {
        for errors in [&[HOUR, 0, 0][..], &[0, -HOUR, 0], &[0, 0, 900], &[HOUR, HOUR, 0, 0, 0], &[0]] {
            let agreed = agree(&mut WallClock::default(), &voters(errors.len() as u64), 7, errors);
            assert_eq!(agreed, Some((-2, 2)), "{errors:?}");
        }
    }

    #[test]
    fn c41_unrelated_clocks_and_a_minority_agree_on_nothing() {
        for (count, errors) in [(3, &[-HOUR, 0, HOUR][..]), (3, &[0, HOUR]), (3, &[0]), (5, &[0, 0, HOUR, HOUR])] {
            assert_eq!(agree(&mut WallClock::default(), &voters(count), 7, errors), None, "{errors:?}");
        }
    }

    #[test]
    fn c41_joint_configuration_needs_both_majorities() {
        let mut joint = voters(3);
        joint.outgoing = [3, 4, 5].map(NodeId).into();
        assert_eq!(agree(&mut WallClock::default(), &joint, 7, &[0, 0, 0, HOUR, HOUR]), None);
        assert_eq!(agree(&mut WallClock::default(), &joint, 7, &[0, 0, HOUR, 0, 0]), Some((-2, 2)));
    }

    #[test]
    fn c41_majority_corrects_the_time_in_both_directions() {
        let mut clock = WallClock::default();
        for (millis, error) in [(0, HOUR), (2000, -HOUR), (4000, 0)] {
            assert_eq!(agree(&mut clock, &voters(3), millis, &[HOUR, error, error]), Some((error - 2, error + 2)));
        }
    }

    #[test]
    fn c41_agreement_runs_on_until_drift_has_made_it_useless() {
        let mut clock = WallClock::default();
        agree(&mut clock, &voters(3), 0, &[0, 0, 0]);
        assert_eq!(agree(&mut clock, &voters(3), HOUR as u64, &[0, HOUR]), Some((-722, 722)));
        assert_eq!(agree(&mut clock, &voters(3), 4 * HOUR as u64, &[0, HOUR]), None);
    }

    #[test]
    fn c41_result_contains_the_true_time_whatever_a_minority_and_the_network_do() {
        let mut rng = Rng::new(1);
        let mut agreements = 0;
        for _ in 0..2000 {
            let count = 1 + rng.below(7);
            let mut clock = WallClock::default();
            for id in 1..=count {
                let error = if 2 * id < count { rng.below(16_000) as i64 - 8000 } else { 0 };
                let asked_at = rng.below(2000);
                let read_at = asked_at + rng.below(1000);
                if rng.below(4) > 0 {
                    clock.record(
                        NodeId(id),
                        TRUE + read_at as i64 + error,
                        at(asked_at),
                        at(read_at + rng.below(1000)),
                    );
                }
            }
            clock.agree(&voters(count), at(4000));
            if let Some(origin) = clock.origin(at(4000)) {
                assert!((origin.earliest..=origin.latest).contains(&TRUE), "{clock:?}");
                agreements += 1;
            }
        }
        assert!(agreements > 1000, "{agreements}");
    }
}
