//! `cargo xtask bench redis`: Coracle's port for Redis clients, compared with one Redis server and with etcd in the
//! same run.
//!
//! The same minimal client is used for Coracle and Redis, with a connection for each client. The systems run at the
//! same time and are measured in turn.

mod jobs;
mod large;

use std::{
    cell::Cell,
    io::{self, Write},
    path::{Path, PathBuf},
    rc::Rc,
    time::{Duration, Instant},
};

use tokio::{task::JoinSet, time};

use self::jobs::Jobs;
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
    /// Measure only this row: set-1, set-64, set-pipeline, get-64, incr, eval, zincrby, lmove, xadd, bullmq or large;
    /// can be repeated.
    #[arg(long, value_name = "ROW", value_parser = named)]
    only: Vec<Row>,
    /// Number of rounds [default: 5, or 1 with --quick].
    #[arg(long, value_parser = crate::number::<{ cluster::ROUNDS_MAX }>)]
    rounds: Option<usize>,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    dir: PathBuf,
    /// Also measure this `coracle` binary, such as a build from before your change.
    #[arg(long, value_name = "BINARY", value_parser = cluster::binary)]
    baseline: Option<PathBuf>,
}

/// Row of the table.
#[derive(Clone, Copy, Debug)]
struct Row {
    /// Name for `--only`.
    name: &'static str,
    title: &'static str,
    clients: usize,
    workload: Workload,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    /// `SET` on many keys, with this number of commands at once.
    Set(usize),
    /// `GET` on many keys.
    Get,
    /// One command on one key.
    BusyKey(&'static [&'static str]),
    /// BullMQ jobs. The row's clients are the worker's concurrency.
    Jobs,
    /// Single commands on large collections, which have a table of their own.
    Large,
}

/// A rate limiter.
const LIMITER: &str = "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('pexpire', KEYS[1], 600000) end \
                       return {n, redis.call('pttl', KEYS[1])}";
/// The list that `LMOVE` rotates.
const RING: &str = "ring";

const fn busy_key(name: &'static str, title: &'static str, command: &'static [&'static str]) -> Row {
    Row { name, title, clients: 32, workload: Workload::BusyKey(command) }
}

const ROWS: [Row; 11] = [
    Row { name: "set-1", title: "SET, 1 client", clients: 1, workload: Workload::Set(1) },
    Row { name: "set-64", title: "SET, 64 clients", clients: 64, workload: Workload::Set(1) },
    Row { name: "set-pipeline", title: "SET, 64 clients, pipeline of 16", clients: 64, workload: Workload::Set(16) },
    Row { name: "get-64", title: "GET, 64 clients", clients: 64, workload: Workload::Get },
    busy_key("incr", "INCR, 32 clients on one key", &["INCR", "counter"]),
    busy_key("eval", "EVAL, 32 clients on one key", &["EVAL", LIMITER, "1", "limit"]),
    busy_key("zincrby", "ZINCRBY, 32 clients on one key", &["ZINCRBY", "board", "1", "ada"]),
    busy_key("lmove", "LMOVE, 32 clients on one key", &["LMOVE", RING, RING, "LEFT", "RIGHT"]),
    busy_key("xadd", "XADD, 32 clients on one key", &["XADD", "events", "*", "user", "ada"]),
    Row { name: "bullmq", title: "BullMQ jobs, concurrency 32", clients: 32, workload: Workload::Jobs },
    Row { name: "large", title: "Large collections", clients: 2, workload: Workload::Large },
];

/// Returns the row with a name.
fn named(name: &str) -> Result<Row, String> {
    let known = ROWS.into_iter().find(|row| row.name == name);
    known.ok_or_else(|| format!("expected one of {}", ROWS.map(|row| row.name).join(", ")))
}

/// Systems that are measured at the same time.
struct Systems {
    coracle: System,
    baseline: Option<System>,
    redis: System,
    /// Runs only if a row has a single client. etcd has a different protocol, so only that latency is comparable.
    etcd: Option<System>,
}

/// Samples of a row, one for each round.
#[derive(Default)]
struct Measured {
    coracle: Vec<Sample>,
    baseline: Vec<Sample>,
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
    let Options { quick, only, rounds, dir, baseline } = options;
    let (usual_rounds, warm_up, window) = if quick { (1, 300, 1000) } else { (5, 700, 3000) };
    let timing = Timing { warm_up: Duration::from_millis(warm_up), window: Duration::from_millis(window) };
    let (rows, rounds) = (if only.is_empty() { ROWS.to_vec() } else { only }, rounds.unwrap_or(usual_rounds));
    let progress = Progress::new();
    progress.show("starting the servers")?;
    let storage = || cluster::STORAGE.to_owned();
    let systems = Systems {
        coracle: start(Kind::Coracle { storage: storage() }, &dir).await?,
        baseline: match baseline {
            Some(binary) => Some(start(Kind::Baseline { storage: storage(), binary }, &dir).await?),
            None => None,
        },
        redis: start(Kind::Redis, &dir).await?,
        etcd: if rows.iter().any(|row| row.clients == 1) { Some(start(Kind::Etcd, &dir).await?) } else { None },
    };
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
    for row in rows.iter().copied().filter(|row| row.workload != Workload::Large) {
        if row.workload == Workload::Jobs && !jobs::is_available() {
            eprintln!("warning: skipping the BullMQ row; it needs `node` and `npm` on the PATH");
            continue;
        }
        let mut measured = Measured::default();
        for round in 0..rounds {
            progress.show(&format!("{}: round {} of {rounds}", row.title, round + 1))?;
            measure_round(&systems, row, timing, round % 2 == 1, &mut measured).await?;
        }
        progress.clear()?;
        write!(out, "{}", measured.render(row))?;
    }
    if rows.iter().any(|row| row.workload == Workload::Large) {
        large::run([&systems.coracle, &systems.redis], quick).await?;
    }
    Ok(())
}

