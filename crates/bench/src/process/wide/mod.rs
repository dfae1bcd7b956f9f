//! `cargo xtask bench typed`: the typed API through each interface, with small and large payloads and states.
//!
//! Three nodes in one process have default options, TCP and synced files. All answers and final states are checked.

mod machine;

use std::{
    io::{self, Write},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use coracle::{
    client::{Client, ClientOptions},
    prelude::*,
    typed::{Protocol, RemoteHandle},
};
use coracle_service::{Port, Server};
use tokio::time::Instant;

use self::machine::{Command, Echo, ORDER_BYTES, Payload, Shape};
use super::{
    Failure, Medium, Run, Running, SETTINGS, Settings, Threads,
    built::Nodes,
    tally::{Caller, Tally},
    time_clients,
};

const NAME: &str = "echo";
const WARM_UP: Duration = Duration::from_millis(300);
/// A snapshot of the largest state may hold up a request for this long.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Commands and queries on the leader, on a follower and from remote workers, with payloads and states of all sizes.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measure only the rows that contain this text.
    #[arg(long, value_name = "TEXT", default_value = "")]
    only: String,
    /// Duration of each row.
    #[arg(long, default_value = "1", value_parser = crate::number::<600>)]
    seconds: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Leader,
    Follower,
    Remote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// In memory, with this many bytes.
    Memory(usize),
    External,
}

/// One row.
#[derive(Clone, Copy, Debug)]
struct Case {
    is_query: bool,
    place: Place,
    clients: usize,
    shape: Shape,
    bytes: usize,
    state: State,
}

const USUAL: Case = Case {
    is_query: false,
    place: Place::Leader,
    clients: 64,
    shape: Shape::Text,
    bytes: 100,
    state: State::Memory(0),
};

/// Returns the rows. Each part varies some properties of the usual one.
fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for is_query in [false, true] {
        for place in [Place::Leader, Place::Follower, Place::Remote] {
            cases.extend([1, 64, 1024].map(|clients| Case { is_query, place, clients, ..USUAL }));
            cases.push(Case { is_query, place, clients: 8, bytes: 1_000_000, ..USUAL });
        }
        for shape in [Shape::Bytes, Shape::Text, Shape::Nested] {
            let least = if shape == Shape::Nested { ORDER_BYTES } else { 10 };
            cases.extend([least, 10_000].map(|bytes| Case { is_query, shape, bytes, ..USUAL }));
            cases.extend((shape != Shape::Text).then_some(Case {
                is_query,
                clients: 8,
                shape,
                bytes: 1_000_000,
                ..USUAL
            }));
        }
        cases.extend([1, 64].map(|clients| Case { is_query, clients, state: State::External, ..USUAL }));
    }
    cases.extend([1_000_000, 100_000_000, 1_000_000_000].map(|bytes| Case { state: State::Memory(bytes), ..USUAL }));
    cases
}

impl Case {
    fn describe(self) -> String {
        let Case { is_query, place, clients, shape, bytes, state } = self;
        let request = if is_query { "Query" } else { "Command" };
        format!("{request} | {place:?} | {clients} | {shape:?} | {bytes} | {state:?}")
    }
}

/// A state machine with [`Echo`]'s messages.
trait Machine: Protocol<Command = Command, Reply = u64, Query = Option<Payload>, Answer = Result<Payload, Tally>> {}

impl Machine for Echo {}
impl Machine for TypedExternal<Echo> {}

enum Handle<M> {
    Member(TypedHandle<M>),
    Remote(RemoteHandle<M>),
}

struct Service<M> {
    case: Case,
    nodes: Nodes,
    server: Server,
    /// A handle on each node, with the leader's first.
    members: Vec<TypedHandle<M>>,
    remote: RemoteHandle<M>,
}

struct Worker<M> {
    handle: Handle<M>,
    number: u32,
    caller: Caller,
    payload: Payload,
    is_query: bool,
}

impl<M: Machine> Service<M> {
    async fn start(case: Case, settings: &Settings) -> Result<Service<M>, Failure> {
        let mut external = Vec::new();
        for _ in 0..if case.state == State::External { 3 } else { 0 } {
            external.push(TypedExternal::new(Echo::default()).await?);
        }
        let external = parking_lot::Mutex::new(external);
        let configure = |builder: Builder| match external.lock().pop() {
            Some(machine) => builder.state_machine(machine).state_machine_name(NAME),
            None => builder.state_machine(Typed::new(Echo::default())).state_machine_name(NAME),
        };
        let nodes = Nodes::start(settings, configure).await?;
        let members = nodes.all.iter().map(|node| Ok(node.typed::<M>()?.with_timeout(TIMEOUT)));
        let members = members.collect::<Result<Vec<_>, Failure>>()?;
        if let State::Memory(bytes @ 1..) = case.state {
            members[0].propose(Command::Grow(bytes)).await?;
        }
        let server = Server::builder().grpc("127.0.0.1:0").typed::<M>().serve(nodes.leader()).await?;
        let address = server.address(Port::Grpc).ok_or("the server has no gRPC port")?;
        let worker = Client::connect([address.to_string()], ClientOptions::default()).await?;
        Ok(Service { case, nodes, server, members, remote: RemoteHandle::new(worker, NAME) })
    }

