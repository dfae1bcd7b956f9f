//! Cluster of real processes on real sockets.

use std::path::PathBuf;

use coracle::level::Level;
use coracle_tests::{
    certs,
    cluster::Cluster,
    network::Network,
    node::Node,
    redis::Redis,
    scope::has_redis,
    state::{self, State},
    wait::eventually,
};

use super::{STORAGES, Storage, TestCluster, Transport};

const HOST: &str = "127.0.0.1";

/// Cluster of processes, with a proxy for each peer port.
pub(crate) struct Processes {
    transport: Transport,
    cluster: Cluster,
    redis: Option<Redis>,
    network: Network,
    /// ID of the node that has crashed last.
    crashed: String,
}

impl Processes {
    pub(crate) fn start(transport: Transport) -> Processes {
        let redis = has_redis().then(Redis::start);
        let network = Network::default();
        let cluster = Cluster::configured(STORAGES.len(), &[], |nodes| {
            for (node, storage) in nodes.iter_mut().zip(STORAGES) {
                configure(node, transport, storage, redis.as_ref(), &network);
            }
            let peers: Vec<String> = nodes.iter().map(Node::address).collect();
            nodes.iter_mut().for_each(|node| node.peers.clone_from(&peers));
        });
        Processes { transport, cluster, redis, network, crashed: String::new() }
    }

    /// Returns whether proxies can isolate a node. If not, stopping its process holds back the same messages.
    fn can_partition(&self) -> bool {
        self.transport != Transport::Unix && Network::can_isolate()
    }
}

/// Sets the storage, the certificate and the proxy of a node.
fn configure(node: &mut Node, transport: Transport, storage: Storage, redis: Option<&Redis>, network: &Network) {
    node.storage = Some(storage.url(&node.data, redis, &format!("n{}", node.api_port)));
    match transport {
        Transport::Tcp | Transport::Memory => {}
        Transport::TcpOverTls => node.set_address_suffix("/tls"),
        Transport::Grpc => node.set_address_suffix("/http"),
        Transport::GrpcOverTls => node.set_address_suffix("/tls/http"),
        Transport::Unix => return node.use_unix_socket(),
    }
    if matches!(transport, Transport::TcpOverTls | Transport::GrpcOverTls) {
        let folder: PathBuf = node.data.with_file_name("certs");
        if !folder.exists() {
            certs::create(&folder, &[HOST]);
        }
        certs::set_certificate(node, &folder, HOST);
    }
    network.add(node);
}

impl TestCluster for Processes {
    async fn make_leader(&self, node: usize) {
        let id = self.cluster.id(node);
        eventually("the node is the leader", || {
            if self.cluster.is_leader(node) {
                return Ok(());
            }
            Err(format!("{:?}", self.cluster.cli(&["transfer", &id])))
        });
    }

    fn level(&self, _: usize) -> Level {
        self.cluster.level()
    }

    async fn crash(&mut self, node: usize) {
        self.crashed = self.cluster.id(node);
        self.cluster.nodes[node].kill();
        self.cluster.nodes[node].wait();
    }

    async fn restart(&mut self, node: usize) {
        if STORAGES[node] == Storage::Memory {
            self.cluster.cli(&["leave", &self.crashed]).expect(0);
            let mut new = Node::new(&format!("new{node}"), self.cluster.folder());
            configure(&mut new, self.transport, STORAGES[node], self.redis.as_ref(), &self.network);
            let members = self.cluster.addresses(&self.cluster.others(node));
            new.extra.extend(["--join".to_owned(), members]);
            self.cluster.nodes[node] = new;
        }
        self.cluster.nodes[node].start();
        // The node with Redis is ready much later.
        if STORAGES[node] != Storage::Redis {
            self.cluster.nodes[node].expect_ready();
        }
    }

    fn wait_for_voters(&mut self) {
        self.cluster.nodes.iter_mut().for_each(Node::expect_ready);
        let all: Vec<usize> = (0..STORAGES.len()).collect();
        self.cluster.wait_for_voters(&all);
    }

    fn isolate(&self, node: usize) {
        let node = &self.cluster.nodes[node];
        if self.can_partition() { self.network.isolate(node.peer_port, node.pid()) } else { node.signal("STOP") }
    }

    fn heal(&self, node: usize) {
        if self.can_partition() { self.network.heal() } else { self.cluster.nodes[node].signal("CONT") }
    }

    async fn wait_for_state(&self, node: usize, expected: &State) {
        state::wait_for_node(&self.cluster.client_at(node), expected).await;
    }
}
