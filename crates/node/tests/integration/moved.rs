//! Nodes that return with their data and new addresses, and copies of nodes.

use std::sync::Arc;

use crate::{
    common::{DiskStore, cluster, options, start, stores},
    join::{join, leader, spawn_start, standby},
};
use coracle_core::MemberRole;
use coracle_core::{GroupId, NodeId};
use coracle_node::{
    BootstrapMode, Detail, FoundingRefusal, Group, JoinRefusal, JoinRole, MembershipError, NodeEvent, NodeOptions,
    StartError,
};
use coracle_storage::{LogBatch, RecoveredLog, Store};
use coracle_transport::Address;
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;

/// Returns the options of a node at `/memory/AT` that finds its peers at these addresses.
fn options_at(at: u64, peers: &[u64]) -> NodeOptions {
    let peers = peers.iter().copied().map(Address::memory).collect();
    NodeOptions { founding: BootstrapMode::Peers(peers), ..options(at, 1) }
}

/// Returns the position of a node that does not lead.
async fn follower(nodes: &[Group]) -> usize {
    let leading = leader(nodes).await.id();
    nodes.iter().position(|node| node.id() != leading).unwrap()
}

/// Waits until a node sees the member `id` at `/memory/AT`.
async fn wait_for_address(node: &Group, id: NodeId, at: u64) {
    let expected = [format!("/memory/{at}")];
    until(&format!("node {id} is recorded at {expected:?}"), || {
        node.status().members.iter().any(|member| member.id == id && member.addresses == expected)
    })
    .await;
}

/// Copies the data of a store, as `cp` does with a directory.
fn copy(store: &DiskStore) -> Arc<DiskStore> {
    let copy = DiskStore::new();
    copy.set_identity(&store.identity().unwrap().unwrap()).unwrap();
    let group = GroupId(1);
    let RecoveredLog { hard_state, tail, .. } = store.memory.log().recover(group, 1 << 30).unwrap();
    let batch = LogBatch { hard_state: Some(hard_state), ..LogBatch::append(group, tail) };
    copy.memory.log().write(&[batch]).unwrap();
    Arc::new(copy)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_moved_catches_up_and_its_address_is_recorded() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let mut nodes = cluster(&network, &stores).await;
    let at = follower(&nodes).await;
    let down = nodes.remove(at);
    down.shutdown().await;
    nodes[0].propose("x").await.unwrap();
    // Its peers are not among the options, so that only its log has their addresses.
    let moved = start(&network, &stores[at], options_at(9, &[])).await.unwrap();
    for node in nodes.iter().chain([&moved]) {
        wait_for_address(node, down.id(), 9).await;
    }
    assert_eq!(moved.propose("x").await.unwrap().data, "2");
    // The new address is as good as the old one was.
    moved.shutdown().await;
    let moved = start(&network, &stores[at], options_at(9, &[])).await.unwrap();
    assert_eq!(moved.propose("x").await.unwrap().data, "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_that_has_moved_receives_the_log_again() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores[..1]).await;
    let waiting = spawn_start(&network, &stores[1], standby(2));
    let id = join(&nodes, 2, JoinRole::Learner).await.unwrap();
    let learner = waiting.await.unwrap().unwrap();
    until("the learner has caught up", || learner.status().role == "learner").await;
    learner.shutdown().await;
    let moved = start(&network, &stores[1], standby(9)).await.unwrap();
    wait_for_address(&moved, id, 9).await;
    assert_eq!(
        nodes[0].status().members.iter().find(|member| member.id == id).unwrap().role(),
        Some(MemberRole::Learner)
    );
    moved.propose("x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_records_its_new_address_itself() {
    let (network, stores) = (MemoryNetwork::new(), stores(1));
    cluster(&network, &stores).await[0].shutdown().await;
    let moved = start(&network, &stores[0], options_at(9, &[])).await.unwrap();
    wait_for_address(&moved, moved.id(), 9).await;
    moved.propose("x").await.unwrap();
}

/// Restarts all nodes of a cluster at new addresses. They know each other's from their options only.
async fn restart_at(addresses: [u64; 3]) {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    nodes[0].propose("x").await.unwrap();
    for node in &nodes {
        node.shutdown().await;
    }
    let mut moved = Vec::new();
    for (store, at) in stores.iter().zip(addresses) {
        moved.push(start(&network, store, options_at(at, &addresses)).await.unwrap());
    }
    for (node, at) in moved.iter().zip(addresses) {
        wait_for_address(&moved[0], node.id(), at).await;
    }
    assert_eq!(moved[0].propose("x").await.unwrap().data, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_find_each_other_at_new_addresses() {
    restart_at([11, 12, 13]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_find_each_other_after_they_have_exchanged_their_addresses() {
    restart_at([2, 3, 1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_a_copy_of_a_running_node_does_not_start() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    let at = follower(&nodes).await;
    let error = start(&network, &copy(&stores[at]), options_at(9, &[1, 2, 3])).await.unwrap_err();
    let StartError::Refused(FoundingRefusal::Copied { address, id }) = &error else { panic!("{error}") };
    assert_eq!((address, *id), (&format!("/memory/{}", at + 1), nodes[at].id()));
    nodes[at].propose("x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_a_copy_that_does_not_reach_the_original_is_refused_by_the_others() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    let at = follower(&nodes).await;
    network.disconnect(9, at as u64 + 1);
    let second = start(&network, &copy(&stores[at]), options_at(9, &[1, 2, 3])).await.unwrap();
    let mut events = second.observe(Detail::Changes);
    crate::common::wait_for_event(&mut events, "the peers refuse the copy", |event| matches!(event, NodeEvent::Copied))
        .await;
    assert_eq!(second.status().leader, None);
    let refused = join(&nodes, 9, JoinRole::Voter).await.unwrap_err();
    let MembershipError::Refused { refusal: JoinRefusal::Copied { node, .. }, .. } = refused else {
        panic!("{refused}")
    };
    assert_eq!(node, nodes[at].id());
    nodes[at].propose("x").await.unwrap();
    wait_for_address(&leader(&nodes).await, node, at as u64 + 1).await;
}