    /// Returns the longest time that a command waits while the leader takes a snapshot.
    async fn snapshot_pause(&self) -> Result<Duration, Failure> {
        let is_taken = AtomicBool::new(false);
        let snapshot = async {
            let taken = self.nodes.leader().snapshot().await;
            is_taken.store(true, Ordering::Relaxed);
            Ok::<_, Failure>(taken?)
        };
        let commands = async {
            let mut longest = Duration::ZERO;
            while !is_taken.load(Ordering::Relaxed) {
                let start = Instant::now();
                self.members[0].propose(Command::Grow(0)).await?;
                longest = longest.max(start.elapsed());
            }
            Ok(longest)
        };
        Ok(tokio::try_join!(snapshot, commands)?.1)
    }
}

impl<M: Machine> Running for Service<M> {
    type Client = Worker<M>;

    fn client(&self, number: usize) -> Worker<M> {
        let Case { is_query, place, shape, bytes, .. } = self.case;
        let handle = match place {
            Place::Remote => Handle::Remote(self.remote.clone()),
            _ => Handle::Member(self.members[usize::from(place == Place::Follower)].clone()),
        };
        let (caller, payload) = (Caller::new(number), Payload::new(shape, bytes));
        Worker { handle, number: number as u32, caller, payload, is_query }
    }

    async fn request(worker: &mut Worker<M>) -> Result<(), Failure> {
        let payload = worker.payload.clone();
        if worker.is_query {
            let answer = match &worker.handle {
                Handle::Member(handle) => handle.query(Some(payload)).await?,
                Handle::Remote(handle) => handle.query(Some(payload)).await?,
            };
            return if answer.as_ref() == Ok(&worker.payload) { Ok(()) } else { Err("got a wrong answer".into()) };
        }
        let command = Command::Count { client: worker.number, len: payload.len(), payload };
        let reply = match &worker.handle {
            Handle::Member(handle) => handle.propose(command).await?,
            Handle::Remote(handle) => handle.propose(command).await?,
        };
        worker.caller.check(reply)
    }

    async fn finish(self, sent: &[u64]) -> Result<(), Failure> {
        if !self.nodes.leader().is_leader() {
            return Err("the leader has changed".into());
        }
        let mut replicas = Vec::new();
        for member in &self.members {
            replicas.push(member.query(None).await?.err().ok_or("got no tally")?);
        }
        self.server.shutdown().await;
        self.nodes.stop().await;
        Tally::check(&replicas, if self.case.is_query { &[] } else { sent })
    }
}

/// Returns a row's figures, and for a large state the pause that its snapshot causes.
async fn measure<M: Machine>(case: Case, duration: Duration) -> Result<(Run, Option<Duration>), Failure> {
    let service = Service::<M>::start(case, &Settings { medium: Medium::Disk, ..SETTINGS }).await?;
    let pause = if matches!(case.state, State::Memory(1..)) { Some(service.snapshot_pause().await?) } else { None };
    Ok((time_clients(service, case.clients, WARM_UP, duration).await?, pause))
}

/// Runs the benchmark, and prints its table row by row.
///
/// # Errors
/// If a request or a check fails, or the output cannot be written.
pub fn run(options: &Options) -> io::Result<()> {
    let duration = Duration::from_secs(options.seconds as u64);
    let mut out = io::stdout();
    writeln!(out, "{}. One run of {duration:?} per row.\n", crate::machine::describe())?;
    writeln!(
        out,
        "| Request | Place | Callers | Payload | Bytes | State | Ops/s | CPU µs/op | p50 µs | p99 µs | Snapshot pause |"
    )?;
    writeln!(out, "{}|", "|---".repeat(11))?;
    for case in cases().into_iter().filter(|case| case.describe().contains(&options.only)) {
        let runtime = Threads::Two.runtime()?;
        let measured = match case.state {
            State::Memory(_) => runtime.block_on(measure::<Echo>(case, duration)),
            State::External => runtime.block_on(measure::<TypedExternal<Echo>>(case, duration)),
        };
        let row = case.describe();
        let (Run { throughput, cpu, p50, p99 }, pause) =
            measured.map_err(|error| io::Error::other(format!("{row}: {error}")))?;
        let pause = pause.map_or_else(|| "-".to_owned(), |pause| format!("{pause:.0?}"));
        writeln!(out, "| {row} | {throughput:.0} | {cpu:.1} | {p50:.0} | {p99:.0} | {pause} |")?;
    }
    Ok(())
}
