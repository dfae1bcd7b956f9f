//! Wrong and jumping wall clocks, and an outage of the whole cluster that TTLs have to count (C41).

use std::{
    thread::sleep,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use coracle_replica::internal::probes::CLOCKS_DISAGREE;
use coracle_storage::internal::simulator::Probe;
use fastrand::Rng;

use crate::{
    clients::{APPLICATION, Clients, Redis, Reply, eventually},
    cluster::Cluster,
    os::{self, Host},
    probes::Probes,
    shape::Shape,
    trace::{count, note},
};

const MINUTE_MILLIS: i64 = 60_000;
const OUTAGE: Duration = Duration::from_secs(100);
/// A TTL that ends early in the outage, and late enough for a slow cluster to restart within a lease.
const SHORT: Duration = Duration::from_secs(60);
/// A TTL that outlasts the seed.
const LONG: Duration = Duration::from_secs(1200);
/// Bound on the error of a reported TTL, because log time advances in steps.
const ROUNDING: Duration = Duration::from_millis(20);
/// Error up to which a node trusts its own clock for Unix times, plus the rounding.
const UNIX_TIME_ERROR_MAX: Duration = Duration::from_millis(520);

/// Gives each host's wall clock its first error.
pub(crate) fn set_up(shape: &Shape, rng: &mut Rng) {
    if !shape.has_exact_clocks() {
        (1..=shape.nodes).for_each(|host| jump(shape, host, rng));
    }
}

/// Sets a wall clock to another wrong time. If most clocks are right, they stay so.
pub(crate) fn jump(shape: &Shape, host: Host, rng: &mut Rng) {
    let (host, error) = match shape.wrong_clock.filter(|_| shape.has_mostly_right_clocks()) {
        // Some errors are small enough for this clock to agree with the others.
        Some(host) if rng.u8(..3) == 0 => (host, rng.i64(-4000..4000)),
        Some(host) => (host, rng.i64(30 * MINUTE_MILLIS..60 * MINUTE_MILLIS) * if rng.bool() { 1 } else { -1 }),
        None => (host, (i64::from(host) + 10 * rng.i64(-6..6)) * MINUTE_MILLIS),
    };
    note(format_args!("the wall clock of n{host} is off by {error} ms"));
    os::set_wall_clock(host, error);
}

/// Stops all nodes for longer than some TTLs. The first reads must miss exactly those keys, and no lease may end.
pub(crate) fn check_outage(cluster: &mut Cluster, clients: &Clients, probes: &Probes, rng: &mut Rng) -> Result<()> {
    let shape = cluster.shape.clone();
    let db = clients.level(APPLICATION, None);
    let redis_host =
        shape.wrong_clock.into_iter().chain([1, 2]).find(|host| shape.without_redis != Some(*host)).unwrap_or(1);
    let redis = |command: &[&str]| -> Result<Reply> {
        let reply = Redis::connect(clients, APPLICATION, redis_host)?.call(command)?;
        ensure!(!matches!(reply, Reply::Error(_)), "{reply:?}");
        Ok(reply)
    };
    // The leader asks for the clocks every few seconds.
    sleep(Duration::from_secs(5));
    let began = os::now();
    let unix_end = (SystemTime::now().duration_since(UNIX_EPOCH)? + LONG).as_millis().to_string();
    eventually("keys with TTLs are written", || {
        cluster.supervise()?;
        clients.block_on(async {
            db.put_with("outage/short", "1", SHORT).await?;
            db.put_with("outage/long", "1", LONG).await?;
            db.put_with("outage/leased", "1", db.grant(SHORT).await?.id()).await
        })?;
        redis(&["SET", "outage/unix", "1", "PXAT", &unix_end])?;
        redis(&["HSETEX", "outage/hash", "EX", &LONG.as_secs().to_string(), "FIELDS", "1", "f", "1"])?;
        Ok(())
    });
    note("an outage of all nodes begins");
    let disagreements = probes.times_reached(Probe::Mark(CLOCKS_DISAGREE));
    (1..=shape.nodes).for_each(|host| cluster.kill(host));
    sleep(OUTAGE);
    set_up(&shape, rng);
    let [short, long, leased] = eventually("a read succeeds after the outage", || {
        cluster.supervise()?;
        let exists = async |key| db.get(key).await.map(|value| value.is_some());
        Ok(clients.block_on(async {
            Ok::<_, coracle::level::Error>([
                exists("outage/short").await?,
                exists("outage/long").await?,
                exists("outage/leased").await?,
            ])
        })?)
    });
    ensure!(long, "a key has expired during an outage");
    ensure!(leased, "a lease has expired during an outage");
    // With a wrong clock among the first nodes to return, no quorum may agree in time.
    let has_given_up = probes.times_reached(Probe::Mark(CLOCKS_DISAGREE)) > disagreements;
    if shape.has_exact_clocks() || (shape.has_mostly_right_clocks() && !has_given_up) {
        ensure!(!short, "a key is served although its TTL has ended during an outage");
        count("outages counted by TTLs");
    }
    cluster.wait_until_serving();
    let unix_key = shape.has_mostly_right_clocks().then_some((&["PTTL", "outage/unix"][..], UNIX_TIME_ERROR_MAX));
    let others = [&["PTTL", "outage/long"][..], &["HPTTL", "outage/hash", "FIELDS", "1", "f"]].map(|it| (it, ROUNDING));
    for (command, error_max) in others.into_iter().chain(unix_key) {
        let reply = eventually("a TTL is read", || cluster.supervise().and_then(|()| redis(command)));
        let least = LONG.saturating_sub((os::now() - began) * shape.clock_percents.1 / 100 + error_max);
        ensure!(millis_in(&reply) >= least.as_millis() as i64, "{command:?} is {reply:?}, but {least:?} must be left");
    }
    Ok(())
}

fn millis_in(reply: &Reply) -> i64 {
    match reply {
        Reply::Int(millis) => *millis,
        Reply::List(fields) => fields.first().map_or(-1, millis_in),
        _ => -1,
    }
}
