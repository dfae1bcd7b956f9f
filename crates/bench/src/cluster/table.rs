//! The tables in Markdown, as the documentation contains them.

use super::{floor::Floor, meter::Sample, rows::Row, system::Kind};
use crate::measure::Spread;

/// Head of the table with the results.
pub(crate) const HEAD: &str = "\
| Workload | System | Ops/s (min to max) | p50 latency (ms) | p99 latency (ms) | Server CPU per op (µs, min to max) | CPU efficiency vs. etcd | Memory per node (MiB, leader first) | Context switches per op | Write syscalls per op | Disk flushes per op | Client CPU per op (µs) |
|---|---|---|---|---|---|---|---|---|---|---|---|
";

/// Header of the table that compares this build with `--baseline`.
pub(crate) const BASELINE_HEAD: &str = "\
| Workload | System | Ops/s vs. baseline | p50 latency vs. baseline | p99 latency vs. baseline | Server CPU per op vs. baseline |
|---|---|---|---|---|---|
";

/// Results of all rounds of a row.
#[derive(Debug)]
pub(crate) struct Measured {
    pub(crate) row: Row,
    /// Samples of each system, one for each round.
    pub(crate) systems: Vec<(Kind, Vec<Sample>)>,
    /// Floors, one for each round, if they were measured.
    pub(crate) floors: Vec<Floor>,
}

impl Measured {
    /// Returns the lines for the table with the results.
    pub(crate) fn render(&self) -> String {
        self.systems.iter().map(|(kind, samples)| self.line(kind, samples)).collect()
    }

    fn line(&self, kind: &Kind, samples: &[Sample]) -> String {
        let of = |value: fn(&Sample) -> f64| Spread::new(samples.iter().map(value));
        let per_second = of(|sample| sample.per_second);
        let cpu = of(|sample| sample.cpu * 1e6);
        let flushes = of(|sample| sample.flushes.unwrap_or(f64::NAN)).median;
        let memory: Vec<String> =
            samples.last().iter().flat_map(|sample| &sample.memory).map(|bytes| mebibytes(*bytes)).collect();
        let ratio = self.ratio_to_etcd(samples).filter(|_| *kind != Kind::Etcd);
        format!(
            "| {} | {} | {:.0} ({:.0} to {:.0}) | {:.2} | {:.2} | {:.1} ({:.1} to {:.1}) | {} | {} | {:.2} | {:.2} | {} | {:.1} |\n",
            self.row.title,
            kind.name(),
            per_second.median,
            per_second.min,
            per_second.max,
            of(|sample| sample.p50 * 1e3).median,
            of(|sample| sample.p99 * 1e3).median,
            mean_cpu(samples) * 1e6,
            cpu.min,
            cpu.max,
            ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}")),
            memory.join(", "),
            of(|sample| sample.switches).median,
            of(|sample| sample.writes).median,
            if flushes.is_nan() { "-".to_owned() } else { format!("{flushes:.2}") },
            of(|sample| sample.client_cpu * 1e6).median,
        )
    }

    /// Returns the operations per CPU second, as a multiple of etcd's.
    fn ratio_to_etcd(&self, samples: &[Sample]) -> Option<f64> {
        let (_, etcd) = self.systems.iter().find(|(kind, _)| *kind == Kind::Etcd)?;
        Some(mean_cpu(etcd) / mean_cpu(samples))
    }

    /// Returns a sentence about the floor, if it was measured.
    pub(crate) fn floor(&self) -> Option<String> {
        if self.floors.is_empty() {
            return None;
        }
        let of = |value: fn(&Floor) -> f64| Spread::new(self.floors.iter().map(value)).median * 1e6;
        Some(format!(
            "Lower bound for single-client put latency: {:.0} µs, made up of one sync ({:.0} µs with three processes syncing) and two round trips ({:.0} µs each). Medians of {} rounds.",
            of(Floor::put),
            of(|floor| floor.sync),
            of(|floor| floor.round_trip),
            self.floors.len()
        ))
    }

    /// Returns a line for each storage with a baseline. Each figure is the median of the per-round ratios, except for
    /// CPU time, which is the ratio of the means.
    pub(crate) fn render_baseline(&self) -> String {
        let line = |(kind, baseline): &(Kind, Vec<Sample>)| {
            let Kind::Baseline { storage, .. } = kind else { return None };
            let current = Kind::Coracle { storage: storage.clone() };
            let (_, samples) = self.systems.iter().find(|(kind, _)| *kind == current)?;
            let ratio = |value: fn(&Sample) -> f64| {
                Spread::new(samples.iter().zip(baseline).map(|(new, old)| value(new) / value(old))).median
            };
            Some(format!(
                "| {} | {} | {:.2} | {:.2} | {:.2} | {:.2} |\n",
                self.row.title,
                current.name(),
                ratio(|sample| sample.per_second),
                ratio(|sample| sample.p50),
                ratio(|sample| sample.p99),
                mean_cpu(samples) / mean_cpu(baseline),
            ))
        };
        self.systems.iter().filter_map(line).collect()
    }
}

