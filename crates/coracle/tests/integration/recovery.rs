//! Backups, and new clusters with existing data.
#![cfg(all(feature = "file", feature = "memory"))]

use std::{
    fs,
    io::{self, Read},
    path::Path,
    time::Duration,
};

use coracle::{
    BackupReader, BuildError, Configuration, Groups, MemoryNetwork, Node, RecoveryError, StartError, StoppedNode,
    StorageUrl, StoreOptions, incomplete_restore,
    internal::{DirectorySwap, open_node},
    level::{
        Condition, Error, KeyRange, Revision, Transaction,
        auth::{UserChange, UserCommand, UserRole},
    },
    restore, restore_at,
};
use coracle_wait::until;

use crate::common::{DEADLINE, get};

fn url(folder: &Path, name: &str) -> StorageUrl {
    format!("file:{}", folder.join(name).display()).parse().unwrap()
}

async fn start(network: &MemoryNetwork, address: &str, storage: StorageUrl) -> Node {
    let builder = Node::builder().network(network).address(address).storage_url(storage);
    tokio::time::timeout(DEADLINE, builder.build()).await.expect("the node starts in time").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_has_all_data_as_of_the_backup_and_accepts_members() {
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let original = start(&network, "/memory/1", url(folder.path(), "original")).await;
    let db = original.db();
    db.put("plain", "1").await.unwrap();
    db.put_with("expiring", "2", Duration::from_secs(3600)).await.unwrap();
    let lease = db.grant(Duration::from_secs(3600)).await.unwrap();
    db.put_with("leased", "3", &lease).await.unwrap();
    let change =
        UserChange { roles: Some(vec![UserRole::Admin]), has_certificate: Some(true), ..UserChange::default() };
    let users = original.kv().users().unwrap();
    users.administer(UserCommand::Set { name: "ada".to_owned(), change }).await.unwrap();
    let mut backup = BackupReader::new(original.kv().backup().await.unwrap());
    db.put("plain", "later").await.unwrap();

    let (restored, options) = (url(folder.path(), "restored"), StoreOptions::default());
    let cluster = restore(&restored, &options, "coracle", &mut backup).unwrap();
    let facts = (cluster.backup.keys, cluster.backup.users, cluster.backup.leases.len());
    assert_eq!(facts, (3, 1, 1));
    let again = restore(&restored, &options, "coracle", &mut &b""[..]);
    assert!(matches!(again, Err(RecoveryError::NotEmpty { .. })), "{again:?}");

    let first = start(&network, "/memory/2", restored).await;
    assert_eq!((first.id(), first.status().cluster), (cluster.node, Some(cluster.cluster)));
    assert_ne!(first.status().cluster, original.status().cluster);
    let second = Node::builder().network(&network).address("/memory/3").storage("memory:").join(["/memory/2"]);
    let second = tokio::time::timeout(DEADLINE, second.build()).await.expect("the node joins in time").unwrap();
    for node in [&first, &second] {
        let db = node.db();
        assert_eq!(get(&db, "plain").await.as_deref(), Some("1"));
        let left = db.time_to_live("expiring").await.unwrap().unwrap();
        assert!(left > Duration::from_secs(3000), "{left:?}");
        let status = db.lease(lease.id()).await.unwrap().unwrap().status().await.unwrap().unwrap();
        assert_eq!(status.keys, ["leased"]);
        assert!(node.kv().users().unwrap().table().contains_key("ada"));
    }
    until("the new cluster records the address of its first node", || {
        first.status().members.iter().all(|member| !member.addresses.is_empty())
    })
    .await;
    for node in [original, first, second] {
        node.shutdown().await;
    }
}

async fn backup_of(node: &Node) -> Vec<u8> {
    let mut backup = Vec::new();
    BackupReader::new(node.kv().backup().await.unwrap()).read_to_end(&mut backup).unwrap();
    backup
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_of_one_backup_reuse_no_revision_or_lease_id() {
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let mut node = start(&network, "/memory/1", StorageUrl::Memory).await;
    node.db().put("key", "monday").await.unwrap();
    let backup = backup_of(&node).await;
    for name in ["first", "second"] {
        let lost_lease = node.db().grant(Duration::from_secs(3600)).await.unwrap().id();
        let lost = node.db().put("key", "tuesday").await.unwrap();
        node.shutdown().await;
        let storage = url(folder.path(), name);
        let cluster = restore(&storage, &StoreOptions::default(), "coracle", &mut &backup[..]).unwrap();
        assert!(cluster.revision > lost && cluster.revision.0 >= cluster.backup.revision.0 + 1_000_000_000);
        node = start(&network, "/memory/1", storage).await;
        let db = node.db();
        assert!(db.grant(Duration::from_secs(3600)).await.unwrap().id().0 > cluster.revision.0);
        assert!(db.lease(lost_lease).await.unwrap().is_none());
        for before in [cluster.backup.revision, lost] {
            let watch = db.watch_after(KeyRange::all(), before).await;
            assert!(matches!(watch, Err(Error::Compacted { .. })), "{watch:?}");
        }
        let conditions = vec![Condition::unchanged(KeyRange::key("key"), lost)];
        assert!(!db.transact(Transaction { conditions, ..Transaction::default() }).await.unwrap().held);
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_rejects_a_revision_out_of_range_and_leaves_nothing() {
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let node = start(&network, "/memory/1", StorageUrl::Memory).await;
    node.db().put("key", "value").await.unwrap();
    let backup = backup_of(&node).await;
    node.shutdown().await;
    let (storage, options) = (url(folder.path(), "new"), StoreOptions::default());
    let restore = |revision| restore_at(&storage, &options, "coracle", &mut &backup[..], Some(Revision(revision)));
    assert!(matches!(restore(1), Err(RecoveryError::RevisionTooLow { .. })));
    assert!(matches!(restore(1 << 53), Err(RecoveryError::RevisionTooHigh { .. })));
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    assert_eq!(restore(5000).unwrap().revision, Revision(5000));
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_key_value_data_of_a_stopped_node_is_rebuilt_from_its_log() {
    const VALUE: &str = "a value to be found in the database";
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let storage = url(folder.path(), "node");
    let node = start(&network, "/memory/1", storage.clone()).await;
    node.db().put("key", VALUE).await.unwrap();
    node.shutdown().await;
    let data = folder.path().join("node/state.redb");
    let mut bytes = fs::read(&data).unwrap();
    let found = |bytes: &[u8]| bytes.windows(VALUE.len()).position(|window| window == VALUE.as_bytes());
    let first = found(&bytes).expect("the node has stored its state");
    bytes[first] = b'A';
    while let Some(at) = found(&bytes) {
        bytes[at] = b'A';
    }
    fs::write(&data, bytes).unwrap();

    let options = StoreOptions::default();
    let mut stopped = StoppedNode::open(&storage, &options).unwrap();
    let damage = stopped.damaged_state().expect("the damage is reported");
    assert!(damage.contains("state.redb"), "{damage}");
    let restored = url(folder.path(), "restored");
    restore(&restored, &options, "coracle", &mut stopped.backup().unwrap()).unwrap();
    drop(stopped);
    for (address, storage) in [("/memory/1", storage), ("/memory/2", restored)] {
        let node = start(&network, address, storage).await;
        assert_eq!(get(&node.db(), "key").await.as_deref(), Some(VALUE));
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_node_has_the_writes_that_only_its_log_has() {
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let storage = url(folder.path(), "node");
    let node = start(&network, "/memory/1", storage.clone()).await;
    let db = node.db();
    for _ in 0..50 {
        db.increment("count", 1).await.unwrap();
    }
    let options = StoreOptions::default();
    assert!(matches!(StoppedNode::open(&url(folder.path(), "none"), &options), Err(RecoveryError::NoNode { .. })));
    assert!(!folder.path().join("none").exists());
    node.shutdown().await;
    let mut stopped = StoppedNode::open(&storage, &options).unwrap();
    let (_, end) = stopped.end();
    assert_eq!((end, stopped.membership().unwrap().nodes.len()), (stopped.log().last_index, 1));
    let mut backup = stopped.backup().unwrap();
    let restored = url(folder.path(), "restored");
    let cluster = restore(&restored, &options, "coracle", &mut backup).unwrap();
    assert_eq!(cluster.backup.revision.0, end.0);
    drop((backup, stopped));
    // The old node still works, and the new one has the same data.
    for (address, storage) in [("/memory/1", storage), ("/memory/2", restored)] {
        let node = start(&network, address, storage).await;
        assert_eq!(get(&node.db(), "count").await.as_deref(), Some("50"));
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn swap_resumes_from_the_layouts_that_an_interruption_leaves() {
    // Each case moves the data of a completed swap back to where an interruption would have left it.
    let cases: [&[(&str, &str)]; 3] = [
        &[("node", "node.new")],
        &[("node", "new"), ("node.old", "node"), ("new", "node/recovery.new")],
        &[("node.old", "node/recovery.old"), ("node/log", "node/recovery.new/log")],
    ];
    for moves in cases {
        let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
        let folder = fs::canonicalize(folder.path()).unwrap();
        let (directory, storage) = (folder.join("node"), url(&folder, "node"));
        let node = start(&network, "/memory/1", storage.clone()).await;
        node.db().put("key", "value").await.unwrap();
        let former_node = node.id();
        node.shutdown().await;
        let created = DirectorySwap::new(directory.clone()).run(open_node(&storage).unwrap(), None).unwrap();
        assert!(DirectorySwap::interrupted(&directory).is_none());

        for (from, to) in moves {
            fs::create_dir_all(folder.join(to).parent().unwrap()).unwrap();
            fs::rename(folder.join(from), folder.join(to)).unwrap();
        }
        let swap = DirectorySwap::interrupted(&directory).expect("the interruption is detected");
        assert_eq!(swap.resume().unwrap().cluster, created.cluster, "{moves:?}");
        assert!(DirectorySwap::interrupted(&directory).is_none());
        let old = open_node(&StorageUrl::of_directory(&swap.old).unwrap()).unwrap();
        assert_eq!(old.identity().node, former_node);
        let node = start(&network, "/memory/2", storage).await;
        assert_eq!(get(&node.db(), "key").await.as_deref(), Some("value"));
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c20_node_joins_a_cluster_that_was_restored_at_the_highest_revision() {
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let original = start(&network, "/memory/1", StorageUrl::Memory).await;
    let mut backup = Vec::new();
    original.backup().await.unwrap().write_to(&mut backup).await.unwrap();
    let storage = url(folder.path(), "restored");
    let highest = Some(Revision(8_000_000_000_000_000));
    restore_at(&storage, &StoreOptions::default(), "coracle", &mut &backup[..], highest).unwrap();
    let first = start(&network, "/memory/2", storage).await;
    let joining = Node::builder().network(&network).address("/memory/3").storage("memory:").join(["/memory/2"]);
    let second = joining.build().await.unwrap();
    second.wait_until_voter(second.id(), crate::common::DEADLINE).await.unwrap();
    assert!(second.status().term.0 > 1 << 32);
    tokio::join!(first.shutdown(), second.shutdown());
}

/// Backup whose first read panics. The restore then leaves its unfinished directory, as after a kill.
struct Interrupted;

impl Read for Interrupted {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        panic!("interruption of the test");
    }
}

fn is_incomplete<T>(started: &Result<T, BuildError>) -> bool {
    matches!(started, Err(BuildError::Start(StartError::Configuration(Configuration::RestoreIncomplete))))
}

#[tokio::test(flavor = "multi_thread")]
async fn node_does_not_start_in_place_of_an_interrupted_restore() {
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let (directory, storage) = (folder.path().join("new"), url(folder.path(), "new"));
    let target = storage.clone();
    let restoring = std::thread::spawn(move || restore(&target, &StoreOptions::default(), "coracle", &mut Interrupted));
    restoring.join().unwrap_err();
    let node = Node::builder().network(&network).address("/memory/1").storage_url(storage.clone());
    assert!(is_incomplete(&node.build().await));
    let groups = Groups::builder().network(&network).address("/memory/1").storage_url(storage.clone());
    assert!(is_incomplete(&groups.open().await));
    assert!(!directory.exists(), "the failed start must not create the directory");

    fs::remove_dir_all(incomplete_restore(&directory).unwrap()).unwrap();
    start(&network, "/memory/1", storage).await.db().put("key", "value").await.unwrap();
}

#[test]
fn remains_of_a_restore_are_found_in_the_directory_and_beside_it() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "symbolic links require a privilege on Windows");
    }
    for remains in ["link.part", "data.part", "link/snapshots/1/0000000000000000.new"] {
        let folder = tempfile::tempdir().unwrap();
        let folder = fs::canonicalize(folder.path()).unwrap();
        let (link, remains) = (folder.join("link"), folder.join(remains));
        fs::create_dir(folder.join("data")).unwrap();
        #[cfg(unix)]
        std::os::unix::fs::symlink("data", &link).unwrap();
        assert_eq!(incomplete_restore(&link), None);
        // An interrupted deletion of the remains can leave any of their files.
        fs::create_dir_all(remains.join("log")).unwrap();
        assert_eq!(incomplete_restore(&link), Some(remains));
    }
}
