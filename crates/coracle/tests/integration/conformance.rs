//! Conformance of the key-value store with abstract-level: ranges, seeks, `clear`, snapshots and sublevels, on each
//! kind of store.
#![cfg(feature = "memory")]

mod case;
mod clear;
mod cluster;
mod ranges;
mod seeks;
mod snapshots;
mod sublevels;

use std::{sync::Arc, time::Duration};

use coracle::level::{Level, MemoryKv};

use self::{
    case::{Case, Handles, run_all},
    cluster::Cluster,
};

/// Time between two kills of the leader.
const KILL_INTERVAL: Duration = Duration::from_secs(2);
const KILLS: usize = 2;

fn cases() -> Vec<Arc<Case>> {
    let cases = [ranges::cases(), seeks::cases(), clear::cases(), snapshots::cases(), sublevels::cases()];
    cases.into_iter().flatten().map(Arc::new).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn store_in_memory_conforms() {
    let db = Level::new(Arc::new(MemoryKv::new()));
    run_all(&cases(), false, || Handles { db: db.clone(), other: db.clone() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_conforms() {
    let cluster = Cluster::start(1).await;
    run_all(&cases(), false, || cluster.handles()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_conforms() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (db, other) = (cluster.node((leader + 1) % 3).db(), cluster.node(leader).db());
    run_all(&cases(), false, || Handles { db: db.clone(), other: other.clone() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_conforms_while_its_leader_is_killed_repeatedly() {
    let cluster = Arc::new(Cluster::start(3).await);
    let killed = cluster.clone();
    let killer = tokio::spawn(async move {
        for _ in 0..KILLS {
            tokio::time::sleep(KILL_INTERVAL).await;
            killed.kill_leader().await;
        }
    });
    let cases = cases();
    while !killer.is_finished() {
        run_all(&cases, true, || cluster.handles()).await;
    }
    killer.await.unwrap();
}
