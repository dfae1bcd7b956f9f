//! Replica comparison on embedded nodes.

use std::time::Duration;

use coracle::{MemoryNetwork, Node, level::machine::Verdict};
use coracle_wait::until;

use crate::common::{DEADLINE, build_all};

#[cfg(feature = "file")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c29_replicas_on_different_engines_agree_under_writes() {
    let (network, folder) = (MemoryNetwork::new(), tempfile::tempdir().unwrap());
    let (addresses, path) = (["/memory/1", "/memory/2", "/memory/3"], folder.path().display());
    let storages = ["memory:".to_owned(), format!("file:{path}/file"), format!("sled:{path}/sled")];
    let node =
        |(address, storage)| Node::builder().network(&network).address(address).peers(addresses).storage(storage);
    let nodes = build_all(addresses.into_iter().zip(storages).map(node).collect()).await;
    let db = nodes[0].db();
    let writer = tokio::spawn(async move {
        for number in 0..=u64::MAX {
            // A write may time out on a busy machine. Only the load matters.
            let _ = db.put(format!("key-{}", number % 50), number.to_string()).await;
        }
    });
    for node in &nodes {
        let agreed = async {
            loop {
                // An election may interrupt a comparison, and a slow replica may miss one.
                let Ok(comparison) = node.verify().await else { continue };
                assert!(comparison.suspects.is_empty(), "{comparison:?}");
                if comparison.verdict == Verdict::Agreed {
                    return comparison;
                }
            }
        };
        assert_eq!(tokio::time::timeout(DEADLINE, agreed).await.expect("deadline missed").replicas.len(), 3);
    }
    writer.abort();
    for node in nodes {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn embedded_node_compares_periodically() {
    let builder = || Node::builder().network(&MemoryNetwork::new()).address("/memory/1").storage("memory:");
    let error = builder().verify_interval(Some(Duration::ZERO)).build().await.unwrap_err();
    assert!(error.to_string().contains("verify_interval"), "{error}");
    let node = builder().verify_interval(Some(Duration::from_millis(10))).build().await.unwrap();
    let written = node.db().put("key", "value").await.unwrap();
    let is_compared =
        || node.last_comparison().is_some_and(|it| it.revision > written && it.verdict == Verdict::Agreed);
    until("the write is compared", is_compared).await;
    node.shutdown().await;
}
