//! Logs and whole stores in files, which are damaged or interrupted by a power loss and then opened again.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::{ClusterId, GroupId, Index, SnapshotMeta, Term};
use coracle_storage::{Identity, LogStore, SnapshotStore, StorageError, Store};
use coracle_storage_file::{FileOptions, FileStore, fuzzing::LogDisk};
use coracle_storage_memory::MemoryStore;

use crate::{
    consensus::some_membership,
    oracle::{Damage, Oracle},
    source::Source,
    stores::some_identity,
};

/// Maximum number of steps. More of them show nothing new.
const LOG_STEPS_MAX: usize = 40;
const STORE_STEPS_MAX: usize = 10;
const SEGMENT_BYTES: u64 = 64 * 1024;
/// File with the durable length of the log. It is created again if it is damaged.
const MARK: &str = "mark";

/// Tests a log on a disk in memory, with writes, damage, and power losses at any call.
///
/// # Panics
/// Panics if the log differs from the written one without reporting damage.
pub(crate) fn log(data: &[u8]) {
    let disk = LogDisk::default();
    let Ok(log) = disk.open() else { panic!("an empty disk cannot be opened") };
    let mut run =
        Log { source: Source::new(data), disk, log, oracle: Oracle::new(), has_damage: false, has_zeros: false };
    for _ in 0..LOG_STEPS_MAX {
        if run.source.is_empty() || !run.step() {
            break;
        }
    }
}

struct Log<'a> {
    source: Source<'a>,
    disk: LogDisk,
    log: Arc<dyn LogStore>,
    oracle: Oracle,
    has_damage: bool,
    /// Whether some written data is zero again. Then only the mark shows that it was written.
    has_zeros: bool,
}

impl Log<'_> {
    /// Executes a step. Returns false if there is no usable log left.
    fn step(&mut self) -> bool {
        match self.source.below(8) {
            0..4 => self.write(),
            4 if !self.has_zeros => return self.cut_while_writing(),
            5 if !self.has_zeros => return self.cut(),
            6 => return self.damage(),
            _ => return self.reopen(),
        }
        true
    }

    fn write(&mut self) {
        let batches = self.oracle.batches(&mut self.source);
        let written = self.log.write(&batches);
        assert!(written.is_ok(), "a valid write of {batches:?} fails: {written:?}");
        self.oracle.write(&batches);
    }

    /// Cuts the power during a write. The write has to be on disk either completely or not at all.
    fn cut_while_writing(&mut self) -> bool {
        let batches = self.oracle.batches(&mut self.source);
        self.disk.watch();
        let written = self.log.write(&batches);
        assert!(written.is_ok(), "a valid write of {batches:?} fails: {written:?}");
        let call = usize::from(self.source.byte());
        let bits = self.source.byte();
        self.disk = self.disk.cut(call, |sector| bits >> (sector % 8) & 1 == 1);
        let Some(log) = self.opened() else { return false };
        if self.oracle.check(&*log).is_err() {
            self.oracle.write(&batches);
        }
        self.continue_with(log)
    }

    fn cut(&mut self) -> bool {
        let bits = self.source.byte();
        self.disk = self.disk.cut_now(|sector| bits >> (sector % 8) & 1 == 1);
        self.reopen()
    }

    /// Changes the contents of a file.
    fn damage(&mut self) -> bool {
        let files = self.disk.files();
        let (name, _) = &files[self.source.below(files.len())];
        // The mark is the only sign of a missing end of the log, so the log and the mark are never both damaged that
        // way.
        let times = if name == MARK { 1 } else { 1 + self.source.below(3) };
        for _ in 0..times {
            let damage = Damage::next(&mut self.source);
            if name == MARK && self.has_zeros {
                return true;
            }
            self.has_zeros |= name != MARK && matches!(damage, Damage::Zero);
            self.disk.edit(name, |bytes| damage.apply(bytes, &mut self.source));
        }
        // A damaged mark is created again, without any loss.
        self.has_damage |= name != MARK;
        self.reopen()
    }

    fn reopen(&mut self) -> bool {
        let Some(log) = self.opened() else { return false };
        self.continue_with(log)
    }

    fn opened(&self) -> Option<Arc<dyn LogStore>> {
        match self.disk.open() {
            Ok(log) => Some(log),
            Err(StorageError::Damaged { .. }) if self.has_damage => None,
            Err(error) => panic!("an undamaged log is rejected: {error}"),
        }
    }

    fn continue_with(&mut self, log: Arc<dyn LogStore>) -> bool {
        let checked = if self.has_damage { self.oracle.check(&*log) } else { self.oracle.check_whole(&*log) };
        if let Err(error) = checked {
            panic!("{error}");
        }
        self.log = log;
        true
    }
}

