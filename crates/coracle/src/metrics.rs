//! Node metrics, following Prometheus naming and unit conventions.

use std::{
    collections::BTreeMap,
    fmt::{self, Display, Formatter},
    time::{SystemTime, UNIX_EPOCH},
};

use coracle_node::{
    LATENCY_BOUNDS, LatencyHistogram, NodeMeasurements, NodeRole, NodeStatus, PeerStatistics, internal::OtherGroups,
};

use crate::Node;

/// A sample's label names and values.
pub type Labels = Vec<(&'static str, String)>;

/// A snapshot of a node's metrics. [`Display`] formats it in the Prometheus text format.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metrics(pub Vec<Metric>);

/// A metric and its samples.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// The metric name, ending in its unit.
    pub name: &'static str,
    /// A one-line description.
    pub help: &'static str,
    /// The values and their labels.
    pub samples: Samples,
}

/// A metric's samples.
#[derive(Clone, Debug, PartialEq)]
pub enum Samples {
    /// Values that only increase until the process exits.
    Counter(Vec<(Labels, f64)>),
    /// Values that can go up and down.
    Gauge(Vec<(Labels, f64)>),
    /// Latency distributions, in seconds.
    Histogram(Vec<(Labels, LatencyHistogram)>),
}

impl Metric {
    /// Creates a gauge without labels.
    pub fn gauge(name: &'static str, help: &'static str, value: f64) -> Metric {
        Metric { name, help, samples: Samples::Gauge(vec![(Vec::new(), value)]) }
    }

    /// Creates a counter without labels.
    pub fn counter(name: &'static str, help: &'static str, value: f64) -> Metric {
        Metric { name, help, samples: Samples::Counter(vec![(Vec::new(), value)]) }
    }
}

impl Metrics {
    fn label_group(&mut self, node: &Node) {
        let group = node.group().status().group.to_string();
        let add = |labels: &mut Labels| labels.push(("group", group.clone()));
        for metric in &mut self.0 {
            match &mut metric.samples {
                Samples::Counter(samples) | Samples::Gauge(samples) => samples.iter_mut().for_each(|it| add(&mut it.0)),
                Samples::Histogram(samples) => samples.iter_mut().for_each(|it| add(&mut it.0)),
            }
        }
    }

    /// Adds another group's samples, keeping one metric for each name.
    fn merge(&mut self, others: Metrics) {
        for Metric { name, help, samples } in others.0 {
            match (self.0.iter_mut().find(|metric| metric.name == name).map(|metric| &mut metric.samples), samples) {
                (Some(Samples::Counter(own)), Samples::Counter(samples))
                | (Some(Samples::Gauge(own)), Samples::Gauge(samples)) => own.extend(samples),
                (Some(Samples::Histogram(own)), Samples::Histogram(samples)) => own.extend(samples),
                (_, samples) => self.0.push(Metric { name, help, samples }),
            }
        }
    }
}

impl Node {
    /// Returns the node's metrics. Latency measurement starts with the first call.
    ///
    /// All samples have a `group` label if the node is one of several [`Groups`](crate::Groups), or has a [key-value
    /// store](crate::Builder::key_value_store) beside a typed state machine.
    pub fn metrics(&self) -> Metrics {
        let mut metrics = self.group_metrics();
        if self.parts.combined.is_some() || OtherGroups::of(self.group()).is_some() {
            metrics.label_group(self);
        }
        if let Some(store) = self.running_store() {
            let mut others = store.group_metrics();
            others.label_group(store);
            metrics.merge(others);
        }
        metrics
    }

    fn group_metrics(&self) -> Metrics {
        let status = self.group().status();
        let measured = self.measurements();
        let peers = self.peers();
        let mut metrics = vec![info(&status), members(&status), certificate(self.certificate_expiry())];
        metrics.extend(state(&status));
        metrics.extend(self.space_metrics().filter(|_| self.parts.combined.is_none()));
        let watches = self.parts.local.as_ref().and_then(|kv| Some(kv.changes.as_ref()?.watch_count() as f64));
        metrics.extend(watches.map(|count| Metric::gauge("coracle_watches", "Open watches on this node.", count)));
        metrics.extend(self.comparison_metrics());
        metrics.extend(self.archive_metric());
        metrics.extend(self.typed_link().map(|_| {
            let is_held = self.group().is_snapshot_refused() || self.suspension().is_some();
            let help = "Whether a typed state machine keeps the log from being compacted, to avoid losing data.";
            Metric::gauge("coracle_compaction_blocked", help, f64::from(u8::from(is_held)))
        }));
        metrics.extend(events(&status, &measured));
        metrics.extend(latencies(measured));
        metrics.extend(peer_metrics(&peers));
        Metrics(metrics)
    }
}

fn info(status: &NodeStatus) -> Metric {
    let labels = vec![
        ("cluster", status.cluster_name.clone()),
        ("node", status.id.to_string()),
        ("storage", status.engine.clone()),
        ("durability", status.durability.to_string()),
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
    ];
    let samples = Samples::Gauge(vec![(labels, 1.0)]);
    Metric { name: "coracle_info", help: "Node information, exposed as labels.", samples }
}

