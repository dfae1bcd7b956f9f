//! `cargo xtask bench process`: three nodes in one process, compared with openraft in the same run.
//!
//! Each client is a task that proposes 100 bytes to the leader, waits for the result, and repeats. With network and log
//! in memory, only the software between a call and its result is measured. Every run ends by checking the replicas.

#[cfg(feature = "typed")]
mod built;
#[cfg(feature = "typed")]
pub mod counts;
#[cfg(feature = "typed")]
mod generated;
#[cfg(feature = "typed")]
mod keys;
#[cfg(feature = "peers")]
mod openraft;
mod ours;
mod table;
#[cfg(feature = "typed")]
pub mod tables;
#[cfg(any(feature = "peers", feature = "typed"))]
mod tally;
#[cfg(feature = "typed")]
mod typed;
#[cfg(feature = "wide")]
pub mod waits;
#[cfg(feature = "wide")]
pub mod wide;

use std::{
    error::Error,
    future::Future,
    io::{self, IsTerminal, Write},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use clap::ValueEnum;
use cpu_time::ProcessTime;
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinSet,
};

#[cfg(feature = "peers")]
use self::openraft::OpenRaft;
#[cfg(feature = "typed")]
use self::typed::{AtMostOnce, BuilderDefault, Inline, OwnThread, TypedNodes};
use self::{ours::Ours, table::Row};
use crate::{counting, machine, measure::Spread};

/// Reason for which a run failed.
pub type Failure = Box<dyn Error + Send + Sync>;

/// Settings that are the same for all implementations.
#[derive(Clone, Copy, Debug)]
struct Settings {
    medium: Medium,
    heartbeat: Duration,
    election_timeout: (Duration, Duration),
    /// Number of entries after which a snapshot is taken and the log is compacted.
    snapshot_every: u64,
    /// Number of entries that remain in the log after a compaction.
    entries_kept: u64,
}

/// The network and the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Medium {
    /// Both are in memory.
    Memory,
    /// TCP on the loopback interface, and synced files in the temporary folder.
    Disk,
}

impl Medium {
    fn describe(self) -> &'static str {
        match self {
            Medium::Memory => "In memory",
            Medium::Disk => "TCP and synced files",
        }
    }

    /// Returns the implementations, in the order of the table.
    fn kinds(self) -> &'static [Kind] {
        match self {
            Medium::Memory => MEMORY_KINDS,
            Medium::Disk => DISK_KINDS,
        }
    }
}

/// Coracle's defaults, in memory.
const SETTINGS: Settings = Settings {
    medium: Medium::Memory,
    heartbeat: Duration::from_millis(100),
    election_timeout: (Duration::from_millis(500), Duration::from_secs(1)),
    snapshot_every: 100_000,
    entries_kept: 10_000,
};

/// An implementation to measure.
trait Subject: Running {
    /// Starts the nodes, and waits for a leader.
    fn start(settings: &Settings) -> impl Future<Output = Result<Self, Failure>> + Send;
}

/// Three nodes with a leader.
trait Running: Sized + Send + 'static {
    /// Handle of a client.
    type Client: Send + 'static;

    /// Creates the client with this number, for the leader.
    fn client(&self, number: usize) -> Self::Client;

    /// Sends a request, and checks its answer. A command is committed and applied by then.
    fn request(client: &mut Self::Client) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Checks the replicas against the number of requests that each client has sent, and stops the nodes.
    fn finish(self, sent: &[u64]) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// Number of threads for the clients, and for the nodes that share their runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Threads {
    /// tokio's `current_thread`.
    One,
    /// tokio's `multi_thread` with two workers.
    Two,
}

impl Threads {
    fn runtime(self) -> io::Result<Runtime> {
        match self {
            Threads::One => Builder::new_current_thread().enable_all().build(),
            Threads::Two => Builder::new_multi_thread().worker_threads(2).enable_all().build(),
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Threads::One => "one runtime thread",
            Threads::Two => "two runtime threads",
        }
    }
}

/// A [`Subject`] and its name.
#[derive(Clone, Copy, Debug)]
struct Kind {
    name: &'static str,
    time: fn(&Plan, Load) -> Result<Run, Failure>,
    count: fn(&Runtime, &Settings, usize, usize) -> Result<Counted, Failure>,
}

impl Kind {
    const fn of<S: Subject>(name: &'static str) -> Kind {
        Kind { name, time: time::<S>, count: count::<S> }
    }
}

/// One part of a table.
#[derive(Clone, Copy, Debug)]
struct Load {
    settings: Settings,
    threads: Threads,
    clients: usize,
}

