//! `cargo xtask bench connections`: latency of a client while a node has thousands of other connections, compared with
//! its latency alone.
//!
//! Three processes run on loopback. Half of the other connections are idle, slow or misbehaving ones on the gRPC port,
//! and half on the Redis port of the same node. Their clients have the lowest priority, so that they delay others only
//! through the node. The measured client has its operations at a constant rate. An operation that waits for an earlier
//! one counts from the time at which it was due.
//!
//! A second table shows the latency beside [`neighbours`] with expensive requests, for Coracle and for etcd.

mod neighbours;
mod open_files;
mod others;
mod requests;

use std::{
    io::{self, Write},
    net::SocketAddr,
    path::PathBuf,
    rc::Rc,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use tokio::{
    runtime::{Builder, Handle},
    task::JoinSet,
    time,
};

use self::{
    neighbours::Neighbour,
    others::{LARGE, LARGE_BYTES, Numbers, Others, SMALL},
};
use crate::{
    ENTRY_BYTES,
    cluster::{self, Client, Data, Failure, Filling, Kind, Progress, RedisClient, System, key, scatter},
    machine,
    measure::Spread,
    rate::{Latencies, Operation, Schedule},
    redis,
};

const NODES: usize = 3;
const KEYS: u64 = 10_000;
/// Number of tasks of the measured client for each operation. On the Redis port, each has a connection.
const TASKS: u32 = 16;
/// Time before each measurement, in which the nodes complete the work for new or closed connections.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum for the rate and the duration. A larger number is probably a mistake.
const NUMBER_MAX: usize = 100_000;

const HEAD: &str = "\
| Operation | Alone: p50, p99, max (ms) | With other connections: p50, p99, max (ms) | p99 ratio (min to max) |
|---|---|---|---|
";

/// Client latency with and without thousands of idle, slow and misbehaving connections, and beside neighbours with
/// expensive requests. Each of the two tables takes a few minutes.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run one short round with fewer connections and less data, as a smoke test. The results are not reliable.
    #[arg(long)]
    quick: bool,
    /// Measure only the neighbours: all of them, or those in this comma-separated list.
    #[arg(long, value_name = "NAMES", num_args = 0.., value_delimiter = ',')]
    neighbours: Option<Vec<Neighbour>>,
    /// Number of idle connections [default: 2000].
    #[arg(long, value_name = "NUMBER")]
    idle: Option<u16>,
    /// Number of connections that read or send a few bytes per second [default: 200].
    #[arg(long, value_name = "NUMBER")]
    slow: Option<u16>,
    /// Number of connections that send invalid or cancelled requests, and reconnect when closed [default: 50].
    #[arg(long, value_name = "NUMBER")]
    misbehaving: Option<u16>,
    /// Request rate of the measured client, per second and operation type.
    #[arg(long, value_name = "NUMBER", default_value_t = 100, value_parser = crate::number::<NUMBER_MAX>)]
    rate: usize,
    /// Duration of each measurement in seconds [default: 15, or 2 with --quick].
    #[arg(long, value_name = "SECONDS", value_parser = crate::number::<NUMBER_MAX>)]
    seconds: Option<usize>,
    /// Number of rounds [default: 5, or 1 with --quick].
    #[arg(long, value_parser = crate::number::<{ cluster::ROUNDS_MAX }>)]
    rounds: Option<usize>,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    dir: PathBuf,
}

/// Settings of a benchmark run.
struct Plan {
    is_quick: bool,
    /// Whether the table with the other connections is measured.
    has_others: bool,
    others: Numbers,
    neighbours: Vec<Neighbour>,
    /// Number of operations per second, for each row.
    rate: u32,
    duration: Duration,
    rounds: usize,
    /// Directory for the data.
    dir: PathBuf,
}

impl From<Options> for Plan {
    fn from(options: Options) -> Plan {
        let Options { quick, neighbours, idle, slow, misbehaving, rate, seconds, rounds, dir } = options;
        let number =
            |given: Option<u16>, usual: usize| given.map_or(if quick { usual / 10 } else { usual }, usize::from);
        Plan {
            is_quick: quick,
            has_others: neighbours.is_none(),
            neighbours: neighbours
                .filter(|chosen| !chosen.is_empty())
                .unwrap_or_else(|| Neighbour::value_variants().to_vec()),
            others: Numbers { idle: number(idle, 2000), slow: number(slow, 200), misbehaving: number(misbehaving, 50) },
            rate: rate as u32,
            duration: Duration::from_secs(seconds.unwrap_or(if quick { 2 } else { 15 }) as u64),
            rounds: rounds.unwrap_or(if quick { 1 } else { 5 }),
            dir,
        }
    }
}

/// Row of the table.
struct Row {
    title: &'static str,
    is_redis: bool,
    is_read: bool,
}

const ROWS: [Row; 4] = [
    Row { title: "gRPC put", is_redis: false, is_read: false },
    Row { title: "gRPC get", is_redis: false, is_read: true },
    Row { title: "Redis SET", is_redis: true, is_read: false },
    Row { title: "Redis GET", is_redis: true, is_read: true },
];