fn members(status: &NodeStatus) -> Metric {
    let mut roles = BTreeMap::<&str, f64>::new();
    for member in &status.members {
        *roles.entry(&member.role).or_default() += 1.0;
    }
    let samples = roles.into_iter().map(|(role, count)| (vec![("role", role.to_owned())], count));
    let samples = Samples::Gauge(samples.collect());
    Metric { name: "coracle_members", help: "Cluster members by role.", samples }
}

fn certificate(expiry: Option<SystemTime>) -> Metric {
    let sample = |time: SystemTime| (Vec::new(), time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64());
    Metric {
        name: "coracle_certificate_expiry_timestamp_seconds",
        help: "Unix time at which the node's certificate or its CA expires.",
        samples: Samples::Gauge(expiry.map(sample).into_iter().collect()),
    }
}

fn state(status: &NodeStatus) -> [Metric; 12] {
    let flag = |is_true: bool| f64::from(u8::from(is_true));
    [
        ("coracle_term", "Current term.", status.term.0 as f64),
        ("coracle_is_leader", "1 if this node is the leader.", flag(status.role() == Some(NodeRole::Leader))),
        ("coracle_has_leader", "1 if this node knows the current leader.", flag(status.leader.is_some())),
        ("coracle_log_compacted_index", "Last index removed by log compaction.", status.base_index.0 as f64),
        ("coracle_log_last_index", "Last log index.", status.last_index.0 as f64),
        ("coracle_log_durable_index", "Last durable log index.", status.durable_index.0 as f64),
        ("coracle_commit_index", "Highest index known to be committed.", status.commit_index.0 as f64),
        ("coracle_applied_index", "Highest index applied to the state machine.", status.applied_index.0 as f64),
        ("coracle_damaged_entries", "Corrupt log entries awaiting repair.", status.damaged_entries as f64),
        ("coracle_no_space", "1 while the log is blocked by a full disk.", flag(status.no_space.is_some())),
        ("coracle_disk_slow", "1 while a log write exceeds its timeout.", flag(status.is_disk_slow)),
        (
            "coracle_state_behind",
            "1 while the node waits for a snapshot, rebuilds its state, or is suspended.",
            flag(status.is_state_behind),
        ),
    ]
    .map(|(name, help, value)| Metric::gauge(name, help, value))
}

fn events(status: &NodeStatus, measured: &NodeMeasurements) -> [Metric; 7] {
    let counters = |label: &'static str, counts: &[(&str, u64)]| {
        Samples::Counter(
            counts.iter().map(|(value, count)| (vec![(label, (*value).to_owned())], *count as f64)).collect(),
        )
    };
    let failures = counters("kind", &[("write", measured.failed_writes), ("read", measured.failed_reads)]);
    let snapshots = counters(
        "event",
        &[
            ("taken", measured.snapshots_taken),
            ("sent", measured.snapshots_sent),
            ("installed", measured.snapshots_installed),
        ],
    );
    [
        Metric::counter("coracle_elections_total", "Elections started by this node.", measured.elections as f64),
        Metric::counter(
            "coracle_leader_changes_total",
            "Leader changes seen by this node.",
            measured.leader_changes as f64,
        ),
        Metric::counter(
            "coracle_messages_dropped_total",
            "Peer messages dropped because the queue was full.",
            status.messages_dropped as f64,
        ),
        Metric {
            name: "coracle_request_failures_total",
            help: "Requests that were rejected or have an unknown outcome.",
            samples: failures,
        },
        Metric { name: "coracle_snapshots_total", help: "Snapshots taken, sent and installed.", samples: snapshots },
        Metric::counter(
            "coracle_state_rebuilds_total",
            "Rebuilds started because this node's state was corrupt.",
            measured.state_rebuilds as f64,
        ),
        Metric::counter(
            "coracle_member_replacements_total",
            "Replacements of wiped members that this node has begun as the leader.",
            measured.member_replacements as f64,
        ),
    ]
}

fn latencies(measured: NodeMeasurements) -> [Metric; 4] {
    let NodeMeasurements { writes, reads, commits, syncs, applies, .. } = measured;
    let kind = |kind: &str| vec![("kind", kind.to_owned())];
    let single = |histogram| vec![(Vec::new(), histogram)];
    [
        (
            "coracle_request_duration_seconds",
            "Request latency on the node, from arrival to response.",
            vec![(kind("write"), writes), (kind("read"), reads)],
        ),
        ("coracle_commit_duration_seconds", "Commit latency on the leader, from append to commit.", single(commits)),
        ("coracle_log_sync_duration_seconds", "Log write latency, including the sync.", single(syncs)),
        ("coracle_apply_duration_seconds", "Time taken to apply a batch of entries.", single(applies)),
    ]
    .map(|(name, help, samples)| Metric { name, help, samples: Samples::Histogram(samples) })
}

