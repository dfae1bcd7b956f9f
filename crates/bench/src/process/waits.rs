//! `cargo xtask bench waits`: what idle waiters and pending timers cost other commands, and how soon a job arrives.
//!
//! Three nodes in one process have default options, TCP and synced files. The waiters are remote, on the leader's port.

use std::{
    collections::VecDeque,
    io::{self, Write},
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::{Client, ClientOptions},
    prelude::*,
    typed::RemoteHandle,
};
use coracle_service::{Port, Server};
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    Failure, Medium, Running, SETTINGS, Settings, Threads,
    built::Nodes,
    tally::{Caller, Tally},
    time_clients,
};
use crate::measure::Spread;

const CALLERS: usize = 64;
const CONNECTIONS: usize = 100;
const JOBS: u32 = 100;
const WARM_UP: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_secs(120);
/// Time that a waiter gets to reach the node, which cannot be observed.
const ARRIVAL_TIME: Duration = Duration::from_micros(100);
/// Client memory per waiter. Waits may take a quarter of it.
const WAITER_MEMORY: u64 = 32 << 10;
const DAY: Duration = Duration::from_secs(86_400);

/// The throughput of commands beside idle waiters and pending timers, and the time until a job reaches a worker.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measure only the rows that contain this text.
    #[arg(long, value_name = "TEXT", default_value = "")]
    only: String,
    /// Duration of each run.
    #[arg(long, default_value = "3", value_parser = crate::number::<600>)]
    seconds: usize,
    /// Number of runs for each row, each after one without waiters and timers.
    #[arg(long, default_value = "3", value_parser = crate::number::<100>)]
    rounds: usize,
}

#[derive(Default, Serialize, Deserialize)]
struct Desk {
    tally: Tally,
    jobs: VecDeque<u32>,
    takes: u32,
    timers: Timers<u64>,
}

#[coracle::machine(name = "desk")]
impl Desk {
    /// Counts a command, and restarts one of the first `timers` timers, if there are any.
    pub fn count(&mut self, context: &mut ApplyContext, data: Bytes, timers: u64) -> u64 {
        let index = context.index().0;
        if let Some(key) = index.wrapping_mul(0x9e37_79b9).checked_rem(timers) {
            self.timers.set(context, key, DAY);
        }
        Tally::apply(&mut self.tally, index, &data)
    }

    pub fn start_timers(&mut self, context: &mut ApplyContext, count: u64) {
        (0..count).for_each(|key| self.timers.set(context, key, DAY));
    }

    pub fn add(&mut self, job: u32) {
        self.jobs.push_back(job);
    }

    #[wait(available)]
    pub fn take(&mut self) -> Option<u32> {
        self.takes += 1;
        self.jobs.pop_front()
    }

    pub fn available(&self) -> usize {
        self.jobs.len()
    }

    pub fn job_at(&self, place: usize) -> Option<u32> {
        self.jobs.get(place).copied()
    }

    pub fn totals(&self) -> (Tally, u32) {
        (self.tally.clone(), self.takes)
    }
}

/// The load beside the measured commands.
#[derive(Clone, Copy, Debug)]
enum Load {
    Nothing,
    /// Workers that wait for the same permit.
    Workers(usize),
    /// Clients that each wait for a query of their own.
    Watches(usize),
    /// Pending timers.
    Timers(u64),
    /// Pending timers, of which each command restarts a random one.
    Restarts(u64),
}

impl Load {
    /// Returns the load of the run before, with the same commands.
    fn baseline(self) -> Load {
        if let Load::Restarts(_) = self { Load::Restarts(1) } else { Load::Nothing }
    }
}

struct Service {
    nodes: Nodes,
    server: Server,
    leader: DeskClient<TypedHandle<Desk>>,
    remotes: Vec<DeskClient<RemoteHandle<Desk>>>,
    /// The waiters. Each ends with its job.
    waiters: JoinSet<Result<u32, TypedError>>,
    load: Load,
}

impl Service {
    async fn start(load: Load) -> Result<Service, Failure> {
        let settings = Settings { medium: Medium::Disk, ..SETTINGS };
        let nodes = Nodes::start(&settings, |builder| builder.state_machine(Typed::new(Desk::default()))).await?;
        let count = if let Load::Workers(count) | Load::Watches(count) = load { count } else { 0 };
        let memory = (WAITER_MEMORY * count as u64).max(2 << 30);
        let server =
            Server::builder().grpc("127.0.0.1:0").client_memory(memory).typed::<Desk>().serve(nodes.leader()).await?;
        let address = server.address(Port::Grpc).ok_or("the server has no gRPC port")?.to_string();
        let mut remotes = Vec::new();
        for _ in 0..CONNECTIONS {
            let client = Client::connect([&address], ClientOptions::default().with_deadline(TIMEOUT)).await?;
            remotes.push(DeskClient::new(RemoteHandle::new(client, Desk::NAME)));
        }
        let leader = DeskClient::new(nodes.leader().typed()?.with_timeout(TIMEOUT));
        leader.start_timers(if let Load::Timers(count) | Load::Restarts(count) = load { count } else { 0 }).await?;
        let mut service = Service { nodes, server, leader, remotes, waiters: JoinSet::new(), load };
        for number in 0..count {
            match load {
                Load::Watches(_) => {
                    _ = service.waiters.spawn(service.remotes[number % CONNECTIONS].job_at(number + 1).wait())
                }
                _ => service.add_worker(number),
            }
        }
        sleep(WARM_UP + ARRIVAL_TIME * count as u32).await;
        Ok(service)
    }

