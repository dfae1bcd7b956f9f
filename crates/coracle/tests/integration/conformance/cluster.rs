//! Cluster in this process whose nodes can be killed.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use coracle::{Builder, MemoryNetwork, Node};
use coracle_storage_memory::MemoryStore;
use coracle_wait::until;

use super::case::Handles;
use crate::common::{build_all, leader};

pub(super) struct Cluster {
    network: MemoryNetwork,
    /// Stores of the nodes, which survive a kill.
    stores: Vec<MemoryStore>,
    /// `None` while a node is down.
    nodes: Mutex<Vec<Option<Node>>>,
    /// Number of calls of [`Cluster::handles`].
    calls: AtomicUsize,
}

impl Cluster {
    /// Starts nodes, and waits until the cluster has the format that all operations need.
    pub(super) async fn start(count: usize) -> Cluster {
        let stores = (0..count).map(|_| MemoryStore::new()).collect();
        let cluster =
            Cluster { network: MemoryNetwork::new(), stores, nodes: Mutex::default(), calls: AtomicUsize::new(0) };
        let nodes = build_all((0..count).map(|node| cluster.builder(node)).collect()).await;
        until("the cluster has the newest format", || nodes.iter().all(|node| node.format() >= 2)).await;
        *cluster.nodes.lock().unwrap() = nodes.into_iter().map(Some).collect();
        cluster
    }

    fn builder(&self, node: usize) -> Builder {
        Node::builder()
            .address(format!("/memory/{}", node + 1))
            .peers((1..=self.stores.len()).map(|peer| format!("/memory/{peer}")))
            .network(&self.network)
            .store(Arc::new(self.stores[node].clone()))
            .heartbeat_interval(Duration::from_millis(50))
            .election_timeout(Duration::from_millis(300)..=Duration::from_millis(600))
            // A killed node completes no requests.
            .options(|options| options.shutdown_grace = Duration::ZERO)
    }

    fn running(&self) -> Vec<Node> {
        self.nodes.lock().unwrap().iter().flatten().cloned().collect()
    }

    /// Returns a node that runs.
    pub(super) fn node(&self, node: usize) -> Node {
        self.nodes.lock().unwrap()[node].clone().expect("the node runs")
    }

    /// Returns handles at two running nodes, if there are two. Each call begins with the next node.
    pub(super) fn handles(&self) -> Handles {
        let running = self.running();
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        let db = |node: usize| running[node % running.len()].db();
        Handles { db: db(call), other: db(call + 1) }
    }

    /// Waits for a leader while all nodes run, and returns its position.
    pub(super) async fn leader(&self) -> usize {
        leader(&self.running()).await
    }

    /// Kills the leader, and starts it again with its log.
    pub(super) async fn kill_leader(&self) {
        let leader = self.leader().await;
        let node = self.nodes.lock().unwrap()[leader].take().expect("all nodes run");
        // Without connections, the node cannot transfer its leadership.
        let address = leader as u64 + 1;
        self.network.isolate(address);
        node.shutdown().await;
        self.network.rejoin(address);
        let restarted = self.builder(leader).build().await.expect("the node starts again");
        self.nodes.lock().unwrap()[leader] = Some(restarted);
    }
}
