//! Exports node metrics through the `metrics` crate.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use coracle_core::GroupId;
use coracle_node::{LATENCY_BOUNDS, LatencyHistogram, internal::OtherGroups};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{
    Node,
    metrics::{Labels, Metric, Metrics, Samples},
};

/// Minimum export interval.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Maximum number of groups that a process exports. A recorder never forgets a series.
const GROUPS_MAX: usize = 256;
/// The groups that have been exported, out of several in a process.
static GROUPS: Mutex<BTreeSet<GroupId>> = Mutex::new(BTreeSet::new());

/// Gauges for which a missing sample means 0. For the others, such as the quota, 0 would be a wrong measurement.
const ZERO_WHEN_ABSENT: [&str; 5] =
    ["coracle_info", "coracle_members", "coracle_is_leader", "coracle_has_leader", "coracle_peer_lag_entries"];

/// The series from the last export.
#[derive(Default)]
struct Recorded {
    /// The last exported histograms, since a recorder accepts only new samples.
    histograms: BTreeMap<(&'static str, Labels), LatencyHistogram>,
    gauges: BTreeSet<(&'static str, Labels)>,
}

impl Node {
    /// Exports [`Node::metrics`] to the `metrics` crate's recorder every `interval` until the node stops, using the
    /// same names and labels.
    ///
    /// Install a recorder first, then spawn this future, which does nothing until it is polled. Durations are only as
    /// precise as the [`LATENCY_BOUNDS`] buckets, so configure your recorder's histograms with the same bounds.
    ///
    /// A recorder cannot remove a gauge, so one that no longer applies is reset: `coracle_info`, member counts,
    /// leadership and replication lag to 0, and all others to NaN. This happens to every gauge when the node stops.
    ///
    /// Of several [`Groups`](crate::Groups), only the first 256 that call this are exported. The others log a warning.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// let node = coracle::Node::builder().address("/memory/4713").storage("memory:").build().await?;
    /// let recording = tokio::spawn(node.clone().record_metrics(Duration::from_secs(5)));
    /// node.shutdown().await;
    /// recording.await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn record_metrics(self, interval: Duration) {
        let group = self.status().group;
        if OtherGroups::of(self.group()).is_some() && !admit(&mut GROUPS.lock(), group) {
            tracing::warn!(%group, "not exporting metrics: {GROUPS_MAX} groups are exported already");
            self.stopped().await;
            return;
        }
        let mut recorded = Recorded::default();
        describe(&self.metrics());
        loop {
            record(&self.metrics(), &mut recorded);
            if timeout(interval.max(INTERVAL_MIN), self.stopped()).await.is_ok() {
                return record(&Metrics::default(), &mut recorded);
            }
        }
    }
}

fn admit(groups: &mut BTreeSet<GroupId>, group: GroupId) -> bool {
    groups.contains(&group) || groups.len() < GROUPS_MAX && groups.insert(group)
}

fn describe(metrics: &Metrics) {
    for Metric { name, help, samples } in &metrics.0 {
        match samples {
            Samples::Counter(_) => ::metrics::describe_counter!(*name, *help),
            Samples::Gauge(_) => ::metrics::describe_gauge!(*name, *help),
            Samples::Histogram(_) => ::metrics::describe_histogram!(*name, *help),
        }
    }
}

fn record(metrics: &Metrics, recorded: &mut Recorded) {
    let previous = mem::take(&mut recorded.gauges);
    for Metric { name, samples, .. } in &metrics.0 {
        match samples {
            Samples::Counter(samples) => {
                samples.iter().for_each(|(labels, value)| ::metrics::counter!(*name, labels).absolute(*value as u64));
            }
            Samples::Gauge(samples) => {
                samples.iter().for_each(|(labels, value)| ::metrics::gauge!(*name, labels).set(*value));
                recorded.gauges.extend(samples.iter().map(|(labels, _)| (*name, labels.clone())));
            }
            Samples::Histogram(samples) => {
                for (labels, histogram) in samples {
                    let last = recorded.histograms.entry((*name, labels.clone())).or_default();
                    record_durations(&::metrics::histogram!(*name, labels), &histogram.since(last));
                    last.clone_from(histogram);
                }
            }
        }
    }
    for (name, labels) in previous.difference(&recorded.gauges) {
        ::metrics::gauge!(*name, labels).set(if ZERO_WHEN_ABSENT.contains(name) { 0.0 } else { f64::NAN });
    }
}

/// Records each sample as its bucket's midpoint.
fn record_durations(histogram: &::metrics::Histogram, added: &LatencyHistogram) {
    let bounds = LATENCY_BOUNDS.map(|bound| bound.as_secs_f64());
    for (at, count) in added.counts().iter().enumerate().filter(|(_, count)| **count > 0) {
        let begin = if at == 0 { 0.0 } else { bounds[at - 1] };
        let end = bounds.get(at).copied().unwrap_or(2.0 * begin);
        histogram.record_many((begin + end) / 2.0, usize::try_from(*count).unwrap_or(usize::MAX));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ::metrics::{
        Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString,
        Unit,
    };

    use super::*;

    /// Recorder that logs each call.
    #[derive(Clone, Default)]
    struct Calls(Arc<Mutex<Vec<String>>>);

    /// Metric that logs each call.
    struct Recording(Calls, String);

    impl Recording {
        fn note(&self, value: f64, count: usize) {
            self.0.0.lock().push(format!("{} {value} x{count}", self.1));
        }
    }

    impl CounterFn for Recording {
        fn increment(&self, _: u64) {
            unreachable!("counters are set to absolute values")
        }
        fn absolute(&self, value: u64) {
            self.note(value as f64, 1);
        }
    }

    impl GaugeFn for Recording {
        fn increment(&self, _: f64) {
            unreachable!("gauges are set")
        }
        fn decrement(&self, _: f64) {
            unreachable!("gauges are set")
        }
        fn set(&self, value: f64) {
            self.note(value, 1);
        }
    }

    impl HistogramFn for Recording {
        fn record(&self, value: f64) {
            self.note(value, 1);
        }
        fn record_many(&self, value: f64, count: usize) {
            self.note(value, count);
        }
    }

    impl Calls {
        fn metric(&self, key: &Key) -> Arc<Recording> {
            let labels: Vec<&str> = key.labels().map(|label| label.value()).collect();
            Arc::new(Recording(self.clone(), format!("{}{labels:?}", key.name())))
        }
    }

    impl Recorder for Calls {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            Counter::from_arc(self.metric(key))
        }
        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::from_arc(self.metric(key))
        }
        fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::from_arc(self.metric(key))
        }
    }

    #[test]
    fn gauge_that_no_longer_applies_is_reset_once() {
        let calls = Calls::default();
        let mut recorded = Recorded::default();
        let gauges = ["coracle_peer_lag_entries", "coracle_quota_bytes"].map(|name| Metric::gauge(name, "", 7.0));
        ::metrics::with_local_recorder(&calls, || {
            for metrics in [gauges.into(), Vec::new(), Vec::new()] {
                record(&Metrics(metrics), &mut recorded);
            }
        });
        assert_eq!(calls.0.lock()[2..], ["coracle_peer_lag_entries[] 0 x1", "coracle_quota_bytes[] NaN x1"]);
    }

    #[test]
    fn only_the_first_groups_are_exported_and_may_restart() {
        let mut groups = BTreeSet::new();
        assert_eq!((0..1000).filter(|group| admit(&mut groups, GroupId(*group))).count(), GROUPS_MAX);
        assert!(admit(&mut groups, GroupId(0)));
    }

    #[test]
    fn each_duration_is_recorded_once() {
        let calls = Calls::default();
        let mut recorded = Recorded::default();
        let metrics = |counts: [u64; 2]| {
            let histogram = LatencyHistogram::from_counts(counts, Duration::ZERO);
            let samples = Samples::Histogram(vec![(vec![("kind", "write".to_owned())], histogram)]);
            Metrics(vec![
                Metric::counter("a", "", 5.0),
                Metric::gauge("b", "", 1.5),
                Metric { name: "c", help: "", samples },
            ])
        };
        ::metrics::with_local_recorder(&calls, || {
            record(&metrics([2, 0]), &mut recorded);
            record(&metrics([2, 3]), &mut recorded);
        });
        let calls = calls.0.lock();
        let expected =
            ["a[] 5 x1", "b[] 1.5 x1", "c[\"write\"] 0.00005 x2", "a[] 5 x1", "b[] 1.5 x1", "c[\"write\"] 0.000175 x3"];
        assert_eq!(*calls, expected);
    }
}