    fn add_worker(&mut self, number: usize) {
        let remote = self.remotes[number % CONNECTIONS].clone();
        self.waiters.spawn(async move { remote.take().wait().await });
    }

    /// Returns the times in milliseconds from sending a job until a worker has it.
    async fn job_latencies(&mut self) -> Result<Spread, Failure> {
        let mut latencies = Vec::new();
        for job in 0..JOBS {
            self.add_worker(job as usize);
            sleep(Duration::from_millis(10)).await;
            let start = Instant::now();
            self.remotes[0].add(job).await?;
            if self.waiters.join_next().await.ok_or("no worker is left")??? != job {
                return Err("a worker got the wrong job".into());
            }
            latencies.push(start.elapsed().as_secs_f64() * 1000.0);
        }
        match self.leader.totals().await?.1 {
            JOBS => Ok(Spread::new(latencies)),
            takes => Err(format!("{JOBS} jobs have cost {takes} takes").into()),
        }
    }
}

impl Running for Service {
    type Client = (DeskClient<TypedHandle<Desk>>, Caller, u64);

    fn client(&self, number: usize) -> Self::Client {
        (self.leader.clone(), Caller::new(number), if let Load::Restarts(count) = self.load { count } else { 0 })
    }

    async fn request((leader, caller, timers): &mut Self::Client) -> Result<(), Failure> {
        let reply = leader.count(caller.command.clone(), *timers).await?;
        caller.check(reply)
    }

    async fn finish(mut self, sent: &[u64]) -> Result<(), Failure> {
        if let Some(ended) = self.waiters.try_join_next() {
            return Err(format!("an idle waiter has ended: {ended:?}").into());
        }
        self.waiters.shutdown().await;
        let mut replicas = Vec::new();
        for node in &self.nodes.all {
            replicas.push(DeskClient::new(node.typed()?.with_timeout(TIMEOUT)).totals().await?.0);
        }
        self.server.shutdown().await;
        self.nodes.stop().await;
        Tally::check(&replicas, sent)
    }
}

/// Returns the commands per second, and the jobs' latencies before those commands.
fn measure(load: Load, duration: Duration) -> Result<(f64, Spread), Failure> {
    Threads::Two.runtime()?.block_on(async {
        let mut service = Service::start(load).await?;
        let latencies = service.job_latencies().await?;
        Ok((time_clients(service, CALLERS, WARM_UP, duration).await?.throughput, latencies))
    })
}

/// Runs the benchmark, and prints its table row by row.
///
/// # Errors
/// If a request or a check fails, or the output cannot be written.
pub fn run(options: &Options) -> io::Result<()> {
    let duration = Duration::from_secs(options.seconds as u64);
    let mut out = io::stdout();
    writeln!(
        out,
        "{}. Medians of {} runs of {duration:?}.
",
        crate::machine::describe(),
        options.rounds
    )?;
    writeln!(out, "| Beside | Commands/s | Share of the run before (min to max) | Job p50 ms | Job max ms |")?;
    writeln!(out, "{}|", "|---".repeat(5))?;
    let loads = [(1000, 100_000), (10_000, 1_000_000), (100_000, 10_000_000)].map(|(waiters, timers)| {
        [Load::Workers(waiters), Load::Watches(waiters), Load::Timers(timers), Load::Restarts(timers)]
    });
    for load in loads.into_iter().flatten().filter(|load| format!("{load:?}").contains(&options.only)) {
        let round = |_| Ok((measure(load.baseline(), duration)?.0, measure(load, duration)?));
        let rounds: Result<Vec<_>, Failure> = (0..options.rounds).map(round).collect();
        let rounds = rounds.map_err(|error| io::Error::other(format!("{load:?}: {error}")))?;
        let rate = Spread::new(rounds.iter().map(|(_, (rate, _))| *rate)).median;
        let Spread { min, median, max } = Spread::new(rounds.iter().map(|(alone, (rate, _))| rate / alone));
        let usual = Spread::new(rounds.iter().map(|(_, (_, jobs))| jobs.median)).median;
        let worst = Spread::new(rounds.iter().map(|(_, (_, jobs))| jobs.max)).max;
        writeln!(out, "| {load:?} | {rate:.0} | {median:.2} ({min:.2} to {max:.2}) | {usual:.1} | {worst:.1} |")?;
    }
    Ok(())
}
