//! The switch of a running cluster to a later format (C26).

use crate::common;
use std::sync::Arc;

use coracle_core::{ConfigError, Event, FORMAT_MAX, FORMAT_MIN, Incarnation, NodeId};
use coracle_node::{
    BootstrapMode, Configuration, Detail, Group, JoinRefusal, NodeEvent, NodeOptions, StartError, StopReason,
};
use coracle_storage::{Identity, Store};
use coracle_transport::Address;
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;

use self::common::{DiskStore, cluster, cluster_with, options, start, stores};

/// Returns the options of a version that only supports the floor.
fn earlier(at: u64, of: u64) -> NodeOptions {
    let mut options = options(at, of);
    options.replica.format_max = FORMAT_MIN;
    options
}

fn format_of(store: &DiskStore) -> u32 {
    store.identity().unwrap().map_or(1, |identity| identity.format)
}

/// Restarts a node with other options.
async fn restart(network: &MemoryNetwork, store: &Arc<DiskStore>, node: Group, options: NodeOptions) -> Group {
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
    start(network, store, options).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn c26_a_cluster_switches_its_format_when_its_last_node_is_upgraded() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let mut nodes = cluster_with(&network, &stores, |options| options.replica.format_max = FORMAT_MIN).await;
    // The last of these restarts goes back to the earlier version, which is possible before the switch.
    for (at, options) in [(1, options(1, 3)), (2, options(2, 3)), (2, earlier(2, 3))] {
        let node = nodes.remove(at - 1);
        nodes.insert(at - 1, restart(&network, &stores[at - 1], node, options).await);
        nodes[2].propose("1").await.unwrap();
    }
    assert!(
        nodes.iter().all(|node| node.format() == FORMAT_MIN)
            && stores.iter().all(|store| format_of(store) == FORMAT_MIN)
    );

    let mut events = nodes[0].observe(Detail::Changes);
    for at in [2, 3] {
        let node = nodes.remove(at - 1);
        nodes.insert(at - 1, restart(&network, &stores[at - 1], node, options(at as u64, 3)).await);
    }
    // The entry is in force as soon as it is appended. The log thread raises the store later, just before it writes the
    // entry.
    let has_switched = || {
        nodes.iter().all(|node| node.format() == FORMAT_MAX)
            && stores.iter().all(|store| format_of(store) == FORMAT_MAX)
    };
    until("every node and its store have the later format", has_switched).await;
    common::wait_for_event(&mut events, "the node publishes the switch", |event| {
        matches!(event, NodeEvent::Replica(Event::FormatCommitted { format: FORMAT_MAX, .. }))
    })
    .await;

    for (node, store) in nodes.into_iter().zip(&stores) {
        assert_eq!(node.shutdown().await, StopReason::Shutdown);
        let refused = start(&network, store, earlier(9, 3)).await;
        let Err(StartError::Configuration(Configuration::Replica(error))) = refused else {
            panic!("expected a refusal")
        };
        assert_eq!(error, ConfigError::Format { format: FORMAT_MAX, supported: FORMAT_MIN });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c26_nodes_without_the_clusters_format_cannot_join() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let leader = start(&network, &stores[0], options(1, 1)).await.unwrap();
    assert_eq!(
        (leader.format(), format_of(&stores[0])),
        (FORMAT_MAX, FORMAT_MAX),
        "a new cluster of one node begins with the latest format"
    );
    let mut old = earlier(2, 1);
    old.founding = BootstrapMode::Join(vec![Address::memory(1)]);
    let Err(StartError::NotTakenIn(refusal)) = start(&network, &stores[1], old.clone()).await else {
        panic!("expected a refusal")
    };
    let JoinRefusal::Membership { why } = &refusal else { panic!("{refusal}") };
    assert!(why.contains(&format!("supports cluster format 15, but the cluster requires {FORMAT_MAX}")), "{why}");
    let mut new = options(3, 1);
    new.founding = old.founding;
    let joined = start(&network, &stores[2], new).await.unwrap();
    until("the joined node and its store have the format", || {
        joined.format() == FORMAT_MAX && format_of(&stores[2]) == FORMAT_MAX
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c26_a_new_cluster_switches_at_once() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    until("every node has the latest format", || nodes.iter().all(|node| node.format() == FORMAT_MAX)).await;
}

/// A bootstrap peer of 0.1.3 or 0.1.4 creates such an entry.
#[tokio::test(flavor = "multi_thread")]
async fn c26_first_entry_in_format_1_is_copied_and_the_cluster_switches() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let mut first = options(1, 2);
    first.replica.format_max = 1;
    // Only the node with the lowest ID creates the entry.
    for (store, id) in stores.iter().zip(1..) {
        let identity = Identity {
            node: NodeId(id),
            incarnation: Incarnation(id),
            cluster_name: "test".to_owned(),
            engine: store.engine().to_owned(),
            clusters: Default::default(),
            format: 1,
        };
        store.set_identity(&identity).unwrap();
    }
    let started = tokio::try_join!(start(&network, &stores[0], first), start(&network, &stores[1], options(2, 2)));
    let (old, new) = started.unwrap();
    assert_eq!(new.format(), 1);
    let _upgraded = restart(&network, &stores[0], old, options(1, 2)).await;
    until("the cluster has the latest format", || new.format() == FORMAT_MAX).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c26_a_single_node_of_an_earlier_version_switches_after_its_upgrade() {
    let (network, store) = (MemoryNetwork::new(), stores(1).remove(0));
    let mut first = options(1, 1);
    first.replica.format_max = 1;
    let node = start(&network, &store, first).await.unwrap();
    node.propose("1").await.unwrap();
    assert_eq!((node.format(), format_of(&store)), (1, 1));
    let node = restart(&network, &store, node, options(1, 1)).await;
    until("the node and its store have the latest format", || {
        node.format() == FORMAT_MAX && format_of(&store) == FORMAT_MAX
    })
    .await;
}
