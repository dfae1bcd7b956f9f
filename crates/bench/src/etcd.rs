//! `cargo xtask bench etcd`: Kubernetes's access pattern through the etcd API, on Coracle and on etcd.

pub(crate) mod history;

use std::{
    io::{self, Write},
    path::PathBuf,
    time::Instant,
};

use bytes::Bytes;
use clap::value_parser;
use coracle_etcd::{
    internal::Client,
    pb::{self, compare::TargetUnion, request_op::Request, watch_request::RequestUnion},
};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

use self::history::{History, Watchers};
use crate::{
    ENTRY_BYTES,
    cluster::{self, Failure, Kind, System},
    machine,
};

const NODES: usize = 3;
const WRITERS: u64 = 64;
/// Number of watchers of a busy key, and number of its updates.
const WATCHERS: u64 = 200;
const UPDATES: u64 = 500;
/// Number of the busy key, which no other workload writes.
const BUSY_KEY: u64 = u64::MAX;
const VALUE_BYTES: usize = 2000;
/// Number of keys per page, as in `kubectl get`.
const PAGE_KEYS: i64 = 500;
const PREFIX: (&str, &str) = ("/registry/objects/", "/registry/objects0");

/// Conditional puts of 2 KB with a watcher, paginated lists and watch fan-out, through the etcd API of both systems.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of keys. Each is created, updated once, and listed.
    #[arg(long, value_name = "NUMBER", default_value_t = 100_000, value_parser = value_parser!(u64).range(1..))]
    keys: u64,
    /// Number of lists of all keys.
    #[arg(long, value_name = "NUMBER", default_value_t = 5, value_parser = value_parser!(u64).range(1..))]
    lists: u64,
    /// Measure only the watchers: events to 200 of them, and many that resume over a long history.
    #[arg(long)]
    watchers: bool,
    /// Number of watchers that resume, each on its own key.
    #[arg(long, value_name = "NUMBER", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..))]
    #[arg(requires = "watchers")]
    resumed: u64,
    /// Number of changes in their history.
    #[arg(long, value_name = "NUMBER", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..))]
    #[arg(requires = "watchers")]
    changes: u64,
    /// Coracle's `--memory-budget` [default: the server's].
    #[arg(long, value_name = "SIZE")]
    memory_budget: Option<String>,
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

async fn measure(options: Options) -> Result<(), Failure> {
    let Options { keys, lists, watchers, resumed, changes, memory_budget, dir } = options;
    let mut out = io::stdout();
    let data = if watchers { format!("{changes} changes") } else { format!("{keys} keys") };
    writeln!(out, "{NODES} nodes on loopback, {data}, and {}.\n{}.\n", Kind::Etcd.version()?, machine::describe())?;
    writeln!(out, "| Workload | System | Keys/s | Keys per CPU second | Largest node (MiB) |\n|---|---|---|---|---|")?;
    let budget = memory_budget.into_iter().flat_map(|size| ["--memory-budget".to_owned(), size]);
    let coracle =
        (Kind::Coracle { storage: cluster::STORAGE.to_owned() }, budget.chain(["--etcd".to_owned()]).collect());
    let names = [format!("Events to {WATCHERS} watchers"), format!("{resumed} watchers resuming")];
    let mut rates = Vec::new();
    for (kind, options) in [coracle, (Kind::Etcd, Vec::new())] {
        let system = System::start_with(&kind, NODES, &options, &dir).await?;
        let client = Client::new(system.connect(system.leader().await?).await?);
        if watchers {
            let fan_out = fan_out(&system, &client, &names[0]).await?;
            rates.push([fan_out, resume(&system, &client, &names[1], resumed, changes).await?]);
        } else {
            row(&system, "Conditional puts with a watcher", 2 * keys, write(&client, keys)).await?;
            row(&system, "Paginated lists", lists * keys, list(&client, keys, lists)).await?;
            fan_out(&system, &client, &names[0]).await?;
        }
    }
    if let [ours, theirs] = rates[..] {
        writeln!(out, "\nEvery watcher received exactly its events.")?;
        for ((name, ours), theirs) in names.iter().zip(ours).zip(theirs) {
            writeln!(out, "{name}: Coracle does {:.2} times etcd's work per CPU second.", ours / theirs)?;
        }
    }
    Ok(())
}

/// Runs `work`, which handles this many keys, and prints a row. Returns the keys per CPU second, and the result.
async fn row<T>(
    system: &System,
    name: &str,
    keys: u64,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<(f64, T), Failure> {
    let (before, started) = (system.usage()?, Instant::now());
    let result = work.await?;
    let [rate, per_cpu] =
        [started.elapsed(), system.usage()?.since(before).cpu].map(|time| keys as f64 / time.as_secs_f64());
    let memory = system.memory(0)?.into_iter().max().unwrap_or_default();
    writeln!(io::stdout(), "| {name} | {} | {rate:.0} | {per_cpu:.0} | {} |", system.kind.name(), memory >> 20)?;
    Ok((per_cpu, result))
}

type Tasks = JoinSet<Result<(), Failure>>;

fn prefix_watch() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: PREFIX.0.into(), range_end: PREFIX.1.into(), prev_kv: true, ..Default::default() }
}