/// Starts a system, and writes its keys.
async fn start(kind: Kind, dir: &Path) -> Result<System, Failure> {
    let port = ["--redis", "127.0.0.1:0"].map(str::to_owned);
    let (nodes, options) =
        (if kind == Kind::Redis { 1 } else { NODES }, if kind.is_coracle() { &port[..] } else { &[] });
    let system = System::start_with(&kind, nodes, options, dir).await?;
    cluster::fill(&system, Filling::once(KEYS, ENTRY_BYTES), |_| Ok(())).await?;
    if kind != Kind::Etcd {
        let address = address(&system, system.wait_until_ready().await?).await?;
        RedisClient::connect(&address).await?.call(&["RPUSH", RING, "a", "b", "c"]).await?;
    }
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
    let Measured { coracle, baseline, redis, etcd } = measured;
    let mut turns = vec![(&systems.coracle, coracle)];
    if let Some(system) = &systems.baseline
        && (matches!(row.workload, Workload::Set(_) | Workload::Get) || has_scripts(system).await?)
    {
        turns.push((system, baseline));
    }
    turns.push((&systems.redis, redis));
    turns.extend(systems.etcd.as_ref().filter(|_| row.clients == 1).map(|system| (system, etcd)));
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

/// Returns whether a build runs scripts. The releases without them also lack other commands of the busy-key rows.
async fn has_scripts(system: &System) -> Result<bool, Failure> {
    let address = address(system, system.wait_until_ready().await?).await?;
    Ok(RedisClient::connect(&address).await?.call(&["EVAL", "return 1", "0"]).await.is_ok())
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
    let mut warm_up = timing.warm_up;
    if row.workload == Workload::Jobs {
        let (jobs, shared) = (Jobs::start(&address, row.clients).await?, Rc::clone(&shared));
        tasks.spawn_local(async move { jobs.record(&shared.recorder).await });
        // Node.js compiles its hot code first.
        warm_up *= 3;
    } else {
        for _ in 0..row.clients {
            tasks.spawn_local(run_client(RedisClient::connect(&address).await?, Rc::clone(&shared)));
        }
    }
    measure_tasks(system, leader, tasks, &shared.recorder, Timing { warm_up, ..timing }).await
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
    let workload = shared.row.workload;
    let pipeline = if let Workload::Set(pipeline) = workload { pipeline } else { 1 };
    while !shared.recorder.is_over() {
        let first = shared.next.replace(shared.next.get() + pipeline as u64);
        let entry = |number| (key(scatter(number, KEYS)), shared.data.value(number));
        let entries: Vec<_> = (first..first + pipeline as u64).map(entry).collect();
        let begun = Instant::now();
        if let Workload::BusyKey(command) = workload {
            client.call(command).await?;
        } else if workload == Workload::Get {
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
| Workload | System | Ops/s (min to max) | Ratio to redis-server | p50 latency (ms) | p99 latency (ms) | Server CPU per op (µs) | Client CPU per op (µs) |
|---|---|---|---|---|---|---|---|";

impl Measured {
    /// Returns the lines for the table with the results.
    fn render(&self, row: Row) -> String {
        let systems = [
            ("coracle", &self.coracle),
            ("baseline", &self.baseline),
            ("redis-server (1 node)", &self.redis),
            ("etcd", &self.etcd),
        ];
        let line = |(name, samples): (&str, &Vec<Sample>)| {
            let of = |value: fn(&Sample) -> f64| Spread::new(samples.iter().map(value));
            let per_second = of(|sample| sample.per_second);
            let ratios = samples.iter().zip(&self.redis).map(|(sample, redis)| sample.per_second / redis.per_second);
            // BullMQ runs in another process.
            let client_cpu = match row.workload {
                Workload::Jobs => "-".to_owned(),
                _ => format!("{:.1}", of(|sample| sample.client_cpu * 1e6).median),
            };
            format!(
                "| {} | {name} | {:.0} ({:.0} to {:.0}) | {:.2} | {:.2} | {:.2} | {:.1} | {client_cpu} |\n",
                row.title,
                per_second.median,
                per_second.min,
                per_second.max,
                Spread::new(ratios).median,
                of(|sample| sample.p50 * 1e3).median,
                of(|sample| sample.p99 * 1e3).median,
                of(|sample| sample.cpu * 1e6).median,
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
            Measured { coracle: vec![sample(500.0, 0.001)], redis: vec![sample(1000.0, 0.002)], ..Measured::default() };
        let lines = measured.render(ROWS[1]);
        assert!(
            lines.starts_with("| SET, 64 clients | coracle | 500 (500 to 500) | 0.50 | 1.00 | 20.00 | 20.0 | 10.0 |\n"),
            "{lines}"
        );
        assert_eq!(lines.lines().count(), 2);
    }

    #[test]
    fn rows_have_names() {
        assert_eq!(named("set-pipeline").unwrap().workload, Workload::Set(16));
        assert!(named("set").unwrap_err().contains("set-64, set-pipeline"));
        assert!(crate::parsed::<Options>("--quick --only get-64 --rounds 2").is_ok());
    }
}
