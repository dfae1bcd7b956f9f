//! Member records that follow their node's configured addresses.

use std::{collections::HashMap, io, sync::Arc};

use coracle::{
    Builder, MemoryNetwork, Node, ProblemKind, StreamTransport,
    core::{MembershipChange, NodeRecord},
    open_store,
    storage::Store,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{MINUTE, THREE, bootstrap, wait_for_members};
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
        let status = nodes[at].group().raft_status();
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
    let record = leader.group().raft_status().membership.node(nodes[0].id()).unwrap().clone();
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

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn c01_records_follow_members_that_have_all_changed_their_transport_in_one_step() {
    let cluster = Cluster::new();
    for node in bootstrap(3, |at| cluster.builder(at, &THREE[at..=at])).await {
        node.shutdown().await;
    }
    let directory = tempfile::tempdir().unwrap();
    let sockets = ["a", "b", "c"].map(|name| format!("{}/{name}", directory.path().display()).replace('/', "%2F"));
    let sockets = sockets.map(|path| format!("/unix/{path}"));
    let builders = (0..3).map(|at| cluster.builder(at, &[&sockets[at]]).peers(&sockets)).collect();
    let nodes = crate::common::build_all(builders).await;
    wait_for_members(&nodes[0], &sockets.map(|address| format!("voter {address}"))).await;
}

#[tokio::test(start_paused = true)]
async fn c01_replaced_members_with_their_old_data_do_not_make_a_successor_think_it_was_removed() {
    let old = Cluster::new();
    let new = Cluster { pipes: old.pipes.clone(), ..Cluster::new() };
    let own = ["custom:a", "custom:b", "custom:c"];
    let start = |data: &Cluster, at: usize| data.builder(at, &own[at..=at]).peers(own).replace_wiped(true);
    let mut nodes = crate::common::build_all((0..3).map(|at| start(&old, at)).collect()).await;
    nodes[0].db().put("boat", "coracle").await.unwrap();
    for (data, count) in [(&new, 3), (&old, 2)] {
        for (at, node) in nodes[..count].iter_mut().enumerate() {
            node.shutdown().await;
            // A node that still knows a leader ignores rejections.
            sleep(MINUTE / 6).await;
            *node = start(data, at).build().await.unwrap();
        }
    }
    sleep(MINUTE).await;
    let diagnosis = nodes[2].diagnose().await;
    assert!(!diagnosis.has(ProblemKind::Removed) && diagnosis.has(ProblemKind::NoLeader), "{diagnosis:?}");
}
