//! Page checksums of the key-value data, from the format switch to backups.
#![cfg(all(feature = "file", feature = "memory"))]

use std::{fs, io::BufReader, path::Path};

use coracle::{
    MemoryNetwork, Node, StoppedNode, StorageUrl, StoreOptions,
    level::machine::{BackupCopy, LevelMachine, LevelOptions},
};
use coracle_core::{Entry, EntryBatch, EntryKind, GroupId, Index, Membership, NodeId, Term};
use coracle_storage::{KvEngine, StateMachine};
use coracle_storage_redb::{RedbEngine, RedbOptions};

const PAGE: usize = 4096;

fn has_checksums(path: &Path) -> bool {
    fs::read(path).unwrap()[40..].starts_with(b"coracle page checksums")
}

#[test]
fn c26_database_is_migrated_only_when_format_9_is_applied() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    for (index, format) in [(1, 3), (2, 9)] {
        let kv = RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GroupId(1)).unwrap();
        let mut machine = LevelMachine::open(kv.clone(), LevelOptions::default()).unwrap();
        let data = Membership::of_voters([NodeId(1)]).with_format(format).encode();
        let run = EntryBatch::new(Index(index), Term(1), vec![Entry { kind: EntryKind::Membership, data }]);
        machine.apply(&[run], &mut Vec::new()).unwrap();
        kv.flush().unwrap();
        // Closing completes the migration of a small file.
        drop((machine, kv));
        assert_eq!(has_checksums(&path), format == 9);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn p07_backup_of_a_stopped_node_is_complete_despite_a_flipped_bit_in_any_page() {
    const KEYS: u64 = 60;
    let (folder, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
    let url: StorageUrl = format!("file:{}", folder.path().join("node").display()).parse().unwrap();
    let node = Node::builder().network(&network).address("/memory/1").storage_url(url.clone()).build().await.unwrap();
    for key in 0..KEYS {
        node.db().put(format!("key-{key}"), vec![1; 500]).await.unwrap();
    }
    node.shutdown().await;
    // This waits until the node has closed its files.
    assert_eq!(StoppedNode::open(&url, &StoreOptions::default()).unwrap().damaged_state(), None);
    let path = folder.path().join("node/state.redb");
    assert!(has_checksums(&path));
    let (intact, mut reported) = (fs::read(&path).unwrap(), 0);
    for (page, _) in intact.chunks(PAGE).enumerate().filter(|(_, page)| *page != [0; PAGE]) {
        let mut damaged = intact.clone();
        // In a leaf or a branch, this is the number of keys.
        damaged[page * PAGE + 2] ^= 1;
        fs::write(&path, damaged).unwrap();
        let mut stopped = StoppedNode::open(&url, &StoreOptions::default()).unwrap();
        reported += usize::from(stopped.damaged_state().is_some());
        let mut backup = BufReader::new(stopped.backup().unwrap());
        let copy = BackupCopy::open(&mut backup).unwrap();
        let revision = copy.revision();
        assert_eq!(copy.write(revision, |_| Ok(())).unwrap().keys, KEYS, "page {page}");
    }
    assert!(reported >= 10, "only {reported} pages were reported as damaged");
}
