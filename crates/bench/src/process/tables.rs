//! `cargo xtask bench tables`: commands on tables beside the key-value store's puts, and one node's memory and restart.
//!
//! Three nodes in one process have default options, TCP and synced files. Each request picks its keys at random.

use std::{
    fs,
    io::{self, Write},
    ops::Range,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle::{core::Rng, prelude::*};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::{Failure, Medium, Running, SETTINGS, Settings, Threads, built::Nodes, time_clients};
use crate::{measure::Spread, payload};

const CALLERS: usize = 64;
const WARM_UP: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(600);
/// Number of rows that one command loads.
const LOADED_ROWS: u64 = 5000;
const OPENING_BALANCE: u64 = 1 << 30;

/// The throughput of commands on tables, or with `--alone`, one node's memory and restart time.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of rows that exist from the start.
    #[arg(long, default_value = "1000000", value_parser = crate::number::<1_000_000_000>)]
    rows: usize,
    /// Duration of each run.
    #[arg(long, default_value = "5", value_parser = crate::number::<600>)]
    seconds: usize,
    /// Number of runs for each request.
    #[arg(long, default_value = "3", value_parser = crate::number::<100>)]
    rounds: usize,
    /// Load the rows into a single node, and restart it. Needs Linux.
    #[arg(long)]
    alone: bool,
}

#[derive(Default, Tables)]
struct Bank {
    values: Table<String, Bytes>,
    balances: Table<String, u64>,
    transfers: Table<u64, Transfer>,
    by_account: Table<(String, u64), ()>,
}

#[derive(Serialize, Deserialize)]
struct Transfer {
    from: String,
    to: String,
    amount: u64,
}

#[coracle::machine(name = "bank")]
impl Bank {
    pub fn load_values(&mut self, numbers: Range<u64>) {
        numbers.for_each(|number| _ = self.values.insert(key(number), &payload()));
    }

    pub fn load_accounts(&mut self, numbers: Range<u64>) {
        numbers.for_each(|number| _ = self.balances.insert(key(number), &OPENING_BALANCE));
    }

    /// Returns whether the key has existed.
    pub fn set(&mut self, key: String, value: Bytes) -> bool {
        self.values.insert(key, &value).is_some()
    }

    /// The same as in the example `bank`.
    pub fn transfer(&mut self, transfer: Transfer) -> Result<u64, ()> {
        let id = self.transfers.len() + 1;
        let amount = i128::from(transfer.amount);
        for (account, change) in [(&transfer.from, -amount), (&transfer.to, amount)] {
            let old = self.balances.get(account).ok_or(())?;
            self.balances.insert(account, &u64::try_from(i128::from(old) + change).map_err(drop)?);
            self.by_account.insert((account, id), &());
        }
        self.transfers.insert(id, &transfer);
        Ok(id)
    }

    pub fn counts(&self) -> (u64, u64) {
        (self.values.len(), self.transfers.len())
    }
}

fn key(number: u64) -> String {
    format!("account-{number:09}")
}

fn in_steps(rows: u64) -> impl Iterator<Item = Range<u64>> {
    (0..rows).step_by(LOADED_ROWS as usize).map(move |first| first..rows.min(first + LOADED_ROWS))
}