fn peer_metrics(peers: &[PeerStatistics]) -> Vec<Metric> {
    let labels = |peer: &PeerStatistics| vec![("peer", peer.id.to_string())];
    let gauge = |name, help, value: fn(&PeerStatistics) -> Option<f64>| {
        let samples = peers.iter().filter_map(|peer| Some((labels(peer), value(peer)?)));
        Metric { name, help, samples: Samples::Gauge(samples.collect()) }
    };
    let counter = |name, help, value: fn(&PeerStatistics) -> u64| {
        let samples = peers.iter().map(|peer| (labels(peer), value(peer) as f64));
        Metric { name, help, samples: Samples::Counter(samples.collect()) }
    };
    vec![
        gauge("coracle_peer_connected", "1 if the peer is connected.", |peer| {
            Some(f64::from(u8::from(peer.connected_since.is_some())))
        }),
        gauge("coracle_peer_lag_entries", "Entries by which the peer lags. Reported only by the leader.", |peer| {
            peer.lag.map(|lag| lag as f64)
        }),
        gauge("coracle_peer_round_trip_seconds", "Smoothed heartbeat round-trip time.", |peer| {
            peer.round_trip.map(|time| time.as_secs_f64())
        }),
        counter("coracle_peer_messages_sent_total", "Messages sent to the peer.", |peer| peer.messages_sent),
        counter("coracle_peer_messages_received_total", "Messages received from the peer.", |peer| {
            peer.messages_received
        }),
        counter("coracle_peer_messages_dropped_total", "Outgoing messages that were dropped.", |peer| {
            peer.messages_dropped
        }),
        counter("coracle_peer_sent_bytes_total", "Bytes sent to the peer.", |peer| peer.bytes_sent),
        counter("coracle_peer_received_bytes_total", "Bytes received from the peer.", |peer| peer.bytes_received),
    ]
}

impl Display for Metrics {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for metric in &self.0 {
            let Metric { name, help, samples } = metric;
            writeln!(f, "# HELP {name} {help}")?;
            match samples {
                Samples::Counter(samples) | Samples::Gauge(samples) => {
                    let kind = if matches!(metric.samples, Samples::Counter(_)) { "counter" } else { "gauge" };
                    writeln!(f, "# TYPE {name} {kind}")?;
                    for (labels, value) in samples {
                        writeln!(f, "{name}{} {value}", braced(labels, None))?;
                    }
                }
                Samples::Histogram(samples) => {
                    writeln!(f, "# TYPE {name} histogram")?;
                    for (labels, histogram) in samples {
                        write_histogram(f, name, labels, histogram)?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn write_histogram(f: &mut Formatter<'_>, name: &str, labels: &Labels, histogram: &LatencyHistogram) -> fmt::Result {
    let bounds = LATENCY_BOUNDS.iter().map(|bound| bound.as_secs_f64().to_string());
    let mut sum = 0;
    for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(histogram.counts()) {
        sum += count;
        writeln!(f, "{name}_bucket{} {sum}", braced(labels, Some(bound)))?;
    }
    writeln!(f, "{name}_sum{} {}", braced(labels, None), histogram.sum().as_secs_f64())?;
    writeln!(f, "{name}_count{} {sum}", braced(labels, None))
}

/// Formats the labels in braces, including the bucket bound if there is one.
fn braced(labels: &Labels, bound: Option<String>) -> String {
    let bound = bound.map(|bound| ("le", bound));
    let pair = |(name, value): &(&str, String)| {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        format!("{name}=\"{value}\"")
    };
    let pairs: Vec<String> = labels.iter().chain(&bound).map(pair).collect();
    if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn text_has_the_format_of_prometheus() {
        let labels = || vec![("peer", "a\"b\\\n".to_owned())];
        let histogram = LatencyHistogram::from_counts([2, 0, 1], Duration::from_micros(1500));
        let metrics = Metrics(vec![
            Metric::counter("a_total", "Events.", 7.0),
            Metric { name: "b", help: "Level.", samples: Samples::Gauge(vec![(labels(), 0.5)]) },
            Metric { name: "c_seconds", help: "Time.", samples: Samples::Histogram(vec![(labels(), histogram)]) },
        ]);
        let text = metrics.to_string();
        let begin = "# HELP a_total Events.\n# TYPE a_total counter\na_total 7\n\
            # HELP b Level.\n# TYPE b gauge\nb{peer=\"a\\\"b\\\\\\n\"} 0.5\n\
            # HELP c_seconds Time.\n# TYPE c_seconds histogram\n\
            c_seconds_bucket{peer=\"a\\\"b\\\\\\n\",le=\"0.0001\"} 2\n\
            c_seconds_bucket{peer=\"a\\\"b\\\\\\n\",le=\"0.00025\"} 2\n\
            c_seconds_bucket{peer=\"a\\\"b\\\\\\n\",le=\"0.0005\"} 3\n";
        assert!(text.starts_with(begin), "{text}");
        let end =
            "le=\"+Inf\"} 3\nc_seconds_sum{peer=\"a\\\"b\\\\\\n\"} 0.0015\nc_seconds_count{peer=\"a\\\"b\\\\\\n\"} 3\n";
        assert!(text.ends_with(end), "{text}");
    }
}
