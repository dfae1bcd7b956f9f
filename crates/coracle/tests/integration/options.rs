//! Options of the builders: their validation, and their effect.

use std::{sync::Arc, time::Duration};

use crate::common::{DEADLINE, build_all, get, leader};
use coracle::{BuildError, Builder, Groups, MemoryNetwork, Node, RequestError, core::NodeId};
use coracle_storage_memory::MemoryStore;
use coracle_wait::until;
use tokio::time::timeout;

fn builder(network: &MemoryNetwork, at: u64, of: u64) -> Builder {
    let peers = (1..=of).map(|peer| format!("/memory/{peer}"));
    Node::builder().address(format!("/memory/{at}")).network(network).peers(peers).storage("memory:")
}

#[tokio::test]
async fn one_error_names_all_invalid_options_before_anything_is_opened() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let invalid = Node::builder()
        .address("nonsense")
        .storage(format!("file:{}", data.display()))
        .heartbeat_interval(Duration::from_secs(1))
        .command_timeout(Duration::ZERO)
        .metadata(vec![0; 2000]);
    let error = invalid.build().await.unwrap_err();
    let text = error.to_string();
    let BuildError::Several(problems) = error else { panic!("expected several problems: {text}") };
    assert_eq!(problems.len(), 4, "{text}");
    for part in ["nonsense", "heartbeat_interval", "command timeout", "1024"] {
        assert!(text.contains(part), "{part} is missing: {text}");
    }
    assert!(!data.exists());
    let error = Groups::builder().cluster("").open().await.unwrap_err();
    assert!(matches!(&error, BuildError::Several(problems) if problems.len() == 2), "{error}");
}

#[tokio::test]
async fn a_prepared_node_has_its_final_id_and_listens_later() {
    let (network, store) = (MemoryNetwork::new(), Arc::new(MemoryStore::new()));
    let with_store = || builder(&network, 1, 1).store(store.clone());
    let prepared = with_store().id_generator(|| NodeId(7)).prepare().await.unwrap();
    assert_eq!(prepared.id(), NodeId(7));
    // Its address is still free.
    builder(&network, 1, 1).build().await.unwrap().shutdown().await;
    let node = prepared.listen().await.unwrap();
    node.db().put("boat", "coracle").await.unwrap();
    assert_eq!(node.shutdown().await, coracle::StopReason::Shutdown);

    let again = with_store().id_generator(|| panic!("the store has an ID")).build().await.unwrap();
    assert_eq!(again.id(), NodeId(7));
    assert_eq!(get(&again.db(), "boat").await.as_deref(), Some("coracle"));
    again.shutdown().await;
    let reserved = builder(&network, 1, 1).id_generator(|| NodeId(0)).prepare().await.unwrap_err();
    assert!(reserved.to_string().contains("reserved"), "{reserved}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_without_a_majority_ends_with_the_command_timeout() {
    let network = MemoryNetwork::new();
    let limited = |at| builder(&network, at, 2).command_timeout(Duration::from_millis(100));
    let nodes = build_all(vec![limited(1), limited(2)]).await;
    let leading = leader(&nodes).await;
    // The leader does not step down before the end of the test, which would end the command, too.
    for node in &nodes {
        node.set_timeouts(Duration::from_millis(100), 10 * DEADLINE..=20 * DEADLINE).unwrap();
    }
    assert!(nodes[0].set_timeouts(Duration::from_secs(1), DEADLINE..=DEADLINE).is_err());
    network.isolate(1);
    let outcome = timeout(DEADLINE, nodes[leading].propose("x")).await.expect("the command ends");
    assert_eq!(outcome, Err(RequestError::Unknown));
    let outcome = timeout(DEADLINE, nodes[leading].db().put("boat", "coracle")).await.expect("the operation ends");
    assert!(outcome.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_of_the_builder_reaches_all_nodes() {
    let network = MemoryNetwork::new();
    let nodes = build_all(vec![builder(&network, 1, 2).metadata("rack 1"), builder(&network, 2, 2)]).await;
    until("both nodes have the metadata", || {
        nodes.iter().all(|node| node.metadata(nodes[0].id()).is_some_and(|metadata| metadata == "rack 1"))
    })
    .await;
}
