//! A file-based store for Coracle, built around a segmented write-ahead log.
//!
//! [`FileStore::open`] opens a directory with these files:
//!
//! | File | Contents |
//! |---|---|
//! | `identity` | The node's identity and the engine name, as text |
//! | `clusters` | Cluster IDs added since `identity` was written; only on a node with many groups |
//! | `lock` | Locked while a process has the store open; contains that process's ID |
//! | `log/<number>.segment` | All groups' logs, in blocks; see `docs/internals/file-format.md` for the format |
//! | `log/mark` | Sequence number of the last block known to be durable |
//! | `snapshots/<group>/` | Snapshots, as ordinary files |
//!
//! Each [`LogStore::write`] call writes a single block, regardless of how many batches and groups it covers: one write
//! and one `fdatasync`, into a preallocated, zeroed file.
//!
//! Each block stores two copies of its header, which holds the term, the vote and the entry metadata. Every sector and
//! every entry has a checksum, so a torn write after a power cut can be told apart from corruption. A damaged entry's
//! index and term remain known, so it can be repaired from peers. Entries that the device cannot read are treated as
//! damaged.
//!
//! Key-value data lives in a separate store. If that store is less durable than the log, the data is rebuilt from the
//! snapshot and the log on every start.
//!
//! A write that runs out of space is rejected without changing anything, and can be retried once space is available.
//! After any other write or sync failure, the store rejects all writes until it is reopened.
//!
//! ```
//! use std::sync::Arc;
//!
//! use coracle_core::{Entry, EntryBatch, GroupId, Index, Term};
//! use coracle_storage::{LogBatch, Store};
//! use coracle_storage_file::{FileOptions, FileStore};
//! use coracle_storage_memory::MemoryStore;
//!
//! let (directory, options) = (tempfile::tempdir()?, FileOptions { segment_bytes: 1024 * 1024 });
//! let store = FileStore::open(directory.path(), options, Arc::new(MemoryStore::new()))?;
//! let entries = EntryBatch::new(Index(1), Term(1), [Entry::command("coracle")]);
//! store.log().write(&[LogBatch::append(GroupId(0), vec![entries])])?;
//! assert_eq!(store.log().recover(GroupId(0), 0)?.last_index, Index(1));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod allocator;
mod disk;
mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod group;
pub mod inspect;
mod layout;
mod log;
mod mark;
mod preallocate;
mod scan;
mod scrub;
mod segment;
#[cfg(any(test, feature = "fuzzing"))]
mod sim_disk;
#[cfg(test)]
mod tests;
mod volatile_kv;

use std::{
    fmt,
    fs::File,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use coracle_core::{ClusterId, GroupId};
use coracle_storage::{
    Closable, DeleteGroups, DiskMeasurement, Durability, Identity, KvEngine, KvStore, LogStore, RequiredFiles, Result,
    SnapshotStore, StorageError, Store, StoreRoles, Volume,
    files::{
        self, Directory, SnapshotDirs,
        identity::{self, IdentityFile},
    },
};

use crate::{
    disk::OsDisk,
    layout::ENGINE,
    log::{FileLog, LogOptions},
    scrub::Scrubber,
    volatile_kv::VolatileKv,
};

pub use layout::Layout;
pub use layout::StoreKvEngine;

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;
}

/// Minimum segment size: room for the header and some blocks.
const SEGMENT_BYTES_MIN: u64 = 64 * 1024;
/// Maximum segment size. Opening the log reads each segment into memory as a whole.
const SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// Options for [`FileStore::open`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileOptions {
    /// Log segment size in bytes. Segments are preallocated, and one spare is kept ready. A single larger write gets a
    /// segment sized to fit, and segments grow with the number of groups once there are thousands.
    pub segment_bytes: u64,
}

impl FileOptions {
    fn check(&self) -> Result<()> {
        let bytes = self.segment_bytes;
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes) {
            let bounds = format!("{SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}");
            return Err(StorageError::Invalid(format!("invalid segment size: {bytes} bytes, expected {bounds}")));
        }
        Ok(())
    }
}

