//! Metadata that members set for themselves.

use std::time::Duration;

use crate::common::{DEADLINE, cluster, options, start, stores};
use coracle_node::{Group, MetadataError};
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;

/// Waits until each node knows this metadata of each node, in order.
async fn wait_for(nodes: &[Group], expected: &[&str]) {
    let has_all = |reader: &Group| {
        nodes.iter().zip(expected).all(|(node, expected)| reader.metadata(node.id()).is_some_and(|it| it == *expected))
    };
    until("all nodes have the metadata of all", || nodes.iter().all(has_all)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_member_sets_its_own_metadata_and_keeps_it_over_a_restart() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let mut nodes = cluster(&network, &stores).await;
    for (node, rack) in nodes.iter().zip(["rack 1", "rack 2", "rack 3"]) {
        node.set_metadata(rack, DEADLINE).await.unwrap();
    }
    wait_for(&nodes, &["rack 1", "rack 2", "rack 3"]).await;
    nodes[0].set_metadata("", DEADLINE).await.unwrap();
    wait_for(&nodes, &["", "rack 2", "rack 3"]).await;
    let too_large = nodes[0].set_metadata(vec![0; 1025], DEADLINE).await;
    assert_eq!(too_large, Err(MetadataError::TooLarge { max: 1024, got: 1025 }));

    nodes.remove(2).shutdown().await;
    nodes.push(start(&network, &stores[2], options(3, 3)).await.unwrap());
    wait_for(&nodes, &["", "rack 2", "rack 3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_leader_announces_its_metadata_later() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores).await;
    network.isolate(1);
    let cut_off = nodes[0].set_metadata("rack 1", Duration::from_millis(50)).await;
    assert!(matches!(cut_off, Err(MetadataError::TimedOut { .. })), "{cut_off:?}");
    network.heal();
    wait_for(&nodes, &["rack 1", ""]).await;
}
