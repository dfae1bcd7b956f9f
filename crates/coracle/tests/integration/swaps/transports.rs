//! Member records that follow their node's configured addresses.

use std::{collections::HashMap, io, sync::Arc};

use coracle::{
    Builder, MemoryNetwork, Node, StreamTransport,
    core::{MembershipChange, NodeRecord},
    open_store,
    storage::Store,
};
use parking_lot::Mutex;

use super::{THREE, bootstrap, wait_for_members};
use crate::common::{get, leader};

/// Connects stream transports by their names, without sockets.
#[derive(Clone, Default)]
pub(super) struct Pipes(Arc<Mutex<HashMap<String, Arc<StreamTransport>>>>);

impl Pipes {
    pub(super) fn transport(&self, name: &str) -> Arc<StreamTransport> {
        let pipes = self.clone();
        let transport = Arc::new(StreamTransport::new(move |name: String| {
            let peer = pipes.0.lock().get(&name).cloned();
            async move {
                let (near, far) = tokio::io::duplex(64 << 10);
                peer.ok_or(io::ErrorKind::ConnectionRefused)?.accept(far, "a pipe");
                Ok(near)
            }
        }));
        self.0.lock().insert(name.to_owned(), transport.clone());
        transport
    }
}

/// Nodes whose stores outlive them.
struct Cluster {
    network: MemoryNetwork,
    pipes: Pipes,
    stores: [Arc<dyn Store>; 3],
}

impl Cluster {
    fn new() -> Cluster {
        let stores = [(); 3].map(|()| open_store(&"memory:".parse().unwrap()).unwrap());
        Cluster { network: MemoryNetwork::new(), pipes: Pipes::default(), stores }
    }

    fn builder(&self, at: usize, addresses: &[&str]) -> Builder {
        let builder = addresses.iter().fold(Node::builder(), Builder::address).store(self.stores[at].clone());
        match addresses.iter().find_map(|address| address.strip_prefix("custom:")) {
            Some(name) => builder.custom_transport(self.pipes.transport(name)),
            None if addresses[0].starts_with("/memory") => builder.network(&self.network),
            None => builder,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_two_rolling_restarts_move_a_cluster_from_its_own_transport_to_a_built_in_one() {
    let cluster = Cluster::new();
    let own = ["custom:a", "custom:b", "custom:c"];
    let builders = (0..3).map(|at| cluster.builder(at, &own[at..=at]).peers(own)).collect();
    let mut nodes = crate::common::build_all(builders).await;
    let mut sockets = vec!["/ip4/127.0.0.1/tcp/0".to_owned(); 3];
    for (restart, at) in (1..).zip([0, 1, 2, 0, 1, 2]) {
        nodes[at].shutdown().await;
        let addresses = [own[at], &sockets[at]];
        nodes[at] = cluster.builder(at, &addresses[usize::from(restart > 3)..]).build().await.unwrap();
        sockets[at] = nodes[at].addresses().last().unwrap().to_string();
        let status = nodes[at].raft_status();
        assert!(status.membership.node(status.id).unwrap().addresses.contains(&sockets[at]), "{restart}");
        assert_eq!(nodes[at].db().increment("restarts", 1).await.unwrap(), restart);
    }
    sockets.sort();
    wait_for_members(&nodes[0], &sockets.iter().map(|address| format!("voter {address}")).collect::<Vec<_>>()).await;
}

#[tokio::test(start_paused = true)]
async fn c01_record_keeps_an_address_that_its_node_has_never_configured() {
    let cluster = Cluster::new();
    let mut nodes = bootstrap(3, |at| cluster.builder(at, &THREE[at..=at])).await;
    let leader = &nodes[leader(&nodes).await];
    let record = leader.raft_status().membership.node(nodes[0].id()).unwrap().clone();
    let addresses = vec![THREE[0].to_owned(), "custom:proxy".to_owned()];
    let change = MembershipChange { set: vec![NodeRecord { addresses, ..record }], remove: Vec::new() };
    leader.change_membership(change).await.unwrap();
    let others = ["voter /memory/2", "voter /memory/3"];
    for (configured, recorded) in [
        (&[THREE[0], "custom:a"][..], "voter /memory/1 custom:proxy custom:a"),
        (&[THREE[0]], "voter /memory/1 custom:proxy"),
    ] {
        nodes[0].shutdown().await;
        let builder = configured.iter().fold(Node::builder(), Builder::address).bind(THREE[0]);
        nodes[0] = builder.network(&cluster.network).store(cluster.stores[0].clone()).build().await.unwrap();
        wait_for_members(&nodes[1], &[recorded, others[0], others[1]]).await;
        assert_eq!(get(&nodes[0].db(), "boat").await.as_deref(), Some("coracle"));
    }
}
