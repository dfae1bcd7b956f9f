//! The table of `cargo xtask bench core` in Markdown, as the documentation contains it.

use std::fmt::Write;

use crate::measure::{Counted, Spread};

/// Name of Coracle in the table.
pub const OURS: &str = "coracle-core";

/// Results of one implementation with one load.
#[derive(Clone, Debug)]
pub struct Row {
    /// Name of the implementation.
    pub name: &'static str,
    /// Number of entries in flight.
    pub in_flight: usize,
    /// CPU time for each entry, in nanoseconds.
    pub cpu: Spread,
    /// Wall time for each entry, in nanoseconds.
    pub wall: Spread,
    /// CPU time as a multiple of raft-rs's in the neighbouring runs.
    pub ratio: Option<Spread>,
    /// Counts that do not depend on the machine.
    pub counted: Counted,
}

/// Renders the table.
pub fn render(rows: &[Row]) -> String {
    let mut out = String::from(
        "| In flight | Implementation | CPU per entry (ns, min to max) | Ratio to raft-rs (min to max) | Wall time (ns) | Allocations | Bytes allocated | Messages |\n|---|---|---|---|---|---|---|---|\n",
    );
    for row in rows {
        let Row { name, in_flight, cpu, wall, ratio, counted } = row;
        let ratio = ratio.map_or_else(
            || "-".to_owned(),
            |ratio| format!("{:.2} ({:.2} to {:.2})", ratio.median, ratio.min, ratio.max),
        );
        // Writing to a string does not fail.
        let _ = writeln!(
            out,
            "| {in_flight} | {name} | {:.0} ({:.0} to {:.0}) | {ratio} | {:.0} | {:.2} | {:.0} | {:.3} |",
            cpu.median, cpu.min, cpu.max, wall.median, counted.allocations, counted.bytes, counted.messages
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_the_ratio_to_raft_rs() {
        let row = |name, cpu, ratio| Row {
            name,
            in_flight: 16,
            cpu: Spread::new([cpu]),
            wall: Spread::new([cpu]),
            ratio,
            counted: Counted { allocations: 1.5, bytes: 100.0, messages: 0.25 },
        };
        let text = render(&[row(OURS, 25.0, Some(Spread::new([0.3, 0.25, 0.2]))), row("other", 100.0, None)]);
        assert!(
            text.contains("| 16 | coracle-core | 25 (25 to 25) | 0.25 (0.20 to 0.30) | 25 | 1.50 | 100 | 0.250 |"),
            "{text}"
        );
        assert!(text.contains("| 16 | other | 100 (100 to 100) | - |"), "{text}");
    }
}
