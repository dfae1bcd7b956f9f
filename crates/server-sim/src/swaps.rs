//! Changes the transport and replaces every founder, with restarts alone (C1).

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
    time::Duration,
};

use anyhow::{Result, ensure};
use coracle::{
    Node,
    client::pb::{Member, StatusResponse},
};
use coracle_node::internal::probes::SUCCESSOR_CHECKED;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::{
    addresses::{Addresses, Listener, Transports},
    application::{self, Call},
    clients::{ADMIN, Clients, RECOVERY_TIMEOUT, eventually},
    cluster::Cluster,
    network::Network,
    node::grpc_address,
    os::{self, Host},
    probes::Probes,
    shape::{Store, millis, pick, up_to},
    trace::{count, note, violation},
    workloads::service,
};

/// Longer than the silence after which a member may be replaced.
const ISOLATION_TIME: Duration = Duration::from_secs(40);

/// A member in a replica's latest membership.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Record {
    pub(crate) is_own: bool,
    pub(crate) role: String,
    pub(crate) addresses: Vec<String>,
}

/// An event at a random step of a replacement.
#[derive(Clone, Copy, Debug)]
enum Disturbance {
    Nothing,
    OthersCrash,
    SuccessorCrashes,
    WipedAgain,
    OldDiskReturns,
}

use Disturbance::*;

/// Checks that there is only one cluster, and that each half of every configuration has all its voters.
pub(crate) fn watch(clients: &Clients, is_over: impl Fn() -> bool) {
    let admin = clients.native(ADMIN, None);
    let nodes = usize::from(clients.shape.nodes);
    let mut clusters = BTreeSet::new();
    while !is_over() {
        for status in clients.block_on(admin.statuses()).into_iter().filter_map(|view| view.status.ok()) {
            let with = |roles: [&str; 2]| status.members.iter().filter(|it| roles.contains(&&*it.role)).count();
            let has_all_voters = with(["voter", "promotable"]) == nodes && with(["voter", "retiring"]) >= nodes;
            clusters.extend(status.cluster_id);
            if clusters.len() > 1 || !has_all_voters && !status.members.is_empty() {
                violation(format_args!("expected {nodes} voters and one of the clusters {clusters:?}: {status:?}"));
            }
        }
        sleep(Duration::from_secs(1));
    }
}

/// Restarts a node with its next transports, unless a member's record still lacks the new one.
pub(crate) fn change_transports(cluster: &mut Cluster, clients: &Clients, host: Host) -> Result<()> {
    let has_all_begun = cluster.machines.values().all(|machine| machine.transports != Transports::Old);
    let next = match cluster.machines[&host].transports {
        Transports::Old => Transports::Both,
        Transports::Both if has_all_begun && check_records(cluster, clients).is_ok() => Transports::New,
        _ => return Ok(()),
    };
    note(format_args!("transports of n{host}: {next:?}"));
    count("restarts with other transports");
    cluster.terminate(host)?;
    cluster.machine(host).transports = next;
    Ok(())
}

/// Completes the change of transport, and then replaces all members, as many at a time as the cluster can lose.
pub(crate) fn swap_all(
    cluster: &mut Cluster,
    network: &Network,
    clients: &Clients,
    probes: &Probes,
    rng: &mut Rng,
) -> Result<()> {
    let shape = &clients.shape;
    wait_for_records(cluster, clients);
    for host in (1..=shape.nodes).chain(1..=shape.nodes) {
        change_transports(cluster, clients, host)?;
        wait_for_records(cluster, clients);
    }
    if rng.u8(..3) == 0 {
        claim_address(cluster, network, clients, rng.u8(1..=shape.nodes))?;
    }
    // The fragile node goes first, because its disk may be damaged.
    let mut hosts: Vec<Host> = (1..=shape.nodes).collect();
    hosts.rotate_left(usize::from(shape.fragile - 1));
    for hosts in hosts.chunks(usize::from(shape.nodes - 1) / 2) {
        replace(cluster, hosts, probes, rng)?;
        wait_for_records(cluster, clients);
    }
    Ok(())
}

