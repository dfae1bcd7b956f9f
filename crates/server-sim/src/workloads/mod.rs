//! The clients that run under faults, and what they check.

mod access;
mod accounts;
pub(crate) mod archive;
mod ballast;
mod bank;
pub(crate) mod collections;
mod commands;
mod counters;
mod deploys;
mod expiry;
pub(crate) mod history;
mod jobs;
mod journal;
mod ledgers;
mod lines;
mod locks;
mod messages;
mod monitor;
mod queue;
mod ranges;
mod reads;
pub(crate) mod restores;
mod revocation;
pub(crate) mod service;
mod space;
mod tables;
mod values;
mod watches;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread::sleep,
    time::Duration,
};

use anyhow::Result;
use clap::ValueEnum;
use coracle::level::Level;
use fastrand::Rng;
use parking_lot::{Condvar, Mutex};

use crate::{
    clients::{APPLICATION, Clients, Etcd, Failure, Outcome, Redis},
    os::{self, Host},
    shape::{Profile, Shape, millis, pick, up_to},
    trace::violation,
};

/// Requests on keys that no other workload uses, and their checks. A check that fails calls [`violation`].
pub(crate) trait Workload: Sync {
    /// Returns the number of threads that call [`Workload::run`].
    fn clients(&self) -> usize;

    /// Sends requests for as long as [`Client::think`] returns true.
    fn run(&self, client: &mut Client);

    /// Checks the results, after the faults and all clients have ended.
    fn check(&self, _client: &mut Client) {}
}

/// The workloads, in the order of their checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Name {
    // Comes first, because it needs an idle cluster.
    Expiry,
    // Makes room for the later checks.
    Ballast,
    Values,
    History,
    Watches,
    Messages,
    Counters,
    Commands,
    Bank,
    Tables,
    Ranges,
    Ledgers,
    Locks,
    Monitor,
    Access,
    Queue,
    Space,
    Reads,
    Revocation,
    Collections,
    Journal,
    Restores,
    Service,
    Archive,
    Deploys,
    Jobs,
    Accounts,
}

/// Returns the workloads of a seed. Most seeds have only a few, so that they are quick and leave a node idle at times.
pub(crate) fn choose(shape: &Shape, rng: &mut Rng) -> Vec<Name> {
    use Name::*;
    let main = pick(rng, &[History, History, Values, Watches, Commands]);
    let percent = pick(rng, &[10, 10, 25, 25, 50]);
    let is_chosen = |name: &Name| match name {
        Access | Revocation if !shape.has_users => false,
        // Their data would fill the store for good, or their checks need room.
        Commands | Tables | Ranges | Reads | Collections | Restores if shape.may_be_full() => false,
        // A restore creates another cluster.
        Restores if shape.replaces_wiped() => false,
        // A swap waits until every replica runs.
        Deploys | Jobs | Accounts if shape.replaces_wiped() => false,
        // Tables need the latest format.
        Accounts if shape.holds_format => false,
        // Its checks would take half of a seed's time limit.
        Jobs if shape.sync_time_max > millis(500) => false,
        Collections if !shape.has_small_limits => false,
        Ranges if !shape.has_etcd => false,
        // A second store with the usual limits does not fit on the disk.
        Ledgers | Journal | Service | Deploys | Jobs | Accounts
            if !shape.has_small_limits || shape.has_scarce_disks() =>
        {
            false
        }
        // It needs short intervals and room for snapshots, which would count as a steady cluster's waste.
        Archive if !shape.has_small_limits || shape.profile == Profile::TinyDisks || shape.is_steady => false,
        Expiry if shape.profile == Profile::TinyDisks => false,
        Ballast => shape.profile == Profile::TinyDisks,
        Ledgers if shape.replaces_wiped() => rng.u8(..3) == 0,
        // It excludes two faults, so it runs less often.
        Ledgers => rng.u8(..200) < percent,
        // Its seeds are longer, so it does not favor those with many workloads.
        Archive => rng.u8(..12) == 0,
        // They start more nodes.
        Journal | Restores | Service | Deploys | Jobs | Accounts => rng.u8(..150) < percent,
        Space => shape.profile == Profile::FullDisks && shape.quota_bytes.is_none(),
        // These notice races, which need many seeds.
        History => rng.u8(..100) < 70 || main == History,
        Values | Watches | Messages | Ranges | Collections => rng.u8(..100) < percent.max(35) || *name == main,
        name => rng.u8(..100) < percent || *name == main,
    };
    let mut names: Vec<Name> = Name::value_variants().iter().copied().filter(is_chosen).collect();
    // A process runs only one service.
    if names.contains(&Service) {
        names.retain(|name| *name != Jobs);
    }
    names
}

