//! A small client's latency beside one neighbour with expensive requests, through the etcd API of Coracle and of etcd.
//!
//! Each row has a new cluster, and both clients use its leader. A failed request is counted and its latency is kept,
//! so that a system gains nothing by refusing it.

use std::{
    io::{self, Write},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_etcd::{internal::Client, pb};
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::JoinSet, time};
use tonic::transport::Endpoint;

use super::{NODES, PAUSE, Plan, TASKS, open_files};
use crate::{
    ENTRY_BYTES,
    cluster::{self, Data, Failure, Kind, Progress, System, key},
    etcd::history::{History, RANGE, Watchers},
    machine,
    rate::{Latencies, Operation, Schedule},
};

/// `--quick` divides the number of keys and watchers by this.
const QUICK_DIVISOR: u64 = 50;
const STALLED_WATCHERS: u64 = 400;
/// Size of the values that the stalled watchers miss, and the pause between them.
const STALLED_VALUE_BYTES: usize = 500_000;
const STALLED_PAUSE: Duration = Duration::from_millis(500);
/// Flow control window of a stalled watcher, so that its events wait in the node.
const WINDOW_BYTES: u32 = 64 << 10;
/// Time after which a small request counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before a neighbour retries.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

const HEAD: &str = "\
| Neighbour | System | Small client: p50, p99, max (ms) | Failed | Neighbour's rounds | Largest node (MiB) |
|---|---|---|---|---|---|
";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Neighbour {
    /// No neighbour
    None,
    /// Lists 300 MB in one request, repeatedly
    Lists,
    /// 400 watchers never read, while their key receives large values
    Stalled,
    /// 1,000 watchers resume over 200,000 changes, repeatedly
    Storm,
    /// Deletes a prefix with 300,000 keys, once
    Delete,
}

/// The neighbour's completed and failed rounds.
#[derive(Default)]
struct Rounds {
    completed: usize,
    refused: usize,
    first_error: Option<String>,
}

impl Rounds {
    fn record(&mut self, result: Result<(), Failure>) {
        let Err(error) = result else {
            self.completed += 1;
            return;
        };
        self.refused += 1;
        let message = error.downcast_ref::<tonic::Status>().map(|status| status.message().to_owned());
        self.first_error.get_or_insert(message.unwrap_or_else(|| error.to_string()));
    }

    fn render(&self) -> String {
        let refused = self.first_error.as_ref().map(|error| format!(", {} refused ({error})", self.refused));
        format!("{} completed{}", self.completed, refused.unwrap_or_default())
    }
}

pub(super) async fn measure(plan: &Plan, runtime: &Handle) -> Result<(), Failure> {
    open_files::raise_limit(STALLED_WATCHERS as usize)?;
    let mut systems = vec![(Kind::Coracle { storage: cluster::STORAGE.to_owned() }, vec!["--etcd".to_owned()])];
    let etcd = Kind::Etcd.version().inspect(|_| systems.push((Kind::Etcd, Vec::new())));
    let (mut out, progress) = (io::stdout(), Progress::new());
    writeln!(
        out,
        "Three nodes on loopback, used through the etcd API.\n\
         The small client sends {} puts and as many gets per second for {:?}.\n\
         {}; {}.\n",
        plan.rate,
        plan.duration,
        machine::describe(),
        etcd.unwrap_or_else(|error| format!("without etcd: {error}")),
    )?;
    out.write_all(HEAD.as_bytes())?;
    for neighbour in &plan.neighbours {
        for (kind, options) in &systems {
            progress.show(&format!("{neighbour:?}: {}", kind.name()))?;
            let system = System::start_with(kind, NODES, options, &plan.dir).await?;
            let row = measure_row(*neighbour, &system, plan, runtime).await?;
            progress.clear()?;
            writeln!(out, "{row}")?;
        }
    }
    Ok(())
}

async fn measure_row(neighbour: Neighbour, system: &System, plan: &Plan, runtime: &Handle) -> Result<String, Failure> {
    let scaled = |number: u64| if plan.is_quick { number / QUICK_DIVISOR } else { number };
    let (keys, versions, value_bytes) = match neighbour {
        Neighbour::None | Neighbour::Stalled => (1, 0, ENTRY_BYTES),
        Neighbour::Lists => (scaled(10_000), 1, 30_000),
        Neighbour::Storm => (scaled(1000), 200, ENTRY_BYTES),
        Neighbour::Delete => (scaled(300_000), 1, ENTRY_BYTES),
    };
    let client = Client::new(system.connect(system.wait_until_ready().await?).await?);
    let history = History::write(&client, keys, versions, value_bytes).await?;
    let watchers = scaled(STALLED_WATCHERS);
    let title = match neighbour {
        Neighbour::None => "None".to_owned(),
        Neighbour::Lists => format!("Lists of {} MB", keys * value_bytes as u64 / 1_000_000),
        Neighbour::Stalled => format!("{watchers} stalled watchers"),
        Neighbour::Storm => format!("{keys} watchers resuming over {} changes", keys * versions),
        Neighbour::Delete => format!("Delete of {keys} keys"),
    };
    cluster::deferred_cpu(system).await?;

    let leader = system.wait_until_ready().await?;
    let client = Client::new(system.connect(leader).await?);
    let endpoint = Endpoint::from_shared(format!("http://{}", system.endpoint(leader)))?;
    let (rounds, mut running) = (Arc::<Mutex<Rounds>>::default(), JoinSet::new());
    running.spawn_on(neighbour.run(endpoint, history, watchers, Arc::clone(&rounds)), runtime);
    let (latencies, failed, sent) = small_client(&client, plan).await?;
    let memory = system.memory(leader).map(|nodes| (nodes.into_iter().max().unwrap_or_default() >> 20).to_string());
    running.shutdown().await;
    Ok(format!(
        "| {title} | {} | {} | {failed} of {sent} | {} | {} |",
        system.kind.name(),
        latencies.render(),
        rounds.lock().render(),
        memory.unwrap_or_else(|_| "a node exited".to_owned()),
    ))
}