const MEMORY_KINDS: &[Kind] = &[
    Kind::of::<Ours>("coracle, untyped"),
    #[cfg(feature = "typed")]
    Kind::of::<TypedNodes<AtMostOnce>>("coracle, typed, inline, no sessions"),
    #[cfg(feature = "typed")]
    Kind::of::<TypedNodes<Inline>>("coracle, typed, inline, sessions"),
    #[cfg(feature = "typed")]
    Kind::of::<TypedNodes<OwnThread>>("coracle, typed, own thread, sessions"),
    #[cfg(feature = "typed")]
    Kind::of::<TypedNodes<BuilderDefault>>("coracle, typed, own thread and runtime, sessions (default)"),
    #[cfg(feature = "peers")]
    Kind::of::<OpenRaft>("openraft 0.10"),
];

const DISK_KINDS: &[Kind] = &[
    #[cfg(feature = "typed")]
    Kind::of::<TypedNodes<BuilderDefault>>("coracle, typed, default"),
    #[cfg(feature = "peers")]
    Kind::of::<OpenRaft>("openraft 0.10"),
];

/// Three nodes in one process, compared with openraft: throughput, CPU time, latency and allocations.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Do one short run, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Measure only the implementations whose name contains one of these texts (useful for profiling).
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Network and log [default: memory, then disk].
    #[arg(long)]
    medium: Option<Medium>,
    /// Number of clients [default: 1, then 64, then 1024].
    // Coracle refuses proposals if more than this wait at a time.
    #[arg(long, value_parser = crate::number::<65_536>)]
    clients: Option<usize>,
    /// Number of threads [default: 1, then 2].
    #[arg(long, value_name = "1 or 2", value_parser = crate::number::<2>)]
    threads: Option<usize>,
    /// Number of runs [default: 7, or 1 with --quick].
    #[arg(long, value_parser = crate::number::<1000>)]
    runs: Option<usize>,
}

/// Settings of a benchmark run.
#[derive(Debug)]
struct Plan {
    only: Vec<String>,
    media: Vec<Medium>,
    threads: Vec<Threads>,
    clients: Vec<usize>,
    runs: usize,
    warm_up: Duration,
    duration: Duration,
    counted_operations: usize,
}

impl From<Options> for Plan {
    fn from(options: Options) -> Plan {
        let Options { quick, only, medium, clients, threads, runs } = options;
        let (usual_runs, counted_operations) = if quick { (1, 10_000) } else { (7, 50_000) };
        let (warm_up, duration) = if quick { (50, 200) } else { (300, 1000) };
        Plan {
            only,
            media: medium.map_or_else(|| Medium::value_variants().to_vec(), |medium| vec![medium]),
            threads: match threads {
                None => vec![Threads::One, Threads::Two],
                Some(1) => vec![Threads::One],
                Some(_) => vec![Threads::Two],
            },
            clients: clients.map_or_else(|| vec![1, 64, 1024], |clients| vec![clients]),
            runs: runs.unwrap_or(usual_runs),
            warm_up: Duration::from_millis(warm_up),
            duration: Duration::from_millis(duration),
            counted_operations,
        }
    }
}

impl Plan {
    fn kinds(&self, medium: Medium) -> Vec<Kind> {
        let is_wanted = |kind: &Kind| self.only.is_empty() || self.only.iter().any(|text| kind.name.contains(text));
        medium.kinds().iter().copied().filter(is_wanted).collect()
    }
}

/// Result of one run.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// Operations per second that were committed, applied and answered.
    throughput: f64,
    /// CPU time of the whole process for each operation, in microseconds.
    cpu: f64,
    /// Median latency, in microseconds.
    p50: f64,
    /// 99th percentile of the latency, in microseconds.
    p99: f64,
}

/// Allocations for each operation, which do not depend on the machine.
#[derive(Clone, Copy, Debug)]
pub struct Counted {
    /// Calls of the allocator.
    pub allocations: f64,
    /// Requested bytes.
    pub bytes: f64,
}

