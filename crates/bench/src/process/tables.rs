//! `cargo xtask bench tables`: commands on tables beside the key-value store's puts, and one node's memory and restart.
//!
//! Three nodes in one process have default options, TCP and synced files. Each request picks its keys at random.

mod alone;

use std::{
    cell::Cell,
    io::{self, Write},
    path::PathBuf,
    process,
    time::Duration,
};

use coracle::{core::Rng, prelude::*};

use super::{Failure, Medium, Run, Running, SETTINGS, Settings, Threads, built::Nodes, time_clients};
use crate::{
    bank::{Bank, Teller, Transfer, in_steps, key, teller},
    measure::Spread,
    payload,
};

const CALLERS: usize = 64;
const WARM_UP: Duration = Duration::from_secs(1);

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
    /// Measure only the requests whose name contains this text.
    #[arg(long, value_name = "TEXT", default_value = "")]
    only: String,
    /// Keep the data in this disposable Redis server instead of files.
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "alone")]
    redis: Option<String>,
    /// Load the rows into a single node, overwrite random ones, and restart it. Needs Linux.
    #[arg(long)]
    alone: bool,
    /// Run as the process that `--alone` kills, with this data directory.
    #[arg(long, hide = true)]
    killed: Option<PathBuf>,
}

impl Options {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds as u64)
    }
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
    Values(Teller),
    Accounts(Teller),
}

struct Loaded {
    nodes: Nodes,
    request: Request,
    rows: u64,
}

impl Loaded {
    async fn start(request: Request, round: usize, options: &Options) -> Result<Loaded, Failure> {
        let rows = options.rows as u64;
        let node = Cell::new(0);
        let configure = |mut builder: Builder| {
            if let Some(server) = &options.redis {
                node.update(|number| number + 1);
                let namespace = format!("{}-{request:?}-{round}-{}", process::id(), node.get());
                builder = builder.storage(format!("redis://{server}?namespace={namespace}"));
            }
            match request {
                Request::Put => builder,
                Request::Row | Request::Transfer => builder.state_machine(Typed::new(Bank::default())),
            }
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
                Request::Row => teller(nodes.leader())?.load_values(numbers).await?,
                Request::Transfer => teller(nodes.leader())?.load_accounts(numbers).await?,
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
            Request::Row => teller(leader).map(Target::Values),
            Request::Transfer => teller(leader).map(Target::Accounts),
        };
        (target.map_err(|error| error.to_string()), Rng::new(number as u64), self.rows)
    }

    async fn request((target, rng, rows): &mut Self::Client) -> Result<(), Failure> {
        let is_done = match target.as_ref().map_err(String::clone)? {
            Target::Store(db) => db.put(key(rng.below(*rows)), payload()).await.map(|_| true)?,
            Target::Values(bank) => bank.set(key(rng.below(*rows)), payload()).await?,
            Target::Accounts(bank) => bank.transfer(Transfer::among(*rows, rng)).await?.is_ok(),
        };
        if is_done { Ok(()) } else { Err("a loaded row is missing".into()) }
    }

    async fn finish(self, sent: &[u64]) -> Result<(), Failure> {
        let expected = if self.request == Request::Row { (self.rows, 0) } else { (0, sent.iter().sum()) };
        for node in self.nodes.all.iter().filter(|_| self.request != Request::Put) {
            if teller(node)?.counts().await? != expected {
                return Err("a replica has the wrong number of rows".into());
            }
        }
        self.nodes.stop().await;
        Ok(())
    }
}

fn measure(request: Request, round: usize, options: &Options) -> Result<Run, Failure> {
    Threads::Two.runtime()?.block_on(async {
        time_clients(Loaded::start(request, round, options).await?, CALLERS, WARM_UP, options.duration()).await
    })
}

/// Runs the benchmark, and prints its table.
///
/// # Errors
/// If a request or a check fails, or the output cannot be written.
pub fn run(options: &Options) -> Result<(), Failure> {
    if let Some(data) = &options.killed {
        return Threads::Two.runtime()?.block_on(alone::work_and_exit(data, options));
    }
    let mut out = io::stdout();
    writeln!(out, "{}.\n", crate::machine::describe())?;
    if options.alone {
        return Ok(writeln!(out, "{}", Threads::Two.runtime()?.block_on(alone::table(options))?)?);
    }
    let requests = [Request::Put, Request::Row, Request::Transfer];
    let wanted = requests.into_iter().filter(|request| format!("{request:?}").contains(&options.only));
    let mut rows: Vec<(Request, Vec<Run>)> = wanted.map(|request| (request, Vec::new())).collect();
    for round in 0..options.rounds {
        for (request, runs) in &mut rows {
            runs.push(measure(*request, round, options).map_err(|error| format!("{request:?}: {error}"))?);
        }
    }
    writeln!(out, "| Request on {} rows | Per second (min to max) | CPU µs | p99 ms |", options.rows)?;
    writeln!(out, "|---|---|---|---|")?;
    for (request, runs) in rows {
        let spread = |of: fn(&Run) -> f64| Spread::new(runs.iter().map(of));
        let Spread { min, median, max } = spread(|run| run.throughput);
        let (cpu, p99) = (spread(|run| run.cpu).median, spread(|run| run.p99).median / 1000.0);
        writeln!(out, "| {request:?} | {median:.0} ({min:.0} to {max:.0}) | {cpu:.1} | {p99:.1} |")?;
    }
    Ok(())
}
