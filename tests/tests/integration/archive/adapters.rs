//! Archives of the storage adapters other than `file:` and `memory:`.

use coracle::{MemoryNetwork, Node, Recovery, StoreOptions, core::Index};
use coracle_archive::{Archive, Directory, Until};
use coracle_tests::{redis::Redis, scope::has_redis, wait::until};

/// Archives a node on one storage, and restores it on another.
async fn archive_and_restore(source: &str, target: &str) {
    let folder = tempfile::tempdir().unwrap();
    let archive = Archive::plaintext(Directory::new(folder.path()));
    let builder = |storage: &str| Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage(storage);
    let node = builder(source).archive(archive.clone()).build().await.unwrap();
    let restorable = || node.archive_status().and_then(|status| status.restorable);
    node.db().put("boat", "raft").await.unwrap();
    until("the archive has a snapshot", || restorable().is_some()).await;
    let wanted = Index(node.db().put("boat", "coracle").await.unwrap().0);
    let last = Index(node.db().del("boat").await.unwrap().0);
    until("the archive has the log", || restorable() >= Some(last)).await;
    node.shutdown().await;

    let backup = archive.replay(Until::Index(wanted)).key_values().unwrap();
    Recovery::open(&target.parse().unwrap(), &StoreOptions::default()).unwrap().restore(1, backup).unwrap();
    let restored = builder(target).build().await.unwrap();
    assert_eq!(restored.db().get("boat").await.unwrap().unwrap(), "coracle");
    restored.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sled_is_archived_and_restored() {
    let folder = tempfile::tempdir().unwrap();
    let [source, target] = ["source", "target"].map(|name| format!("sled:{}", folder.path().join(name).display()));
    archive_and_restore(&source, &target).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_is_archived_and_restored() {
    if has_redis() {
        let redis = Redis::start();
        archive_and_restore(&redis.url("source"), &redis.url("target")).await;
    }
}
