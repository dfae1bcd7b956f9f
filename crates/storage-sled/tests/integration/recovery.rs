//! Opens stores after crashes and damage, and directories of other engines.

use std::{fs, io, path::Path, time::Duration};

use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, GroupId, HardState, Incarnation, Index, NodeId, Term};
use coracle_storage::{Identity, KvOp, LogBatch, Result, ScanRange, StorageError, Store, conformance};
use coracle_storage_sled::{SledOptions, SledStore};

const GROUP: GroupId = GroupId(1);

fn open(path: &Path) -> Result<SledStore> {
    SledStore::open(path, SledOptions { mark_interval: Duration::ZERO, ..SledOptions::default() })
}

fn identity() -> Identity {
    let (node, incarnation) = (NodeId(1), Incarnation(2));
    Identity {
        node,
        incarnation,
        engine: "sled".into(),
        cluster_name: "c".into(),
        clusters: Default::default(),
        format: 1,
    }
}

fn entry(index: u64) -> LogBatch {
    let run = EntryBatch::new(Index(index), Term(1), [Entry::command(format!("entry {index}"))]);
    let hard_state = HardState {
        term: Term(index),
        voted_for: Some(NodeId(index)),
        commit_index: Index(index - 1),
        is_repairing: false,
    };
    LogBatch { hard_state: Some(hard_state), ..LogBatch::append(GROUP, vec![run]) }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        let target = to.join(file.file_name());
        if file.file_type()?.is_dir() {
            copy(&file.path(), &target)?;
        } else if let Err(error) = fs::copy(file.path(), target)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
    }
    Ok(())
}

#[test]
fn acknowledged_writes_survive_a_process_crash() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "on Windows, sled's lock prevents copying an open database");
    }
    let dir = tempfile::tempdir().expect("a directory");
    let live = dir.path().join("live");
    let store = open(&live).expect("open");
    store.set_identity(&identity()).expect("set the identity");
    let kv = store.kv(GROUP).expect("kv");
    for index in 1..=24 {
        store.log().write(&[entry(index)]).expect("write");
        let value = Bytes::from(vec![index as u8; 9_000]);
        kv.write(vec![KvOp::Put(format!("{index}").into(), value)], Index(index)).expect("write");
        if index % 6 != 0 {
            continue;
        }
        let flushed = kv.flush().expect("flush");
        // A copy of the open store has the same files as after a kill.
        let crashed = dir.path().join(format!("crashed-{index}"));
        copy(&live, &crashed).expect("copy");
        check_crashed(&crashed, index, flushed);
    }
}

fn check_crashed(path: &Path, last: u64, flushed: Index) {
    let store = open(path).expect("open the copy");
    assert_eq!(store.identity().expect("identity"), Some(identity()));
    let recovered = store.log().recover(GROUP, usize::MAX).expect("recover");
    assert_eq!((recovered.last_index, recovered.damaged.len()), (Index(last), 0));
    assert_eq!(Some(recovered.hard_state), entry(last).hard_state);
    let entries: Vec<EntryBatch> = (1..=last).flat_map(|index| entry(index).entries).collect();
    assert_eq!(recovered.tail, entries);
    let kv = store.kv(GROUP).expect("kv");
    assert_eq!(kv.applied().expect("applied"), Some(flushed));
    assert_eq!(kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).expect("scan").len() as u64, flushed.0);
}

#[test]
fn c18_database_older_than_its_marks_is_damaged() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "on Windows, sled's lock prevents copying an open database");
    }
    let dir = tempfile::tempdir().expect("a directory");
    let (live, older) = (dir.path().join("live"), dir.path().join("older"));
    let store = open(&live).expect("open");
    store.log().write(&[entry(1)]).expect("write");
    copy(&live, &older).expect("copy");
    store.log().write(&[entry(2)]).expect("write");
    fs::copy(live.join("marks"), older.join("marks")).expect("copy the marks");
    let error = open(&older).expect("open").log().recover(GROUP, 0).expect_err("the log is too short");
    assert!(error.to_string().contains("ends at 1 (write 1), but entry 2 of term 1 (write 2) was durable"), "{error}");
}

#[test]
fn directory_of_another_engine_is_refused_and_unchanged() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path()).expect("open");
    let other = Identity { engine: "file".into(), ..identity() };
    assert!(matches!(store.set_identity(&other), Err(StorageError::Engine { .. })));
    drop(store);
    let lines = "coracle identity 1\nengine = file\nnode = 01\nincarnation = 02\ncluster-name = c\ncluster = \n";
    let text = format!("{lines}checksum = {:08x}\n", crc32fast::hash(lines.as_bytes()));
    let made = tempfile::tempdir().expect("a directory");
    fs::write(made.path().join("identity"), text).expect("write");
    match open(made.path()) {
        Err(StorageError::Engine { found, expected, .. }) => assert_eq!((&*found, &*expected), ("file", "sled")),
        other => panic!("{other:?}"),
    }
    assert_eq!(fs::read_dir(made.path()).expect("list").count(), 1);
}

