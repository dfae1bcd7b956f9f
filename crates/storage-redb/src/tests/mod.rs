mod aside;
mod crash;
mod deferral;
mod disk;
mod flips;
mod groups;
mod incoming;
mod journal;
mod rewrite;
mod values;

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_core::{GroupId, Index};
use coracle_storage::{
    DeleteGroups, Durability, Identity, KvEngine, KvOp, KvStore, LogStore, Result, ScanRange, SnapshotStore,
    StorageError, Store, StoreRoles,
    conformance::{self, Subject},
};
use coracle_storage_memory::MemoryStore;

use crate::{RedbEngine, RedbOptions};

const GROUP: GroupId = GroupId(1);

/// Maximum time that a test may take.
const TIME_MAX: Duration = Duration::from_secs(60);

/// A store with its key-value data in redb, for the conformance suite.
struct RedbStore {
    engine: RedbEngine,
    other: MemoryStore,
}

impl Store for RedbStore {
    fn engine(&self) -> &'static str {
        "test"
    }
    fn durability(&self) -> Durability {
        Durability::PowerLoss
    }
    fn identity(&self) -> Result<Option<Identity>> {
        self.other.identity()
    }
    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.other.set_identity(identity)
    }
    fn log(&self) -> Arc<dyn LogStore> {
        self.other.log()
    }
    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        self.other.snapshots(group)
    }
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.engine.kv(group)
    }

    fn roles(&self) -> StoreRoles<'_> {
        let mut roles = StoreRoles::default();
        roles.deletion = Some(self);
        roles
    }
}

impl DeleteGroups for RedbStore {
    fn delete_group(&self, group: GroupId) -> Result<()> {
        self.other.delete_group(group).and_then(|()| self.engine.delete_group(group))
    }
}

struct Directory {
    store: Arc<dyn Store>,
    path: PathBuf,
    options: RedbOptions,
    other: MemoryStore,
    directory: tempfile::TempDir,
}

impl Directory {
    fn new(options: RedbOptions) -> Directory {
        let directory = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
        let path = directory.path().join("state");
        let other = MemoryStore::new();
        Directory { store: open(&path, &options, &other), path, options, other, directory }
    }
}

fn open(path: &std::path::Path, options: &RedbOptions, other: &MemoryStore) -> Arc<dyn Store> {
    let engine = RedbEngine::open(path, options.clone()).unwrap();
    Arc::new(RedbStore { engine, other: other.clone() })
}

impl Subject for Directory {
    fn store(&self) -> Arc<dyn Store> {
        self.store.clone()
    }
    fn reopen(self) -> Directory {
        let Directory { store, path, options, other, directory } = self;
        drop(store);
        Directory { store: open(&path, &options, &other), path, options, other, directory }
    }
}

#[test]
fn conforms_with_default_buffers() {
    conformance::kv_store(|| Directory::new(RedbOptions::default()));
}

#[test]
fn largest_rows_are_accepted() {
    conformance::largest_rows(|| Directory::new(RedbOptions::default()));
}

#[test]
fn conforms_with_buffers_that_are_always_full() {
    conformance::kv_store(|| Directory::new(RedbOptions { cache_bytes: 0, buffer_bytes: 0 }));
}

#[test]
fn groups_conform() {
    conformance::groups(|| Directory::new(RedbOptions::default()));
}

fn test_factor() -> u64 {
    std::env::var("CORACLE_TEST_FACTOR").map_or(1, |factor| factor.parse().expect("CORACLE_TEST_FACTOR is a number"))
}

fn put(key: impl Into<bytes::Bytes>, value: impl Into<bytes::Bytes>) -> KvOp {
    KvOp::Put(key.into(), value.into())
}

fn new_engine() -> (tempfile::TempDir, PathBuf, RedbEngine) {
    let directory = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
    let path = directory.path().join("state");
    let engine = RedbEngine::open(&path, RedbOptions::default()).unwrap();
    (directory, path, engine)
}

