//! The warning about failing writes.

use std::{sync::Arc, time::Duration};

use coracle_node::{Group, ProblemKind};
use coracle_storage_memory::MemoryStore;
use coracle_transport_memory::MemoryNetwork;
use tokio::time::{sleep, timeout};

use crate::common::cluster_with;

const SECOND: Duration = Duration::from_secs(1);

/// A cluster whose leader outlasts an isolation of 15 s.
struct Cluster {
    network: MemoryNetwork,
    leader: Group,
    leader_address: u64,
    _nodes: Vec<Group>,
}

impl Cluster {
    async fn start() -> Cluster {
        let network = MemoryNetwork::new();
        let stores = [(); 3].map(|()| Arc::new(MemoryStore::new()));
        let nodes = cluster_with(&network, &stores, |options| {
            options.replica.raft.election_timeout_min = 20 * SECOND;
            options.replica.raft.election_timeout_max = 25 * SECOND;
        })
        .await;
        nodes[0].wait_for_leader(60 * SECOND).await.unwrap();
        nodes[0].propose("x").await.unwrap();
        let (leader, leader_address) = nodes.iter().zip(1..).find(|(node, _)| node.status().role == "leader").unwrap();
        Cluster { network, leader: leader.clone(), leader_address, _nodes: nodes }
    }

    /// Lets `count` writes time out after 2 s each, and then one succeed.
    async fn fail_and_recover(&self, count: usize) {
        self.network.isolate(self.leader_address);
        for _ in 0..count {
            timeout(2 * SECOND, self.leader.propose("x")).await.unwrap_err();
        }
        self.network.rejoin(self.leader_address);
        self.leader.propose("x").await.unwrap();
    }

    fn warns(&self) -> bool {
        self.leader.last_diagnosis().problems.iter().any(|problem| problem.kind == ProblemKind::WritesFailing)
    }
}

#[tokio::test(start_paused = true)]
async fn warning_outlasts_a_brief_recovery_but_isolated_timeouts_do_not_renew_it() {
    let cluster = Cluster::start().await;
    cluster.fail_and_recover(7).await;
    assert!(cluster.warns());
    for _ in 0..4 {
        sleep(8 * SECOND).await;
        cluster.fail_and_recover(1).await;
    }
    assert!(!cluster.warns());
}

#[tokio::test(start_paused = true)]
async fn write_without_a_timeout_counts_as_failing_while_it_waits() {
    let cluster = Cluster::start().await;
    cluster.network.isolate(cluster.leader_address);
    tokio::select! {
        outcome = cluster.leader.propose("x") => panic!("{outcome:?}"),
        warns = async { sleep(15 * SECOND).await; cluster.warns() } => assert!(warns),
    }
}
