//! `cargo xtask bench embedded`: three applications with TCP and a synced log, on Coracle and on hiqlite.
//!
//! Each application keeps a map in memory. Its clients are tasks in the leader's process, which put 100 bytes and wait
//! for the result.

mod hiqlite;
pub mod host;
mod ours;

use std::{
    env,
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
};

use clap::ValueEnum;
use coracle_test_kit::ports;

use crate::{machine, measure::Spread, process::Failure};

const NODES: usize = 3;
const CLIENTS: [usize; 3] = [1, 64, 512];

/// Three processes that embed a node, with TCP and a synced log, compared with hiqlite.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Folder for the data, which should be on a real disk [default: the temporary folder].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Number of rounds of 2 s for each system and number of clients.
    #[arg(long, default_value = "5", value_parser = crate::number::<1000>)]
    rounds: usize,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum System {
    Coracle,
    Hiqlite,
    /// hiqlite's default, which acknowledges writes that a power cut can lose.
    HiqliteUnsynced,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            System::Coracle => "coracle",
            System::Hiqlite => "hiqlite",
            System::HiqliteUnsynced => "hiqlite-unsynced",
        }
    }
}

/// The result of one round.
struct Round {
    puts_per_second: f64,
    /// CPU time of all three processes for each put, in microseconds.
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
        self.answers.read_line(&mut line)?;
        let numbers = line.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        numbers.try_into().map_err(|_| format!("a node has not answered \"{request}\"").into())
    }
}

struct Cluster(Vec<Host>);

impl Cluster {
    fn start(system: System, dir: &Path) -> Result<Cluster, Failure> {
        // A hiqlite node has two ports.
        let ports = Vec::from_iter(ports::several(2 * NODES)?.iter().map(u16::to_string)).join(",");
        let start = |node: usize| -> Result<Host, Failure> {
            let mut child = Command::new(env::current_exe()?)
                .args(["embedded-host", system.name(), "--node", &node.to_string(), "--ports", &ports, "--dir"])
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
        Ok(cluster)
    }

    fn cpu(&mut self) -> Result<f64, Failure> {
        self.0.iter_mut().map(|host| host.ask(host::CPU).map(|[micros]| micros)).sum()
    }

    fn round(&mut self, clients: usize) -> Result<Round, Failure> {
        let before = self.cpu()?;
        for at in 0..NODES {
            let [puts, seconds, p50, p99] = self.0[at].ask(&clients.to_string())?;
            if puts > 0.0 {
                return Ok(Round { puts_per_second: puts / seconds, cpu: (self.cpu()? - before) / puts, p50, p99 });
            }
        }
        Err("no node is the leader".into())
    }
}

/// Runs the benchmark and prints its table.
///
/// # Errors
/// If a cluster cannot be started, or a put fails.
pub fn run(Options { dir, rounds }: Options) -> Result<(), Failure> {
    let dir = tempfile::tempdir_in(dir.unwrap_or_else(env::temp_dir))?;
    let mut out = io::stdout();
    let file_system = machine::file_system(dir.path()).unwrap_or_default();
    writeln!(out, "{}, {file_system}. {rounds} alternating rounds, medians.\n", machine::describe())?;
    writeln!(out, "| Clients | System | Puts/s (min to max) | CPU µs/put | p50 ms | p99 ms |")?;
    writeln!(out, "|---|---|---|---|---|---|")?;
    let systems = System::value_variants();
    let mut clusters =
        systems.iter().map(|system| Cluster::start(*system, dir.path())).collect::<Result<Vec<_>, _>>()?;
    for clients in CLIENTS {
        let mut results = Vec::from_iter(systems.iter().map(|_| Vec::new()));
        for _ in 0..rounds {
            for (cluster, results) in clusters.iter_mut().zip(&mut results) {
                results.push(cluster.round(clients)?);
            }
        }
        for (system, results) in systems.iter().zip(&results) {
            let spread = |figure: fn(&Round) -> f64| Spread::new(results.iter().map(figure));
            let Spread { min, median, max } = spread(|round| round.puts_per_second);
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
