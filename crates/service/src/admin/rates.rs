//! Per-second rates, derived from two consecutive measurements.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use coracle::{LatencyHistogram, client::pb};
use serde::Serialize;

/// Minimum interval between the two measurements.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A node's throughput and latency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Rates {
    /// Committed log entries per second.
    pub entries: f64,
    /// Client writes.
    pub writes: Rate,
    /// Client reads.
    pub reads: Rate,
    /// Log commits.
    pub commits: Rate,
    /// Disk syncs.
    pub syncs: Rate,
}

/// An operation's rate, and its latency quantiles in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Rate {
    /// Operations per second.
    pub per_second: f64,
    /// Median latency.
    #[serde(rename = "p50_ms")]
    pub p50: Option<f64>,
    /// 99th percentile latency.
    #[serde(rename = "p99_ms")]
    pub p99: Option<f64>,
}

impl Rates {
    pub(crate) fn between(before: &pb::Measurements, after: &pb::Measurements, time: Duration) -> Rates {
        let commit = |measured: &pb::Measurements| measured.status.as_ref().map_or(0, |status| status.commit_index);
        let rate = |latency: fn(&pb::Measurements) -> &Option<pb::Latency>| {
            let added = histogram(latency(after)).since(&histogram(latency(before)));
            let quantile = |share| added.quantile(share).map(|duration| duration.as_secs_f64() * 1000.0);
            Rate { per_second: added.count() as f64 / time.as_secs_f64(), p50: quantile(0.5), p99: quantile(0.99) }
        };
        // A joining node jumps from 0 to its snapshot's index, which is above 10^15 in a restored cluster.
        let entries = if commit(before) == 0 { 0 } else { commit(after).saturating_sub(commit(before)) };
        Rates {
            entries: entries as f64 / time.as_secs_f64(),
            writes: rate(|measured| &measured.writes),
            reads: rate(|measured| &measured.reads),
            commits: rate(|measured| &measured.commits),
            syncs: rate(|measured| &measured.syncs),
        }
    }
}

fn histogram(latency: &Option<pb::Latency>) -> LatencyHistogram {
    let Some(pb::Latency { counts, sum_us }) = latency else { return LatencyHistogram::default() };
    LatencyHistogram::from_counts(counts.iter().copied(), Duration::from_micros(*sum_us))
}

/// The latest measurements and rates, by node ID.
#[derive(Default)]
pub struct RateMeter(BTreeMap<u64, (Instant, pb::Measurements, Rates)>);

impl RateMeter {
    /// Records a node's measurements, and returns its rates over at least the last second. The rates are 0 after the
    /// first call.
    pub fn add(&mut self, measured: &pb::Measurements, now: Instant) -> Rates {
        let id = measured.status.as_ref().map_or(0, |status| status.node_id);
        let (since, before, rates) = self.0.entry(id).or_insert_with(|| (now, measured.clone(), Rates::default()));
        let time = now.saturating_duration_since(*since);
        if time >= INTERVAL_MIN {
            *rates = Rates::between(before, measured, time);
            (*since, *before) = (now, measured.clone());
        }
        *rates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(node_id: u64, commit_index: u64, writes: u64) -> pb::Measurements {
        let status = pb::StatusResponse { node_id, commit_index, ..Default::default() };
        let writes = pb::Latency { counts: vec![0, 0, 0, writes], sum_us: writes * 900 };
        pb::Measurements { status: Some(status), writes: Some(writes), ..Default::default() }
    }

    #[test]
    fn rates_cover_the_time_between_two_measurements_of_the_same_node() {
        let mut meter = RateMeter::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!(meter.add(&measured(1, 100, 10), at(0)), Rates::default());
        assert_eq!(meter.add(&measured(1, 150, 15), at(500)), Rates::default(), "the time is too short");
        assert_eq!(meter.add(&measured(2, 0, 0), at(1000)), Rates::default());
        let rates = meter.add(&measured(1, 300, 50), at(2000));
        assert_eq!((rates.entries, rates.writes.per_second, rates.writes.p50), (100.0, 20.0, Some(0.75)));
        assert_eq!((rates.reads.per_second, rates.reads.p99), (0.0, None));
        assert_eq!(meter.add(&measured(1, 900, 60), at(2100)), rates);
        let restarted = meter.add(&measured(1, 2, 0), at(4000));
        assert_eq!((restarted.entries, restarted.writes.per_second), (0.0, 0.0));
        assert_eq!(meter.add(&measured(2, 1 << 50, 0), at(4000)).entries, 0.0, "a first snapshot is not throughput");
    }
}