/// Tests a whole store in a directory: the log, its mark, the identity, and snapshots. Any of the files can be damaged.
///
/// # Panics
/// Panics if the store differs from the written one without reporting damage.
pub(crate) fn recovery(data: &[u8]) {
    let Ok(dir) = directory() else { panic!("a temporary directory cannot be created") };
    let Ok(store) = open(dir.path()) else { panic!("an empty directory cannot be opened") };
    let mut expected = Expected { identity: some_identity("file"), snapshots: Vec::new(), logs: Oracle::new() };
    assert!(store.set_identity(&expected.identity).is_ok());
    let mut source = Source::new(data);
    let mut store = store;
    let mut damaged = Vec::new();
    for _ in 0..STORE_STEPS_MAX {
        if source.is_empty() {
            break;
        }
        match source.below(8) {
            0..4 => expected.write(&store, &mut source),
            4 => expected.take_snapshot(&store, &mut source, !damaged.is_empty()),
            5 => expected.change_identity(&store, &mut source),
            _ => {
                drop(store);
                damaged.extend(damage(dir.path(), &mut source, &damaged));
                let Some(opened) = reopened(dir.path(), &damaged) else { return };
                expected.check(&opened, &damaged);
                store = opened;
            }
        }
    }
}

/// Creates a temporary directory, in memory if possible, because this test does not depend on the disk.
fn directory() -> io::Result<tempfile::TempDir> {
    let memory = Path::new("/dev/shm");
    let mut builder = tempfile::Builder::new();
    builder.prefix("coracle-fuzz-");
    if memory.is_dir() { builder.tempdir_in(memory) } else { builder.tempdir() }
}

fn open(dir: &Path) -> coracle_storage::Result<FileStore> {
    FileStore::open(dir, FileOptions { segment_bytes: SEGMENT_BYTES }, Arc::new(MemoryStore::new()))
}

fn reopened(dir: &Path, damaged: &[PathBuf]) -> Option<FileStore> {
    match open(dir) {
        Ok(store) => Some(store),
        Err(StorageError::Damaged { place, what }) => {
            let is_expected = damaged.iter().any(|path| path.starts_with(dir) && !is(path, MARK));
            assert!(is_expected, "{place}: {what}, but {damaged:?} are damaged");
            None
        }
        Err(error) => panic!("{damaged:?} are damaged: {error}"),
    }
}

fn is(path: &Path, name: &str) -> bool {
    path.ends_with(name)
}

/// Damages a file, and returns its path.
fn damage(dir: &Path, source: &mut Source<'_>, damaged: &[PathBuf]) -> Option<PathBuf> {
    let files = files(dir);
    let path = files.get(source.below(files.len()))?;
    let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "segment");
    // The mark is the only sign of a missing end of the log, so the log and the mark are never both damaged.
    let clashes = if is_log(path) { damaged.iter().any(|path| is(path, MARK)) } else { damaged.iter().any(is_log) };
    if clashes && (is_log(path) || is(path, MARK)) {
        return None;
    }
    if source.below(8) == 0 && (is_log(path) || is(path, MARK) || is_snapshot(path)) {
        fs::remove_file(path).ok()?;
        return Some(path.clone());
    }
    let mut bytes = fs::read(path).ok()?;
    for _ in 0..=source.below(3) {
        Damage::next(source).apply(&mut bytes, source);
    }
    fs::write(path, bytes).ok()?;
    Some(path.clone())
}

fn is_snapshot(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "snapshot")
}

/// Returns all files below a directory, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Written contents of a store.
struct Expected {
    identity: Identity,
    /// Snapshots, from the oldest to the newest.
    snapshots: Vec<(SnapshotMeta, Vec<u8>)>,
    logs: Oracle,
}

impl Expected {
    fn write(&self, store: &FileStore, source: &mut Source<'_>) {
        let batches = self.logs.batches(source);
        let written = store.log().write(&batches);
        assert!(written.is_ok(), "a valid write of {batches:?} fails: {written:?}");
        self.logs.write(&batches);
    }

    fn take_snapshot(&mut self, store: &FileStore, source: &mut Source<'_>, has_damage: bool) {
        let number = self.snapshots.len() as u64 + 1;
        let data = source.bytes().to_vec();
        let meta = SnapshotMeta {
            content: number,
            last_included_index: Index(number),
            last_included_term: Term(1),
            membership_index: Index::ZERO,
            membership: some_membership(),
            size: data.len() as u64,
            checksum: crc32fast::hash(&data),
        };
        let taken = snapshots(store).begin().and_then(|mut writer| {
            writer.write(&data)?;
            writer.commit(&meta)
        });
        assert!(taken.is_ok() || has_damage, "a snapshot cannot be written: {taken:?}");
        self.snapshots.extend(taken.is_ok().then_some((meta, data)));
    }

    fn change_identity(&mut self, store: &FileStore, source: &mut Source<'_>) {
        self.identity.clusters.insert(GroupId(u64::from(source.byte())), ClusterId(u64::from(source.byte())));
        let written = store.set_identity(&self.identity);
        assert!(written.is_ok(), "an identity cannot be written: {written:?}");
    }