fn bank(node: &Node) -> Result<BankClient<TypedHandle<Bank>>, Failure> {
    Ok(BankClient::new(node.typed()?.with_timeout(TIMEOUT)))
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Request {
    /// A put of 100 bytes in the key-value store.
    Put,
    /// The same, as a table's row.
    Row,
    Transfer,
}

/// A client's handle.
enum Target {
    Store(Level),
    Values(BankClient<TypedHandle<Bank>>),
    Accounts(BankClient<TypedHandle<Bank>>),
}

struct Loaded {
    nodes: Nodes,
    request: Request,
    rows: u64,
}

impl Loaded {
    async fn start(request: Request, rows: u64) -> Result<Loaded, Failure> {
        let configure = |builder: Builder| match request {
            Request::Put => builder,
            Request::Row | Request::Transfer => builder.state_machine(Typed::new(Bank::default())),
        };
        let nodes = Nodes::start(&Settings { medium: Medium::Disk, ..SETTINGS }, configure).await?;
        for numbers in in_steps(rows) {
            match request {
                Request::Put => {
                    let db = nodes.leader().db();
                    let mut batch = db.batch();
                    numbers.for_each(|number| _ = batch.put(key(number), payload()));
                    db.write(batch).await?;
                }
                Request::Row => bank(nodes.leader())?.load_values(numbers).await?,
                Request::Transfer => bank(nodes.leader())?.load_accounts(numbers).await?,
            }
        }
        // The followers must not spend the measured time on the load.
        for node in &nodes.all {
            node.read_barrier().await?;
        }
        Ok(Loaded { nodes, request, rows })
    }
}

impl Running for Loaded {
    type Client = (Result<Target, String>, Rng, u64);

    fn client(&self, number: usize) -> Self::Client {
        let leader = self.nodes.leader();
        let target = match self.request {
            Request::Put => Ok(Target::Store(leader.db())),
            Request::Row => bank(leader).map(Target::Values),
            Request::Transfer => bank(leader).map(Target::Accounts),
        };
        (target.map_err(|error| error.to_string()), Rng::new(number as u64), self.rows)
    }

    async fn request((target, rng, rows): &mut Self::Client) -> Result<(), Failure> {
        let first = key(rng.below(*rows));
        let is_done = match target.as_ref().map_err(String::clone)? {
            Target::Store(db) => db.put(first, payload()).await.map(|_| true)?,
            Target::Values(bank) => bank.set(first, payload()).await?,
            Target::Accounts(bank) => {
                bank.transfer(Transfer { from: first, to: key(rng.below(*rows)), amount: 1 }).await?.is_ok()
            }
        };
        if is_done { Ok(()) } else { Err("a loaded row is missing".into()) }
    }

    async fn finish(self, sent: &[u64]) -> Result<(), Failure> {
        let expected = if self.request == Request::Row { (self.rows, 0) } else { (0, sent.iter().sum()) };
        for node in self.nodes.all.iter().filter(|_| self.request != Request::Put) {
            if bank(node)?.counts().await? != expected {
                return Err("a replica has the wrong number of rows".into());
            }
        }
        self.nodes.stop().await;
        Ok(())
    }
}

/// Returns the requests per second.
fn measure(request: Request, options: &Options) -> Result<f64, Failure> {
    Threads::Two.runtime()?.block_on(async {
        let loaded = Loaded::start(request, options.rows as u64).await?;
        Ok(time_clients(loaded, CALLERS, WARM_UP, Duration::from_secs(options.seconds as u64)).await?.throughput)
    })
}

/// Returns a table row with the time to load a single node, its peak memory and the time from a start to an answer.
async fn measure_alone(rows: u64) -> Result<String, Failure> {
    let data = TempDir::new()?;
    let start = || {
        let builder = Node::builder().address("/memory/1").storage(format!("file:{}", data.path().display()));
        builder.state_machine(Typed::new(Bank::default())).build()
    };
    let node = start().await?;
    let began = Instant::now();
    for numbers in in_steps(rows) {
        bank(&node)?.load_values(numbers).await?;
    }
    let loading = began.elapsed();
    node.shutdown().await;
    drop(node);
    let began = Instant::now();
    let node = start().await?;
    if bank(&node)?.counts().await? != (rows, 0) {
        return Err("rows are missing after the restart".into());
    }
    let restart = began.elapsed();
    node.shutdown().await;
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    let peak_mib = peak.ok_or("/proc/self/status has no VmHWM")?.parse::<u64>()? >> 10;
    Ok(format!("| {rows} | {:.1} | {peak_mib} | {} |", loading.as_secs_f64(), restart.as_millis()))
}

/// Runs the benchmark, and prints its table.
///
/// # Errors
/// If a request or a check fails, or the output cannot be written.
pub fn run(options: &Options) -> io::Result<()> {
    let mut out = io::stdout();
    writeln!(out, "{}.\n", crate::machine::describe())?;
    if options.alone {
        let row = Threads::Two.runtime()?.block_on(measure_alone(options.rows as u64)).map_err(io::Error::other)?;
        return writeln!(out, "| Rows | Load s | Peak MiB | Restart ms |\n|---|---|---|---|\n{row}");
    }
    let requests = [Request::Put, Request::Row, Request::Transfer];
    let mut rates = requests.map(|_| Vec::new());
    for _ in 0..options.rounds {
        for (request, rates) in requests.into_iter().zip(&mut rates) {
            rates.push(measure(request, options).map_err(|error| io::Error::other(format!("{request:?}: {error}")))?);
        }
    }
    writeln!(out, "| Request on {} rows | Per second (min to max) |\n|---|---|", options.rows)?;
    for (request, rates) in requests.into_iter().zip(rates) {
        let Spread { min, median, max } = Spread::new(rates);
        writeln!(out, "| {request:?} | {median:.0} ({min:.0} to {max:.0}) |")?;
    }
    Ok(())
}