/// Runs the benchmark and prints a table for each medium and number of threads.
///
/// # Errors
/// If the nodes cannot be started, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    let plan = &Plan::from(options);
    let mut out = io::stdout();
    writeln!(out, "Three nodes in one process, with a state machine in memory, and 100-byte commands.")?;
    writeln!(out, "Each client is a task that sends the leader one proposal at a time.")?;
    let load = machine::load().map_or_else(String::new, |load| format!(", load average {load}"));
    let (machine, Plan { runs, duration, .. }) = (machine::describe(), plan);
    writeln!(out, "{machine}{load}. {runs} alternating runs of {duration:?} each, medians.\n")?;
    let mut progress = Progress::new(plan);
    for &medium in &plan.media {
        for &threads in &plan.threads {
            let mut rows = Vec::new();
            for &clients in &plan.clients {
                let load = Load { settings: Settings { medium, ..SETTINGS }, threads, clients };
                rows.extend(load_rows(plan, load, &mut progress).map_err(io::Error::other)?);
            }
            progress.clear()?;
            writeln!(out, "{}, {}:\n\n{}", medium.describe(), threads.describe(), table::render(&rows))?;
        }
    }
    Ok(())
}

/// Measures one load on all implementations. Their runs alternate, so that other load on the machine affects all of
/// them.
fn load_rows(plan: &Plan, load: Load, progress: &mut Progress) -> Result<Vec<Row>, Failure> {
    let Load { settings, threads, clients } = load;
    let kinds = plan.kinds(settings.medium);
    // A lone client on a disk would need half a minute.
    let operations = if settings.medium == Medium::Disk {
        plan.counted_operations.min(clients * 1000)
    } else {
        plan.counted_operations
    };
    let mut counted = Vec::new();
    for kind in &kinds {
        progress.step(kind.name, clients)?;
        counted.push((kind.count)(&threads.runtime()?, &settings, clients, operations)?);
    }
    let mut timed = vec![Vec::new(); kinds.len()];
    for _ in 0..plan.runs {
        for (kind, timed) in kinds.iter().zip(&mut timed) {
            progress.step(kind.name, clients)?;
            timed.push((kind.time)(plan, load)?);
        }
    }
    let rows = kinds.iter().zip(timed).zip(counted).map(|((kind, runs), counted)| {
        let spread = |of: fn(&Run) -> f64| Spread::new(runs.iter().map(of));
        let (throughput, cpu) = (spread(|run| run.throughput), spread(|run| run.cpu));
        Row {
            name: kind.name,
            clients,
            throughput,
            cpu,
            p50: spread(|run| run.p50),
            p99: spread(|run| run.p99),
            counted,
        }
    });
    Ok(rows.collect())
}

/// Phases of a run, which the clients follow.
const WARMING_UP: u8 = 0;
const MEASURED: u8 = 1;
const OVER: u8 = 2;

/// Number of operations for each measured latency. Reading the clock more often would distort the result.
const SAMPLED: u64 = 8;

/// Results of a client.
#[derive(Default)]
struct Done {
    /// Number of requests, including those outside the measured phase.
    sent: u64,
    operations: u64,
    /// Latencies in nanoseconds.
    latencies: Vec<u64>,
}

/// Measures one run on new nodes, so that earlier runs have no influence.
fn time<S: Subject>(plan: &Plan, load: Load) -> Result<Run, Failure> {
    let timed =
        async { time_clients(S::start(&load.settings).await?, load.clients, plan.warm_up, plan.duration).await };
    load.threads.runtime()?.block_on(timed)
}

async fn time_clients<S: Running>(
    subject: S,
    clients: usize,
    warm_up: Duration,
    duration: Duration,
) -> Result<Run, Failure> {
    let phase = Arc::new(AtomicU8::new(WARMING_UP));
    let start_client = |number| tokio::spawn(run_client::<S>(subject.client(number), phase.clone()));
    let tasks: Vec<_> = (0..clients).map(start_client).collect();
    tokio::time::sleep(warm_up).await;
    let (start, cpu) = (Instant::now(), ProcessTime::now());
    phase.store(MEASURED, Relaxed);
    tokio::time::sleep(duration).await;
    phase.store(OVER, Relaxed);
    let (took, cpu) = (start.elapsed(), cpu.elapsed());
    let mut done = Vec::new();
    for task in tasks {
        done.push(task.await??);
    }
    subject.finish(&done.iter().map(|done| done.sent).collect::<Vec<_>>()).await?;
    Ok(summary(done, took, cpu))
}

fn summary(done: Vec<Done>, took: Duration, cpu: Duration) -> Run {
    let operations = done.iter().map(|done| done.operations).sum::<u64>() as f64;
    let mut latencies: Vec<u64> = done.into_iter().flat_map(|done| done.latencies).collect();
    latencies.sort_unstable();
    let at =
        |part: f64| latencies.get((latencies.len() as f64 * part) as usize).map_or(f64::NAN, |&ns| ns as f64 / 1e3);
    Run {
        throughput: operations / took.as_secs_f64(),
        cpu: cpu.as_secs_f64() * 1e6 / operations,
        p50: at(0.5),
        p99: at(0.99),
    }
}