#[test]
fn full_buffers_are_committed_without_a_flush() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    for index in 1..=200 {
        kv.write(vec![put(format!("{index:04}"), vec![1; 100_000])], Index(index)).unwrap();
    }
    drop((kv, engine));
    let engine = RedbEngine::open(&path, RedbOptions::default()).unwrap();
    let kv = engine.kv(GROUP).unwrap();
    let applied = kv.applied().unwrap().unwrap();
    assert!(applied > Index(100) && applied < Index(200), "{applied} of 200 batches were committed");
    let rows = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).unwrap();
    assert_eq!(rows.len() as u64, applied.0);
}

#[test]
fn background_flush_covers_earlier_batches_and_does_not_block_later_ones() {
    let (_directory, _, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    kv.write(vec![put("a", "1")], Index(5)).unwrap();
    let job = kv.begin_flush().unwrap().unwrap();
    kv.write(vec![put("a", "2")], Index(6)).unwrap();
    assert!(std::thread::spawn(job).join().unwrap().unwrap() >= Index(5));
    assert_eq!(kv.get(b"a").unwrap().as_deref(), Some(&b"2"[..]));
}

#[test]
fn damaged_row_is_reported_and_the_database_is_only_opened_again_once_it_is_replaced() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "Windows does not let the test damage a locked file");
    }
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    let value = b"a value that is easy to find in the file";
    kv.write(vec![put("a", &value[..])], Index(1)).unwrap();
    kv.flush().unwrap();
    drop((kv, engine));
    let intact = std::fs::read(&path).unwrap();
    let mut file = intact.clone();
    let places: Vec<_> = file.windows(value.len()).enumerate().filter(|(_, bytes)| bytes == value).collect();
    let places: Vec<usize> = places.into_iter().map(|(at, _)| at).collect();
    assert!(!places.is_empty());
    places.into_iter().for_each(|at| file[at] ^= 1);
    let engine = RedbEngine::open(&path, RedbOptions { cache_bytes: 0, ..RedbOptions::default() }).unwrap();
    let damaged = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    coracle_storage::files::write_all_at(&damaged, &file[4096..], 4096).unwrap();
    let kv = engine.kv(GROUP).unwrap();
    let found = kv.get(b"a");
    assert!(matches!(found, Err(StorageError::Damaged { .. })), "{found:?}");
    assert!(matches!(kv.get(b"b"), Err(StorageError::Damaged { .. })));
    drop((kv, engine));
    let again = RedbEngine::open(&path, RedbOptions::default());
    assert!(matches!(again, Err(StorageError::Damaged { .. })), "{again:?}");
    std::fs::write(&path, intact).unwrap();
    let kv = RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap();
    assert_eq!(kv.get(b"a").unwrap().as_deref(), Some(&value[..]));
}

#[test]
fn link_to_a_missing_database_is_not_replaced() {
    if cfg!(not(unix)) {
        return coracle_test_scope::skip("unix", "symbolic links require a privilege on Windows");
    }
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state");
    #[cfg(unix)]
    std::os::unix::fs::symlink("not-mounted", &path).unwrap();
    let opened = RedbEngine::open(&path, RedbOptions::default());
    assert!(matches!(opened, Err(StorageError::Io { .. })), "{opened:?}");
    assert!(path.is_symlink());
}

#[test]
fn file_that_is_no_database_is_damage() {
    let directory = tempfile::tempdir().unwrap();
    for content in [&b"some text"[..], &[0; 100_000]] {
        let path = directory.path().join(format!("{}", content.len()));
        std::fs::write(&path, content).unwrap();
        let opened = RedbEngine::open(&path, RedbOptions::default());
        assert!(matches!(opened, Err(StorageError::Damaged { .. })), "{opened:?}");
    }
}

