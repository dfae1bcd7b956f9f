//! A key-value engine for Coracle, backed by [redb](https://docs.rs/redb).
//!
//! [`RedbEngine::open`] opens a single database shared by all groups on a node. Writes go to an in-memory buffer. A
//! background thread makes full buffers durable and merges them into the database, while a fresh buffer accepts new
//! writes. Reads see the latest data across the buffers and the database.
//!
//! A crash loses the most recent buffers, but their changes are still in the Raft log. The data always recovers to a
//! prefix of its batches, with the matching applied index.
//!
//! | File | Contents |
//! |---|---|
//! | `NAME` | The database |
//! | `NAME.values/` | Its value log, which holds large values once the database has page checksums |
//! | `NAME.new` | A database whose creation was interrupted |
//! | `NAME.copy` | A copy that replaces the database when it is complete |
//! | `NAME.damaged` | A database in which damage was found while it was open |
//! | `STEM.aside*`, `STEM.diverged.*` | Databases that were [set aside](coracle_storage::KvRepair::set_aside) |
//! | `STEM.orphaned.values/` | The last value log that was found without its database |
//!
//! A database that is renamed takes its `.values` directory along.
//!
//! Every row has a checksum, and after [`enable_checksums`](coracle_storage::KvFiles::enable_checksums) so does every
//! page. A background thread scrubs the
//! file and shrinks it after deletes. If the disk is full, commits wait for space and [`KvEngine::check_space`] returns
//! an error in the meantime. After any other write or sync failure, the engine rejects all calls.
//!
//! ```
//! use coracle_core::{GroupId, Index};
//! use coracle_storage::{KvEngine, KvOp};
//! use coracle_storage_redb::{RedbEngine, RedbOptions};
//!
//! let directory = tempfile::tempdir()?;
//! let engine = RedbEngine::open(&directory.path().join("state.redb"), RedbOptions::default())?;
//! let kv = engine.kv(GroupId(1))?;
//! kv.write(vec![KvOp::Put("boat".into(), "coracle".into())], Index(7))?;
//! assert_eq!(kv.get(b"boat")?.as_deref(), Some(&b"coracle"[..]));
//! assert_eq!(kv.flush()?, Index(7));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod buffer;
mod database;
mod engine;
mod file;
mod handle;
mod row;
pub mod salvage;
#[cfg(test)]
mod tests;
mod value_log;
mod value_starts;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::GroupId;
use coracle_storage::{DiskMeasurement, Durability, KvEngine, KvStore, Result, files::Directory};

use crate::{
    database::Mode,
    handle::{Engines, Handle},
};

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;
}

/// Memory limits for a [`RedbEngine`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedbOptions {
    /// Page cache size in bytes. Data that fits in the cache is read without touching the disk.
    pub cache_bytes: usize,
    /// Write buffer size in bytes, across all groups. A merge into the database starts no later than when this much is
    /// buffered. Writes continue during a merge, so buffered changes can use up to about three times this much memory.
    /// Values of 1 KiB or more are buffered without a copy, so they should not be slices of much larger buffers.
    pub buffer_bytes: usize,
}

impl RedbOptions {
    /// Splits a memory budget between the write buffers and the page cache. Memory is allocated only as needed.
    pub fn with_budget(bytes: usize) -> RedbOptions {
        // Larger buffers would save few page writes, and would have to be read back at each start.
        let buffer_bytes = (bytes / 10).min(128 << 20);
        RedbOptions { cache_bytes: bytes - 3 * buffer_bytes, buffer_bytes }
    }
}

impl Default for RedbOptions {
    fn default() -> RedbOptions {
        RedbOptions { cache_bytes: 32 << 20, buffer_bytes: 4 << 20 }
    }
}

/// Key-value data for all groups on a node, in one database. Clones share the same data. It is closed once all clones
/// and all group handles are dropped.
#[derive(Clone)]
pub struct RedbEngine {
    engines: Arc<Engines>,
}

