//! Latency histograms and event counters.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// Upper bounds for the [`LatencyHistogram`] buckets. A final overflow bucket holds longer durations.
pub const LATENCY_BOUNDS: [Duration; 16] = [
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2500),
    Duration::from_secs(5),
    Duration::from_secs(10),
];
const BUCKETS: usize = LATENCY_BOUNDS.len() + 1;

/// A latency distribution with fixed buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatencyHistogram {
    counts: [u64; BUCKETS],
    sum: Duration,
}

impl LatencyHistogram {
    /// Creates a histogram from per-bucket counts and the sum of all samples. Omitted buckets are empty.
    pub fn from_counts(counts: impl IntoIterator<Item = u64>, sum: Duration) -> LatencyHistogram {
        let mut histogram = LatencyHistogram { sum, ..LatencyHistogram::default() };
        histogram.counts.iter_mut().zip(counts).for_each(|(count, given)| *count = given);
        histogram
    }

    /// Returns the sample count for each bucket in [`LATENCY_BOUNDS`], followed by the overflow bucket.
    pub fn counts(&self) -> &[u64] {
        &self.counts
    }

    /// Returns the total number of samples.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all samples.
    pub fn sum(&self) -> Duration {
        self.sum
    }

    /// Returns the samples recorded since `earlier`, a previous copy of this histogram.
    #[must_use]
    pub fn since(&self, earlier: &LatencyHistogram) -> LatencyHistogram {
        let counts = self.counts.iter().zip(&earlier.counts).map(|(now, then)| now.saturating_sub(*then));
        LatencyHistogram::from_counts(counts, self.sum.saturating_sub(earlier.sum))
    }

    /// Estimates a quantile, such as `0.5` for the median, by interpolating linearly within its bucket. Returns `None`
    /// if the histogram is empty.
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let rank = share * self.count() as f64;
        let mut below = 0.0;
        for (at, count) in self.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
            let count = *count as f64;
            if below + count >= rank {
                let Some(end) = LATENCY_BOUNDS.get(at) else { break };
                let begin = if at == 0 { Duration::ZERO } else { LATENCY_BOUNDS[at - 1] };
                return Some(begin + (*end - begin).mul_f64(((rank - below) / count).clamp(0.0, 1.0)));
            }
            below += count;
        }
        LATENCY_BOUNDS.last().copied().filter(|_| self.count() > 0)
    }
}

/// A node's latency histograms and event counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeMeasurements {
    /// Command latency, from arrival to reply.
    pub writes: LatencyHistogram,
    /// Query latency, from arrival to reply.
    pub reads: LatencyHistogram,
    /// Commit latency on the leader, from appending an entry to committing it.
    pub commits: LatencyHistogram,
    /// Log write latency, including the sync.
    pub syncs: LatencyHistogram,
    /// Time taken to apply a batch of entries.
    pub applies: LatencyHistogram,
    /// Commands that were rejected or have an unknown outcome.
    pub failed_writes: u64,
    /// Queries that failed.
    pub failed_reads: u64,
    /// Elections started by this node.
    pub elections: u64,
    /// Leader changes seen by this node.
    pub leader_changes: u64,
    /// Snapshots taken by this node.
    pub snapshots_taken: u64,
    /// Snapshots sent to peers.
    pub snapshots_sent: u64,
    /// Snapshots installed from a leader.
    pub snapshots_installed: u64,
    /// Rebuilds started because this node's state was corrupt.
    pub state_rebuilds: u64,
    /// Replacements of wiped members that this node has begun as the leader.
    pub member_replacements: u64,
}

/// Histogram that one thread can read while another records samples.
#[derive(Default)]
pub(crate) struct AtomicHistogram {
    counts: [AtomicU64; BUCKETS],
    sum_ns: AtomicU64,
}

impl AtomicHistogram {
    /// Adds the same duration `count` times.
    pub(crate) fn add(&self, duration: Duration, count: u64) {
        let bucket = LATENCY_BOUNDS.iter().position(|bound| duration <= *bound).unwrap_or(LATENCY_BOUNDS.len());
        self.counts[bucket].fetch_add(count, Relaxed);
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.sum_ns.fetch_add(nanos.saturating_mul(count), Relaxed);
    }

    fn read(&self) -> LatencyHistogram {
        let counts = self.counts.iter().map(|count| count.load(Relaxed));
        LatencyHistogram::from_counts(counts, Duration::from_nanos(self.sum_ns.load(Relaxed)))
    }
}

