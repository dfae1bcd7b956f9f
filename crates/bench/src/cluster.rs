//! `cargo xtask bench cluster`: three real processes with real disks on loopback, compared with etcd and Redis in the
//! same run.
//!
//! One load generator is used for all systems. It has generated gRPC clients as tasks on one thread. Each client sends
//! a request, waits for the response, and repeats. The clients share a few connections to the leader. The systems run
//! at the same time and are measured in turn, in short rounds, so that other load on the machine affects all of them.

mod coracle;
mod etcd;
pub mod floor;
mod leases;
mod load;
mod meter;
mod redis;
mod rows;
mod system;
mod table;
mod usage;
mod watchers;

use std::{
    error::Error,
    fs,
    io::{self, IsTerminal, Write},
    path::PathBuf,
    time::Duration,
};

use tokio::{task::LocalSet, time};

use self::{
    load::CONNECTIONS,
    rows::{ROWS, Row, Task},
    table::Measured,
};
pub(crate) use self::{
    load::{Data, Filling, Load, Work, fill, key, run as run_load, scatter},
    meter::{Recorder, Sample, Timing, deferred_cpu, measure as measure_tasks},
    redis::Client as RedisClient,
    system::{Client, Kind, System},
};
use crate::{ENTRY_BYTES, machine};

/// Reason for which a benchmark cannot be completed.
pub(crate) type Failure = Box<dyn Error + Send + Sync>;

/// Number of nodes in a system.
const NODES: usize = 3;
/// Pause between two runs, in which the systems can finish background work.
const PAUSE: Duration = Duration::from_millis(300);
/// Duration of each measurement of the floor in a round.
const FLOOR: Duration = Duration::from_millis(700);
/// Maximum number of rounds. A larger number is probably a mistake.
pub(crate) const ROUNDS_MAX: usize = 100;

/// Default storage of Coracle.
pub(crate) const STORAGE: &str = "file:DIR";
/// Storages that are compared if `--storage` is not given.
const STORAGES: [&str; 2] = [STORAGE, "file:DIR?state=memory"];

/// A three-node cluster over gRPC, compared with etcd: throughput, latency, CPU time and memory for puts, gets, watches
/// and leases.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run one short round, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Measure only this row: put-1, stream-1, put-64, put-512, put-stream, get-64, stale-64, conditional-64,
    /// watch-100, watch-10000, watch-ranges-100, watch-ranges-10000 or leases; can be repeated.
    #[arg(long, value_name = "ROW", value_parser = rows::named)]
    only: Vec<Row>,
    /// Number of rounds [default: 5, or 1 with --quick].
    #[arg(long, value_parser = crate::number::<ROUNDS_MAX>)]
    rounds: Option<usize>,
    /// Number of keys [default: 1000000, or 10000 with --quick].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    keys: Option<u64>,
    #[command(flatten)]
    systems: Systems,
    /// Coracle storage URL, where DIR stands for each node's directory; can be repeated to start several clusters.
    #[arg(long, value_name = "URL", default_values = STORAGES, value_parser = storage)]
    storage: Vec<String>,
    /// Also measure this `coracle` binary, such as a build from before your change, and print the ratios.
    #[arg(long, value_name = "BINARY", value_parser = binary)]
    baseline: Option<PathBuf>,
}

/// Systems to compare with, and the directory for all data.
#[derive(Debug, clap::Args)]
pub(crate) struct Systems {
    /// System to compare with; can be repeated [default: etcd for `cluster`, otherwise none].
    #[arg(long, value_name = "PEER")]
    pub(crate) against: Vec<Peer>,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    pub(crate) dir: PathBuf,
}

impl Systems {
    /// Returns Coracle with each of the storages, then the other systems.
    pub(crate) fn kinds(&self, storages: &[String]) -> Vec<Kind> {
        let ours = storages.iter().map(|storage| Kind::Coracle { storage: storage.clone() });
        let peers = self.against.iter().filter_map(|peer| match peer {
            Peer::Etcd => Some(Kind::Etcd),
            Peer::Redis => Some(Kind::Redis),
            Peer::None => None,
        });
        ours.chain(peers).collect()
    }
}

/// A system to compare Coracle with.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Peer {
    /// Three nodes of etcd 3.5 or later
    Etcd,
    /// One Redis server with `appendfsync always`
    Redis,
    /// Measure only Coracle
    None,
}

