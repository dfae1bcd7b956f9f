//! Checks the nodes' diagnoses in both directions: lasting failures are named, and a healthy cluster has no problem.

use std::{
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use coracle::{
    ProblemKind,
    client::pb::{Problem, ProblemList},
};
use fastrand::Rng;

use crate::{
    clients::{ADMIN, Clients, Failure, Redis, eventually},
    cluster::Cluster,
    network::Network,
    node::grpc_address,
    os::{self, Host},
    shape::{Profile, Shape, Store, pick},
    trace::{count, note, violation},
};

/// Time for which a node's clients may fail before its diagnosis has to name a problem.
const FAILING_MAX: Duration = Duration::from_secs(30);
const FAILURE_TIME: Duration = Duration::from_secs(45);
const INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of a value that needs more than one packet.
const VALUE_BYTES: usize = 4000;

/// A failure that leaves heartbeats and small requests intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Partial {
    LeaderMtu,
    LeaderMtuWithFollowerDown,
    FollowerMtu,
    EveryMtu,
    LeaderDisk,
    FollowerDisk,
    EveryDisk,
}

use Partial::*;

pub(crate) fn problems(clients: &Clients, host: Host) -> Result<ProblemList> {
    let endpoint = grpc_address(host).to_string();
    Ok(clients.block_on(clients.native(ADMIN, Some(host)).problems(&endpoint))?)
}

/// Returns whether a seed's settings, or the faults that it has had, are a true cause of this kind of problem.
fn is_explained(shape: &Shape, kind: &str) -> bool {
    [
        (ProblemKind::SlowDisk, shape.profile == Profile::SlowDisks || !shape.is_steady),
        (ProblemKind::SlowLink, shape.profile == Profile::SlowLinks),
        (ProblemKind::ClockSkew, !shape.has_exact_clocks()),
        (ProblemKind::Quota, shape.quota_bytes.is_some()),
        (ProblemKind::DiskReserve, shape.has_scarce_disks()),
        // With the usual limits, the files take most of any simulated disk.
        (ProblemKind::SnapshotRoom, shape.has_scarce_disks() || !shape.has_small_limits),
        // This one stays for minutes.
        (ProblemKind::ReplicationStalled, !shape.is_steady),
    ]
    .into_iter()
    .any(|(explained, applies)| applies && explained.as_str() == kind)
}

/// Returns whether a problem is about writes that have no date, because the clocks disagree.
fn is_undated(shape: &Shape, problem: &Problem) -> bool {
    !shape.has_mostly_right_clocks() && problem.cause.contains("the voters' clocks disagree")
}

fn check_healthy(clients: &Clients, host: Host) -> Result<()> {
    let list = problems(clients, host)?;
    let is_healthy = list
        .problems
        .iter()
        .all(|problem| is_explained(&clients.shape, &problem.kind) || is_undated(&clients.shape, problem));
    ensure!(is_healthy && list.failures_tolerated == u32::from(clients.shape.nodes - 1) / 2, "n{host}: {list:?}");
    Ok(())
}

/// Checks that a cluster without faults reports no problem, from the time when its start is over.
pub(crate) fn expect_no_problem_until(clients: &Clients, end: Duration) {
    expect_recovery(clients);
    while os::now() < end {
        for host in 1..=clients.shape.nodes {
            check_healthy(clients, host)
                .unwrap_or_else(|error| violation(format_args!("a problem without a fault: {error:#}")));
        }
        sleep(INTERVAL);
    }
}

/// Waits until no node reports a problem.
pub(crate) fn expect_recovery(clients: &Clients) {
    for host in 1..=clients.shape.nodes {
        eventually("the diagnosis names no problem", || check_healthy(clients, host));
    }
}