/// Live measurements, written by the event loop and readable from any thread.
#[derive(Default)]
pub(crate) struct Meter {
    /// Whether latencies are measured.
    is_on: AtomicBool,
    pub(crate) writes: AtomicHistogram,
    pub(crate) reads: AtomicHistogram,
    pub(crate) commits: AtomicHistogram,
    pub(crate) syncs: AtomicHistogram,
    pub(crate) applies: AtomicHistogram,
    pub(crate) failed_writes: AtomicU64,
    pub(crate) failed_reads: AtomicU64,
    pub(crate) elections: AtomicU64,
    pub(crate) leader_changes: AtomicU64,
    pub(crate) snapshots_taken: AtomicU64,
    pub(crate) snapshots_sent: AtomicU64,
    pub(crate) snapshots_installed: AtomicU64,
    pub(crate) state_rebuilds: AtomicU64,
    pub(crate) member_replacements: AtomicU64,
    pub(crate) is_rebuilding: AtomicBool,
    pub(crate) is_snapshot_refused: AtomicBool,
    /// The replica's estimate of its next snapshot's size, for the disk reserve.
    pub(crate) snapshot_estimate: AtomicU64,
    write_micros: AtomicU64,
}

impl Meter {
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    pub(crate) fn write_time(&self) -> Duration {
        Duration::from_micros(self.write_micros.load(Relaxed))
    }

    pub(crate) fn set_write_time(&self, time: Duration) {
        self.write_micros.store(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns all measurements, and enables latency measurement.
    pub(crate) fn read(&self) -> NodeMeasurements {
        self.is_on.store(true, Relaxed);
        NodeMeasurements {
            writes: self.writes.read(),
            reads: self.reads.read(),
            commits: self.commits.read(),
            syncs: self.syncs.read(),
            applies: self.applies.read(),
            failed_writes: self.failed_writes.load(Relaxed),
            failed_reads: self.failed_reads.load(Relaxed),
            elections: self.elections.load(Relaxed),
            leader_changes: self.leader_changes.load(Relaxed),
            snapshots_taken: self.snapshots_taken.load(Relaxed),
            snapshots_sent: self.snapshots_sent.load(Relaxed),
            snapshots_installed: self.snapshots_installed.load(Relaxed),
            state_rebuilds: self.state_rebuilds.load(Relaxed),
            member_replacements: self.member_replacements.load(Relaxed),
        }
    }
}

pub(crate) fn count(events: &AtomicU64) {
    events.fetch_add(1, Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn micros(micros: u64) -> Duration {
        Duration::from_micros(micros)
    }

    #[test]
    fn durations_are_counted_in_the_bucket_with_the_next_higher_bound() {
        let histogram = AtomicHistogram::default();
        for (duration, count) in [(micros(0), 1), (micros(100), 2), (micros(101), 3), (Duration::from_secs(11), 4)] {
            histogram.add(duration, count);
        }
        let histogram = histogram.read();
        assert_eq!((histogram.counts()[..3].to_vec(), histogram.counts()[16]), (vec![3, 3, 0], 4));
        assert_eq!((histogram.count(), histogram.sum()), (10, micros(44_000_503)));
    }

    #[test]
    fn quantile_lies_within_its_bucket() {
        let of = |counts: &[u64], share| {
            LatencyHistogram::from_counts(counts.iter().copied(), Duration::ZERO).quantile(share)
        };
        assert_eq!(of(&[], 0.5), None);
        assert_eq!((of(&[4], 0.5), of(&[4], 1.0)), (Some(micros(50)), Some(micros(100))));
        assert_eq!((of(&[1, 2, 1], 0.5), of(&[99, 0, 1], 0.995)), (Some(micros(175)), Some(micros(375))));
        let mut longer = [0; 17];
        longer[16] = 1;
        assert_eq!(of(&longer, 0.5), Some(Duration::from_secs(10)));
    }

    #[test]
    fn difference_has_only_the_later_durations() {
        let histogram = AtomicHistogram::default();
        histogram.add(micros(200), 5);
        let earlier = histogram.read();
        histogram.add(micros(300), 1);
        assert_eq!(histogram.read().since(&earlier), LatencyHistogram::from_counts([0, 0, 1], micros(300)));
    }
}
