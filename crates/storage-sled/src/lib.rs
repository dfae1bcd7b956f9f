//! An embedded store for Coracle, backed by [sled](https://docs.rs/sled). Acknowledged writes survive a power loss.
//!
//! [`SledStore::open`] opens a directory with these files:
//!
//! | File | Contents |
//! |---|---|
//! | `identity` | The node's identity and the engine name, as text |
//! | `clusters` | Cluster IDs added since `identity` was written; only on a node with many groups |
//! | `lock` | Locked while a process has the store open; contains that process's ID |
//! | `db`, `conf`, `snap.*`, `blobs/` | sled's files. Each group has one tree for its log and one for its key-value data. `blobs/` must stay empty, because sled does not sync it |
//! | `marks` | The last write known to be durable in each log |
//! | `snapshots/<group>/` | Snapshots, as ordinary files |
//!
//! A log write consists of one atomic batch per group, one sled flush, and one `fdatasync`, which sled itself omits.
//! Key-value changes are buffered in memory and written to sled together, after a few hundred accumulate or on a flush;
//! any that a crash loses are replayed from the log. Compacted entries are deleted incrementally, a few rows with each
//! later write. After a failed write or sync, the store rejects all calls until it is reopened.
//!
//! Limitations:
//!
//! - sled detects most corruption and fails, but it may also silently open the database at an earlier state. For logs,
//!   `marks` detects this, except for writes made in the last second. Key-value data needs no such check, because it is
//!   stored with its applied index and the rest is replayed from the log.
//! - The first key above 6 KiB or value above 64 MiB locks out versions before 0.1.4.
//! - Both copies of the term and vote are in the same file.
//! - A full disk is an I/O error and stops the store, because sled cannot reserve space.
//!
//! ```
//! use coracle_core::{Entry, EntryBatch, GroupId, Index, Term};
//! use coracle_storage::{LogBatch, Store};
//! use coracle_storage_sled::{SledOptions, SledStore};
//!
//! let directory = tempfile::tempdir()?;
//! let store = SledStore::open(directory.path(), SledOptions::default())?;
//! let entries = EntryBatch::new(Index(1), Term(1), [Entry::command("coracle")]);
//! store.log().write(&[LogBatch::append(GroupId(0), vec![entries])])?;
//! assert_eq!(store.log().recover(GroupId(0), 0)?.last_index, Index(1));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod engine;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod kv;
mod log;
mod mark;
mod store_identity;

use std::{
    collections::HashMap,
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use coracle_core::{ClusterId, GroupId};
use coracle_storage::{
    DeleteGroups, DiskMeasurement, Durability, Identity, KvStore, LogStore, RequiredFiles, Result, SnapshotStore,
    StorageError, Store, StoreRoles, Volume,
    files::{self, SnapshotDirs, identity},
};
use parking_lot::Mutex;

use crate::{engine::Engine, kv::SledKv, log::SledLog, store_identity::SledIdentity};

const ENGINE: &str = "sled";

/// Maximum row size, key and value together. A leaf with 16 such rows and some changes stays far below the size at
/// which sled switches to files that it does not sync.
const ROW_BYTES_MAX: usize = 7 * 1024;

/// Options for [`SledStore::open`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SledOptions {
    /// Size of sled's cache, in bytes.
    pub cache_bytes: u64,
    /// Minimum interval between updates to the durability marks. If sled silently loses writes newer than the marks,
    /// the loss goes undetected.
    pub mark_interval: Duration,
}

impl Default for SledOptions {
    fn default() -> SledOptions {
        SledOptions { cache_bytes: 128 * 1024 * 1024, mark_interval: Duration::from_secs(1) }
    }
}

/// A directory-backed store. Clones share the same store, which is closed once all clones and all handles obtained from
/// it are dropped.
#[derive(Clone)]
pub struct SledStore {
    shared: Arc<Shared>,
}

struct Shared {
    path: PathBuf,
    /// Dropped before the engine, which unlocks the directory.
    log: Arc<SledLog>,
    kv: Mutex<HashMap<GroupId, Arc<SledKv>>>,
    identity: Arc<SledIdentity>,
    snapshots: SnapshotDirs,
    durability: Durability,
    engine: Arc<Engine>,
}