/// Starts a watcher, whose task ends after this many events with their previous values.
async fn watch(client: &Client, expected: u64, tasks: &mut Tasks) -> Result<(), Failure> {
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(prefix_watch())) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut watch = client.stream::<_, pb::WatchResponse>("watch", requests).await?;
    watch.message().await?;
    tasks.spawn_local(async move {
        let mut events = 0;
        while events < expected {
            events +=
                watch.message().await?.filter(|it| !it.canceled).ok_or("the watch has ended")?.events.len() as u64;
        }
        Ok(())
    });
    Ok(())
}

/// Updates one new key repeatedly, while each of many watchers has its own stream. Returns the events per CPU second.
async fn fan_out(system: &System, client: &Client, name: &str) -> Result<f64, Failure> {
    let mut revision = 0;
    let work = async {
        let mut watchers = Watchers::default();
        for _ in 0..WATCHERS {
            watchers.open(client, vec![(prefix_watch(), key(BUSY_KEY))]).await?;
        }
        let update = async {
            for _ in 0..UPDATES {
                revision = put_if(client, BUSY_KEY, revision).await?;
            }
            Ok(())
        };
        Ok(tokio::try_join!(watchers.receive(UPDATES), update)?.0)
    };
    let (per_cpu, watchers) = row(system, name, WATCHERS * UPDATES, work).await?;
    // A surplus event would arrive before this one.
    put_if(client, BUSY_KEY, revision).await?;
    watchers.receive(UPDATES + 1).await?;
    Ok(per_cpu)
}

/// Resumes a watcher for each key from the start of a long history. Returns the events per CPU second.
async fn resume(system: &System, client: &Client, name: &str, keys: u64, changes: u64) -> Result<f64, Failure> {
    let history = History::write(client, keys, changes.div_ceil(keys), ENTRY_BYTES).await?;
    cluster::deferred_cpu(system).await?;
    let (per_cpu, watchers) = row(system, name, keys * history.versions, history.resume(client)).await?;
    // A surplus event would arrive before these.
    tokio::try_join!(watchers.receive(history.versions + 1), History::write(client, keys, 1, ENTRY_BYTES))?;
    Ok(per_cpu)
}

/// Creates each key and then updates it, with one watcher.
async fn write(client: &Client, keys: u64) -> Result<(), Failure> {
    let mut tasks = Tasks::new();
    watch(client, 2 * keys, &mut tasks).await?;
    for writer in 0..WRITERS {
        let client = client.clone();
        tasks.spawn_local(async move {
            let mut revisions: Vec<(u64, i64)> =
                (writer..keys).step_by(WRITERS as usize).map(|number| (number, 0)).collect();
            for _ in 0..2 {
                for (number, revision) in &mut revisions {
                    *revision = put_if(&client, *number, *revision).await?;
                }
            }
            Ok(())
        });
    }
    finish(tasks).await
}

async fn finish(mut tasks: Tasks) -> Result<(), Failure> {
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    Ok(())
}

fn key(number: u64) -> Bytes {
    // The factor is odd, so each number has its own key, and the keys arrive in a random order.
    Bytes::from(format!("{}{:016x}", PREFIX.0, number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}

/// Writes a key that was last modified at `revision`, as Kubernetes does. Returns the new revision.
async fn put_if(client: &Client, number: u64, revision: i64) -> Result<i64, Failure> {
    let key = key(number);
    let (target, target_union) = (pb::compare::CompareTarget::Mod.into(), Some(TargetUnion::ModRevision(revision)));
    let put =
        pb::PutRequest { key: key.clone(), value: Bytes::from_static(&[b'x'; VALUE_BYTES]), ..Default::default() };
    let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let [success, failure] =
        [Request::RequestPut(put), Request::RequestRange(get)].map(|it| vec![pb::RequestOp { request: Some(it) }]);
    let compare = vec![pb::Compare { key, target, target_union, ..Default::default() }];
    let response: pb::TxnResponse = client.call("kv/txn", pb::TxnRequest { compare, success, failure }).await?;
    Ok(response.header.filter(|_| response.succeeded).ok_or("a conditional put has failed")?.revision)
}

async fn list(client: &Client, keys: u64, lists: u64) -> Result<(), Failure> {
    for _ in 0..lists {
        let (mut key, mut revision, mut remaining) = (Bytes::from(PREFIX.0), 0, keys);
        while remaining > 0 {
            let request =
                pb::RangeRequest { key, range_end: PREFIX.1.into(), limit: PAGE_KEYS, revision, ..Default::default() };
            let page: pb::RangeResponse = client.call("kv/range", request).await?;
            let last =
                page.kvs.last().filter(|_| page.count.unsigned_abs() == remaining).ok_or("a page has a wrong count")?;
            (key, revision) = ([&last.key[..], b"\0"].concat().into(), page.header.unwrap_or_default().revision);
            remaining -= page.kvs.len() as u64;
        }
    }
    Ok(())
}