    fn check(&self, store: &FileStore, damaged: &[PathBuf]) {
        match store.identity() {
            Ok(identity) => assert_eq!(identity.as_ref(), Some(&self.identity)),
            Err(error) => assert!(is_reported(&error, damaged), "{error}"),
        }
        match snapshots(store).latest() {
            Ok(latest) => self.check_snapshot(store, latest, damaged),
            Err(error) => assert!(is_reported(&error, damaged), "{error}"),
        }
        if let Err(error) = self.logs.check(&*store.log()) {
            panic!("{error}");
        }
    }

    /// Checks that the newest snapshot is returned. If damage is reported, it may be an older one. The reader of a
    /// snapshot compares its checksum.
    fn check_snapshot(&self, store: &FileStore, latest: Option<SnapshotMeta>, damaged: &[PathBuf]) {
        let reported = match snapshots(store).damaged() {
            Ok(reported) => reported,
            Err(error) => panic!("the damaged snapshots cannot be listed: {error}"),
        };
        reported.iter().for_each(|error| assert!(is_reported(error, damaged), "{error}"));
        if reported.is_empty() {
            assert_eq!(latest.as_ref(), self.snapshots.last().map(|(meta, _)| meta));
        }
        let Some(meta) = latest else { return };
        let Some((_, data)) = self.snapshots.iter().rev().find(|(taken, _)| *taken == meta) else {
            panic!("{meta:?} was never written");
        };
        match snapshots(store).read(meta.content, 0, usize::MAX) {
            Ok(Some(bytes)) => {
                let is_same = bytes == data;
                assert!(is_same || damaged.iter().any(|path| is_snapshot(path)));
                assert!(is_same || crc32fast::hash(&bytes) != meta.checksum, "{bytes:?} have the checksum of {data:?}");
            }
            other => panic!("the latest snapshot cannot be read: {other:?}"),
        }
    }
}

fn is_reported(error: &StorageError, damaged: &[PathBuf]) -> bool {
    matches!(error, StorageError::Damaged { place, .. } if damaged.iter().any(|path| Path::new(place).ends_with(path)
        || path.with_extension("") == Path::new(place).with_extension("")))
}

fn snapshots(store: &FileStore) -> Arc<dyn SnapshotStore> {
    match store.snapshots(GroupId(1)) {
        Ok(snapshots) => snapshots,
        Err(error) => panic!("the directory of snapshots cannot be opened: {error}"),
    }
}

pub(crate) fn log_seeds() -> Vec<Vec<u8>> {
    vec![
        // Appends of different kinds to both groups. Then the log is opened again.
        vec![0, 0, 0x1c, 5, 1, 2, 0x24, 7, 0xdc, 3, 7],
        // Large entries, which fill, empty and delete segments.
        vec![0, 0, 0x24, 9, 0, 0, 0x24, 9, 0, 0, 0x24, 9, 0, 0, 2, 3, 0, 0, 0x24, 9, 0, 0, 0x24, 9, 7],
        // A power loss during a write, and another one after it.
        vec![0, 0, 0x14, 5, 4, 2, 0x24, 7, 0x14, 3, 1, 0x55, 0, 0, 1, 2, 5, 0x0f],
        // Flipped bytes and a misplaced sector in a segment, and a repair.
        vec![0, 0, 0x1c, 5, 6, 0, 1, 0, 0x40, 0x12, 3, 3, 0x20, 0x12, 9, 0, 0, 3, 2, 7],
        // A damaged mark, and a sector of zeros.
        vec![0, 0, 0x1c, 5, 6, 1, 0, 9, 0, 3, 0, 0, 0x1c, 4, 6, 0, 0, 4, 0, 0x12, 1],
        // A segment without its end.
        vec![0, 0, 0x1c, 5, 6, 0, 0, 5, 0, 0x12, 1],
    ]
}

pub(crate) fn recovery_seeds() -> Vec<Vec<u8>> {
    vec![
        // Writes, a snapshot, another identity, and a flipped byte in each of the files.
        vec![0, 2, 0x1c, 5, 0x24, 7, 4, 3, b'a', b'b', b'c', 5, 3, 9, 6, 0, 1, 0, 0, 30, 0, 1],
        vec![0, 2, 0x1c, 5, 0x24, 7, 4, 3, b'a', b'b', b'c', 6, 1, 1, 0, 0, 0, 0x12, 9],
        vec![0, 2, 0x1c, 5, 0x24, 7, 4, 3, b'a', b'b', b'c', 6, 2, 1, 0, 0, 30, 0, 1],
        vec![0, 2, 0x1c, 5, 0x24, 7, 4, 3, b'a', b'b', b'c', 6, 4, 1, 0, 0, 1, 0, 2],
        vec![0, 2, 0x1c, 5, 0x24, 7, 4, 3, b'a', b'b', b'c', 6, 5, 1, 0, 0, 1, 0, 2],
        // A missing segment, and a snapshot without its data.
        vec![0, 0, 0x1c, 5, 6, 1, 0],
        vec![4, 1, b'a', 4, 2, b'b', b'c', 6, 6, 8],
    ]
}