/// State of the other clients during a measurement.
#[derive(Clone, Copy)]
struct Seen {
    /// Number of idle connections at the end.
    idle: usize,
    /// Number of misbehaviours per second.
    misbehaviours: f64,
}

impl Seen {
    fn min(self, other: Seen) -> Seen {
        Seen { idle: self.idle.min(other.idle), misbehaviours: self.misbehaviours.min(other.misbehaviours) }
    }
}

/// Latencies of a row, one for each round.
#[derive(Default)]
struct Measured {
    alone: Vec<Latencies>,
    beside: Vec<Latencies>,
}

/// Runs the benchmark and prints a table. On Ctrl-C, it stops all processes that it started.
///
/// # Errors
/// If the limit of open files is too low, a node fails, a request beside the other connections is rejected, or the
/// output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    let plan = Plan::from(options);
    // The other clients have a thread of their own, so that they do not delay the measured client in this process.
    let runtime =
        Builder::new_multi_thread().worker_threads(1).on_thread_start(others::lower_priority).enable_all().build()?;
    cluster::until_interrupted(async {
        if plan.has_others {
            measure(&plan, runtime.handle()).await?;
            writeln!(io::stdout())?;
        }
        neighbours::measure(&plan, runtime.handle()).await
    })
}

async fn measure(plan: &Plan, runtime: &Handle) -> Result<(), Failure> {
    let Numbers { idle, slow, misbehaving } = plan.others;
    open_files::raise_limit(idle + slow + misbehaving)?;
    let progress = Progress::new();
    progress.show("starting three nodes")?;
    let kind = Kind::Coracle { storage: cluster::STORAGE.to_owned() };
    let port = ["--redis", "127.0.0.1:0"].map(str::to_owned);
    let system = System::start_with(&kind, NODES, &port, &plan.dir).await?;
    cluster::fill(&system, Filling::once(KEYS, ENTRY_BYTES), |_| Ok(())).await?;
    let leader = system.wait_until_ready().await?;
    for client in &mut system.clients(leader, 1, 1).await? {
        client.put(SMALL.into(), "x".into()).await?;
        client.put(LARGE.into(), Data::new(LARGE_BYTES).value(0)).await?;
    }
    let mut rows = ROWS.map(|_| Measured::default());
    let mut seen_min = Seen { idle, misbehaviours: f64::INFINITY };
    for round in 0..plan.rounds {
        progress.show(&format!("round {} of {}", round + 1, plan.rounds))?;
        seen_min = seen_min.min(measure_round(&system, plan, runtime, round % 2 == 1, &mut rows).await?);
    }
    progress.clear()?;
    let mut out = io::stdout();
    write_method(&mut out, plan)?;
    let lines = ROWS.iter().zip(&rows).map(|(row, measured)| measured.render(row));
    out.write_all(lines.collect::<String>().as_bytes())?;
    let Seen { idle: open, misbehaviours } = seen_min;
    Ok(writeln!(
        out,
        "\nAt least {open} of the {idle} idle connections were still open after each measurement. Misbehaving connections made at least {misbehaviours:.0} bad requests per second."
    )?)
}

fn write_method(out: &mut impl Write, plan: &Plan) -> io::Result<()> {
    let Plan { others: Numbers { idle, slow, misbehaving }, rate, duration, rounds, dir, .. } = plan;
    let (machine, load) = (machine::describe(), machine::load().unwrap_or_else(|| "unknown".to_owned()));
    let file_system = machine::file_system(dir).unwrap_or_else(|| "an unknown file system".to_owned());
    writeln!(
        out,
        "Three nodes on loopback. The leader has {idle} idle, {slow} slow and {misbehaving} misbehaving connections, half of them on the Redis port.\n\
         The measured client sends {rate} requests per second for each row, with {ENTRY_BYTES}-byte values and {KEYS} keys.\n\
         {machine}, {file_system}; load average {load}. {rounds} alternating rounds of {duration:?}; p50 and p99 are medians across rounds.\n"
    )?;
    out.write_all(HEAD.as_bytes())
}

/// Measures each row without and with the other connections, or in the reverse order.
async fn measure_round(
    system: &System,
    plan: &Plan,
    runtime: &Handle,
    is_reversed: bool,
    rows: &mut [Measured],
) -> Result<Seen, Failure> {
    let leader = system.wait_until_ready().await?;
    let grpc: SocketAddr = system.endpoint(leader).parse()?;
    let redis: SocketAddr = redis::address(system, leader).await?.parse()?;
    let mut seen = Seen { idle: 0, misbehaviours: 0.0 };
    for has_others in [is_reversed, !is_reversed] {
        let others = if has_others { Some(Others::start(runtime, plan.others, grpc, redis).await?) } else { None };
        time::sleep(PAUSE).await;
        let (begun, before) = (Instant::now(), others.as_ref().map_or(0, Others::misbehaviours));
        let latencies = measure_client(system, leader, redis, plan).await?;
        if let Some(others) = others {
            let misbehaviours = (others.misbehaviours() - before) as f64 / begun.elapsed().as_secs_f64();
            seen = Seen { idle: others.idle(), misbehaviours };
            others.stop().await;
        }
        for (row, latencies) in rows.iter_mut().zip(latencies) {
            (if has_others { &mut row.beside } else { &mut row.alone }).push(latencies);
        }
    }
    Ok(seen)
}

