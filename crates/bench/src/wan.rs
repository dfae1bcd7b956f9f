//! `cargo xtask bench wan`: three nodes whose peer traffic crosses slow links, compared with etcd.
//!
//! Both systems have their default options. The clients run next to the node that they use.

mod links;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::value_parser;
use tokio::{task::JoinSet, time};

use self::links::{Distance, Links};
use crate::{
    ENTRY_BYTES,
    cluster::{self, Client, Data, Failure, Kind, System, key},
    machine,
};

const NODES: usize = 3;
/// Number of requests whose median is a latency, and of failovers.
const REQUESTS: usize = 15;
const FAILOVERS: usize = 5;
const SMALL_CLIENTS: usize = 512;
const LARGE_BYTES: usize = 1_000_000;
/// Time for which clients start further puts.
const SMALL_WINDOW: Duration = Duration::from_secs(5);
const LARGE_WINDOW: Duration = Duration::from_secs(12);
/// Time between two puts while there is no leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// Time that a cluster gets to become idle after a load or a restart.
const PAUSE: Duration = Duration::from_secs(3);
const DEADLINE: Duration = Duration::from_secs(60);

/// Latency, throughput, traffic and failover time over distant and narrow links, compared with etcd.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Round-trip time between the nodes, in milliseconds; can be repeated.
    #[arg(long, value_name = "MS", default_values = ["2", "40", "150", "300"], value_parser = value_parser!(u64).range(1..=2000))]
    round_trip: Vec<u64>,
    /// Bandwidth of each link, in Mbit/s; can be repeated.
    #[arg(long, value_name = "MBIT", default_values = ["10", "100"], value_parser = value_parser!(u32).range(1..=1000))]
    bandwidth: Vec<u32>,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    dir: PathBuf,
}

/// Runs the benchmark and prints a table. On Ctrl-C, it stops all processes that it started.
///
/// # Errors
/// If a node fails, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    cluster::until_interrupted(compare(options))
}

async fn compare(Options { round_trip, bandwidth, dir }: Options) -> Result<(), Failure> {
    let (mut out, ours) = (io::stdout(), Kind::Coracle { storage: cluster::STORAGE.to_owned() });
    writeln!(out, "{}; {}\n{}\n", ours.version()?, Kind::Etcd.version()?, machine::describe())?;
    writeln!(
        out,
        "| Round trip ms | Mbit/s | System | Write, round trips | Read at the leader | Read at a follower | Small puts/s | 1 MB puts, % of the link | Bytes sent per byte and follower | Failed puts | Failover s |\n|{}",
        "---|".repeat(11)
    )?;
    for (millis, megabits) in round_trip.iter().flat_map(|millis| bandwidth.iter().map(move |it| (millis, it))) {
        let distance =
            Distance { round_trip: Duration::from_millis(*millis), bytes_per_second: f64::from(*megabits) * 125e3 };
        for (name, kind) in [("Coracle", &ours), ("etcd", &Kind::Etcd)] {
            writeln!(out, "| {millis} | {megabits} | {name} | {} |", measure(kind, distance, &dir).await?.join(" | "))?;
        }
    }
    Ok(())
}

