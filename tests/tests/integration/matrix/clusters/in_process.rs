//! Cluster whose nodes run in this process, on the transport in memory.

use std::{sync::Arc, time::Duration};

use coracle::{
    Builder, MemoryNetwork, Node,
    core::NodeId,
    level::{HandleOptions, Level},
};
use coracle_tests::{
    redis::Redis,
    scope::has_redis,
    state::{self, State},
    wait::{TIMEOUT, wait_until},
};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::{STORAGES, Storage, TestCluster};

/// Cluster of nodes from the crate `coracle`.
pub(crate) struct InProcess {
    /// `None` while a node is down.
    nodes: Vec<Option<Node>>,
    /// Address of each node on the network.
    addresses: Vec<usize>,
    network: MemoryNetwork,
    redis: Option<Redis>,
    folder: TempDir,
}

impl InProcess {
    pub(crate) async fn start() -> InProcess {
        let network = MemoryNetwork::new();
        let redis = has_redis().then(Redis::start);
        let folder = tempfile::tempdir().unwrap();
        let addresses: Vec<usize> = (1..=STORAGES.len()).collect();
        let peers: Vec<String> = addresses.iter().map(|address| format!("/memory/{address}")).collect();
        let mut cluster = InProcess { nodes: Vec::new(), addresses, network, redis, folder };
        let started: Vec<_> =
            (0..STORAGES.len()).map(|node| tokio::spawn(cluster.builder(node).peers(&peers).build())).collect();
        for node in started {
            cluster.nodes.push(Some(node.await.unwrap().unwrap()));
        }
        cluster
    }

    fn builder(&self, node: usize) -> Builder {
        let data = self.folder.path().join(format!("n{node}"));
        Node::builder()
            .address(format!("/memory/{}", self.addresses[node]))
            .network(&self.network)
            .storage(STORAGES[node].url(&data, self.redis.as_ref(), "node"))
            .heartbeat_interval(Duration::from_millis(50))
            .election_timeout(Duration::from_millis(300)..=Duration::from_millis(600))
    }

    fn node(&self, node: usize) -> &Node {
        self.nodes[node].as_ref().unwrap()
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    /// Returns the leader, as soon as there is one.
    fn leader(&self) -> &Node {
        let mut leader = None;
        wait_until("a node is the leader", || {
            leader = self.running().find(|node| node.status().role == "leader");
            leader.is_some()
        });
        leader.unwrap()
    }

    /// Removes the member that no longer runs.
    async fn remove_lost(&self) {
        let running: Vec<NodeId> = self.running().map(|node| node.id()).collect();
        let leader = self.leader();
        let lost = leader.status().members.into_iter().find(|member| !running.contains(&member.id)).unwrap();
        leader.leave(lost.id).await.unwrap();
    }
}

impl TestCluster for InProcess {
    async fn make_leader(&self, node: usize) {
        let id = self.node(node).id();
        let transfer = async {
            while self.leader().id() != id {
                // This fails if the node has not caught up yet.
                if self.leader().transfer(Some(id)).await.is_err() {
                    sleep(Duration::from_millis(20)).await;
                }
            }
        };
        timeout(TIMEOUT, transfer).await.expect("the node does not become the leader");
    }

    fn level(&self, node: usize) -> Level {
        let backoff_max = Duration::from_millis(200);
        let options = HandleOptions { deadline: TIMEOUT, backoff_max, ..HandleOptions::default() };
        Level::with_options(Arc::clone(&self.node(node).kv()), options)
    }

    async fn crash(&mut self, node: usize) {
        // The node is isolated first, so that it cannot transfer leadership.
        self.network.isolate(self.addresses[node] as u64);
        self.nodes[node].take().unwrap().shutdown().await;
        self.network.heal();
    }

    async fn restart(&mut self, node: usize) {
        let mut builder = self.builder(node);
        if STORAGES[node] == Storage::Memory {
            self.remove_lost().await;
            let members: Vec<String> =
                self.running().flat_map(|node| node.addresses()).map(ToString::to_string).collect();
            self.addresses[node] = STORAGES.len() + 1;
            builder = self.builder(node).join(members);
        }
        self.nodes[node] = Some(builder.build().await.unwrap());
    }

    fn wait_for_voters(&mut self) {
        wait_until("all nodes are voters", || {
            self.running().all(|node| {
                let members = node.status().members;
                members.len() == STORAGES.len() && members.iter().all(|member| member.role == "voter")
            })
        });
    }

    fn isolate(&self, node: usize) {
        self.network.isolate(self.addresses[node] as u64);
    }

    fn heal(&self, _: usize) {
        self.network.heal();
    }

    async fn wait_for_state(&self, node: usize, expected: &State) {
        state::wait_for_node(&*self.node(node).kv(), expected).await;
    }
}