/// Runs a client until the end of the run.
async fn run_client<S: Running>(mut client: S::Client, phase: Arc<AtomicU8>) -> Result<Done, Failure> {
    let mut done = Done::default();
    loop {
        let now = phase.load(Relaxed);
        if now == OVER {
            return Ok(done);
        }
        let start = (now == MEASURED && done.operations % SAMPLED == 0).then(Instant::now);
        S::request(&mut client).await?;
        done.sent += 1;
        if now == MEASURED {
            done.latencies.extend(start.map(|start| start.elapsed().as_nanos() as u64));
            done.operations += 1;
        }
    }
}

/// Counts the allocations of all nodes and clients for each operation.
fn count<S: Subject>(
    runtime: &Runtime,
    settings: &Settings,
    clients: usize,
    operations: usize,
) -> Result<Counted, Failure> {
    let each = operations.div_ceil(clients);
    let subject = runtime.block_on(S::start(settings))?;
    let clients = (0..clients).map(|number| subject.client(number)).collect();
    // Run once without counting, so that all buffers have reached their size.
    let mut clients = runtime.block_on(request_each::<S>(clients, each));
    let allocated = counting::count(|| {
        if let Ok(warm) = &mut clients {
            clients = runtime.block_on(request_each::<S>(std::mem::take(warm), each));
        }
    });
    let clients = clients?.len();
    runtime.block_on(subject.finish(&vec![2 * each as u64; clients]))?;
    let per_operation = |count: u64| count as f64 / (clients * each) as f64;
    Ok(Counted { allocations: per_operation(allocated.allocations), bytes: per_operation(allocated.bytes) })
}

/// Sends `each` requests from every client, and returns the clients.
async fn request_each<S: Subject>(clients: Vec<S::Client>, each: usize) -> Result<Vec<S::Client>, Failure> {
    let mut tasks = JoinSet::new();
    for mut client in clients {
        tasks.spawn(async move {
            for _ in 0..each {
                S::request(&mut client).await?;
            }
            Ok(client)
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Counts the allocations of Coracle's nodes for each operation on `runtime`, for tests. All counts are zero unless
/// [`counting::Counting`] is the global allocator.
///
/// # Errors
/// If the nodes cannot be started.
pub fn counted(runtime: &Runtime, clients: usize, operations: usize) -> Result<Counted, Failure> {
    count::<Ours>(runtime, &SETTINGS, clients, operations)
}

/// A status line on the terminal.
struct Progress {
    done: usize,
    steps: usize,
    is_shown: bool,
}

impl Progress {
    fn new(plan: &Plan) -> Progress {
        let kinds: usize = plan.media.iter().map(|medium| plan.kinds(*medium).len()).sum();
        let steps = plan.threads.len() * plan.clients.len() * kinds * (plan.runs + 1);
        Progress { done: 0, steps, is_shown: io::stderr().is_terminal() }
    }

    fn step(&mut self, name: &str, clients: usize) -> io::Result<()> {
        self.done += 1;
        if self.is_shown {
            write!(io::stderr(), "\r\x1b[K{} of {}: {name}, {clients} clients", self.done, self.steps)?;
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
        let plan = plan("--quick --only untyped --clients 7 --threads 1");
        assert!(plan.kinds(Medium::Memory).iter().map(|kind| kind.name).eq(["coracle, untyped"]));
        assert_eq!((plan.clients, plan.threads, plan.runs), (vec![7], vec![Threads::One], 1));
        for wrong in ["--clients 0", "--clients 65537", "--threads 3"] {
            assert!(crate::parsed::<Options>(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn short_plan_measures_the_chosen_implementations() {
        let plan = Plan { counted_operations: 300, ..plan("--quick --only untyped --only openraft") };
        let mut progress = Progress::new(&plan);
        for (medium, threads) in
            [(Medium::Memory, Threads::One), (Medium::Memory, Threads::Two), (Medium::Disk, Threads::One)]
        {
            let load = Load { settings: Settings { medium, ..SETTINGS }, threads, clients: 3 };
            let rows = load_rows(&plan, load, &mut progress).unwrap();
            assert_eq!(rows.len(), plan.kinds(medium).len());
            for row in rows {
                assert!(row.throughput.min > 0.0 && row.p99.median >= row.p50.median, "{row:?}");
            }
        }
    }
}
