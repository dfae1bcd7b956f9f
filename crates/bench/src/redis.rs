//! `cargo xtask bench redis`: Coracle's port for Redis clients, compared with one Redis server and with etcd in the
//! same run.
//!
//! The same minimal client is used for Coracle and Redis, with a connection for each client. The systems run at the
//! same time and are measured in turn.

use std::{
    cell::Cell,
    io::{self, Write},
    path::{Path, PathBuf},
    rc::Rc,
    time::{Duration, Instant},
};

use tokio::{task::JoinSet, time};

use crate::{
    ENTRY_BYTES,
    cluster::{
        self, Data, Failure, Filling, Kind, Load, Progress, Recorder, RedisClient, Sample, System, Timing, Work, key,
        measure_tasks, scatter,
    },
    machine,
    measure::Spread,
};

/// Number of Coracle's and etcd's processes.
const NODES: usize = 3;
const KEYS: u64 = 10_000;
/// Pause between two runs, in which the systems can finish background work.
const PAUSE: Duration = Duration::from_millis(300);
/// Maximum time until a node prints its addresses.
const READY_WAIT: Duration = Duration::from_secs(10);

/// The Redis port of a three-node cluster, compared with etcd and with a single Redis server that syncs every write.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run one short round, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Measure only this row: set-1, set-64, set-pipeline or get-64; can be repeated.
    #[arg(long, value_name = "ROW", value_parser = named)]
    only: Vec<Row>,
    /// Number of rounds [default: 5, or 1 with --quick].
    #[arg(long, value_parser = crate::number::<{ cluster::ROUNDS_MAX }>)]
    rounds: Option<usize>,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    dir: PathBuf,
}

/// Row of the table.
#[derive(Clone, Copy, Debug)]
struct Row {
    /// Name for `--only`.
    name: &'static str,
    title: &'static str,
    clients: usize,
    /// Number of commands that a client sends at once.
    pipeline: usize,
    is_read: bool,
}

const ROWS: [Row; 4] = [
    Row { name: "set-1", title: "SET, 1 client", clients: 1, pipeline: 1, is_read: false },
    Row { name: "set-64", title: "SET, 64 clients", clients: 64, pipeline: 1, is_read: false },
    Row { name: "set-pipeline", title: "SET, 64 clients, pipeline of 16", clients: 64, pipeline: 16, is_read: false },
    Row { name: "get-64", title: "GET, 64 clients", clients: 64, pipeline: 1, is_read: true },
];

/// Returns the row with a name.
fn named(name: &str) -> Result<Row, String> {
    let known = ROWS.into_iter().find(|row| row.name == name);
    known.ok_or_else(|| format!("expected one of {}", ROWS.map(|row| row.name).join(", ")))
}

/// Systems that are measured at the same time.
struct Systems {
    coracle: System,
    redis: System,
    etcd: System,
}

/// Samples of a row, one for each round.
#[derive(Default)]
struct Measured {
    coracle: Vec<Sample>,
    redis: Vec<Sample>,
    /// Puts of etcd, if the row is compared with them.
    etcd: Vec<Sample>,
}

/// Runs the benchmark and prints tables. On Ctrl-C, it stops all processes that it started.
///
/// # Errors
/// If a system fails, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    cluster::until_interrupted(measure(options))
}

