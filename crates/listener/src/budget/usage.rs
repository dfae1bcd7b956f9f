//! Counts each connection's work, so that operators can find the heaviest clients.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::time::Instant;

use super::{Account, Budget};

/// A request that takes this long is logged.
const SLOW_TIME: Duration = Duration::from_secs(1);
/// Length at which a request's name is cut, because it may be a path that the client chose.
const NAME_BYTES_MAX: usize = 80;
/// Minimum period over which rates are measured.
const PERIOD_MIN: Duration = Duration::from_secs(1);
/// Number of users, and of connections, that each criterion contributes to a report.
const LEADERS: usize = 3;

/// A user's or a connection's recent load on the node.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Usage {
    /// The user's name, if the client has authenticated.
    pub user: Option<String>,
    /// The connection's port and remote address, or `None` for the sum over a user's connections.
    pub connection: Option<(&'static str, SocketAddr)>,
    /// Number of open connections.
    pub connections: usize,
    /// Reserved memory.
    pub memory_bytes: usize,
    /// Completed requests per second.
    pub requests: f64,
    /// Bytes received and sent per second.
    pub bytes: f64,
    /// CPU time per second in the connections' tasks, which excludes the state machine.
    pub cpu: f64,
}

/// Requests, bytes and CPU nanoseconds.
type Counts = [u64; 3];

/// A connection's work since the last sample.
#[derive(Default)]
pub(super) struct Counters([AtomicU64; 3]);

impl Counters {
    fn take(&self) -> Counts {
        self.0.each_ref().map(|count| count.swap(0, Relaxed))
    }
}

pub(super) struct Sample {
    taken: Instant,
    heaviest: Vec<Usage>,
    /// The work of connections that have closed since, by user.
    closed: BTreeMap<String, Counts>,
}

impl Default for Sample {
    fn default() -> Sample {
        Sample { taken: Instant::now(), heaviest: Vec::new(), closed: BTreeMap::new() }
    }
}

impl Sample {
    pub(super) fn close(&mut self, user: Option<&str>, counters: &Counters) {
        /// More than a store can have, so that only removed users are ever dropped.
        const USERS_MAX: usize = 20_000;
        let Some(user) = user else { return };
        if self.closed.len() >= USERS_MAX {
            self.closed.clear();
        }
        let sums = self.closed.entry(user.to_owned()).or_default();
        sums.iter_mut().zip(counters.take()).for_each(|(sum, count)| *sum += count);
    }
}

impl Account {
    /// Counts a completed request, and logs it if it was slow.
    pub fn record_request(&self, name: &str, duration: Duration) {
        self.0.counters.0[0].fetch_add(1, Relaxed);
        if duration >= SLOW_TIME
            && let Some(suppressed) = self.budget().0.slow_log.permit()
        {
            let port = self.0.port;
            let from = self.0.address.map(tracing::field::display);
            let user = self.owner();
            let user = user.name.as_ref().map(tracing::field::debug);
            let millis = duration.as_millis();
            let request = name.get(..NAME_BYTES_MAX).unwrap_or(name);
            tracing::info!(port, from, user, ?request, millis, suppressed, "slow request");
        }
    }

    /// Counts bytes that the connection has received or sent.
    pub fn record_bytes(&self, bytes: usize) {
        self.0.counters.0[1].fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn record_cpu(&self, nanos: u64) {
        self.0.counters.0[2].fetch_add(nanos, Relaxed);
    }
}

impl Usage {
    fn add(&mut self, [requests, bytes, nanos]: Counts, period: Duration) {
        self.requests += requests as f64 / period.as_secs_f64();
        self.bytes += bytes as f64 / period.as_secs_f64();
        self.cpu += nanos as f64 / period.as_nanos() as f64;
    }
}

impl Budget {
    /// Returns the users, then the connections, that lead in memory, CPU time, traffic or requests. The rates cover the
    /// time since an earlier call, and at least a second.
    pub fn heaviest(&self) -> Vec<Usage> {
        let (period, closed) = {
            let sample = &mut self.0.registry.lock().sample;
            let period = sample.taken.elapsed();
            if period < PERIOD_MIN {
                return sample.heaviest.clone();
            }
            sample.taken += period;
            (period, std::mem::take(&mut sample.closed))
        };
        let mut users = BTreeMap::<String, Usage>::new();
        let mut connections = Vec::new();
        closed.into_iter().for_each(|(name, counts)| users.entry(name).or_default().add(counts, period));
        for account in self.connections() {
            let counts = account.0.counters.take();
            let user = account.owner().name.clone();
            let memory_bytes = account.0.holding.lock().held.iter().sum();
            let connection = account.0.address.map(|address| (account.0.port, address));
            if let Some(name) = &user {
                let sum = users.entry(name.clone()).or_default();
                sum.connections += usize::from(connection.is_some());
                sum.memory_bytes += memory_bytes;
                sum.add(counts, period);
            }
            let mut usage = Usage { user, connection, connections: 1, memory_bytes, ..Usage::default() };
            usage.add(counts, period);
            connections.extend(connection.map(|_| usage));
        }
        let users = users.into_iter().map(|(name, usage)| Usage { user: Some(name), ..usage });
        let heaviest = [leaders(users.collect()), leaders(connections)].concat();
        self.0.registry.lock().sample.heaviest.clone_from(&heaviest);
        heaviest
    }
}

/// Keeps those that lead by any criterion, in descending order of CPU time.
fn leaders(mut rest: Vec<Usage>) -> Vec<Usage> {
    let criteria: [fn(&Usage) -> f64; 4] = [|it| it.memory_bytes as f64, |it| it.cpu, |it| it.bytes, |it| it.requests];
    let mut kept: Vec<Usage> = Vec::new();
    for criterion in criteria {
        rest.sort_by(|one, other| criterion(other).total_cmp(&criterion(one)));
        let ahead = |usage: &Usage| kept.iter().filter(|kept| criterion(kept) >= criterion(usage)).count();
        let is_leader = |(rank, usage): &(usize, &Usage)| criterion(usage) > 0.0 && rank + ahead(usage) < LEADERS;
        let count = rest.iter().enumerate().take_while(is_leader).count();
        kept.extend(rest.drain(..count));
    }
    kept.sort_by(|one, other| other.cpu.total_cmp(&one.cpu));
    kept
}