/// Settings of a benchmark run.
struct Plan {
    rows: Vec<Row>,
    rounds: usize,
    keys: u64,
    timing: Timing,
    /// All systems. Coracle is the first.
    kinds: Vec<Kind>,
    /// Directory for the data.
    dir: PathBuf,
}

impl From<Options> for Plan {
    fn from(options: Options) -> Plan {
        let Options { quick, only, rounds, keys, systems, storage, baseline } = options;
        let mut kinds = systems.kinds(&storage);
        if let Some(binary) = baseline {
            let baselines =
                storage.iter().map(|storage| Kind::Baseline { storage: storage.clone(), binary: binary.clone() });
            kinds.splice(storage.len()..storage.len(), baselines);
        }
        let (usual_rounds, warm_up, window) = if quick { (1, 300, 1000) } else { (5, 700, 3000) };
        Plan {
            rows: if only.is_empty() { ROWS.to_vec() } else { only },
            rounds: rounds.unwrap_or(usual_rounds),
            keys: keys.unwrap_or(if quick { 10_000 } else { 1_000_000 }),
            timing: Timing { warm_up: Duration::from_millis(warm_up), window: Duration::from_millis(window) },
            kinds,
            dir: systems.dir,
        }
    }
}

/// Checks a value of `--baseline`.
pub(crate) fn binary(value: &str) -> Result<PathBuf, String> {
    let path = fs::canonicalize(value).map_err(|error| error.to_string())?;
    if path.is_file() { Ok(path) } else { Err("not a file".to_owned()) }
}

/// Checks a value of `--storage`.
pub(crate) fn storage(value: &str) -> Result<String, String> {
    let is_valid = value.starts_with("memory:") || value.contains(":DIR");
    let what = "expected a URL such as file:DIR or file:DIR?state=memory, where DIR stands for each node's directory";
    if is_valid { Ok(value.to_owned()) } else { Err(what.to_owned()) }
}

/// Runs the benchmark and prints tables. On Ctrl-C, it stops all processes that it started.
///
/// # Errors
/// If a system fails, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    until_interrupted(measure(&options.into()))
}

/// Runs a future on one thread until it ends or Ctrl-C is pressed.
pub(crate) fn until_interrupted(what: impl Future<Output = Result<(), Failure>>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let interrupted = io::Error::new(io::ErrorKind::Interrupted, "interrupted: all started processes were stopped");
    let done = LocalSet::new().block_on(&runtime, async {
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Err(Failure::from(interrupted)),
            done = what => done,
        }
    });
    done.map_err(io::Error::other)
}

async fn measure(plan: &Plan) -> Result<(), Failure> {
    let progress = Progress::new();
    let mut systems = Vec::new();
    for kind in &plan.kinds {
        progress.show(&format!("starting {}", kind.name()))?;
        let system = System::start(kind, NODES, &plan.dir).await?;
        let report = |done| Ok(progress.show(&format!("{}: {done} of {} keys", kind.name(), plan.keys))?);
        load::fill(&system, Filling::once(plan.keys, ENTRY_BYTES), report).await?;
        systems.push(system);
    }
    progress.clear()?;
    print_method(plan)?;
    let mut all = Vec::new();
    for row in &plan.rows {
        let measured = measure_row(plan, *row, &systems, &progress).await?;
        progress.clear()?;
        io::stdout().write_all(measured.render().as_bytes())?;
        all.push(measured);
    }
    let mut out = io::stdout();
    for floor in all.iter().filter_map(Measured::floor) {
        writeln!(out, "\n{floor}")?;
    }
    let comparison: String = all.iter().map(Measured::render_baseline).collect();
    if !comparison.is_empty() {
        write!(out, "\n{}{comparison}", table::BASELINE_HEAD)?;
    }
    writeln!(out, "\nLoad average at the end: {}.", load_average())?;
    Ok(())
}