/// Returns the figures of one row.
async fn measure(kind: &Kind, distance: Distance, dir: &Path) -> Result<Vec<String>, Failure> {
    let links = Links::open(NODES, distance)?;
    let mut system = System::spawn_behind(kind, &links.ports(), dir)?;
    links.set_nodes(system.peer_listeners());
    system.wait_until_ready().await?;
    time::sleep(PAUSE).await;
    let (leader, value) = (system.wait_until_ready().await?, Data::new(ENTRY_BYTES).value(0));
    let (mut near, mut far) = (client(&system, leader).await?, client(&system, (leader + 1) % NODES).await?);
    let latencies = [
        median(REQUESTS, async || timed(near.put(key(0), value.clone())).await).await?,
        median(REQUESTS, async || timed(near.get(key(0), false)).await).await?,
        median(REQUESTS, async || timed(far.get(key(0), false)).await).await?,
    ];
    let mut row: Vec<_> =
        latencies.iter().map(|it| format!("{:.2}", it.div_duration_f64(distance.round_trip))).collect();

    let small = put_for(&system, SMALL_CLIENTS, ENTRY_BYTES, SMALL_WINDOW).await?;
    // Twice as many values as fill the link, and two that are being stored.
    let clients =
        2 + (2.0 * distance.bytes_per_second * distance.round_trip.as_secs_f64() / LARGE_BYTES as f64).ceil() as usize;
    let bytes_before = links.bytes();
    let large = put_for(&system, clients, LARGE_BYTES, LARGE_WINDOW).await?;
    let copies = (large.succeeded * LARGE_BYTES * (NODES - 1)) as f64;
    row.extend([
        format!("{:.0}", small.per_second),
        format!("{:.0}", 100.0 * large.per_second * LARGE_BYTES as f64 / distance.bytes_per_second),
        format!("{:.2}", (links.bytes() - bytes_before) as f64 / copies),
        (small.failed + large.failed).to_string(),
    ]);

    let failover = median(FAILOVERS, async || fail_over(&mut system, &links).await).await?;
    row.push(format!("{:.2}", failover.as_secs_f64()));
    Ok(row)
}

async fn client(system: &System, node: usize) -> Result<Client, Failure> {
    Ok(system.clients(node, 1, 1).await?.remove(0))
}

async fn timed<T>(request: impl Future<Output = Result<T, Failure>>) -> Result<Duration, Failure> {
    let began = Instant::now();
    time::timeout(DEADLINE, request).await??;
    Ok(began.elapsed())
}

async fn median(
    count: usize,
    mut measure: impl AsyncFnMut() -> Result<Duration, Failure>,
) -> Result<Duration, Failure> {
    let mut times = Vec::new();
    for _ in 0..count {
        times.push(measure().await?);
    }
    times.sort_unstable();
    Ok(times[count / 2])
}

struct Puts {
    succeeded: usize,
    failed: usize,
    per_second: f64,
}

/// Lets each client put one value after the other at the leader. Returns once the cluster is idle again.
async fn put_for(system: &System, clients: usize, value_bytes: usize, window: Duration) -> Result<Puts, Failure> {
    let clients = system.clients(system.wait_until_ready().await?, clients, clients.min(4)).await?;
    let (data, began, mut tasks) = (Data::new(value_bytes), Instant::now(), JoinSet::new());
    for (number, mut client) in (0..).zip(clients) {
        let value = data.value(number);
        tasks.spawn_local(async move {
            let mut results = Vec::new();
            while began.elapsed() < window {
                results.push(timed(client.put(key(number), value.clone())).await.is_ok());
            }
            results
        });
    }
    let results = tasks.join_all().await.concat();
    let succeeded = results.iter().filter(|is_ok| **is_ok).count();
    let per_second = succeeded as f64 / began.elapsed().as_secs_f64();
    time::sleep(PAUSE).await;
    Ok(Puts { succeeded, failed: results.len() - succeeded, per_second })
}

/// Kills the leader, and returns the time until a put on another node has succeeded. Then starts the node again.
async fn fail_over(system: &mut System, links: &Links) -> Result<Duration, Failure> {
    let leader = system.wait_until_ready().await?;
    system.stop(leader);
    let (mut puts, mut ticks) = (JoinSet::new(), time::interval(PROBE_INTERVAL));
    let took = timed(async {
        // A put that was sent to the dead leader may take long to fail, so each has a client of its own.
        for node in (0..NODES).filter(|node| *node != leader).cycle() {
            ticks.tick().await;
            if std::iter::from_fn(|| puts.try_join_next()).any(|put| matches!(put, Ok(Ok(())))) {
                break;
            }
            let mut client = client(system, node).await?;
            puts.spawn_local(async move { client.put(key(0), Bytes::new()).await });
        }
        Ok(())
    })
    .await?;
    system.restart(leader)?;
    links.set_nodes(system.peer_listeners());
    let read = async || client(system, leader).await?.get(key(0), false).await;
    timed(async {
        while read().await.is_err() {
            ticks.tick().await;
        }
        Ok(())
    })
    .await?;
    time::sleep(PAUSE).await;
    Ok(took)
}
