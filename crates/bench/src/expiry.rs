//! `cargo xtask bench expiry`: latency of puts while millions of keys load and expire, and during a large count and
//! clear.
//!
//! The puts arrive at a constant rate. A put that waits for an earlier one counts from the time at which it was due.

use std::{
    cell::Cell,
    io::{self, Write},
    path::PathBuf,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::value_parser;
use coracle_client::{Client, ClientOptions};
use coracle_level::{Expiry, HandleOptions, KeyRange, Level, Prefix, Step, Transaction, store::WatchSpec};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

use crate::{
    ENTRY_BYTES,
    cluster::{self, Failure, Kind, System},
    machine,
    rate::{Latencies, Operation, Schedule},
};

/// Number of transactions in flight while keys are loaded, and of keys in each.
const LOADERS: u64 = 4;
const BATCH_KEYS: u64 = 100;
/// Number of other puts per second, and of the clients that send them.
const RATE: u32 = 500;
const CLIENTS: u32 = 128;
/// Number and size of the values that are counted and cleared.
const RANGE_KEYS: u64 = 100_000;
const RANGE_VALUE_BYTES: usize = 2000;
/// Key that is written last and sorts last, so that all others are deleted before it.
const LAST_KEY: &str = "~last";
const DEADLINE: Duration = Duration::from_secs(120);

/// Put latency while keys with a TTL are loaded and expire, and while 100,000 values of 2 KB are counted and cleared.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of keys with a TTL.
    #[arg(long, value_name = "NUMBER", default_value_t = 10_000_000, value_parser = value_parser!(u64).range(1..))]
    keys: u64,
    /// TTL in seconds. If loading takes longer, the first keys expire during the load.
    #[arg(long, value_name = "SECONDS", default_value_t = 240, value_parser = value_parser!(u64).range(1..=86_400))]
    ttl: u64,
    /// Number of nodes.
    #[arg(long, value_name = "NUMBER", default_value_t = 3, value_parser = crate::number::<9>)]
    nodes: usize,
    /// Coracle storage URL, where DIR stands for each node's directory.
    #[arg(long, value_name = "URL", default_value = cluster::STORAGE, value_parser = cluster::storage)]
    storage: String,
    /// Data directory [default: the system temp directory].
    #[arg(long, value_name = "DIRECTORY", default_value_os_t = std::env::temp_dir(), hide_default_value = true)]
    dir: PathBuf,
}

/// Runs the benchmark and prints a table. On Ctrl-C, it stops all processes that it started.
///
/// # Errors
/// If a node fails, or the output cannot be written.
pub fn run(options: Options) -> io::Result<()> {
    cluster::until_interrupted(measure(options))
}

async fn measure(Options { keys, ttl, nodes, storage, dir }: Options) -> Result<(), Failure> {
    let system = System::start(&Kind::Coracle { storage }, nodes, &dir).await?;
    let endpoints: Vec<&str> = (0..nodes).map(|node| system.endpoint(node)).collect();
    let (db, other) = (connect(&endpoints).await?, connect(&endpoints).await?);
    let mut out = io::stdout();
    writeln!(out, "{nodes} nodes on loopback, with {RATE} concurrent puts per second.")?;
    writeln!(out, "{}.\n", machine::describe())?;
    writeln!(out, "| Phase | Duration (s) | Put latency: p50, p99, max (ms) |\n|---|---|---|")?;

    let loading = load(&db, "range/", RANGE_KEYS, RANGE_VALUE_BYTES, Expiry::Never);
    phase(&other, &format!("Loading {RANGE_KEYS} values of {RANGE_VALUE_BYTES} bytes"), loading).await?;
    phase(&other, "Counting them", async { check_all(db.count(Prefix("range/")).await?) }).await?;
    phase(&other, "Clearing them", async { check_all(db.clear(Prefix("range/")).await?) }).await?;

    let (ttl, began) = (Duration::from_secs(ttl), Instant::now());
    let loading = load(&db, "session/", keys, ENTRY_BYTES, Expiry::After(ttl));
    phase(&other, &format!("Loading {keys} keys with a TTL of {ttl:?}"), loading).await?;
    let after = Some(db.put_with(LAST_KEY, "", ttl).await?);
    let mut changes = db.kv().watch(WatchSpec { range: KeyRange::key(LAST_KEY), after, values: false });
    let all_due = Instant::now() + ttl;
    tokio::time::sleep_until((began + ttl).into()).await;
    let expiring = async {
        while changes.next().await.ok_or("the watch has ended")??.changes.is_empty() {}
        Ok(())
    };
    phase(&other, "Expiring them", expiring).await?;
    writeln!(out, "\nThe last key was deleted {:.1} s after its deadline.", all_due.elapsed().as_secs_f64())?;
    Ok(system.check()?)
}

async fn connect(endpoints: &[&str]) -> Result<Level, Failure> {
    let client = Client::connect(endpoints, ClientOptions::default().with_deadline(DEADLINE)).await?;
    Ok(Level::with_options(Arc::new(client), HandleOptions { deadline: DEADLINE, ..HandleOptions::default() }))
}

fn check_all(keys: u64) -> Result<(), Failure> {
    if keys == RANGE_KEYS { Ok(()) } else { Err(format!("found {keys} keys, expected {RANGE_KEYS}").into()) }
}

/// Writes keys in a random order, as fast as the cluster accepts them.
async fn load(db: &Level, prefix: &'static str, keys: u64, value_bytes: usize, expiry: Expiry) -> Result<(), Failure> {
    let mut loaders = JoinSet::new();
    for loader in 0..LOADERS {
        let (db, value) = (db.clone(), Bytes::from(vec![b'x'; value_bytes]));
        loaders.spawn_local(async move {
            for first in (loader * BATCH_KEYS..keys).step_by((LOADERS * BATCH_KEYS) as usize) {
                // The factor is odd, so each number has its own key.
                let key = |number: u64| format!("{prefix}{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                let put = |number| Step::Put { key: key(number).into(), value: value.clone(), expiry };
                let then = (first..keys.min(first + BATCH_KEYS)).map(put).collect();
                db.transact(Transaction { then, ..Transaction::default() }).await?;
            }
            Ok::<_, Failure>(())
        });
    }
    loaders.join_all().await.into_iter().collect()
}

/// Sends puts while `work` runs, and prints a row with their latencies.
async fn phase(db: &Level, name: &str, work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let (mut clients, is_over) = (JoinSet::new(), Rc::new(Cell::new(false)));
    for (client, mut schedule) in Schedule::share(RATE, CLIENTS, Duration::from_secs(7 * 86_400)).enumerate() {
        let (db, is_over) = (db.clone(), is_over.clone());
        clients.spawn_local(async move {
            let mut puts = Vec::new();
            while let Some(begun) = schedule.next().await.filter(|_| !is_over.get()) {
                db.put(format!("other/{client}"), [b'x'; ENTRY_BYTES]).await?;
                puts.push(Operation { begun, ended: Instant::now() });
            }
            Ok::<_, Failure>(puts)
        });
    }
    let began = Instant::now();
    work.await?;
    let seconds = began.elapsed().as_secs_f64();
    is_over.set(true);
    let puts = clients.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    let latencies = Latencies::new(&puts).map_or_else(|| "-".to_owned(), Latencies::render);
    Ok(writeln!(io::stdout(), "| {name} | {seconds:.2} | {latencies} |")?)
}
