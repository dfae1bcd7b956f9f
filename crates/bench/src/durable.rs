//! `cargo xtask bench durable`: durable writes to the stores on disk, compared with a plain file in the same run.
//!
//! One thread writes, and waits for each write to be durable. The stores are measured in turn, in short rounds, so that
//! other load on the disk and the machine affects all of them. Ratios compare neighbouring rounds. A round is longer
//! than a store needs to prepare a file in the background, so that the cost of this is included.

mod background;
mod round;
mod subject;
mod table;

use std::{
    io::{self, IsTerminal, Write},
    path::PathBuf,
    time::Duration,
};

use self::{
    background::BackgroundWriter,
    round::{Load, Writer},
    subject::{NAMES, PLAIN},
    table::Row,
};
use crate::machine;

/// Durable log writes, compared with a plain file: throughput, latency, CPU time and allocations.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run only a few rounds, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Number of rounds [default: 80, or 12 with --quick].
    #[arg(long, value_parser = crate::number::<ROUNDS_MAX>)]
    rounds: Option<usize>,
    /// Measure only this store (useful for profiling).
    #[arg(long, value_name = "SUBJECT", value_parser = NAMES)]
    only: Option<String>,
    /// Measure only single-entry writes of 256 bytes.
    #[arg(long)]
    single: bool,
    /// Add background writes to the same disk.
    #[arg(long)]
    beside: bool,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    dir: PathBuf,
}

/// Maximum number of rounds. A larger number is probably a mistake.
const ROUNDS_MAX: usize = 1000;

/// Settings of a benchmark run.
struct Plan {
    rounds: usize,
    /// Duration of each store's measurement in a round.
    duration: Duration,
    /// Names of the stores.
    names: Vec<&'static str>,
    loads: Vec<Load>,
    /// Whether another thread writes to the same disk.
    has_background_writes: bool,
    /// Directory for the files.
    dir: PathBuf,
}

impl From<Options> for Plan {
    fn from(options: Options) -> Plan {
        let Options { quick, rounds, only, single, beside, dir } = options;
        let (usual_rounds, duration) = if quick { (12, 60) } else { (80, 100) };
        Plan {
            rounds: rounds.unwrap_or(usual_rounds),
            duration: Duration::from_millis(duration),
            names: NAMES.into_iter().filter(|name| only.as_deref().is_none_or(|only| only == *name)).collect(),
            loads: if single { vec![LOADS[0]] } else { LOADS.to_vec() },
            has_background_writes: beside,
            dir,
        }
    }
}

const LOADS: [Load; 4] = [
    Load { entry_bytes: 256, batch: 1 },
    Load { entry_bytes: 256, batch: 64 },
    Load { entry_bytes: 100, batch: 1 },
    Load { entry_bytes: 100, batch: 64 },
];

/// Runs the benchmark and prints a table.
///
/// # Errors
/// If a store fails, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    let plan = &Plan::from(options);
    let mut out = io::stdout();
    writeln!(out, "One thread writes, and waits for each write to be durable. The logs are never compacted.")?;
    writeln!(
        out,
        "`{PLAIN}` writes only the entry payloads to a zero-filled file, with one pwrite and one fdatasync per write."
    )?;
    let file_system = machine::file_system(&plan.dir).unwrap_or_else(|| "an unknown file system".to_owned());
    writeln!(out, "{}, {file_system}.", machine::describe())?;
    let Plan { rounds, duration, .. } = plan;
    writeln!(out, "{rounds} alternating rounds of {duration:?} each; medians over rounds, latencies over all writes.")?;
    writeln!(out, "Load average at the start: {}.", load_average())?;
    let _background = plan.has_background_writes.then(|| BackgroundWriter::start(&plan.dir)).transpose()?;
    if plan.has_background_writes {
        writeln!(out, "{}", background::DESCRIPTION)?;
    }
    out.write_all(b"\n")?;
    out.write_all(table::HEAD.as_bytes())?;
    for load in plan.loads.iter().copied() {
        for row in measure(plan, load)? {
            out.write_all(row.render().as_bytes())?;
        }
    }
    writeln!(out, "\nLoad average at the end: {}.", load_average())
}

fn load_average() -> String {
    machine::load().unwrap_or_else(|| "unknown".to_owned())
}

/// Measures one load on all stores, each in its own directory.
fn measure(plan: &Plan, load: Load) -> io::Result<Vec<Row>> {
    let dir = tempfile::Builder::new().prefix("coracle-durable-").tempdir_in(&plan.dir)?;
    let open = |name: &&'static str| Ok(Writer::new(name, subject::open(name, dir.path())?, load));
    let mut writers = plan.names.iter().map(open).collect::<io::Result<Vec<_>>>()?;
    let mut progress = Progress { is_shown: io::stderr().is_terminal() };
    progress.show(load, "warming up and counting")?;
    for writer in &mut writers {
        writer.round(plan.duration)?;
        writer.count()?;
        writer.clear_results();
    }
    for round in 0..plan.rounds {
        progress.show(load, &format!("round {} of {}", round + 1, plan.rounds))?;
        // Reverse every other round, so that no store always follows the same one.
        let mut turns: Vec<&mut Writer> = writers.iter_mut().collect();
        if round % 2 == 1 {
            turns.reverse();
        }
        for writer in turns {
            writer.round(plan.duration)?;
        }
    }
    progress.clear()?;
    let plain = writers.iter().find(|writer| writer.name == PLAIN);
    Ok(writers.iter().map(|writer| Row::new(writer, plain)).collect())
}

/// A status line on the terminal.
struct Progress {
    is_shown: bool,
}

impl Progress {
    fn show(&mut self, load: Load, what: &str) -> io::Result<()> {
        if self.is_shown {
            write!(io::stderr(), "\r\x1b[K{} entries of {} bytes: {what}", load.batch, load.entry_bytes)?;
        }
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        if self.is_shown {
            write!(io::stderr(), "\r\x1b[K")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(options: &str) -> Plan {
        crate::parsed::<Options>(options).unwrap().into()
    }

    #[test]
    fn options_are_converted_to_a_plan() {
        let plan = plan("--quick --rounds 7 --only file");
        assert_eq!((plan.rounds, plan.names), (7, vec!["file"]));
        for wrong in ["--rounds 0", "--rounds 1001", "--only tape"] {
            assert!(crate::parsed::<Options>(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn small_plan_runs_to_completion() {
        let plan = Plan { duration: Duration::from_millis(10), rounds: 2, ..plan("") };
        let rows = measure(&plan, Load { entry_bytes: 100, batch: 64 }).unwrap();
        assert_eq!(rows.iter().map(|row| row.name).collect::<Vec<_>>(), NAMES);
        assert!(rows.iter().all(|row| row.writes.min > 0.0 && row.ratio.is_some()), "{rows:?}");
    }
}