impl SledStore {
    /// Opens the store in the directory `path`, creating it if necessary.
    ///
    /// # Errors
    /// - [`StorageError::Engine`]: another engine created the directory.
    /// - [`StorageError::Locked`]: the store is already open, in this process or another one.
    /// - [`StorageError::Damaged`]: the database or the identity is damaged or missing.
    /// - [`StorageError::Io`]: any other failure, with the path.
    pub fn open(path: &Path, options: SledOptions) -> Result<SledStore> {
        // Check the engine before anything is written: the directory may belong to another one.
        let found = identity::read(path)?;
        if let Some(found) = &found {
            identity::check_engine(path, found, ENGINE)?;
            // The database is created before the identity is written, so a directory with an identity must have a
            // database.
            if !path.join("db").metadata().is_ok_and(|db| db.len() > 0) {
                let what = "the directory has an identity file but no database";
                return Err(StorageError::damaged(path.display().to_string(), what));
            }
        }
        files::ensure_store_dir(path)?;
        SledStore::with_engine(path, Engine::open(path, &options)?, &options)
    }

    /// Returns the groups that have key-value data.
    ///
    /// # Errors
    /// Fails if the store has stopped.
    pub fn groups(&self) -> Result<Vec<GroupId>> {
        self.shared.engine.check()?;
        Ok(self.shared.engine.tree_names().filter_map(|name| kv::group_of(&name)).collect())
    }

    fn with_engine(path: &Path, engine: Engine, options: &SledOptions) -> Result<SledStore> {
        let engine = Arc::new(engine);
        let log = Arc::new(SledLog::new(engine.clone(), path.join("marks"), options.mark_interval)?);
        let (path, durability) = (path.to_owned(), files::durability(path)?);
        let identity = Arc::new(SledIdentity::new(engine.clone()));
        let snapshots = SnapshotDirs::new(engine.directory(), engine.lock().clone());
        let shared = Shared { path, log, kv: Mutex::default(), identity, snapshots, durability, engine };
        Ok(SledStore { shared: Arc::new(shared) })
    }
}

impl fmt::Debug for SledStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SledStore").field("path", &self.shared.path).finish_non_exhaustive()
    }
}

impl Store for SledStore {
    fn engine(&self) -> &'static str {
        ENGINE
    }

    fn durability(&self) -> Durability {
        self.shared.durability
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.shared.identity.file.read()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.shared.engine.check()?;
        identity::check_engine(&self.shared.path, identity, ENGINE)?;
        self.shared.identity.set(identity.clone())
    }

    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        self.shared.engine.check()?;
        self.shared.identity.file.set_cluster(group, cluster)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.shared.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        Ok(self.shared.snapshots.open(group)?)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        let mut kv = self.shared.kv.lock();
        if let Some(found) = kv.get(&group) {
            return Ok(found.clone());
        }
        let opened = Arc::new(SledKv::open(self.shared.engine.clone(), self.shared.identity.clone(), group)?);
        kv.insert(group, opened.clone());
        Ok(opened)
    }

    fn roles(&self) -> StoreRoles<'_> {
        let mut roles = StoreRoles::default();
        roles.volume = Some(self);
        roles.deletion = Some(self);
        roles
    }
}

impl DeleteGroups for SledStore {
    fn delete_group(&self, group: GroupId) -> Result<()> {
        let Shared { log, kv, snapshots, engine, .. } = &*self.shared;
        engine.check()?;
        snapshots.delete(group)?;
        let open = kv.lock().remove(&group);
        if let Some(open) = open {
            open.discard_pending();
        }
        kv::delete(engine, group)?;
        log.delete(group)?;
        engine.sync()
    }
}

impl Volume for SledStore {
    fn directory(&self) -> &Path {
        &self.shared.path
    }

    fn measure(&self) -> Result<DiskMeasurement> {
        files::measure(&self.shared.path)
    }

    fn set_reserve(&self, _: u64) {}

    fn required_files(&self) -> Option<RequiredFiles> {
        Some(RequiredFiles::new(self.shared.engine.directory(), "db"))
    }
}

#[cfg(test)]
mod tests;