impl Default for FileOptions {
    fn default() -> FileOptions {
        FileOptions { segment_bytes: 16 * 1024 * 1024 }
    }
}

/// A directory-backed store. Clones share the same store, which is closed once all clones and all log and snapshot
/// handles are dropped.
#[derive(Clone)]
pub struct FileStore {
    shared: Arc<Shared>,
}

struct Shared {
    /// Dropped first, so that it never reads a directory that is no longer locked.
    _scrubber: Scrubber,
    directory: Directory,
    log: Arc<LockedLog>,
    identity: IdentityFile,
    /// Whether the identity is known to record that the log may contain deletions.
    allows_deletions: AtomicBool,
    snapshots: SnapshotDirs,
    kv: Arc<dyn KvEngine>,
    durability: Durability,
}

/// The log together with the directory lock. It may outlive the [`FileStore`].
struct LockedLog {
    log: FileLog,
    kv: Arc<dyn KvEngine>,
    /// Dropped last, so that the directory stays locked until the log is closed. Snapshot stores share the lock.
    _lock: Arc<File>,
}

impl FileStore {
    /// Opens the store in the directory `path`, creating it if necessary. Key-value data is kept in `kv`.
    ///
    /// # Errors
    /// - [`StorageError::Engine`]: another engine created the directory.
    /// - [`StorageError::Locked`]: the store is already open, in this process or another one.
    /// - [`StorageError::Damaged`]: the log or the identity is damaged or missing.
    /// - [`StorageError::Full`]: there is no space for a segment.
    /// - [`StorageError::Invalid`]: the options are out of bounds.
    /// - [`StorageError::Io`]: any other failure, with the path.
    pub fn open(path: &Path, options: FileOptions, kv: Arc<dyn Store>) -> Result<FileStore> {
        FileStore::open_with(path, options, Arc::new(StoreKvEngine(kv)))
    }

    /// Like [`FileStore::open`], but keeps key-value data in any engine. While that engine is out of space, the log
    /// rejects writes with [`StorageError::Full`].
    ///
    /// # Errors
    /// Same as [`FileStore::open`].
    pub fn open_with(path: &Path, options: FileOptions, kv: Arc<dyn KvEngine>) -> Result<FileStore> {
        options.check()?;
        FileStore::open_in(FileStore::create_directory(path)?, options, kv)
    }

    /// Opens the directory for [`FileStore::open_in`], creating it if necessary.
    ///
    /// # Errors
    /// Fails if another engine created the directory, or if it cannot be created.
    pub fn create_directory(path: &Path) -> Result<Directory> {
        // Check the engine before anything is written: the directory may belong to another one.
        Layout::of(path)?;
        files::ensure_store_dir(path)?;
        Directory::open(path)
    }

    /// Like [`FileStore::open_with`], in an open directory. An engine that keeps its files there should share it.
    ///
    /// # Errors
    /// Same as [`FileStore::open`].
    pub fn open_in(directory: Directory, options: FileOptions, kv: Arc<dyn KvEngine>) -> Result<FileStore> {
        options.check()?;
        let path = directory.path();
        let found = Layout::read(&directory)?;
        let dir = path.join("log");
        let lock = Arc::new(directory.lock()?);
        directory.ensure_dir(&dir)?;
        directory.hold(&dir)?;
        let durability = files::durability(path)?.min(files::durability(&dir)?);
        if !files::can_reserve(&dir)? {
            tracing::info!(dir = %dir.display(), "cannot reserve space on a copy-on-write file system; writes will stall if the disk fills up");
        }
        // The log is created before the identity is written, so a directory with an identity must have a log.
        let segment_bytes = options.segment_bytes.next_multiple_of(format::SECTOR as u64);
        let options = LogOptions { segment_bytes, has_thread: true, salt: None };
        let log = FileLog::open(Arc::new(OsDisk::new(directory.clone(), dir)), options, found.is_some())?;
        let shared = Shared {
            _scrubber: Scrubber::start(path.to_owned(), scrub::PASS_PAUSE_MIN, scrub::log_damage)?,
            identity: IdentityFile::new(directory.clone()),
            allows_deletions: AtomicBool::new(false),
            snapshots: SnapshotDirs::new(&directory, lock.clone()),
            log: Arc::new(LockedLog { log, kv: kv.clone(), _lock: lock }),
            kv,
            durability,
            directory,
        };
        Ok(FileStore { shared: Arc::new(shared) })
    }
}