fn replace(cluster: &mut Cluster, hosts: &[Host], probes: &Probes, rng: &mut Rng) -> Result<()> {
    let disturbance = pick(rng, &[Nothing, OthersCrash, OthersCrash, SuccessorCrashes, WipedAgain, OldDiskReturns]);
    note(format_args!("wipe {hosts:?}, then {disturbance:?}"));
    count(&format!("replacements with: {disturbance:?}"));
    let successor = hosts[0];
    let old_disk = cluster.swap_disk(successor, None)?;
    hosts[1..].iter().try_for_each(|host| cluster.replace(*host))?;
    let checked = probes.times_at(SUCCESSOR_CHECKED);
    let deadline = os::now() + RECOVERY_TIMEOUT;
    while probes.times_at(SUCCESSOR_CHECKED) == checked {
        ensure!(os::now() < deadline, "no leader has checked a successor for {hosts:?}");
        cluster.supervise()?;
        sleep(millis(20));
    }
    sleep(up_to(rng, millis(500)));
    note(format_args!("{disturbance:?} now"));
    match disturbance {
        Nothing => {}
        OthersCrash => {
            for host in 1..=cluster.shape.nodes {
                if cluster.shape.store(host) != Store::Memory && !hosts.contains(&host) && rng.u8(..3) > 0 {
                    crash(cluster, host)?;
                }
            }
        }
        SuccessorCrashes => crash(cluster, successor)?,
        WipedAgain => cluster.replace(successor)?,
        OldDiskReturns => {
            cluster.swap_disk(successor, Some(old_disk))?;
            cluster.launch(successor)?;
            sleep(up_to(rng, Duration::from_secs(5)));
            cluster.replace(successor)?;
        }
    }
    Ok(())
}

fn crash(cluster: &mut Cluster, host: Host) -> Result<()> {
    cluster.kill(host);
    Ok(os::with_disk(host, os::Disk::cut_power)?)
}

/// Isolates a member, while an empty node on another machine claims its address. Nobody may be replaced.
fn claim_address(cluster: &mut Cluster, network: &Network, clients: &Clients, victim: Host) -> Result<()> {
    note(format_args!("false claim to the address of n{victim}"));
    count("false claims to an address");
    let ids = || {
        let members = eventually("members are listed", || Ok(clients.block_on(clients.native(ADMIN, None).members())?));
        members.members.iter().map(|member| member.node_id).collect::<Vec<_>>()
    };
    let before = ids();
    let end = os::now() + ISOLATION_TIME;
    for other in (1..=clients.shape.nodes).filter(|other| *other != victim) {
        for hosts in [(victim, other), (other, victim)] {
            network.with_link(hosts, |link| link.down_until = end);
        }
    }
    let host = victim % clients.shape.nodes + 1;
    let listeners = cluster.listeners();
    let Addresses { own, others } = Addresses::of(victim, &listeners);
    let bind = Listener { port: 9000, ..listeners[&host] }.address(true);
    let impostor = os::spawn(host, 100, move || {
        let builder = Node::builder().address(&own[0]).bind(bind).insecure_plaintext_peers(true);
        let builder = builder.peers(others).storage("memory:").replace_wiped(true);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let built = runtime.map(|runtime| runtime.block_on(builder.build()).map(drop));
        violation(format_args!("the node with a false address has stopped waiting: {built:?}"));
    })?;
    sleep(ISOLATION_TIME);
    os::kill(impostor);
    wait_for_records(cluster, clients);
    ensure!(ids() == before, "a false claim has changed the members");
    Ok(())
}

fn wait_for_records(cluster: &mut Cluster, clients: &Clients) {
    eventually("every member is a voter with its configured addresses", || {
        cluster.supervise()?;
        cluster.check_serving()?;
        check_records(cluster, clients)
    });
}

/// Checks that each replica of each group knows exactly the running nodes, as voters with their configured addresses.
fn check_records(cluster: &Cluster, clients: &Clients) -> Result<()> {
    cluster.check_serving()?;
    let views = clients.block_on(clients.native(ADMIN, None).statuses());
    for host in 1..=clients.shape.nodes {
        let view = views.iter().find(|view| view.endpoint == grpc_address(host).to_string());
        let status = view.and_then(|view| view.status.clone().ok()).unwrap_or_default();
        check_group(host, records(status), &cluster.listeners())?;
        if clients.shape.has_service() {
            check_group(host, records(service::complete_status(clients, host)?), &cluster.service_listeners())?;
        }
        if clients.shape.has_application() {
            for group in application::send::<Vec<Vec<Record>>>(clients, host, &Call::Records)? {
                check_group(host, group, &cluster.application_listeners())?;
            }
        }
    }
    Ok(())
}

fn records(status: StatusResponse) -> Vec<Record> {
    let record = |it: Member| Record { is_own: it.node_id == status.node_id, role: it.role, addresses: it.addresses };
    status.members.into_iter().map(record).collect()
}

fn check_group(host: Host, records: Vec<Record>, listeners: &BTreeMap<Host, Listener>) -> Result<()> {
    let mut found: Vec<_> = records.iter().map(|it| (it.addresses.clone(), it.is_own, &*it.role)).collect();
    found.sort();
    let expected: Vec<_> = listeners.values().map(|it| (it.addresses(), it.host == host, "voter")).collect();
    ensure!(found == expected, "n{host} has the members {records:?}");
    Ok(())
}
