//! `cargo xtask bench growth`: throughput and memory with more clients, larger values, more keys and more nodes, and
//! memory after many writes.

mod memory;
mod series;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::value_parser;

use self::series::Dimension;
use crate::{
    cluster::{self, Failure, Kind, Progress, Systems, Timing},
    machine,
    plot::Plot,
};

/// Directory for the plots.
const PLOTS: &str = "target/bench";

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Series(Dimension),
    Memory,
}

/// All parts with their names for `--only`.
const PARTS: [(&str, Part); 5] = [
    ("clients", Part::Series(Dimension::Clients)),
    ("values", Part::Series(Dimension::Values)),
    ("keys", Part::Series(Dimension::Keys)),
    ("nodes", Part::Series(Dimension::Nodes)),
    ("memory", Part::Memory),
];

/// Scaling with clients, value size, keys and nodes, plus long-run memory use. Takes a long time, and writes plots to
/// target/bench.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run for about two minutes, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Measure only this part: clients, values, keys, nodes or memory; can be repeated.
    #[arg(long, value_name = "PART", value_parser = part)]
    only: Vec<Part>,
    /// Number of rounds per step [default: 3, or 1 with --quick].
    #[arg(long, value_parser = crate::number::<{ cluster::ROUNDS_MAX }>)]
    rounds: Option<usize>,
    #[command(flatten)]
    systems: Systems,
    /// Coracle storage URL, where DIR stands for each node's directory.
    #[arg(long, value_name = "URL", default_value = cluster::STORAGE, value_parser = cluster::storage)]
    storage: String,
    /// Largest key count for `keys` [default: 10000000, or 10000 with --quick].
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u64).range(1..))]
    keys_max: Option<u64>,
    /// Number of keys for `memory` [default: 1000000, or 20000 with --quick].
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u64).range(1..))]
    keys: Option<u64>,
    /// Number of puts for `memory` [default: 10000000, or 100000 with --quick].
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u64).range(1..))]
    puts: Option<u64>,
}

/// Settings of a benchmark run.
struct Plan {
    parts: Vec<Part>,
    is_quick: bool,
    rounds: usize,
    timing: Timing,
    /// Maximum number of keys in the part `keys`.
    keys_max: u64,
    /// Number of keys in the part `memory`.
    keys: u64,
    /// Number of puts in the part `memory`.
    puts: u64,
    /// All systems. Coracle is the first.
    kinds: Vec<Kind>,
    /// Directory for the data.
    dir: PathBuf,
}

impl From<Options> for Plan {
    fn from(options: Options) -> Plan {
        let Options { quick, only, rounds, systems, storage, keys_max, keys, puts } = options;
        let usual = |full, short| if quick { short } else { full };
        Plan {
            parts: if only.is_empty() { PARTS.map(|(_, part)| part).to_vec() } else { only },
            is_quick: quick,
            rounds: rounds.unwrap_or(if quick { 1 } else { 3 }),
            timing: Timing {
                warm_up: Duration::from_millis(usual(700, 200)),
                window: Duration::from_millis(usual(2000, 500)),
            },
            keys_max: keys_max.unwrap_or(usual(10_000_000, 10_000)),
            keys: keys.unwrap_or(usual(1_000_000, 20_000)),
            puts: puts.unwrap_or(usual(10_000_000, 100_000)),
            kinds: systems.kinds(&[storage]),
            dir: systems.dir,
        }
    }
}

/// Returns the part with a name.
fn part(name: &str) -> Result<Part, String> {
    let known = PARTS.into_iter().find(|(known, _)| *known == name);
    known.map(|(_, part)| part).ok_or_else(|| format!("expected one of {}", PARTS.map(|(name, _)| name).join(", ")))
}

/// Runs the benchmark and prints tables. On Ctrl-C, it stops all processes that it started.
///
/// # Errors
/// If a system fails, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    cluster::until_interrupted(measure(&options.into()))
}

async fn measure(plan: &Plan) -> Result<(), Failure> {
    print_line(
        "Real processes on loopback, with gRPC over TCP. Coracle and etcd sync every write, and Redis is a single process with `appendfsync always`.",
    )?;
    let file_system = machine::file_system(&plan.dir).unwrap_or_else(|| "an unknown file system".to_owned());
    let load = machine::load().unwrap_or_else(|| "unknown".to_owned());
    print_line(&format!("{}, {file_system}; load average {load}.", machine::describe()))?;
    let progress = Progress::new();
    for part in &plan.parts {
        match part {
            Part::Series(dimension) => series::measure(plan, *dimension, &progress).await?,
            Part::Memory => memory::measure(plan, &progress).await?,
        }
    }
    Ok(())
}

fn print_line(line: &str) -> Result<(), Failure> {
    Ok(writeln!(io::stdout(), "{line}")?)
}

/// Writes a plot and prints its path.
fn draw(plot: &Plot, name: &str) -> Result<(), Failure> {
    let path = plot.write(Path::new(PLOTS), &format!("growth-{name}"))?;
    Ok(writeln!(io::stderr(), "== wrote the plot {}", path.display())?)
}

/// Converts bytes to MiB.
fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / (1 << 20) as f64
}

/// Formats the memory of all servers in MiB.
fn shown(memory: &[u64]) -> String {
    let each: Vec<String> = memory.iter().map(|bytes| format!("{:.0}", mebibytes(*bytes))).collect();
    each.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_converted_to_a_plan() {
        let plan = |options| crate::parsed::<Options>(options).map(Plan::from);
        let some = plan("--puts 7 --quick --only memory --against etcd").unwrap();
        assert_eq!((some.puts, some.parts, some.rounds, some.kinds.len()), (7, vec![Part::Memory], 1, 2));
        assert_eq!(plan("").unwrap().parts.len(), PARTS.len());
        for wrong in ["--only everything", "--puts 0", "--storage tape:"] {
            assert!(plan(wrong).is_err(), "{wrong}");
        }
    }
}
