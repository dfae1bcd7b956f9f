//! The table of `cargo xtask bench process` in Markdown, as the documentation contains it.

use std::fmt::Write;

use super::Counted;
use crate::measure::Spread;

/// The start of the names of Coracle's rows.
const OURS: &str = "coracle";

/// Results of one implementation with one load.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) clients: usize,
    /// Operations per second.
    pub(super) throughput: Spread,
    /// CPU time for each operation, in microseconds.
    pub(super) cpu: Spread,
    /// Latencies in microseconds.
    pub(super) p50: Spread,
    pub(super) p99: Spread,
    pub(super) counted: Counted,
}

/// Renders the table. Coracle's lines have the ratio of its throughput to openraft's with the same load.
pub(super) fn render(rows: &[Row]) -> String {
    let mut out = String::from(
        "| Clients | Implementation | Ops/s (min to max) | Ratio to openraft | CPU per op (µs, min to max) | p50 latency (µs) | p99 latency (µs) | Allocations | Bytes allocated |\n|---|---|---|---|---|---|---|---|---|\n",
    );
    for row in rows {
        let Row { name, clients, throughput, cpu, p50, p99, counted } = row;
        let ratio = ratio(row, rows).map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"));
        // Writing to a string does not fail.
        let _ = writeln!(
            out,
            "| {clients} | {name} | {:.0} ({:.0} to {:.0}) | {ratio} | {:.2} ({:.2} to {:.2}) | {:.1} | {:.1} | {:.2} | {:.0} |",
            throughput.median,
            throughput.min,
            throughput.max,
            cpu.median,
            cpu.min,
            cpu.max,
            p50.median,
            p99.median,
            counted.allocations,
            counted.bytes
        );
    }
    out
}

/// Returns Coracle's throughput as a multiple of openraft's with the same load. Returns `None` for openraft's own rows.
fn ratio(row: &Row, rows: &[Row]) -> Option<f64> {
    let peer = rows.iter().find(|peer| peer.clients == row.clients && !peer.name.starts_with(OURS))?;
    row.name.starts_with(OURS).then(|| row.throughput.median / peer.throughput.median)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_the_ratio_to_openraft() {
        let row = |name, throughput| Row {
            name,
            clients: 64,
            throughput: Spread::new([throughput]),
            cpu: Spread::new([1.5]),
            p50: Spread::new([10.0]),
            p99: Spread::new([20.0]),
            counted: Counted { allocations: 2.5, bytes: 100.0 },
        };
        let text = render(&[row(OURS, 300.0), row("other", 100.0)]);
        let ours = "| 64 | coracle | 300 (300 to 300) | 3.00 | 1.50 (1.50 to 1.50) | 10.0 | 20.0 | 2.50 | 100 |";
        assert!(text.contains(ours), "{text}");
        assert!(text.contains("| 64 | other | 100 (100 to 100) | - |"), "{text}");
    }
}