async fn measure(options: Options) -> Result<(), Failure> {
    let Options { quick, only, rounds, dir } = options;
    let (usual_rounds, warm_up, window) = if quick { (1, 300, 1000) } else { (5, 700, 3000) };
    let timing = Timing { warm_up: Duration::from_millis(warm_up), window: Duration::from_millis(window) };
    let (rows, rounds) = (if only.is_empty() { ROWS.to_vec() } else { only }, rounds.unwrap_or(usual_rounds));
    let progress = Progress::new();
    progress.show("starting Coracle, Redis and etcd")?;
    let systems = Systems {
        coracle: start(&dir).await?,
        redis: System::start(&Kind::Redis, 1, &dir).await?,
        etcd: System::start(&Kind::Etcd, NODES, &dir).await?,
    };
    for system in [&systems.redis, &systems.etcd] {
        cluster::fill(system, Filling::once(KEYS, ENTRY_BYTES), |_| Ok(())).await?;
    }
    progress.clear()?;
    let (machine, load) = (machine::describe(), machine::load().unwrap_or_else(|| "unknown".to_owned()));
    let file_system = machine::file_system(&dir).unwrap_or_else(|| "an unknown file system".to_owned());
    let mut out = io::stdout();
    writeln!(
        out,
        "Coracle and etcd run three nodes on loopback; Redis runs one with `appendfsync always`. {KEYS} keys with {ENTRY_BYTES}-byte values. Coracle's clients connect to the leader's Redis port.\n\
         {machine}, {file_system}; load average {load}. {rounds} alternating rounds of {:?} each; medians over rounds.\n\n{HEAD}",
        timing.window
    )?;
    for row in rows {
        let mut measured = Measured::default();
        for round in 0..rounds {
            progress.show(&format!("{}: round {} of {rounds}", row.title, round + 1))?;
            measure_round(&systems, row, timing, round % 2 == 1, &mut measured).await?;
        }
        progress.clear()?;
        write!(out, "{}", measured.render(row))?;
    }
    Ok(())
}

/// Starts Coracle with a port for Redis clients.
async fn start(dir: &Path) -> Result<System, Failure> {
    let storage = cluster::STORAGE.to_owned();
    let port = ["--redis", "127.0.0.1:0"].map(str::to_owned);
    let system = System::start_with(&Kind::Coracle { storage }, NODES, &port, dir).await?;
    cluster::fill(&system, Filling::once(KEYS, ENTRY_BYTES), |_| Ok(())).await?;
    Ok(system)
}

/// Measures each system once. Every other round has the reverse order, so that no system always follows the same one.
async fn measure_round(
    systems: &Systems,
    row: Row,
    timing: Timing,
    is_reversed: bool,
    measured: &mut Measured,
) -> Result<(), Failure> {
    let Measured { coracle, redis, etcd } = measured;
    let mut turns = vec![(&systems.coracle, coracle), (&systems.redis, redis)];
    // Only single-client latency is comparable with etcd, which has a different protocol.
    if row.clients == 1 {
        turns.push((&systems.etcd, etcd));
    }
    if is_reversed {
        turns.reverse();
    }
    for (system, samples) in turns {
        time::sleep(PAUSE).await;
        samples.push(if system.kind == Kind::Etcd {
            let load = Load { work: Work::Put, clients: row.clients, keys: KEYS, value_bytes: ENTRY_BYTES };
            cluster::run_load(system, load, timing).await?
        } else {
            run_row(system, row, timing).await?
        });
    }
    Ok(())
}

/// State that all clients of a run share. They are tasks on one thread.
struct Shared {
    row: Row,
    data: Data,
    next: Cell<u64>,
    recorder: Recorder,
}

async fn run_row(system: &System, row: Row, timing: Timing) -> Result<Sample, Failure> {
    let leader = system.wait_until_ready().await?;
    let address = address(system, leader).await?;
    let shared = Shared { row, data: Data::new(ENTRY_BYTES), next: Cell::new(0), recorder: Recorder::new()? };
    let (shared, mut tasks) = (Rc::new(shared), JoinSet::new());
    for _ in 0..row.clients {
        tasks.spawn_local(run_client(RedisClient::connect(&address).await?, Rc::clone(&shared)));
    }
    let window = timing.wait_for_window();
    Ok(measure_tasks(system, leader, tasks, &shared.recorder, timing.warm_up, window).await?.0)
}