impl Neighbour {
    /// Runs until the task is aborted, or there is nothing left to do.
    async fn run(self, endpoint: Endpoint, history: History, watchers: u64, rounds: Arc<Mutex<Rounds>>) {
        let client = Client::new(endpoint.connect_lazy());
        let mut stalled = Watchers::default();
        match self {
            Neighbour::None => return,
            Neighbour::Stalled => {
                let endpoint = endpoint.initial_stream_window_size(WINDOW_BYTES);
                for _ in 0..watchers {
                    let watch = (pb::WatchCreateRequest { key: key(0), ..Default::default() }, key(0));
                    if let Err(error) = stalled.open(&Client::new(endpoint.connect_lazy()), vec![watch]).await {
                        rounds.lock().record(Err(error));
                    }
                }
            }
            // The small client is underway by then.
            Neighbour::Delete => time::sleep(PAUSE).await,
            Neighbour::Lists | Neighbour::Storm => {}
        }
        loop {
            let result = self.round(&client, history).await;
            let has_failed = result.is_err();
            rounds.lock().record(result);
            match self {
                Neighbour::Delete => return,
                Neighbour::Stalled => time::sleep(STALLED_PAUSE).await,
                _ if has_failed => time::sleep(RETRY_PAUSE).await,
                _ => {}
            }
        }
    }

    async fn round(self, client: &Client, history: History) -> Result<(), Failure> {
        let (key, range_end) = (Bytes::from(RANGE.0), Bytes::from(RANGE.1));
        let keys = match self {
            Neighbour::None => return Ok(()),
            Neighbour::Stalled => return History::write(client, 1, 1, STALLED_VALUE_BYTES).await.map(drop),
            Neighbour::Storm => return history.resume(client).await.map(drop),
            Neighbour::Lists => {
                let request = pb::RangeRequest { key, range_end, ..Default::default() };
                client.call::<pb::RangeResponse>("kv/range", request).await?.kvs.len() as u64
            }
            Neighbour::Delete => {
                let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
                client.call::<pb::DeleteRangeResponse>("kv/deleterange", request).await?.deleted.unsigned_abs()
            }
        };
        if keys == history.keys { Ok(()) } else { Err(format!("expected {} keys, got {keys}", history.keys).into()) }
    }
}

/// Sends puts and gets at a constant rate. Returns their latencies, and the numbers of failed and of all requests.
async fn small_client(client: &Client, plan: &Plan) -> Result<(Latencies, usize, usize), Failure> {
    let (mut tasks, data) = (JoinSet::new(), Data::new(ENTRY_BYTES));
    for (task, mut schedule) in (0..).zip(Schedule::share(2 * plan.rate, 2 * TASKS, plan.duration)) {
        let (client, key, value) = (client.clone(), Bytes::from(format!("small/{}", task / 2)), data.value(task));
        tasks.spawn_local(async move {
            let (mut operations, mut failed) = (Vec::new(), 0);
            while let Some(begun) = schedule.next().await {
                let (key, value) = (key.clone(), value.clone());
                let request = async {
                    if task % 2 == 0 {
                        let put = pb::PutRequest { key, value, ..Default::default() };
                        client.call::<pb::PutResponse>("kv/put", put).await.is_ok()
                    } else {
                        let get = pb::RangeRequest { key, ..Default::default() };
                        client.call::<pb::RangeResponse>("kv/range", get).await.is_ok()
                    }
                };
                failed += usize::from(time::timeout(REQUEST_TIMEOUT, request).await != Ok(true));
                operations.push(Operation { begun, ended: Instant::now() });
            }
            (operations, failed)
        });
    }
    let (operations, failed): (Vec<_>, Vec<_>) = tasks.join_all().await.into_iter().unzip();
    let operations = operations.concat();
    let latencies = Latencies::new(&operations).ok_or("no request was sent during a measurement")?;
    Ok((latencies, failed.iter().sum(), operations.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_rounds_are_reported_with_the_first_reason() {
        let mut rounds = Rounds::default();
        rounds.record(Ok(()));
        assert_eq!(rounds.render(), "1 completed");
        rounds.record(Err(tonic::Status::resource_exhausted("too many requests").into()));
        rounds.record(Err("later".into()));
        assert_eq!(rounds.render(), "1 completed, 2 refused (too many requests)");
    }
}
