//! `cargo xtask bench core`: the protocol core alone, compared with raft-rs in the same run.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use crate::{
    Trio, machine, measure,
    measure::{Spread, Timed},
    ours::Ours,
    table,
    table::Row,
};

/// The protocol core on one thread, compared with raft-rs: CPU time, allocations and messages per entry.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Do a short run, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Measure only Coracle (useful for profiling).
    #[arg(long)]
    alone: bool,
    /// Number of entries in flight [default: 1, then 16, then 256].
    // The leader accepts no more uncommitted entries than this.
    #[arg(long, value_name = "ENTRIES", value_parser = crate::number::<65_536>)]
    in_flight: Option<usize>,
}

/// Settings of a benchmark run.
struct Plan {
    /// Numbers of entries in flight.
    loads: Vec<usize>,
    is_alone: bool,
    runs: usize,
    duration: Duration,
    counted_entries: usize,
}

impl From<Options> for Plan {
    fn from(options: Options) -> Plan {
        let Options { quick, alone, in_flight } = options;
        let (runs, duration, counted_entries) = if quick { (5, 50, 20_000) } else { (45, 200, 200_000) };
        Plan {
            loads: in_flight.map_or_else(|| vec![1, 16, 256], |load| vec![load]),
            is_alone: alone,
            runs,
            duration: Duration::from_millis(duration),
            counted_entries,
        }
    }
}

/// Runs the benchmark and prints a table.
///
/// # Errors
/// If raft-rs refuses its options, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    let plan = &Plan::from(options);
    let mut trios: Vec<(&'static str, Box<dyn Trio>)> = vec![(table::OURS, Box::new(Ours::new()))];
    if !plan.is_alone {
        trios.extend(peers()?);
    }
    let mut progress = Progress::new(plan.loads.len() * (plan.runs + 1));
    let mut rows = Vec::new();
    for &in_flight in &plan.loads {
        rows.extend(load(plan, &mut trios, in_flight, &mut progress)?);
    }
    progress.clear()?;
    let mut out = io::stdout();
    writeln!(out, "Three replicas on one thread, with in-memory logs. Each 100-byte entry is applied on all three.")?;
    writeln!(out, "{}. {} runs of {:?} each, medians.\n", machine::describe(), plan.runs, plan.duration)?;
    out.write_all(table::render(&rows).as_bytes())
}

#[cfg(feature = "peers")]
fn peers() -> io::Result<Vec<(&'static str, Box<dyn Trio>)>> {
    let raft_rs = crate::raft_rs::RaftRs::new().map_err(io::Error::other)?;
    Ok(vec![("raft-rs 0.7", Box::new(raft_rs))])
}

#[cfg(not(feature = "peers"))]
fn peers() -> io::Result<Vec<(&'static str, Box<dyn Trio>)>> {
    Ok(Vec::new())
}

/// Measures one load on all implementations. Their runs are short and alternate, so that other load on the machine
/// affects all of them. Ratios compare neighbouring runs.
fn load(
    plan: &Plan,
    trios: &mut [(&'static str, Box<dyn Trio>)],
    in_flight: usize,
    progress: &mut Progress,
) -> io::Result<Vec<Row>> {
    let mut timed = vec![Vec::new(); trios.len()];
    let mut counted = Vec::new();
    progress.step(in_flight)?;
    for (_, trio) in trios.iter_mut() {
        measure::warm_up(trio.as_mut(), in_flight);
        counted.push(measure::count(trio.as_mut(), in_flight, plan.counted_entries));
    }
    for _ in 0..plan.runs {
        progress.step(in_flight)?;
        for ((_, trio), timed) in trios.iter_mut().zip(&mut timed) {
            timed.push(measure::time(trio.as_mut(), in_flight, plan.duration));
        }
    }
    let of_peer =
        |runs: &[Timed], peer: &[Timed]| Spread::new(runs.iter().zip(peer).map(|(ours, its)| ours.cpu / its.cpu));
    let mut ratio = timed.get(1).map(|peer| of_peer(&timed[0], peer));
    let rows = trios.iter().zip(timed).zip(counted).map(|(((name, _), timed), counted)| Row {
        name,
        // Only the first row, that of Coracle, has a ratio.
        ratio: ratio.take(),
        in_flight,
        cpu: Spread::new(timed.iter().map(|run| run.cpu)),
        wall: Spread::new(timed.iter().map(|run| run.wall)),
        counted,
    });
    Ok(rows.collect())
}

/// A status line on the terminal.
struct Progress {
    done: usize,
    steps: usize,
    is_shown: bool,
}

impl Progress {
    fn new(steps: usize) -> Progress {
        Progress { done: 0, steps, is_shown: io::stderr().is_terminal() }
    }

    fn step(&mut self, in_flight: usize) -> io::Result<()> {
        self.done += 1;
        if self.is_shown {
            write!(io::stderr(), "\r\x1b[K{} of {}: {in_flight} in flight", self.done, self.steps)?;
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
