//! Data directories that move to another path, or to another system.
#![cfg(feature = "file")]

use std::{
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use coracle::{MemoryNetwork, Node, StoppedNode, StorageUrl, StoreOptions, storage::files};

use crate::common::get;

/// Variable for a folder that keeps the directories and their backups. `cargo xtask emulate` opens them on Linux.
const OUTPUT_VARIABLE: &str = "CORACLE_TEST_OUTPUT";
const KEYS: usize = 40;

/// Returns values of many sizes, so that some go to the value log.
fn value(key: usize) -> String {
    format!("{key},").repeat(key * key)
}

async fn start(engine: &str, path: &Path) -> Node {
    let builder = Node::builder().network(&MemoryNetwork::new()).address("/memory/1");
    builder.storage(format!("{engine}:{}", path.display())).build().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_directory_keeps_its_snapshot_log_and_values() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = env::var_os(OUTPUT_VARIABLE).map_or_else(|| temporary.path().to_owned(), PathBuf::from);
    for engine in ["file", "sled"] {
        // A canonical path has a special prefix on Windows.
        let original = fs::canonicalize(&folder).unwrap().join("node data");
        let node = start(engine, &original).await;
        for key in 0..KEYS {
            node.db().put(key.to_string(), value(key)).await.unwrap();
            if key == KEYS - 10 {
                node.snapshot().await.unwrap();
            }
        }
        node.shutdown().await;
        drop(node);

        let moved = folder.join(engine);
        files::rename(&original, &moved).unwrap();
        let node = start(engine, &moved).await;
        for key in 0..KEYS {
            assert_eq!(get(&node.db(), &key.to_string()).await, Some(value(key)), "{engine}");
        }
        node.shutdown().await;
        drop(node);
        assert!(!moved.join("state.aside").exists(), "the state was rebuilt from the snapshot and the log");

        let url = StorageUrl::of_directory(&moved).unwrap();
        let mut stopped = StoppedNode::open(&url, &StoreOptions::default()).unwrap();
        let mut backup = File::create(moved.with_extension("backup")).unwrap();
        io::copy(&mut stopped.backup().unwrap(), &mut backup).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_commands_finish_a_replacement_that_windows_left() {
    let folder = tempfile::tempdir().unwrap();
    let node = start("file", folder.path()).await;
    node.db().put("boat", value(KEYS)).await.unwrap();
    node.shutdown().await;
    drop(node);
    let database = folder.path().join("state.redb");
    files::rename(&database, &folder.path().join("state.redb.next")).unwrap();

    let url = StorageUrl::of_directory(folder.path()).unwrap();
    drop(StoppedNode::open(&url, &StoreOptions::default()).unwrap());
    assert!(database.exists() && !folder.path().join("state.redb.next").exists());
    let node = start("file", folder.path()).await;
    assert_eq!(get(&node.db(), "boat").await, Some(value(KEYS)));
    node.shutdown().await;
}
