//! Checks that a cluster without faults wastes nothing, however slow its links and disks are.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use coracle::{
    client::{ClientOptions, pb::StatusResponse},
    level::Level,
};
use fastrand::Rng;
use futures_util::future::try_join_all;

use crate::{
    clients::{ADMIN, Clients, eventually},
    network::Network,
    node::grpc_address,
    os,
    trace::note,
};

/// Together, the values keep the slowest link busy for longer than the election timeout.
const VALUES: usize = 2;
const VALUE_BYTES: usize = 512 << 10;
/// Bytes per second that heartbeats and the other messages of an idle follower may take.
const IDLE_RATE: f64 = 10_000.0;

fn statuses(clients: &Clients) -> Result<Vec<StatusResponse>> {
    clients.block_on(clients.native(ADMIN, None).statuses()).into_iter().map(|view| Ok(view.status?)).collect()
}

/// Returns the highest term of any node.
pub(crate) fn term(clients: &Clients) -> u64 {
    let statuses = eventually("all nodes report their terms", || statuses(clients));
    statuses.iter().map(|status| status.term).max().unwrap_or(0)
}

/// Returns a handle whose writes are neither forwarded nor sent again, however long the links take to carry them.
fn patient_level(clients: &Clients) -> Result<Level> {
    let is_leader = |status: &StatusResponse| status.leader_id == Some(status.node_id);
    let leader = (1..).zip(statuses(clients)?).find(|(_, status)| is_leader(status)).context("no node leads")?.0;
    let mut options = ClientOptions::default();
    options.attempt = options.deadline;
    let _runtime = clients.runtime.enter();
    Ok(Level::new(Arc::new(clients.native_with(ADMIN, Some(leader), options))))
}

/// Checks that large values cross each link once, that every node then serves a read at the first attempt, and that
/// there has been no election since `first_term`.
pub(crate) fn check(clients: &Clients, network: &Network, first_term: u64, rng: &mut Rng) -> Result<()> {
    let admin = clients.native(ADMIN, None);
    let db = eventually("the leader is known", || patient_level(clients));
    // This opens the connection and the session.
    clients.block_on(db.del("large"))?;
    let began = os::now();
    let bytes_before = network.peer_bytes();
    let value: Bytes = std::iter::repeat_with(|| rng.u8(..)).take(VALUE_BYTES).collect();
    clients.block_on(try_join_all((0..VALUES).map(|_| db.put("large", value.clone()))))?;
    let written = statuses(clients)?.iter().map(|status| status.commit_index).max();
    eventually("all nodes have the values", || {
        ensure!(statuses(clients)?.iter().all(|status| Some(status.applied_index) >= written), "a node is behind");
        Ok(())
    });
    for host in 1..=clients.shape.nodes {
        let endpoint = grpc_address(host).to_string();
        clients.block_on(admin.check_reads(&endpoint)).with_context(|| format!("a read at n{host} has failed"))?;
    }
    let bytes = network.peer_bytes() - bytes_before;
    let seconds = (os::now() - began).as_secs_f64();
    let per_follower = 1.1 * (VALUES * VALUE_BYTES) as f64 + IDLE_RATE * seconds;
    let bytes_max = per_follower as usize * usize::from(clients.shape.nodes - 1);
    note(format_args!("the links carried {bytes} bytes in {seconds:.1} s, of at most {bytes_max}"));
    ensure!(bytes <= bytes_max, "the links carried {bytes} bytes, but the values need only {bytes_max}");
    let term = term(clients);
    ensure!(term == first_term, "the term has grown from {first_term} to {term} without a fault");
    Ok(())
}
