//! Data that leaves no room for a second copy. A node that lags has to give up its state (C35), no value may be lost,
//! and deleting the data always makes the cluster writable again (C30).

use std::ops::Range;

use anyhow::ensure;
use coracle::level::{KeyRange, Level, ReadAt, history::HistoryCommand};
use tokio::time::timeout;

use super::{Client, Workload, padded};
use crate::{
    clients::{ADMIN, Clients, eventually},
    node::grpc_address,
    os,
    shape::millis,
    trace::{note, violation},
};

const PREFIX: &str = "ballast/";
/// The values that exist during the faults. Together they take over a third of a disk.
const LOADED: Range<usize> = 0..160;
const VALUE_BYTES: usize = 128 << 10;
/// The free space on the one small disk, and the values that exceed it together with their log entries. With less,
/// the log alone can leave that node short of the half reserve that any snapshot needs.
const SMALL_FREE_BYTES: u64 = 14 << 20;
const OUTGROWING: Range<usize> = 16..80;

pub(super) struct Ballast;

fn row(number: usize) -> (String, String) {
    let key = format!("{PREFIX}{number}");
    (key.clone(), padded(&key, VALUE_BYTES))
}

impl Ballast {
    pub(super) fn load(clients: &Clients) -> Ballast {
        let db = clients.level(ADMIN, None);
        for (key, value) in LOADED.map(row) {
            eventually("a large value is written", || Ok(clients.block_on(db.put(&key, &value))?));
        }
        Ballast
    }
}

impl Workload for Ballast {
    fn clients(&self) -> usize {
        0
    }

    fn run(&self, _: &mut Client) {}

    fn check(&self, client: &mut Client) {
        for (key, value) in LOADED.map(row) {
            let found = eventually("a large value is read", || Ok(client.native(async |db| db.get(&key).await)?));
            if found.as_deref() != Some(value.as_bytes()) {
                violation(format_args!("{key} was lost"));
            }
        }
        let mut rows = (LOADED.end..).map(row);
        eventually("the disks reach their reserve", || {
            let mut results = rows.by_ref().map(|(key, value)| client.native(async |db| db.put(&key, &value).await));
            let failure = results.find_map(Result::err).map(|failure| failure.to_string()).unwrap_or_default();
            ensure!(failure.contains("no space left"), "{failure}");
            Ok(())
        });
        note("the disks are down to their reserve");
        let clear = async |db: &Level| db.clear(KeyRange::prefix(PREFIX)).await;
        eventually("a full cluster accepts deletions", || Ok(client.native(clear)?));
        for (key, value) in (0..16).map(row) {
            eventually("a cluster accepts writes after deletions", || {
                Ok(client.native(async |db| db.put(&key, &value).await)?)
            });
        }
        outgrow_one_disk(client);
    }
}

/// Writes more than one node has room for. That node must catch up once the data is deleted, without more space.
fn outgrow_one_disk(client: &mut Client) {
    let nodes = client.shape().nodes;
    let small = client.rng.u8(1..=nodes);
    note(format_args!("other programs fill the disk of node {small}"));
    os::with_disk(small, |disk| disk.taken += disk.free_bytes().saturating_sub(SMALL_FREE_BYTES));
    let clients = &client.clients;
    let other = || clients.level(ADMIN, Some(small % nodes + 1));
    for (key, value) in OUTGROWING.map(row) {
        eventually("a majority accepts a write", || Ok(clients.block_on(other().put(&key, &value))?));
    }
    eventually("a majority accepts deletions", || {
        Ok(clients.block_on(other().clear(KeyRange::prefix(PREFIX)).into_future())?)
    });
    // Snapshots contain the history, which the leader shrinks only if a majority is short of space.
    eventually("the deleted values leave the history", || {
        let revision = clients.block_on(other().put(PREFIX, "deleted"))?;
        if clients.block_on(other().history())?.is_some() {
            clients.block_on(other().change_history(HistoryCommand::Compact(revision)))?;
        }
        Ok(())
    });
    eventually("the node with the small disk catches up", || {
        clients.block_on(other().put(PREFIX, "last"))?;
        for host in 1..=nodes {
            // The others must compact their logs, even if the small node cannot.
            let admin = clients.native(ADMIN, Some(host));
            let address = grpc_address(host).to_string();
            drop(clients.block_on(async { timeout(millis(5000), admin.defragment(&address)).await }));
        }
        let found = clients.block_on(clients.level(ADMIN, Some(small)).get_with(ReadAt::Stale, PREFIX))?;
        ensure!(found.value.is_some(), "it lacks the last write");
        Ok(())
    });
    os::with_disk(small, |disk| disk.taken = 0);
}