/// The number of consecutive busy seeds that together run all of their workloads.
pub(crate) const HANDS: u64 = 4;

/// Returns the workloads of a busy seed. They are dealt like cards, so that a few seeds leave none out.
pub(crate) fn deal(seed: u64) -> Vec<Name> {
    use Name::*;
    #[rustfmt::skip]
    let mut deck = [
        History, History, Values, Values, Watches, Watches, Bank, Bank, Messages, Counters, Commands, Tables, Ranges,
        Locks, Reads, Revocation, Collections, Expiry, Access, Queue,
    ];
    Rng::with_seed(seed / HANDS).shuffle(&mut deck);
    let hand: BTreeSet<_> = deck.into_iter().skip((seed % HANDS) as usize).step_by(HANDS as usize).collect();
    hand.into_iter().collect()
}

pub(crate) fn set_up(name: Name, clients: &Clients, rng: &mut Rng) -> Result<Box<dyn Workload>> {
    Ok(match name {
        Name::Expiry => Box::new(expiry::Expiry),
        Name::Ballast => Box::new(ballast::Ballast::load(clients)),
        Name::Values => Box::new(values::Values::new(&clients.shape, rng)),
        Name::History => Box::<history::Transactions>::default(),
        Name::Watches => Box::new(watches::Watches::new(&clients.shape)),
        Name::Messages => Box::new(messages::Messages::new(clients, rng)),
        Name::Counters => Box::new(counters::Counters),
        Name::Commands => Box::new(commands::Commands::start(clients)?),
        Name::Bank => Box::new(bank::Bank::open(clients, rng)),
        Name::Tables => Box::new(tables::Tables),
        Name::Ranges => Box::new(ranges::Ranges),
        Name::Ledgers => Box::new(ledgers::Ledgers::open(clients)),
        Name::Locks => Box::<locks::Locks>::default(),
        Name::Monitor => Box::<monitor::Monitor>::default(),
        Name::Access => Box::new(access::Access),
        Name::Queue => Box::new(queue::Queue),
        Name::Reads => Box::<reads::Reads>::default(),
        Name::Revocation => Box::new(revocation::Revocation::new(clients)),
        Name::Collections => Box::<collections::Collections>::default(),
        Name::Journal => Box::new(journal::Journal::open(clients)),
        Name::Restores => Box::new(restores::Restores),
        Name::Service => Box::new(service::Service::open(clients, rng)),
        Name::Archive => Box::<archive::Archived>::default(),
        Name::Deploys => Box::new(deploys::Deploys::open(clients)),
        Name::Jobs => Box::new(jobs::Jobs::open(clients)),
        Name::Accounts => Box::new(accounts::Accounts::open(clients)),
        Name::Space => Box::new(space::Space),
    })
}

/// The number of requests that a client without a think factor sends in a burst.
const BURST_REQUESTS: u32 = 6;

/// Tells all clients when to send requests.
pub(crate) struct Pace {
    pub(crate) end: Duration,
    burst: (Mutex<()>, Condvar),
}

impl Pace {
    pub(crate) fn until(end: Duration) -> Pace {
        Pace { end, burst: Default::default() }
    }

    /// Makes all clients send a few requests without a pause, so that they collide with each other and with a fault.
    pub(crate) fn burst(&self) {
        self.burst.1.notify_all();
    }
}

/// Counts the clients that wait for a last message, so that a stream that has gone silent is noticed.
#[derive(Default)]
struct Listeners(AtomicUsize);

impl Listeners {
    /// Does nothing after `end`, when the last message may have been sent already.
    fn listen<T>(&self, end: Duration, listen: impl FnOnce() -> T) -> Option<T> {
        self.0.fetch_add(1, Ordering::Relaxed);
        let result = (os::now() < end).then(listen);
        self.0.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Repeats the last message for as long as a client waits.
    fn dismiss(&self, mut send: impl FnMut()) {
        while self.0.load(Ordering::Relaxed) > 0 {
            send();
            sleep(millis(300));
        }
    }
}

/// One thread of a workload. It keeps a connection to each API, and moves to another node now and then.
pub(crate) struct Client {
    clients: Clients,
    /// The thread's number within its workload.
    number: usize,
    rng: Rng,
    pace: Arc<Pace>,
    /// The requests that remain in a burst.
    burst: u32,
    /// Whether the last pause was ended by a burst.
    is_in_burst: bool,
    /// The node for new connections, or `None` for any.
    host: Option<Host>,
    level: Option<Level>,
    etcd: Option<Etcd>,
    redis: Option<Redis>,
}

impl Client {
    pub(crate) fn new(clients: Clients, number: usize, rng: Rng, pace: Arc<Pace>) -> Client {
        Client {
            clients,
            number,
            rng,
            pace,
            burst: 0,
            is_in_burst: false,
            host: None,
            level: None,
            etcd: None,
            redis: None,
        }
    }