impl fmt::Debug for FileStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileStore").field("path", &self.shared.directory.path()).finish_non_exhaustive()
    }
}

impl Store for FileStore {
    fn engine(&self) -> &'static str {
        ENGINE
    }

    fn durability(&self) -> Durability {
        self.shared.durability
    }

    fn identity(&self) -> Result<Option<Identity>> {
        layout::read(&self.shared.identity)
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.shared.log.log.check()?;
        identity::check_engine(self.shared.directory.path(), identity, ENGINE)?;
        layout::write(&self.shared.identity, identity)
    }

    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        self.shared.log.log.check()?;
        self.shared.identity.set_cluster(group, cluster)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.shared.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        Ok(self.shared.snapshots.open(group)?)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        let kv = self.shared.kv.kv(group)?;
        if self.shared.kv.durability() < self.durability() { Ok(Arc::new(VolatileKv::new(kv))) } else { Ok(kv) }
    }

    fn roles(&self) -> StoreRoles<'_> {
        let mut roles = StoreRoles::default();
        roles.volume = Some(self);
        roles.deletion = self.shared.kv.can_delete_groups().then_some(self);
        roles.closable = Some(self);
        roles
    }
}

impl DeleteGroups for FileStore {
    fn delete_group(&self, group: GroupId) -> Result<()> {
        let Shared { log, identity, allows_deletions, snapshots, kv, .. } = &*self.shared;
        log.log.check()?;
        if !kv.can_delete_groups() {
            let why = "deleting groups is not supported by the key-value engine";
            return Err(StorageError::Invalid(format!("cannot delete group {group}: {why}")));
        }
        // The snapshots go first, because that frees space without needing any.
        snapshots.delete(group)?;
        kv.delete_group(group)?;
        if !allows_deletions.load(Ordering::Acquire) && layout::allow_deletions(identity)? {
            allows_deletions.store(true, Ordering::Release);
        }
        log.log.delete(group)
    }
}

impl Closable for FileStore {
    fn close(&self) {
        self.shared.kv.close();
    }
}

impl Volume for FileStore {
    fn directory(&self) -> &Path {
        self.shared.directory.path()
    }

    fn measure(&self) -> Result<DiskMeasurement> {
        // Read before the free space: a flush in between then counts twice, instead of not at all.
        let mut disk = self.shared.kv.measure();
        let space = files::disk_space(self.directory())?;
        disk.size = space.size_bytes;
        disk.free = space.free_bytes;
        Ok(disk)
    }

    fn set_reserve(&self, bytes: u64) {
        self.shared.kv.set_reserve(bytes);
    }

    fn required_files(&self) -> Option<RequiredFiles> {
        Some(RequiredFiles::new(&self.shared.directory, Path::new("log").join(mark::NAME)))
    }
}

impl LogStore for LockedLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<coracle_storage::RecoveredLog> {
        self.log.recover(group, tail_bytes_max)
    }

    fn write(&self, batches: &[coracle_storage::LogBatch]) -> Result<()> {
        self.kv.check_space()?;
        self.log.write(batches)
    }

    fn read(
        &self,
        group: GroupId,
        from: coracle_core::Index,
        to: coracle_core::Index,
        bytes_max: usize,
    ) -> Result<coracle_core::LogRead> {
        self.log.read(group, from, to, bytes_max)
    }

    fn evict(&self, group: GroupId, from: coracle_core::Index, to: coracle_core::Index, bytes_max: usize) {
        self.log.evict(group, from, to, bytes_max);
    }
}