/// Injects a partial failure that lasts, while each node has a client.
pub(crate) fn check_long_failure(
    cluster: &mut Cluster,
    network: &Network,
    clients: &Clients,
    rng: &mut Rng,
) -> Result<()> {
    let shape = &clients.shape;
    let hosts = 1..=shape.nodes;
    let leader = eventually("a node leads", || leader(clients));
    let followers: Vec<Host> = hosts.clone().filter(|host| *host != leader).collect();
    // A node without a disk could neither hang nor restart.
    let follower = followers.iter().copied().find(|host| shape.store(*host) != Store::Memory).unwrap_or(followers[0]);
    let failure = pick(
        rng,
        &[LeaderMtu, LeaderMtu, LeaderMtuWithFollowerDown, FollowerMtu, EveryMtu, LeaderDisk, FollowerDisk, EveryDisk],
    );
    note(format_args!("long failure: {failure:?}, with leader n{leader} and follower n{follower}"));
    count(&format!("long failures: {failure:?}"));
    let end = os::now() + FAILURE_TIME;
    let hang = |host| os::with_disk(host, |disk| disk.hangs_until = end);
    match failure {
        LeaderMtu | LeaderMtuWithFollowerDown => network.drop_large_packets([leader], end),
        FollowerMtu => network.drop_large_packets([follower], end),
        EveryMtu => network.drop_large_packets(hosts.clone(), end),
        LeaderDisk => hang(leader),
        FollowerDisk => hang(follower),
        EveryDisk => hosts.clone().for_each(hang),
    }
    let down = (failure == LeaderMtuWithFollowerDown).then_some(follower).inspect(|host| cluster.kill(*host));
    let is_any_served = thread::scope(|scope| {
        let running = hosts.filter(|host| Some(*host) != down);
        let watchers: Vec<_> = running.map(|host| scope.spawn(move || watch(clients, host, end))).collect();
        watchers.into_iter().filter_map(|watcher| watcher.join().ok()).collect::<Vec<_>>().contains(&true)
    });
    // Slow syncs, a full disk or a slow clock can make a failover take longer than the failure lasts.
    let is_prompt = shape.profile != Profile::SlowDisks && !shape.may_be_full() && shape.clock_percents.0 > 90;
    let has_working_majority = [LeaderMtu, FollowerMtu, LeaderDisk, FollowerDisk].contains(&failure);
    ensure!(is_any_served || !has_working_majority || !is_prompt, "no node accepts writes during {failure:?}");
    cluster.wait_until_serving();
    for host in (1..=shape.nodes).filter(|host| shape.without_redis != Some(*host)) {
        eventually("a node serves its clients again", || request(clients, host));
    }
    Ok(())
}

pub(crate) fn leader(clients: &Clients) -> Result<Host> {
    let views = clients.block_on(clients.native(ADMIN, None).statuses());
    let leads = |host: &Host| {
        let view = views.iter().find(|view| view.endpoint == grpc_address(*host).to_string());
        view.and_then(|view| view.status.as_ref().ok()).is_some_and(|status| status.leader_id == Some(status.node_id))
    };
    (1..=clients.shape.nodes).find(leads).context("no node leads")
}

/// Sends requests to a node until `end`, and checks its diagnosis. Returns whether it accepted a write in the last
/// third of that time.
fn watch(clients: &Clients, host: Host, end: Duration) -> bool {
    let mut served_at = os::now();
    while os::now() + REQUEST_TIMEOUT < end {
        let outcome = request(clients, host);
        if outcome.is_ok() {
            served_at = os::now();
        } else if os::now() - served_at >= FAILING_MAX && os::now() < end {
            count("diagnoses checked after 30 s of failures");
            let list = problems(clients, host);
            note(format_args!("n{host} fails with {outcome:?}, and reports {list:?}"));
            let warnings = [ProblemKind::WritesFailing, ProblemKind::ReplicationStalled].map(ProblemKind::as_str);
            let is_cause = |problem: &Problem| problem.is_critical || warnings.contains(&&*problem.kind);
            if !list.as_ref().is_ok_and(|list| list.problems.iter().any(is_cause)) {
                violation(format_args!("the clients of n{host} have failed for 30 s, but its diagnosis is {list:?}"));
            }
        }
        sleep(INTERVAL);
    }
    clients.shape.without_redis != Some(host) && served_at > end - FAILURE_TIME / 3
}

/// Writes a value and reads through one node. The native client would send its writes to the leader instead.
fn request(clients: &Clients, host: Host) -> Result<()> {
    if clients.shape.without_redis != Some(host) {
        let mut redis = Redis::open(clients, host)?;
        redis.set_timeout(REQUEST_TIMEOUT.max(clients.shape.sync_time_max * 4));
        redis.call(&clients.greeting(ADMIN).split(' ').collect::<Vec<_>>())?;
        match redis.call(&["SET", "diagnosis", &"v".repeat(VALUE_BYTES)]) {
            Err(Failure::Rejected(error)) if error.starts_with("OOM") && clients.shape.may_be_full() => {}
            reply => drop(reply?),
        }
    }
    let endpoint = grpc_address(host).to_string();
    Ok(clients.block_on(clients.native(ADMIN, Some(host)).check_reads(&endpoint))?)
}