    fn shape(&self) -> &Shape {
        &self.clients.shape
    }

    /// Pauses for up to `factor` times the seed's think time. Returns whether the workload should go on.
    fn think(&mut self, factor: u32) -> bool {
        if self.burst == 0 {
            let pause = up_to(&mut self.rng, self.clients.shape.think_time * factor);
            let (lock, burst) = &self.pace.burst;
            self.is_in_burst = !burst.wait_for(&mut lock.lock(), pause).timed_out();
            self.burst = if self.is_in_burst { BURST_REQUESTS.div_ceil(factor) } else { 1 };
        }
        self.burst -= 1;
        if self.rng.u8(..40) == 0 {
            self.move_to(None);
        }
        os::now() < self.pace.end
    }

    /// Closes all connections.
    fn move_to(&mut self, host: Option<Host>) {
        let _runtime = self.clients.runtime.enter();
        (self.host, self.level, self.etcd, self.redis) = (host, None, None, None);
    }

    fn any_host(&mut self) -> Host {
        self.host.unwrap_or_else(|| self.rng.u8(1..=self.clients.shape.nodes))
    }

    fn redis_host(&mut self) -> Host {
        let host = self.any_host();
        if self.shape().without_redis == Some(host) { host % self.shape().nodes + 1 } else { host }
    }

    /// Sends a request through the native API.
    fn native<T>(&mut self, request: impl AsyncFnOnce(&Level) -> coracle::level::Result<T>) -> Outcome<T> {
        let host = self.any_host();
        let host = (self.host.is_some() || self.rng.bool()).then_some(host);
        let level = self.level.get_or_insert_with(|| self.clients.level(APPLICATION, host));
        allowed(self.clients.block_on(request(level)).map_err(Failure::from))
    }

    /// Sends requests through the etcd API. After a failure, the next call uses another connection.
    fn etcd<T>(&mut self, requests: impl FnOnce(&Etcd) -> Outcome<T>) -> Outcome<T> {
        let host = self.any_host();
        let etcd = allowed(self.etcd.take().map_or_else(|| Etcd::connect(&self.clients, APPLICATION, host), Ok))?;
        let result = match requests(&etcd) {
            // A token ends with its issuer's membership, and clients then authenticate again.
            Err(Failure::Denied(why)) if why.ends_with("invalid auth token") => Err(Failure::Rejected(why)),
            result => allowed(result),
        }?;
        self.etcd = Some(etcd);
        Ok(result)
    }

    /// Sends commands to a Redis port. After a failure, the next call uses another connection.
    fn redis<T>(&mut self, commands: impl FnOnce(&mut Redis) -> Outcome<T>) -> Outcome<T> {
        let host = self.redis_host();
        let mut redis =
            allowed(self.redis.take().map_or_else(|| Redis::connect(&self.clients, APPLICATION, host), Ok))?;
        let result = allowed(commands(&mut redis))?;
        self.redis = Some(redis).filter(|redis| !redis.is_broken());
        Ok(result)
    }
}

fn allowed<T>(outcome: Outcome<T>) -> Outcome<T> {
    if let Err(Failure::Denied(why)) = &outcome {
        violation(format_args!("a request with valid credentials was denied: {why}"));
    }
    outcome
}

/// Returns a value of at least `len` bytes that starts with `label`. Its bytes depend on their position and the label.
fn padded(label: &str, len: usize) -> String {
    if label.len() >= len { label.to_owned() } else { format!("{label}/{len};").repeat(len.div_ceil(label.len() + 6)) }
}

/// Returns the label of a padded value, after checking its bytes.
fn label(value: impl AsRef<[u8]>) -> String {
    let value = String::from_utf8_lossy(value.as_ref());
    let Some((label, len)) = value.split_once(';').and_then(|(unit, _)| unit.rsplit_once('/')) else {
        return value.into_owned();
    };
    if len.parse().map(|len| padded(label, len)).as_deref() != Ok(&*value) {
        violation(format_args!("a value of {} bytes is corrupt: {value:.100}", value.len()));
    }
    label.to_owned()
}