impl RedbEngine {
    /// Opens the database at `path`, creating it if neither it nor [a damaged one](RedbEngine::damaged_path) exists.
    /// The caller must ensure that no other process uses it.
    ///
    /// # Errors
    /// - [`StorageError::Damaged`](coracle_storage::StorageError::Damaged): the database is damaged, or was found
    ///   damaged earlier.
    /// - [`StorageError::Engine`](coracle_storage::StorageError::Engine): a newer version wrote the database.
    /// - [`StorageError::Locked`](coracle_storage::StorageError::Locked): another engine still has the database open.
    /// - [`StorageError::Io`](coracle_storage::StorageError::Io): any other failure.
    pub fn open(path: &Path, options: RedbOptions) -> Result<RedbEngine> {
        RedbEngine::open_in(directory_of(path)?, path, options)
    }

    /// Like [`RedbEngine::open`], for a `path` in a directory that is already open.
    ///
    /// # Errors
    /// Same as [`RedbEngine::open`].
    pub fn open_in(directory: Directory, path: &Path, options: RedbOptions) -> Result<RedbEngine> {
        Ok(RedbEngine { engines: Arc::new(Engines::open(directory, path, options, Mode::Plain)?) })
    }

    /// Creates a database for data that is written in bulk, read once and deleted. Its writes fail on a full disk.
    ///
    /// # Errors
    /// Same as [`RedbEngine::open`].
    pub fn open_temporary(path: &Path, options: RedbOptions) -> Result<RedbEngine> {
        Ok(RedbEngine { engines: Arc::new(Engines::open(directory_of(path)?, path, options, Mode::Temporary)?) })
    }

    /// Opens a stopped node's database and verifies every page and value in use. No background scrubbing, shrinking or
    /// migration takes place.
    ///
    /// # Errors
    /// Same as [`RedbEngine::open`].
    pub fn open_verified(path: &Path, options: RedbOptions) -> Result<RedbEngine> {
        Ok(RedbEngine { engines: Arc::new(Engines::open(directory_of(path)?, path, options, Mode::Inspect)?) })
    }

    /// Returns the path that the database at `path` is renamed to if damage is found while it is open. Move that file
    /// and its `.values` directory away to start over with an empty database.
    pub fn damaged_path(path: &Path) -> PathBuf {
        engine::damaged_path(path)
    }

    /// Lets a group delete damaged databases when it gives up its data, if `is_sole` finds that the node has no other
    /// group. A damaged database cannot be asked which groups it contains.
    pub fn set_sole_group_check(&self, is_sole: impl Fn(GroupId) -> bool + Send + Sync + 'static) {
        self.engines.is_sole_group.get_or_init(|| Box::new(is_sole));
    }

    /// Sets aside `damaged`, a file or directory holding damaged data from the closed database at `path` in
    /// `directory`, and logs `reason`.
    ///
    /// # Errors
    /// Fails if the data cannot be renamed, or if too much has already been set aside.
    pub fn set_aside(directory: &Directory, path: &Path, damaged: &Path, reason: &str) -> Result<()> {
        engine::aside::keep_damaged(directory, path, damaged, reason)
    }
}

fn directory_of(database: &Path) -> Result<Directory> {
    Directory::open(database.parent().unwrap_or(database))
}

impl fmt::Debug for RedbEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedbEngine")
            .field("path", &self.engines.current().shared.database.place())
            .finish_non_exhaustive()
    }
}

impl KvEngine for RedbEngine {
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        Ok(Arc::new(Handle::open(&self.engines, group)?))
    }

    fn can_delete_groups(&self) -> bool {
        true
    }

    fn delete_group(&self, group: GroupId) -> Result<()> {
        self.engines.delete_group(group)
    }

    fn durability(&self) -> Durability {
        Durability::PowerLoss
    }

    fn check_space(&self) -> Result<()> {
        self.engines.current().shared.check_space()
    }

    fn measure(&self) -> DiskMeasurement {
        let shared = &self.engines.current().shared;
        let mut claims = DiskMeasurement::default();
        claims.unflushed = shared.unflushed_bytes();
        claims.reusable = shared.database.reusable_bytes();
        claims.state = shared.database.state_bytes();
        claims
    }

    fn set_reserve(&self, bytes: u64) {
        self.engines.current().shared.set_reserve(bytes);
    }

    fn close(&self) {
        self.engines.close();
    }
}
