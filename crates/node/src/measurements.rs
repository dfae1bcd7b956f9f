//! Measurements of a node: latencies, and numbers of events.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use coracle_core::NodeId;

use crate::Node;

/// Upper bounds of the buckets of a [`LatencyHistogram`]. One more bucket has all longer durations.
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

/// Distribution of durations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatencyHistogram {
    counts: [u64; BUCKETS],
    sum: Duration,
}

impl LatencyHistogram {
    /// Creates a histogram from the number of durations in each bucket, and their sum. Missing buckets are empty.
    pub fn from_counts(counts: impl IntoIterator<Item = u64>, sum: Duration) -> LatencyHistogram {
        let mut histogram = LatencyHistogram { sum, ..LatencyHistogram::default() };
        histogram.counts.iter_mut().zip(counts).for_each(|(count, given)| *count = given);
        histogram
    }

    /// Returns the number of durations in each bucket of [`LATENCY_BOUNDS`], and then the number of longer ones.
    pub fn counts(&self) -> &[u64] {
        &self.counts
    }

    /// Returns the number of all durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all durations.
    pub fn sum(&self) -> Duration {
        self.sum
    }

    /// Returns the distribution of the durations that were added since `earlier`, a former state of this histogram.
    #[must_use]
    pub fn since(&self, earlier: &LatencyHistogram) -> LatencyHistogram {
        let counts = self.counts.iter().zip(&earlier.counts).map(|(now, then)| now.saturating_sub(*then));
        LatencyHistogram::from_counts(counts, self.sum.saturating_sub(earlier.sum))
    }

    /// Estimates the duration that this share of the durations does not exceed: `0.5` is for the median. Returns `None` if there are no durations.
    ///
    /// Within a bucket, the durations are assumed to be evenly distributed.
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

/// Latencies and numbers of events of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeMeasurements {
    /// Time from the arrival of a command to its reply.
    pub writes: LatencyHistogram,
    /// Time from the arrival of a query to its answer.
    pub reads: LatencyHistogram,
    /// Time from the append of an entry to the log of this node, as the leader, to its commit.
    pub commits: LatencyHistogram,
    /// Time of writes to the log, with their syncs.
    pub syncs: LatencyHistogram,
    /// Time in which the state machine applies a batch of entries.
    pub applies: LatencyHistogram,
    /// Number of commands that were rejected, or have an unknown outcome.
    pub failed_writes: u64,
    /// Number of queries without an answer.
    pub failed_reads: u64,
    /// Number of elections that this node has started.
    pub elections: u64,
    /// Number of times at which this node has found another leader.
    pub leader_changes: u64,
    /// Number of snapshots that this node has taken.
    pub snapshots_taken: u64,
    /// Number of snapshots that peers have received from this node.
    pub snapshots_sent: u64,
    /// Number of snapshots from a leader that have replaced this node's state.
    pub snapshots_installed: u64,
    /// Number of times that this node has found its state damaged and started to rebuild it.
    pub state_rebuilds: u64,
}

impl Node {
    /// Returns the latencies and the numbers of events.
    ///
    /// The node counts elections, leaders and snapshots from its start on, and measures everything else from the first call on.
    /// Programs that never call this therefore pay nothing for it. Afterwards, a request costs two atomic additions.
    pub fn measurements(&self) -> NodeMeasurements {
        self.shared.state.meter.read()
    }

    /// Returns the node that has this node's vote in the current term.
    pub fn vote(&self) -> Option<NodeId> {
        self.shared.state.vote()
    }
}

/// Histogram that a thread can read while another one adds durations.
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

/// Measurements in progress. The event loop writes them, and any thread reads them.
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
}

impl Meter {
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Returns all measurements, and begins to measure latencies.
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
        }
    }
}

/// Counts an event.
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
