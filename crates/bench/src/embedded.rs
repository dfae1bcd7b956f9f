//! `cargo xtask bench embedded`: three applications with TCP and a synced log, on Coracle and on hiqlite.
//!
//! Each application keeps a map in memory, or with `--accounts`, a ledger on disk. Its clients are tasks in the
//! leader's process, which put 100 bytes or transfer money, and wait for the result.

mod hiqlite;
pub mod host;
mod ours;
mod sql;
mod sqlite;

use std::{
    env,
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::Duration,
};

use clap::ValueEnum;
use coracle_test_kit::ports;

use crate::{machine, measure::Spread, process::Failure};

const NODES: usize = 3;
const CLIENTS: [usize; 3] = [1, 64, 512];
/// Number of keys in a map.
const KEYS: usize = 10_000;
const SETTLING_STEP: Duration = Duration::from_millis(200);

/// Three processes that embed a node, with TCP and a synced log, compared with hiqlite.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Folder for the data, which should be on a real disk [default: the temporary folder].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Number of rounds for each system and number of clients.
    #[arg(long, default_value = "5", value_parser = crate::number::<1000>)]
    rounds: usize,
    /// Duration of each round [default: 2, or 15 with --accounts, so that it includes flushes].
    #[arg(long, value_parser = crate::number::<600>)]
    seconds: Option<usize>,
    /// Number of clients [default: 1, then 64, then 512].
    #[arg(long, value_parser = crate::number::<65_536>)]
    clients: Option<usize>,
    /// Measure transfers between this many accounts instead of puts, on tables, on SQLite and on hiqlite.
    #[arg(long, value_parser = crate::number::<1_000_000_000>)]
    accounts: Option<usize>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum System {
    Coracle,
    Hiqlite,
    /// hiqlite's default, which acknowledges writes that a power cut can lose.
    HiqliteUnsynced,
    CoracleTables,
    CoracleSqlite,
    HiqliteSqlite,
    HiqliteSqliteUnsynced,
}

const MAPS: &[System] = &[System::Coracle, System::Hiqlite, System::HiqliteUnsynced];
const LEDGERS: &[System] =
    &[System::CoracleTables, System::CoracleSqlite, System::HiqliteSqlite, System::HiqliteSqliteUnsynced];

impl System {
    fn name(self) -> &'static str {
        match self {
            System::Coracle => "coracle",
            System::Hiqlite => "hiqlite",
            System::HiqliteUnsynced => "hiqlite-unsynced",
            System::CoracleTables => "coracle-tables",
            System::CoracleSqlite => "coracle-sqlite",
            System::HiqliteSqlite => "hiqlite-sqlite",
            System::HiqliteSqliteUnsynced => "hiqlite-sqlite-unsynced",
        }
    }
}

/// The result of one round.
struct Round {
    per_second: f64,
    /// CPU time of all three processes for each request, in microseconds.
    cpu: f64,
    /// Latencies in milliseconds.
    p50: f64,
    p99: f64,
}

/// A running [`host`], which is killed when this is dropped.
struct Host {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Drop for Host {
    fn drop(&mut self) {
        // These fail only if the process has exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Host {
    fn ask<const N: usize>(&mut self, request: &str) -> Result<[f64; N], Failure> {
        writeln!(self.child.stdin.as_mut().ok_or("a node has no input")?, "{request}")?;
        let mut line = String::new();
        if self.answers.read_line(&mut line)? == 0 {
            return Err(format!("a node has exited instead of answering \"{request}\"").into());
        }
        let numbers = line.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        numbers.try_into().map_err(|_| format!("a node has not answered \"{request}\"").into())
    }
}

struct Cluster(Vec<Host>);

impl Cluster {
    fn start(system: System, keys: usize, dir: &Path) -> Result<Cluster, Failure> {
        // A hiqlite node has two ports.
        let ports = Vec::from_iter(ports::several(2 * NODES)?.iter().map(u16::to_string)).join(",");
        let start = |node: usize| -> Result<Host, Failure> {
            let mut child = Command::new(env::current_exe()?)
                .args(["embedded-host", system.name(), "--node", &node.to_string(), "--ports", &ports])
                .args(["--keys", &keys.to_string(), "--dir"])
                .arg(dir.join(format!("{}-{node}", system.name())))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?;
            let answers = BufReader::new(child.stdout.take().ok_or("a node has no output")?);
            Ok(Host { child, answers })
        };
        let mut cluster = Cluster((0..NODES).map(start).collect::<Result<_, _>>()?);
        // A node answers once it is a member.
        cluster.cpu()?;
        cluster.ask_leader::<0>(host::LOAD)?;
        cluster.settle()?;
        Ok(cluster)
    }