/// Runs the operations of all rows at the same time. Returns the latencies of each row.
async fn measure_client(
    system: &System,
    node: usize,
    redis: SocketAddr,
    plan: &Plan,
) -> Result<Vec<Latencies>, Failure> {
    // The tasks on the gRPC port share a connection.
    let mut grpc = system.clients(node, TASKS as usize * ROWS.len(), 1).await?.into_iter();
    let mut clients = Vec::new();
    for (number, row) in (0..ROWS.len()).cycle().take(TASKS as usize * ROWS.len()).enumerate() {
        let mut client = match grpc.next() {
            Some(client) if !ROWS[row].is_redis => client,
            _ => Client::Redis(RedisClient::connect(&redis.to_string()).await?),
        };
        // The first request of a connection takes longer, because it logs the client in.
        client.get(key(0), false).await?;
        clients.push((number as u64, row, client));
    }
    let (data, count) = (Rc::new(Data::new(ENTRY_BYTES)), clients.len() as u32);
    let mut tasks = JoinSet::new();
    for ((number, row, client), schedule) in
        clients.into_iter().zip(Schedule::share(plan.rate * ROWS.len() as u32, count, plan.duration))
    {
        tasks.spawn_local(run_task(client, row, number, schedule, Rc::clone(&data)));
    }
    let mut operations = ROWS.map(|_| Vec::new());
    while let Some(ended) = tasks.join_next().await {
        let (row, done) = ended??;
        operations[row].extend(done);
    }
    let latencies = operations.iter().map(|operations| Latencies::new(operations));
    Ok(latencies.collect::<Option<_>>().ok_or("no operation was completed during a measurement")?)
}

/// Repeats the operation of a row according to a schedule.
async fn run_task(
    mut client: Client,
    row: usize,
    mut number: u64,
    mut schedule: Schedule,
    data: Rc<Data>,
) -> Result<(usize, Vec<Operation>), Failure> {
    let mut operations = Vec::new();
    while let Some(begun) = schedule.next().await {
        let key = key(scatter(number, KEYS));
        if ROWS[row].is_read {
            client.get(key, false).await?;
        } else {
            client.put(key, data.value(number)).await?;
        }
        operations.push(Operation { begun, ended: Instant::now() });
        number += u64::from(TASKS) * ROWS.len() as u64;
    }
    Ok((row, operations))
}

impl Measured {
    /// Returns the line for the table. The ratio compares the measurements of the same round.
    fn render(&self, row: &Row) -> String {
        let of = |rounds: &[Latencies]| {
            let spread = |value: fn(&Latencies) -> f64| Spread::new(rounds.iter().map(value));
            Latencies { p50: spread(|it| it.p50).median, p99: spread(|it| it.p99).median, max: spread(|it| it.max).max }
        };
        let ratios = self.beside.iter().zip(&self.alone).map(|(beside, alone)| beside.p99 / alone.p99);
        let Spread { min, median, max } = Spread::new(ratios);
        format!(
            "| {} | {} | {} | {median:.2} ({min:.2} to {max:.2}) |\n",
            row.title,
            of(&self.alone).render(),
            of(&self.beside).render(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_converted_to_a_plan() {
        let plan = |options| crate::parsed::<Options>(options).map(Plan::from);
        let Plan { others: Numbers { idle, slow, misbehaving }, rounds, .. } = plan("").unwrap();
        assert_eq!((idle, slow, misbehaving, rounds), (2000, 200, 50, 5));
        let Plan { others: Numbers { idle, slow, misbehaving }, rounds, .. } = plan("--quick --slow 0").unwrap();
        assert_eq!((idle, slow, misbehaving, rounds), (200, 0, 5, 1));
        let parts = |options| plan(options).map(|plan| (plan.has_others, plan.neighbours.len())).unwrap();
        assert_eq!(["", "--neighbours", "--neighbours lists,storm"].map(parts), [(true, 5), (false, 5), (false, 2)]);
        for wrong in ["--neighbours x", "--rate 0", "--idle x", "--rounds 0"] {
            assert!(plan(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn ratio_compares_measurements_of_the_same_round() {
        let latencies = |p99| Latencies { p50: 1.0, p99, max: 2.0 * p99 };
        let measured = Measured {
            alone: [2.0, 4.0, 8.0].map(latencies).to_vec(),
            beside: [4.0, 4.0, 40.0].map(latencies).to_vec(),
        };
        let line = "| gRPC put | 1.00, 4.00, 16 | 1.00, 4.00, 80 | 2.00 (1.00 to 5.00) |\n";
        assert_eq!(measured.render(&ROWS[0]), line);
    }
}
