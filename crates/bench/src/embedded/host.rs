//! One application. It answers each line of its input with a line of numbers, and exits when the input ends.
//!
//! A number of clients and one of seconds ask for a round. The answer has the requests, the seconds, and the median and
//! 99th percentile of the latency in milliseconds.

use std::{
    future::{Future, ready},
    io::{self, Write},
    ops::Range,
    path::PathBuf,
    time::{Duration, Instant},
};

use coracle::core::Rng;
use cpu_time::ProcessTime;
use tokio::{runtime::Runtime, task::JoinSet};

use super::{System, hiqlite, ours};
use crate::{bank::in_steps, process::Failure};

/// Asks for the CPU time so far, in microseconds.
pub(super) const CPU: &str = "cpu";
/// Asks for 1 if the node leads, and 0 otherwise.
pub(super) const LEADS: &str = "leads";
/// Asks the leader to create the keys that requests need. The answer is empty.
pub(super) const LOAD: &str = "load";
/// Time for a node to become a member.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Number of keys or accounts.
    #[arg(long)]
    keys: u64,
    #[arg(long)]
    pub(super) dir: PathBuf,
}

/// A node with a replicated map or ledger.
pub(super) trait Application: Clone + Send + Sync + 'static {
    /// Starts the node, and waits until it is a member.
    fn start(options: &Options) -> impl Future<Output = Result<Self, Failure>>;

    fn is_leader(&self) -> impl Future<Output = bool>;

    /// Opens the accounts with these numbers. A map starts empty.
    fn load(&self, _numbers: Range<u64>) -> impl Future<Output = Result<(), Failure>> {
        ready(Ok(()))
    }

    /// Changes random ones among the `keys`, and waits until that is committed and applied.
    fn request(&self, keys: u64, rng: &mut Rng) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// Runs the application.
///
/// # Errors
/// If the node cannot be started, or a request fails.
pub fn run(options: Options) -> Result<(), Failure> {
    match options.system {
        System::Coracle => serve::<ours::Map>(&options),
        System::Hiqlite | System::HiqliteUnsynced => serve::<hiqlite::Map>(&options),
        System::CoracleTables => serve::<ours::TableLedger>(&options),
        System::CoracleSqlite => serve::<ours::SqliteLedger>(&options),
        System::HiqliteSqlite | System::HiqliteSqliteUnsynced => serve::<hiqlite::Ledger>(&options),
    }
}

fn serve<A: Application>(options: &Options) -> Result<(), Failure> {
    // This is the runtime of `#[tokio::main]`.
    let runtime = Runtime::new()?;
    let application = runtime.block_on(A::start(options))?;
    let mut rng = Rng::new(options.node as u64);
    for request in io::stdin().lines() {
        let answer = match request?.as_str() {
            CPU => ProcessTime::now().as_duration().as_micros().to_string(),
            LEADS => u8::from(runtime.block_on(application.is_leader())).to_string(),
            LOAD => {
                in_steps(options.keys).try_for_each(|numbers| runtime.block_on(application.load(numbers)))?;
                String::new()
            }
            numbers => {
                let (clients, seconds) = numbers.split_once(' ').ok_or("expected two numbers")?;
                let clients = (0..clients.parse::<usize>()?).map(|_| Rng::new(rng.below(u64::MAX)));
                let duration = Duration::from_secs(seconds.parse()?);
                runtime.block_on(round(&application, options.keys, clients, duration))?
            }
        };
        writeln!(io::stdout(), "{answer}")?;
    }
    Ok(())
}

async fn round(
    application: &impl Application,
    keys: u64,
    clients: impl Iterator<Item = Rng>,
    duration: Duration,
) -> Result<String, Failure> {
    let start = Instant::now();
    let mut tasks = JoinSet::<Result<Vec<Duration>, Failure>>::new();
    for mut rng in clients {
        let application = application.clone();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            while start.elapsed() < duration {
                let sent = Instant::now();
                application.request(keys, &mut rng).await?;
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

/// Returns a random key of a map.
pub(super) fn map_key(keys: u64, rng: &mut Rng) -> String {
    format!("key{:05}", rng.below(keys))
}