/// Returns a node's address for Redis clients. Coracle prints it when it is ready.
pub(crate) async fn address(system: &System, node: usize) -> Result<String, Failure> {
    if !system.kind.is_coracle() {
        return Ok(system.endpoint(node).to_owned());
    }
    let deadline = Instant::now() + READY_WAIT;
    while Instant::now() < deadline {
        let log = system.log(node)?;
        let ready = log.lines().rev().find(|line| line.starts_with("ready "));
        if let Some(address) = ready.and_then(|line| line.split(' ').find_map(|part| part.strip_prefix("redis="))) {
            return Ok(address.to_owned());
        }
        time::sleep(PAUSE).await;
    }
    Err("a node did not print its Redis address".into())
}

async fn run_client(mut client: RedisClient, shared: Rc<Shared>) -> Result<(), Failure> {
    let Row { pipeline, is_read, .. } = shared.row;
    while !shared.recorder.is_over() {
        let first = shared.next.replace(shared.next.get() + pipeline as u64);
        let entry = |number| (key(scatter(number, KEYS)), shared.data.value(number));
        let entries: Vec<_> = (first..first + pipeline as u64).map(entry).collect();
        let begun = Instant::now();
        if is_read {
            let length = client.get(entries[0].0.clone()).await?;
            if length != Some(ENTRY_BYTES) {
                return Err(format!("a get did not return the expected {ENTRY_BYTES}-byte value").into());
            }
        } else {
            client.put_all(&entries).await?;
        }
        shared.recorder.record(begun, pipeline);
    }
    Ok(())
}

const HEAD: &str = "\
| Workload | System | Ops/s (min to max) | p50 latency (ms) | p99 latency (ms) | Server CPU per op (µs) | Client CPU per op (µs) |
|---|---|---|---|---|---|---|";

impl Measured {
    /// Returns the lines for the table with the results.
    fn render(&self, row: Row) -> String {
        let systems = [("coracle", &self.coracle), ("redis-server (1 node)", &self.redis), ("etcd", &self.etcd)];
        let line = |(name, samples): (&str, &Vec<Sample>)| {
            let of = |value: fn(&Sample) -> f64| Spread::new(samples.iter().map(value));
            let per_second = of(|sample| sample.per_second);
            format!(
                "| {} | {name} | {:.0} ({:.0} to {:.0}) | {:.2} | {:.2} | {:.1} | {:.1} |\n",
                row.title,
                per_second.median,
                per_second.min,
                per_second.max,
                of(|sample| sample.p50 * 1e3).median,
                of(|sample| sample.p99 * 1e3).median,
                of(|sample| sample.cpu * 1e6).median,
                of(|sample| sample.client_cpu * 1e6).median,
            )
        };
        systems.into_iter().filter(|(_, samples)| !samples.is_empty()).map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(per_second: f64, p50: f64) -> Sample {
        let (cpu, client_cpu) = (0.000_02, 0.000_01);
        Sample {
            per_second,
            p50,
            p99: 0.02,
            cpu,
            switches: 1.0,
            writes: 1.0,
            flushes: None,
            client_cpu,
            memory: Vec::new(),
        }
    }

    #[test]
    fn each_measured_system_has_a_line() {
        let measured =
            Measured { coracle: vec![sample(500.0, 0.001)], redis: vec![sample(1000.0, 0.002)], etcd: Vec::new() };
        let lines = measured.render(ROWS[1]);
        assert!(
            lines.starts_with("| SET, 64 clients | coracle | 500 (500 to 500) | 1.00 | 20.00 | 20.0 | 10.0 |\n"),
            "{lines}"
        );
        assert_eq!(lines.lines().count(), 2);
    }

    #[test]
    fn rows_have_names() {
        assert_eq!(named("set-pipeline").unwrap().pipeline, 16);
        assert!(named("set").unwrap_err().contains("set-64, set-pipeline"));
        assert!(crate::parsed::<Options>("--quick --only get-64 --rounds 2").is_ok());
    }
}
