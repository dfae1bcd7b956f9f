//! An operator's mistakes in a cluster that has recovered from its faults (C2, C16, C36).

use std::{mem, thread::sleep, time::Duration};

use anyhow::{Context, Result, ensure};
use coracle::ProblemKind;
use fastrand::Rng;

use crate::{
    clients::{ADMIN, Clients, eventually},
    cluster::Cluster,
    diagnosis,
    network::Network,
    node::{StartMode, grpc_address},
    os::{self, Host},
    shape::{Shape, Store, pick},
    trace::{count, note},
};

/// Time for which the other members cannot reach a wiped node, if they cannot at first.
const ISOLATION_TIME: Duration = Duration::from_secs(10);

/// Makes one of the mistakes that the seed allows. The cluster must end with the members that it had.
pub(crate) fn make_one(cluster: &mut Cluster, network: &Network, clients: &Clients, rng: &mut Rng) -> Result<()> {
    let shape = &clients.shape;
    // An even number of voters can lose any minority, and then one more member.
    if shape.nodes % 2 == 1 && rng.bool() {
        leave_beside_failure(cluster, clients, rng)?;
    } else if !shape.replaces_wiped() {
        start_wiped_first_node(cluster, network, clients, rng)?;
    }
    cluster.wait_until_serving();
    Ok(())
}

/// Returns the nodes that keep their data when they are killed.
fn durable_hosts(shape: &Shape) -> Vec<Host> {
    (1..=shape.nodes).filter(|host| shape.store(*host) != Store::Memory).collect()
}

/// Kills the largest minority, and at once removes a running voter. The removal must be aborted, because the running
/// nodes would lose their quorum.
fn leave_beside_failure(cluster: &mut Cluster, clients: &Clients, rng: &mut Rng) -> Result<()> {
    let shape = &clients.shape;
    let leader = eventually("a node leads", || diagnosis::leader(clients));
    let mut failed: Vec<Host> = durable_hosts(shape).into_iter().filter(|host| *host != leader).collect();
    rng.shuffle(&mut failed);
    failed.truncate(usize::from(shape.nodes / 2));
    let running: Vec<Host> = (1..=shape.nodes).filter(|host| !failed.contains(host)).collect();
    let leaving = grpc_address(pick(rng, &running)).to_string();
    let admin = clients.native(ADMIN, Some(leader));
    // While a replaced node is still a learner, the failed nodes alone could be half of the voters.
    let members = eventually("all nodes are voters", || {
        let members = clients.block_on(admin.members())?.members;
        let voters = members.iter().filter(|member| member.role == "voter").count();
        ensure!(voters == usize::from(shape.nodes), "the members are {members:?}");
        Ok(members)
    });
    let member = members.iter().find(|member| member.client_address == leaving).context("a node is not a member")?;
    note(format_args!("kill {failed:?}, and remove {leaving} through n{leader}"));
    count("removals beside a failure");
    failed.iter().for_each(|host| cluster.kill(*host));
    let outcome = clients.block_on(admin.leave(member.node_id));
    note(format_args!("the removal ends with {outcome:?}"));
    let endpoint = grpc_address(leader).to_string();
    eventually("the running majority serves again after a removal beside a failure", || {
        clients.block_on(admin.check_reads(&endpoint))?;
        let members = clients.block_on(admin.members())?.members;
        let voters = members.iter().filter(|member| member.role == "voter").count();
        ensure!(voters == usize::from(shape.nodes), "the members are {members:?}");
        Ok(())
    });
    Ok(())
}

/// Starts a node without its disk and without peers, like the first node of a cluster that the others have joined. It
/// must stop serving its own, empty cluster. Its disk then returns.
fn start_wiped_first_node(cluster: &mut Cluster, network: &Network, clients: &Clients, rng: &mut Rng) -> Result<()> {
    let host = pick(rng, &durable_hosts(&clients.shape));
    let is_restarted = rng.bool();
    note(format_args!("n{host} starts alone on an empty disk; restarted before it is reached: {is_restarted}"));
    count("wiped first nodes");
    let mode = cluster.machine(host).mode;
    let disk = cluster.swap_disk(host, None)?;
    cluster.machine(host).mode = StartMode::Alone;
    // The process runs no application, and leaves the archive alone.
    let workloads = mem::take(&mut cluster.shape.workloads);
    let endpoint = grpc_address(host).to_string();
    if is_restarted {
        let end = os::now() + ISOLATION_TIME;
        for other in (1..=clients.shape.nodes).filter(|other| *other != host) {
            network.with_link((other, host), |link| link.down_until = end);
        }
        cluster.launch(host)?;
        sleep(ISOLATION_TIME / 2);
        cluster.kill(host);
        os::with_disk(host, os::Disk::cut_power)?;
    }
    cluster.launch(host)?;
    let admin = clients.native(ADMIN, Some(host));
    eventually("a wiped first node withdraws", || {
        let list = clients.block_on(admin.problems(&endpoint))?;
        ensure!(list.problems.iter().any(|problem| problem.kind == ProblemKind::Withdrawn.as_str()), "{list:?}");
        Ok(())
    });
    ensure!(clients.block_on(admin.check_reads(&endpoint)).is_err(), "n{host} serves reads beside its cluster");
    cluster.swap_disk(host, Some(disk))?;
    cluster.machine(host).mode = mode;
    cluster.shape.workloads = workloads;
    Ok(())
}