    fn cpu(&mut self) -> Result<f64, Failure> {
        self.0.iter_mut().map(|host| host.ask(host::CPU).map(|[micros]| micros)).sum()
    }

    fn ask_leader<const N: usize>(&mut self, request: &str) -> Result<[f64; N], Failure> {
        for host in &mut self.0 {
            if host.ask(host::LEADS)? == [1.0] {
                return host.ask(request);
            }
        }
        Err("no node is the leader".into())
    }

    /// Waits until the nodes are idle, so that their background work does not slow down the next system.
    fn settle(&mut self) -> Result<f64, Failure> {
        loop {
            let before = self.cpu()?;
            thread::sleep(SETTLING_STEP);
            let after = self.cpu()?;
            if after - before < SETTLING_STEP.as_micros() as f64 / 10.0 {
                return Ok(after);
            }
        }
    }

    fn round(&mut self, clients: usize, seconds: usize) -> Result<Round, Failure> {
        let before = self.cpu()?;
        let [requests, seconds, p50, p99] = self.ask_leader(&format!("{clients} {seconds}"))?;
        Ok(Round { per_second: requests / seconds, cpu: (self.settle()? - before) / requests, p50, p99 })
    }
}

/// Runs the benchmark and prints its table.
///
/// # Errors
/// If a cluster cannot be started, or a request fails.
pub fn run(Options { dir, rounds, seconds, clients, accounts }: Options) -> Result<(), Failure> {
    let dir = tempfile::tempdir_in(dir.unwrap_or_else(env::temp_dir))?;
    let seconds = seconds.unwrap_or(if accounts.is_some() { 15 } else { 2 });
    let mut out = io::stdout();
    let file_system = machine::file_system(dir.path()).unwrap_or_default();
    writeln!(out, "{}, {file_system}. {rounds} alternating rounds, medians.\n", machine::describe())?;
    writeln!(out, "| Clients | System | Requests/s (min to max) | CPU µs/request | p50 ms | p99 ms |")?;
    writeln!(out, "|---|---|---|---|---|---|")?;
    let (systems, keys) = accounts.map_or((MAPS, KEYS), |accounts| (LEDGERS, accounts));
    let mut clusters =
        systems.iter().map(|system| Cluster::start(*system, keys, dir.path())).collect::<Result<Vec<_>, _>>()?;
    for clients in clients.map_or_else(|| CLIENTS.to_vec(), |clients| vec![clients]) {
        let mut results = Vec::from_iter(systems.iter().map(|_| Vec::new()));
        for _ in 0..rounds {
            for (cluster, results) in clusters.iter_mut().zip(&mut results) {
                results.push(cluster.round(clients, seconds)?);
            }
        }
        for (system, results) in systems.iter().zip(&results) {
            let spread = |figure: fn(&Round) -> f64| Spread::new(results.iter().map(figure));
            let Spread { min, median, max } = spread(|round| round.per_second);
            writeln!(
                out,
                "| {clients} | {} | {median:.0} ({min:.0} to {max:.0}) | {:.1} | {:.2} | {:.2} |",
                system.name(),
                spread(|round| round.cpu).median,
                spread(|round| round.p50).median,
                spread(|round| round.p99).median,
            )?;
        }
    }
    Ok(())
}
