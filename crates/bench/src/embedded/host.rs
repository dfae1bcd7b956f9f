//! One application. It answers each line of its input with a line of numbers, and exits when the input ends.
//!
//! A number of clients asks for a round. The answer has the puts, the seconds, and the median and 99th percentile of
//! the latency in milliseconds. They are all zero unless the node leads.

use std::{
    future::Future,
    io::{self, Write},
    path::PathBuf,
    time::{Duration, Instant},
};

use cpu_time::ProcessTime;
use tokio::{runtime::Runtime, task::JoinSet};

use super::{System, hiqlite::Hiqlite, ours::Ours};
use crate::process::Failure;

/// Asks for the CPU time so far, in microseconds.
pub(super) const CPU: &str = "cpu";
/// Time for a node to become a member.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);
const ROUND: Duration = Duration::from_secs(2);
const KEYS: usize = 10_000;

/// Options for one of the three processes.
#[derive(Debug, clap::Args)]
pub struct Options {
    pub(super) system: System,
    /// The node's position, from 0.
    #[arg(long)]
    pub(super) node: usize,
    /// Two ports for each node.
    #[arg(long, value_delimiter = ',')]
    pub(super) ports: Vec<u16>,
    #[arg(long)]
    pub(super) dir: PathBuf,
}

/// A node with a replicated map.
pub(super) trait Map: Clone + Send + Sync + 'static {
    /// Starts the node, and waits until it is a member.
    fn start(options: &Options) -> impl Future<Output = Result<Self, Failure>>;

    fn is_leader(&self) -> impl Future<Output = bool>;

    /// Puts [the payload](crate::payload), and waits until it is committed and applied.
    fn put(&self, key: String) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// Runs the application.
///
/// # Errors
/// If the node cannot be started, or a put fails.
pub fn run(options: Options) -> Result<(), Failure> {
    match options.system {
        System::Coracle => serve::<Ours>(&options),
        System::Hiqlite | System::HiqliteUnsynced => serve::<Hiqlite>(&options),
    }
}

fn serve<M: Map>(options: &Options) -> Result<(), Failure> {
    // This is the runtime of `#[tokio::main]`.
    let runtime = Runtime::new()?;
    let map = runtime.block_on(M::start(options))?;
    for request in io::stdin().lines() {
        let answer = match request?.as_str() {
            CPU => ProcessTime::now().as_duration().as_micros().to_string(),
            _ if !runtime.block_on(map.is_leader()) => "0 0 0 0".to_owned(),
            clients => runtime.block_on(round(&map, clients.parse()?))?,
        };
        writeln!(io::stdout(), "{answer}")?;
    }
    Ok(())
}

async fn round(map: &impl Map, clients: usize) -> Result<String, Failure> {
    let start = Instant::now();
    let mut tasks = JoinSet::<Result<Vec<Duration>, Failure>>::new();
    for client in 0..clients {
        let map = map.clone();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            while start.elapsed() < ROUND {
                let sent = Instant::now();
                map.put(format!("key{:05}", (client + clients * latencies.len()) % KEYS)).await?;
                latencies.push(sent.elapsed());
            }
            Ok(latencies)
        });
    }
    let mut latencies = tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    let seconds = start.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let millis =
        |percent: usize| latencies.get(latencies.len() * percent / 100).map_or(0.0, |it| it.as_secs_f64() * 1e3);
    Ok(format!("{} {seconds} {} {}", latencies.len(), millis(50), millis(99)))
}