#[test]
fn idle_group_does_not_keep_old_pages_of_other_groups() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    let idle = engine.kv(GroupId(2)).unwrap();
    idle.write(vec![put("idle", "1")], Index(1)).unwrap();
    idle.flush().unwrap();
    let mut sizes = Vec::new();
    let end = Instant::now() + TIME_MAX;
    for index in 1..=60 {
        kv.write((0..200).map(|key| put(format!("{key}"), vec![index as u8; 4000])).collect(), Index(index)).unwrap();
        kv.flush().unwrap();
        sizes.push(std::fs::metadata(&path).unwrap().len());
        assert!(Instant::now() < end, "deadline missed: the test takes too long");
    }
    assert!(sizes[59] <= sizes[19], "the file grows although the data does not: {sizes:?}");
}

#[test]
fn a_flush_covers_batches_that_share_an_index() {
    let (_directory, path, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    kv.write(vec![put("a", "1")], Index(5)).unwrap();
    kv.flush().unwrap();
    kv.write(vec![put("b", "2")], Index(5)).unwrap();
    kv.flush().unwrap();
    drop((kv, engine));
    let kv = RedbEngine::open(&path, RedbOptions::default()).unwrap().kv(GROUP).unwrap();
    assert_eq!(kv.get(b"b").unwrap().as_deref(), Some(&b"2"[..]));
}

/// The replica may request a flush before it receives a snapshot, and run the job later.
#[test]
fn background_flush_ends_during_a_replacement() {
    let (_directory, _, engine) = new_engine();
    let kv = engine.kv(GROUP).unwrap();
    kv.write(vec![put("a", "1")], Index(5)).unwrap();
    let job = kv.begin_flush().unwrap().unwrap();
    kv.replace_begin().unwrap();
    job().unwrap();
    let job = kv.begin_flush().unwrap().unwrap();
    kv.replace_add(vec![("b".into(), "2".into())]).unwrap();
    kv.replace_end(Index(9)).unwrap();
    assert_eq!((job().unwrap(), kv.flush().unwrap()), (Index(9), Index(9)));
}

#[test]
fn concurrent_commits_never_bring_back_older_rows() {
    let (_directory, _, engine) = new_engine();
    let groups: Vec<_> = (1..=4).map(|group| engine.kv(GroupId(group)).unwrap()).collect();
    std::thread::scope(|scope| {
        for kv in &groups {
            scope.spawn(move || {
                for index in 1..=60 {
                    if index % 10 == 0 {
                        kv.replace_begin().unwrap();
                        kv.replace_add(vec![("a".into(), format!("{index}").into())]).unwrap();
                        kv.replace_end(Index(index)).unwrap();
                    } else {
                        kv.write(vec![put("a", format!("{index}"))], Index(index)).unwrap();
                        kv.flush().unwrap();
                    }
                    assert_eq!(kv.get(b"a").unwrap().unwrap(), format!("{index}"));
                }
            });
        }
    });
}

#[test]
fn staged_puts_become_durable_only_with_their_batch() {
    let directory = Directory::new(RedbOptions { buffer_bytes: 1, ..RedbOptions::default() });
    let kv = directory.store.kv(GROUP).unwrap();
    let stage = |key: &[u8]| {
        let staged = kv.stage(key, &mut |_, value| {
            value.resize(1 << 20, 1);
            true
        });
        assert!(staged.unwrap() && kv.get(key).unwrap().is_some());
    };
    kv.write(Vec::new(), Index(1)).unwrap();
    let flush = kv.begin_flush().unwrap().unwrap();
    stage(b"a");
    let flush = std::thread::spawn(flush);
    stage(b"b");
    kv.write(Vec::new(), Index(2)).unwrap();
    assert!(flush.join().unwrap().unwrap() >= Index(1));
    assert_eq!(kv.flush().unwrap(), Index(2));

    // Each of these puts overfills the buffer.
    [b"c", b"d", b"e", b"f"].into_iter().for_each(|key| stage(key));
    assert!(kv.flush().is_err());
    let Directory { store, path, options, other, directory: _directory } = directory;
    drop((kv, store));
    let kv = open(&path, &options, &other).kv(GROUP).unwrap();
    let found = [b"a", b"b", b"c", b"d"].map(|key| kv.get(key).unwrap().is_some());
    assert_eq!((kv.applied().unwrap(), found), (Some(Index(2)), [true, true, false, false]));
}