#[test]
fn a_store_is_open_only_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path()).expect("open");
    // If the lock file named this process, opening would wait until the process has closed the store.
    // Windows does not allow this write, so the test waits there.
    #[cfg(unix)]
    fs::write(dir.path().join("lock"), "1 1 other").expect("name another process");
    assert!(matches!(open(dir.path()), Err(StorageError::Locked { .. })));
    let log = store.log();
    drop(store);
    assert!(matches!(open(dir.path()), Err(StorageError::Locked { .. })), "the log keeps the store open");
    drop(log);
    open(dir.path()).expect("open the closed store");
}

#[test]
fn error_for_an_unwritable_directory_names_its_path() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    fs::write(&file, "no directory").expect("write");
    let error = open(&file.join("store")).expect_err("a file is no directory");
    assert!(matches!(error, StorageError::Io { .. }));
    assert!(error.to_string().contains(&file.display().to_string()), "{error}");
}

#[test]
fn c01_identity_without_its_database_is_damage() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path()).expect("open");
    store.set_identity(&identity()).expect("set the identity");
    drop(store);
    drop(open(dir.path()).expect("open the complete store"));
    fs::write(dir.path().join("db"), "").expect("empty the database");
    for _ in 0..2 {
        assert!(matches!(open(dir.path()), Err(StorageError::Damaged { .. })));
    }
    fs::remove_file(dir.path().join("db")).expect("delete the database");
    assert!(matches!(open(dir.path()), Err(StorageError::Damaged { .. })));
    assert!(!dir.path().join("db").exists(), "no new database may be created");
}

#[test]
fn a_damaged_identity_is_an_error() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path()).expect("open");
    store.set_identity(&identity()).expect("set the identity");
    drop(store);
    fs::write(dir.path().join("identity"), "coracle identity 1\n").expect("write");
    assert!(matches!(open(dir.path()), Err(StorageError::Damaged { .. })));
}

/// Maximum size of a key that takes a single row.
const KEY_BYTES_MAX: usize = 6 * 1024;

/// Keys with a common prefix that differ only at their end. sled shortens keys in index pages as far as they remain
/// distinct, which does not shorten these.
#[test]
fn pages_of_long_keys_stay_small_enough_to_be_synced() {
    fill_pages(|i| format!("{}{i:06}", "k".repeat(KEY_BYTES_MAX - 6)).into());
}

/// Keys that differ at their beginning, so that sled cannot omit a common prefix.
#[test]
fn pages_of_keys_without_common_prefix_stay_small_enough_to_be_synced() {
    fill_pages(|i| format!("{i:06}{}", "k".repeat(KEY_BYTES_MAX - 6)).into());
}

/// Keys whose second chunks are the longest row keys.
#[test]
fn pages_of_linked_keys_stay_small_enough_to_be_synced() {
    fill_pages(|i| format!("{}{i:06}", "k".repeat(2 * KEY_BYTES_MAX - 6)).into());
}

/// Fills leaves with the longest rows and index pages with the longest keys.
/// No page may exceed a quarter of a segment, because sled stores it in a separate file then and never syncs that file.
fn fill_pages(key: impl Fn(u32) -> Bytes) {
    let dir = tempfile::tempdir_in(conformance::temp_dir()).expect("a directory");
    let store = open(dir.path()).expect("open");
    let kv = store.kv(GROUP).expect("kv");
    for slice in 0..60_u32 {
        let ops = (0..50).map(|i| KvOp::Put(key(slice * 50 + i), vec![7; 1_000].into()));
        kv.write(ops.collect(), Index(u64::from(slice) + 1)).expect("write");
    }
    kv.write(vec![KvOp::Put("large".into(), vec![7; 4 << 20].into())], Index(100)).expect("write");
    let large = EntryBatch::new(Index(1), Term(1), vec![Entry::command(vec![7; 1 << 20]); 8]);
    let batch = LogBatch { hard_state: None, entries: large.into(), ..entry(1) };
    store.log().write(&[batch]).expect("write");
    kv.flush().expect("flush");
    drop(kv);
    let blobs = fs::read_dir(dir.path().join("blobs")).expect("list");
    assert_eq!(blobs.count(), 0, "sled stored pages in separate files");
    drop(store);
    let store = open(dir.path()).expect("open again");
    assert_eq!(store.log().recover(GROUP, 0).expect("recover").last_index, Index(8));
    let kv = store.kv(GROUP).expect("kv");
    let count = |range| kv.scan(&range, usize::MAX, usize::MAX).expect("scan").len();
    assert_eq!(count(ScanRange::all()), 3001);
}