fn print_method(plan: &Plan) -> io::Result<()> {
    let mut out = io::stdout();
    writeln!(
        out,
        "Three nodes on loopback, {} keys with {ENTRY_BYTES}-byte values. Each client has one request in flight.",
        plan.keys
    )?;
    writeln!(
        out,
        "Clients are tasks on one thread and share up to {CONNECTIONS} gRPC connections to the leader. Redis is a single process with one connection per client."
    )?;
    writeln!(out, "All systems sync every write (Redis with `appendfsync always`), unless the storage is `memory:`.")?;
    if plan.kinds.contains(&Kind::Etcd) {
        writeln!(out, "{}.", Kind::Etcd.version().map_err(io::Error::other)?)?;
    }
    let file_system = machine::file_system(&plan.dir).unwrap_or_else(|| "an unknown file system".to_owned());
    writeln!(out, "{}, {file_system}.", machine::describe())?;
    if plan.rows.iter().any(|row| matches!(row.task, Task::Watch(_))) {
        writeln!(out, "{}", watchers::METHOD)?;
    }
    if plan.rows.iter().any(|row| row.task == Task::KeepAlive) {
        writeln!(out, "{}", leases::METHOD)?;
    }
    let Plan { rounds, timing: Timing { window, .. }, .. } = plan;
    writeln!(
        out,
        "{rounds} alternating rounds of {window:?}. Figures are medians, except CPU time, which is the mean and includes work deferred until after a round."
    )?;
    writeln!(out, "Load average at the start: {}.\n", load_average())?;
    out.write_all(table::HEAD.as_bytes())
}

fn load_average() -> String {
    machine::load().unwrap_or_else(|| "unknown".to_owned())
}

async fn measure_row(plan: &Plan, row: Row, systems: &[System], progress: &Progress) -> Result<Measured, Failure> {
    let mut samples: Vec<Vec<_>> = systems.iter().map(|_| Vec::new()).collect();
    let mut floors = Vec::new();
    for round in 0..plan.rounds {
        if row.has_floor() {
            progress.show(&format!("{}: measuring the lower bound", row.title))?;
            floors.push(floor::measure(&plan.dir, FLOOR)?);
        }
        let mut turns: Vec<_> = systems.iter().zip(&mut samples).collect();
        // Reverse every other round, so that no system always follows the same one.
        if round % 2 == 1 {
            turns.reverse();
        }
        for (system, samples) in turns {
            if !row.task.fits(&system.kind) {
                continue;
            }
            progress.show(&format!("{}: round {} of {}, {}", row.title, round + 1, plan.rounds, system.kind.name()))?;
            time::sleep(PAUSE).await;
            samples.push(run_row(system, row, plan.keys, plan.timing).await?);
        }
    }
    let systems = systems.iter().map(|system| system.kind.clone()).zip(samples);
    Ok(Measured { row, systems: systems.filter(|(_, samples)| !samples.is_empty()).collect(), floors })
}

async fn run_row(system: &System, row: Row, keys: u64, timing: Timing) -> Result<Sample, Failure> {
    match row.task {
        Task::Repeat(work) => {
            let load = Load { work, clients: row.clients, keys, value_bytes: ENTRY_BYTES };
            load::run(system, load, timing).await
        }
        Task::Watch(ranges) => watchers::run(system, row.clients, ranges, timing).await,
        Task::KeepAlive => leases::run(system, timing).await,
    }
}

/// A status line on the terminal.
pub(crate) struct Progress {
    is_shown: bool,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        Progress { is_shown: io::stderr().is_terminal() }
    }

    pub(crate) fn show(&self, what: &str) -> io::Result<()> {
        if self.is_shown {
            write!(io::stderr(), "\r\x1b[K{what}")?;
        }
        Ok(())
    }

    pub(crate) fn clear(&self) -> io::Result<()> {
        if self.is_shown {
            write!(io::stderr(), "\r\x1b[K")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_converted_to_a_plan() {
        let plan = |options| crate::parsed::<Options>(options).map(Plan::from);
        let some = plan("--quick --rounds 7 --only put-64 --against etcd --storage file:DIR").unwrap();
        assert_eq!((some.rounds, some.rows.len(), some.rows[0].clients), (7, 1, 64));
        assert_eq!(some.kinds, [Kind::Coracle { storage: "file:DIR".to_owned() }, Kind::Etcd]);
        let compared = plan("--baseline Cargo.toml --against none --storage file:DIR").unwrap();
        assert_eq!(
            compared.kinds.iter().map(Kind::name).collect::<Vec<_>>(),
            ["coracle file:DIR", "baseline file:DIR"]
        );
        let all = plan("").unwrap();
        assert_eq!((all.rows.len(), all.kinds.len(), all.keys), (ROWS.len(), STORAGES.len(), 1_000_000));
        for wrong in [
            "--rounds 0",
            "--only put-65",
            "--against zookeeper",
            "--storage file:/data",
            "--baseline no/such/file",
            "--baseline src",
        ] {
            assert!(plan(wrong).is_err(), "{wrong}");
        }
    }
}
