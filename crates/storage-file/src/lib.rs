//! A file-based store, designed for a Raft log.
//!
//! [`FileStore::open`] opens a directory with these files:
//!
//! | File | Contents |
//! |---|---|
//! | `identity` | The node's identity and the engine, as lines of text |
//! | `lock` | Locked while a process has the store open; contains that process's ID |
//! | `log/<number>.segment` | The logs of all groups, as blocks; `docs/internals/file-format.md` describes the bytes |
//! | `log/mark` | Sequence number of the last block that is known to be durable |
//! | `snapshots/<group>/` | Snapshots, as ordinary files |
//!
//! A call of [`LogStore::write`] writes one block, whatever the number of batches and groups: one write and one `fdatasync`, into a file whose space is already allocated and zeroed.
//! Each block holds its header twice, and the header contains term, vote and the description of the entries. Each sector and each entry has a checksum.
//! So an incomplete write after a power cut can be distinguished from damage. The index and term of a damaged entry are known, so it can be repaired from peers.
//! Entries that the device cannot read count as damaged.
//!
//! Another store holds the key-value data. If that store is less durable than the log, the data is rebuilt from the snapshot and the log at each start.
//!
//! A write that finds no space is refused and changes nothing; it can be repeated once there is space. After any other failed write or sync, the store accepts no more writes until it is opened again.
//!
//! ```
//! use std::sync::Arc;
//!
//! use coracle_storage::Store;
//! use coracle_storage_file::{FileOptions, FileStore};
//! use coracle_storage_memory::MemoryStore;
//!
//! let directory = tempfile::tempdir()?;
//! let options = FileOptions { segment_bytes: 1024 * 1024 };
//! let store = FileStore::open(directory.path(), options, Arc::new(MemoryStore::new()))?;
//! assert_eq!(store.engine(), "file");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod allocator;
mod disk;
mod format;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod layout;
mod log;
mod mark;
mod scan;
mod segment;
#[cfg(any(test, feature = "fuzzing"))]
mod sim_disk;
#[cfg(test)]
mod tests;
mod volatile_kv;

use std::{
    collections::HashMap,
    fmt,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::GroupId;
use coracle_storage::{
    Durability, Identity, KvEngine, KvStore, LogStore, Result, SnapshotStore, StorageError, Store,
    files::{self, FileSnapshots},
};
use parking_lot::Mutex;

use crate::{
    disk::OsDisk,
    layout::{ENGINE, StoreKvEngine},
    log::{FileLog, LogOptions},
    volatile_kv::VolatileKv,
};

pub use layout::Layout;

/// Minimum segment size: room for the header and some blocks.
const SEGMENT_BYTES_MIN: u64 = 64 * 1024;
/// Maximum segment size. Opening the log reads each segment into memory as a whole.
const SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// Options for [`FileStore::open`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileOptions {
    /// Size of a segment of the log, in bytes. Each segment's space is allocated before it is used, and one spare segment is kept ready. A single write that needs more gets a segment of its own size.
    pub segment_bytes: u64,
}

impl Default for FileOptions {
    fn default() -> FileOptions {
        FileOptions { segment_bytes: 16 * 1024 * 1024 }
    }
}

/// A store in a directory. Clones share the same store. It is closed when the last clone and the last of its parts (log, snapshots) are dropped.
#[derive(Clone)]
pub struct FileStore {
    shared: Arc<Shared>,
}

struct Shared {
    path: PathBuf,
    log: Arc<LockedLog>,
    snapshots: Mutex<HashMap<GroupId, Arc<FileSnapshots>>>,
    kv: Arc<dyn KvEngine>,
    durability: Durability,
}

/// The log together with the lock of the directory. It may outlive the [`FileStore`].
struct LockedLog {
    log: FileLog,
    kv: Arc<dyn KvEngine>,
    /// Dropped last, so that the directory stays locked until the log is closed. Snapshot stores share the lock.
    lock: Arc<File>,
}

impl FileStore {
    /// Opens the store in the directory `path`, and creates it if it does not exist. The store `kv` holds the key-value data.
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

    /// Opens the store like [`FileStore::open`], with the key-value data in any engine. While that engine has no space, the log refuses writes with [`StorageError::Full`].
    ///
    /// # Errors
    /// The same as for [`FileStore::open`].
    pub fn open_with(path: &Path, options: FileOptions, kv: Arc<dyn KvEngine>) -> Result<FileStore> {
        let bytes = options.segment_bytes;
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes) {
            let bounds = format!("{SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}");
            return Err(StorageError::Invalid(format!("segment size is {bytes} bytes, expected {bounds}")));
        }
        // Check the engine before anything is written: the directory may belong to another one.
        let found = Layout::of(path)?;
        let dir = path.join("log");
        files::ensure_store_dir(path)?;
        let lock = Arc::new(files::lock(path)?);
        files::ensure_dir(&dir)?;
        let durability = files::durability(path)?.min(files::durability(&dir)?);
        if !files::can_reserve(&dir)? {
            tracing::info!(dir = %dir.display(), "the file system copies on write and cannot reserve space: if the disk is full, writes wait for space");
        }
        // The log is created before the identity is written, so a directory with an identity must have a log.
        let segment_bytes = bytes.next_multiple_of(format::SECTOR as u64);
        let options = LogOptions { segment_bytes, has_thread: true, salt: None };
        let log = FileLog::open(Arc::new(OsDisk::new(dir)), options, found.is_some())?;
        let log = Arc::new(LockedLog { log, kv: kv.clone(), lock });
        let shared = Shared { path: path.to_owned(), log, snapshots: Mutex::default(), kv, durability };
        Ok(FileStore { shared: Arc::new(shared) })
    }
}

impl fmt::Debug for FileStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileStore").field("path", &self.shared.path).finish_non_exhaustive()
    }
}

impl Store for FileStore {
    fn engine(&self) -> &'static str {
        ENGINE
    }

    fn durability(&self) -> Durability {
        self.shared.durability
    }

    fn directory(&self) -> Option<&Path> {
        Some(&self.shared.path)
    }

    fn unflushed_bytes(&self) -> u64 {
        self.shared.kv.unflushed_bytes()
    }

    fn reusable_bytes(&self) -> u64 {
        self.shared.kv.reusable_bytes()
    }

    fn identity(&self) -> Result<Option<Identity>> {
        layout::read(&self.shared.path)
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.shared.log.log.check()?;
        layout::write(&self.shared.path, identity)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.shared.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        // Ignore the poison: a panic cannot leave the map half changed.
        let mut snapshots = self.shared.snapshots.lock();
        if let Some(found) = snapshots.get(&group) {
            return Ok(found.clone());
        }
        let all = self.shared.path.join("snapshots");
        files::ensure_dir(&all)?;
        let dir = all.join(group.to_string());
        let opened = Arc::new(FileSnapshots::open_locked(dir, self.shared.log.lock.clone())?);
        snapshots.insert(group, opened.clone());
        Ok(opened)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        let kv = self.shared.kv.kv(group)?;
        if self.shared.kv.durability() < self.durability() { Ok(Arc::new(VolatileKv::new(kv))) } else { Ok(kv) }
    }

    fn close(&self) {
        self.shared.kv.close();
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
