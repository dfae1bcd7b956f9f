//! The problems that a node reports.

use std::{sync::Arc, time::Duration};

use coracle_node::ProblemKind;
use coracle_storage_memory::MemoryStore;
use coracle_transport_memory::MemoryNetwork;
use tokio::time::{sleep, timeout};

use crate::common::cluster_with;

#[tokio::test(start_paused = true)]
async fn brief_recovery_does_not_hide_that_writes_keep_failing() {
    let network = MemoryNetwork::new();
    let stores = [(); 3].map(|()| Arc::new(MemoryStore::new()));
    let nodes = cluster_with(&network, &stores, |options| {
        options.replica.raft.election_timeout_min = Duration::from_secs(5);
        options.replica.raft.election_timeout_max = Duration::from_secs(10);
    })
    .await;
    nodes[0].propose("x").await.unwrap();
    let (leader, at) = nodes.iter().zip(1..).find(|(node, _)| node.status().role == "leader").unwrap();
    let warns = || leader.last_diagnosis().problems.iter().any(|problem| problem.kind == ProblemKind::WritesFailing);
    let fail_and_recover = async |failures| {
        for _ in 0..failures {
            network.isolate(at);
            timeout(Duration::from_secs(2), leader.propose("x")).await.unwrap_err();
            network.rejoin(at);
            // The leader hears from its followers again, and stays.
            sleep(Duration::from_secs(1)).await;
        }
        leader.propose("x").await.unwrap();
    };

    for _ in 0..5 {
        fail_and_recover(1).await;
    }
    assert!(!warns(), "isolated timeouts are no problem");
    fail_and_recover(5).await;
    assert!(warns());
    sleep(Duration::from_secs(30)).await;
    assert!(!warns());
}
