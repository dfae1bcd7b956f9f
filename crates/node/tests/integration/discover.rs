//! Nodes without a list of peers. A channel takes the place of the discovery service.

use std::{sync::Arc, time::Duration};

use crate::{
    common::{Count, cluster, options, start, stores},
    join::spawn_start,
};
use coracle_node::{BootstrapMode, DiscoveredNodes, Group, NodeOptions, StartError, StartOptions};
use coracle_storage::InMemory;
use coracle_transport::Address;
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;
use tokio::sync::watch;

/// Returns the options of a node at `/memory/AT` that searches at the addresses in the channel.
fn searching(at: u64, found: &watch::Sender<Vec<Address>>, founders: usize) -> NodeOptions {
    let nodes = DiscoveredNodes { addresses: found.subscribe(), founders };
    NodeOptions { founding: BootstrapMode::Discover(nodes), ..options(at, 1) }
}

async fn wait_for_voters(node: &Group, count: usize) {
    let is_complete = || {
        let members = node.status().members;
        members.len() == count && members.iter().all(|member| member.role == "voter")
    };
    until(&format!("there are {count} voters"), is_complete).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_discovered_nodes_bootstrap_one_cluster_and_further_ones_join_it() {
    let (network, stores) = (MemoryNetwork::new(), stores(5));
    let (found, _) = watch::channel((1..=5).map(Address::memory).collect());
    // One more than the number of founders starts at the same time.
    let starting: Vec<_> =
        (1..5).map(|at| spawn_start(&network, &stores[at as usize - 1], searching(at, &found, 3))).collect();
    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(node.await.unwrap().unwrap());
    }
    wait_for_voters(&nodes[0], 4).await;
    nodes.push(start(&network, &stores[4], searching(5, &found, 0)).await.unwrap());
    wait_for_voters(&nodes[4], 5).await;
    let clusters: Vec<_> = nodes.iter().map(|node| node.status().cluster).collect();
    assert!(clusters[0].is_some() && clusters.iter().all(|cluster| *cluster == clusters[0]), "{clusters:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_have_all_moved_find_each_other_by_discovery() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    nodes[0].propose("x").await.unwrap();
    for node in &nodes {
        node.shutdown().await;
    }
    let (found, _) = watch::channel(Vec::new());
    let mut moved = Vec::new();
    for (store, at) in stores.iter().zip(11..) {
        moved.push(start(&network, store, searching(at, &found, 3)).await.unwrap());
    }
    // Discovery takes longer than the start.
    found.send_replace((11..14).map(Address::memory).collect());
    let is_new = |address: &String| address.len() == "/memory/11".len();
    let is_recorded = || moved[0].status().members.iter().all(|member| member.addresses.iter().all(is_new));
    until("the new addresses are recorded", is_recorded).await;
    assert_eq!(moved[0].propose("x").await.unwrap().data, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn search_without_enough_founders_times_out_with_their_number() {
    let (network, store) = (MemoryNetwork::new(), stores(1).remove(0));
    let (found, _) = watch::channel(vec![Address::memory(1), Address::memory(9)]);
    let mut further = StartOptions::default();
    further.bootstrap_timeout = Some(Duration::from_millis(500));
    let machine = Box::new(InMemory::new(Count::default()));
    let transport = Arc::new(network.transport());
    let starting = Group::start(searching(1, &found, 3), further, store, transport, machine);
    let error = starting.await.unwrap_err();
    assert!(matches!(error, StartError::BootstrapTimeout { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains("/memory/9") && text.contains("1 of 3 discovered"), "{text}");
}
