//! The table of durable writes in Markdown, as the documentation contains it.

use std::time::Duration;

use super::round::{Load, Writer};
use crate::measure::Spread;

pub(super) const HEAD: &str = "| Entries | Store | Writes/s (min to max) | Entries/s | p50 latency (µs) | p90 | p99 | Max | Stalled rounds | CPU per write (µs) | Allocations | Time per write vs. plain file (quartiles) |\n|---|---|---|---|---|---|---|---|---|---|---|---|\n";
/// Latency of a write from which its round counts as stalled.
const STALL: Duration = Duration::from_millis(20);

/// Results of one store with one load.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) load: Load,
    /// Writes per second, over all rounds.
    pub(super) writes: Spread,
    /// Percentiles of the latency in microseconds: 50, 90, 99 and 100.
    pub(super) latencies: [f64; 4],
    /// Number of rounds with a write that took longer than [`STALL`], and number of all rounds.
    pub(super) stalled: (usize, usize),
    /// CPU time for each write, in microseconds.
    pub(super) cpu: f64,
    pub(super) allocations: f64,
    /// Time per write as a multiple of the plain file's, over pairs of neighbouring rounds: lower quartile, median,
    /// upper quartile.
    pub(super) ratio: Option<[f64; 3]>,
}

impl Row {
    /// Summarizes the results of a store, and compares them with the plain file.
    pub(super) fn new(writer: &Writer, plain: Option<&Writer>) -> Row {
        let rate = |writer: &Writer| writer.rounds.iter().map(|round| round.writes_per_second).collect::<Vec<_>>();
        let ratio = plain.map(|plain| quartiles(rate(plain).iter().zip(rate(writer)).map(|(plain, it)| plain / it)));
        let mut latencies = writer.latencies.clone();
        latencies.sort_unstable();
        let latency = |part: f64| percentile(&latencies, part) as f64 / 1e3;
        Row {
            name: writer.name,
            load: writer.load,
            writes: Spread::new(rate(writer)),
            latencies: [0.5, 0.9, 0.99, 1.0].map(latency),
            stalled: (writer.rounds.iter().filter(|round| round.slowest > STALL).count(), writer.rounds.len()),
            cpu: Spread::new(writer.rounds.iter().map(|round| round.cpu)).median,
            allocations: writer.allocations,
            ratio,
        }
    }

    /// Returns the line of the table.
    pub(super) fn render(&self) -> String {
        let Row { name, load, writes, latencies, stalled: (stalled, rounds), cpu, allocations, ratio } = self;
        let Spread { min, median, max } = writes;
        let [p50, p90, p99, slowest] = latencies;
        let ratio = match ratio {
            Some([low, middle, high]) => format!("{middle:.2} ({low:.2} to {high:.2})"),
            None => "-".to_owned(),
        };
        format!(
            "| {} of {} bytes | {name} | {median:.0} ({min:.0} to {max:.0}) | {:.0} | {p50:.0} | {p90:.0} | {p99:.0} | {slowest:.0} | {stalled} of {rounds} | {cpu:.0} | {allocations:.1} | {ratio} |\n",
            load.batch,
            load.entry_bytes,
            median * load.batch as f64,
        )
    }
}

/// Returns the smallest value that is not exceeded by the given part of the sorted values.
fn percentile(sorted: &[u64], part: f64) -> u64 {
    let at = (sorted.len() as f64 * part).ceil() as usize;
    sorted.get(at.max(1) - 1).copied().unwrap_or(0)
}

fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values.get(values.len() * quarter / 4).copied().unwrap_or(f64::NAN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_and_quartiles_are_measured_values() {
        let values: Vec<u64> = (1..=200).collect();
        let percentiles = [0.0, 0.5, 0.9, 0.99, 1.0].map(|part| percentile(&values, part));
        assert_eq!(percentiles, [1, 100, 180, 198, 200]);
        assert_eq!(quartiles([4.0, 1.0, 3.0, 2.0].into_iter()), [2.0, 3.0, 4.0]);
    }

    #[test]
    fn row_shows_the_ratio_to_the_plain_file() {
        let row = Row {
            name: "file",
            load: Load { entry_bytes: 256, batch: 64 },
            writes: Spread { min: 90.0, median: 100.0, max: 110.0 },
            latencies: [1.0, 2.0, 3.0, 4.0],
            stalled: (5, 80),
            cpu: 12.3,
            allocations: 1.25,
            ratio: Some([1.1, 1.2, 1.3]),
        };
        let expected = "| 64 of 256 bytes | file | 100 (90 to 110) | 6400 | 1 | 2 | 3 | 4 | 5 of 80 | 12 | 1.2 | 1.20 (1.10 to 1.30) |\n";
        assert_eq!(row.render(), expected);
    }
}
