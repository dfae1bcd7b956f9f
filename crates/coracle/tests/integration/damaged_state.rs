//! Recovery of damaged key-value data from the other nodes.
#![cfg(all(feature = "file", feature = "memory"))]

use std::{fs, path::Path, time::Duration};

use coracle::{
    MemoryNetwork, Node, StoppedNode, StoreOptions,
    core::GroupId,
    open_store,
    storage::{KvOp, ScanRange},
};
use coracle_wait::until;

use crate::common::{build_all, get};

const ADDRESSES: [&str; 3] = ["/memory/7201", "/memory/7202", "/memory/7203"];

async fn start(number: usize, folder: &Path) -> Node {
    let storage = format!("file:{}", folder.join(number.to_string()).display());
    let small = |options: &mut coracle::NodeOptions| {
        options.replica.log_entries_max = 50;
        options.replica.log_entries_kept = 10;
    };
    let builder = Node::builder().address(ADDRESSES[number]).peers(ADDRESSES).storage(storage).options(small);
    tokio::time::timeout(Duration::from_secs(60), builder.build()).await.expect("the node starts in time").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_data_is_set_aside_and_recovered_from_a_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    let (first, second, third) = tokio::join!(start(0, path), start(1, path), start(2, path));
    let (id, db) = (third.id(), first.db());
    for number in 0..200 {
        db.put(format!("key-{number}"), format!("{number}")).await.unwrap();
    }
    third.shutdown().await;
    // This waits until the node has closed its files.
    drop(coracle::storage::files::lock(&path.join("2")).unwrap());
    let data = path.join("2/state.redb");
    let mut bytes = fs::read(&data).unwrap();
    bytes.iter_mut().take(8192).for_each(|byte| *byte = !*byte);
    fs::write(&data, bytes).unwrap();
    let third = start(2, path).await;
    assert_eq!(third.id(), id, "the node is still the same member");
    let value = third.db().get("key-150").await.unwrap();
    assert_eq!(value.as_deref(), Some(&b"150"[..]));
    assert!(path.join("2/state.aside").exists(), "the damaged data is kept");
    for node in [first, second, third] {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_that_the_state_machine_finds_while_it_opens_is_repaired_in_the_same_start() {
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let url = format!("file:{}", folder.path().display());
    // The store itself reads a database that fits in its cache, before the state machine does.
    let builder = || Node::builder().store_options(StoreOptions::default().memory_budget(4096));
    let start = async || builder().network(&network).address("/memory/1").storage(&url).build().await.unwrap();
    let (node, value) = (start().await, "large".repeat(400));
    node.db().put("other", "small").await.unwrap();
    node.shutdown().await;
    // The state machine reads the first key's value when it opens. After a restart, that goes to the value log.
    let node = start().await;
    node.db().put("first", &value).await.unwrap();
    node.defragment().await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;
    // This waits until the node has closed its files.
    drop(StoppedNode::open(&url.parse().unwrap(), &StoreOptions::default()).unwrap());
    let segment = folder.path().join("state.redb.values/00000001.segment");
    let mut bytes = fs::read(&segment).unwrap();
    bytes[100] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let node = start().await;
    assert_eq!(get(&node.db(), "first").await, Some(value));
    assert!(folder.path().join("state.aside").exists(), "the damaged data is kept");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c31_running_node_replaces_a_wrong_row_in_every_store() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name).display().to_string();
    let mut urls = vec!["memory:".to_owned(), format!("file:{}", at("a")), format!("file:{}?state=memory", at("b"))];
    urls.extend(cfg!(feature = "sled").then(|| format!("sled:{}", at("c"))));
    let stores: Vec<_> = urls.iter().map(|url| open_store(&url.parse().unwrap()).unwrap()).collect();
    let (network, address) = (MemoryNetwork::new(), |number| format!("/memory/{}", number + 1));
    let builder = |number: usize| {
        let builder = Node::builder().address(address(number)).peers((0..urls.len()).map(address)).network(&network);
        builder.store(stores[number].clone()).options(|options| {
            (options.replica.log_entries_max, options.replica.log_entries_kept) = (10, 2);
        })
    };
    let nodes = build_all((0..urls.len()).map(builder).collect()).await;
    for number in 0..30 {
        nodes[0].db().put(format!("key-{number}"), "right").await.unwrap();
    }
    for ((node, store), url) in nodes.iter().zip(&stores).zip(&urls) {
        let (db, kv) = (node.db(), store.kv(GroupId(1)).unwrap());
        assert_eq!(get(&db, "key-29").await.as_deref(), Some("right"));
        let rows = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap();
        let (row, _) = rows.into_iter().find(|(row, _)| row.ends_with(b"key-17")).unwrap();
        kv.write(vec![KvOp::Put(row, "\x7f".into())], kv.applied().unwrap().unwrap()).unwrap();
        // The handle retries until the rebuild is complete.
        assert_eq!(get(&db, "key-17").await.as_deref(), Some("right"), "{url}");
        until("the rebuild is reported", || !node.status().is_state_behind).await;
        assert_eq!(node.measurements().state_rebuilds, 1, "{url}");
    }
    for node in nodes {
        node.shutdown().await;
    }
}