/// Returns the mean CPU time of an operation. A median would hide background work that only some rounds contain.
fn mean_cpu(samples: &[Sample]) -> f64 {
    samples.iter().map(|sample| sample.cpu).sum::<f64>() / samples.len() as f64
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.0}", bytes as f64 / (1 << 20) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rows::ROWS;

    fn sample(p50: f64, cpu: f64) -> Sample {
        let (per_second, p99, switches, writes) = (1000.0, 0.02, 3.0, 4.0);
        Sample {
            per_second,
            p50,
            p99,
            cpu,
            switches,
            writes,
            flushes: None,
            client_cpu: 0.000_01,
            memory: vec![5 << 20, 6 << 20],
        }
    }

    fn coracle() -> Kind {
        Kind::Coracle { storage: "file:DIR".to_owned() }
    }

    #[test]
    fn results_are_compared_with_etcd() {
        let systems = vec![(coracle(), vec![sample(0.001, 0.000_02)]), (Kind::Etcd, vec![sample(0.002, 0.000_1)])];
        let measured = Measured { row: ROWS[2], systems, floors: Vec::new() };
        let text = measured.render();
        let expected = "| put, 64 clients | coracle file:DIR | 1000 (1000 to 1000) | 1.00 | 20.00 | 20.0 (20.0 to 20.0) | 5.00 | 5, 6 | 3.00 | 4.00 | - | 10.0 |\n";
        assert!(text.starts_with(expected), "{text}");
        assert!(
            text.contains(
                "| put, 64 clients | etcd | 1000 (1000 to 1000) | 2.00 | 20.00 | 100.0 (100.0 to 100.0) | - |"
            ),
            "{text}"
        );
        assert_eq!(measured.render_baseline(), "");
    }

    #[test]
    fn baseline_is_compared_with_the_cluster_on_the_same_storage() {
        let baseline = Kind::Baseline { storage: "file:DIR".to_owned(), binary: "old".into() };
        let systems = vec![
            (Kind::Coracle { storage: "memory:".to_owned() }, vec![sample(0.1, 0.1); 3]),
            (coracle(), [0.001, 0.003, 0.009].map(|p50| sample(p50, 0.000_1)).to_vec()),
            (baseline, vec![sample(0.002, 0.000_2); 3]),
        ];
        let measured = Measured { row: ROWS[2], systems, floors: Vec::new() };
        assert_eq!(measured.render_baseline(), "| put, 64 clients | coracle file:DIR | 1.00 | 1.50 | 1.00 | 0.50 |\n");
    }

    #[test]
    fn floor_is_one_sync_and_two_round_trips() {
        let floors = vec![Floor { sync: 0.000_1, round_trip: 0.000_05 }; 3];
        let text = Measured { row: ROWS[0], systems: Vec::new(), floors }.floor().unwrap();
        assert!(text.contains("200 µs, made up of one sync (100 µs") && text.contains("(50 µs each)"), "{text}");
    }
}
