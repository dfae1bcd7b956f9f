//! Key-value data for Coracle in a [redb](https://docs.rs/redb) database.
//!
//! [`RedbEngine::open`] opens one file for all groups of a node.
//! Writes go to a buffer in memory. A thread makes full buffers durable and merges them into the database, while another buffer takes writes. Reads return the newest data from the buffers and the database.
//! A crash loses the newest buffers, but the Raft log still contains their changes. The data recovers to a prefix of its batches, together with their applied index.
//!
//! | File | Contents |
//! |---|---|
//! | `NAME` | The database |
//! | `NAME.new` | A database whose creation was interrupted |
//! | `NAME.copy` | A copy that replaces the database when it is complete |
//! | `NAME.damaged` | A database in which damage was found while it was open |
//! | `STEM.aside*`, `STEM.diverged.*` | Databases that were [set aside](KvStore::set_aside) |
//!
//! Each row has a checksum, and after [`KvStore::enable_checksums`] each page has one too.
//! A background thread scrubs the file, and shrinks it after deletes.
//! If the disk is full, a commit waits for space, and [`KvEngine::check_space`] returns an error in the meantime.
//! After any other failed write or sync, the engine accepts no more calls.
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

mod aside;
mod changes;
mod checksums;
mod commit;
mod copy;
mod database;
mod device;
mod disk;
mod engine;
mod filter;
mod gaps;
mod group;
mod handle;
mod journal;
mod kv;
mod maintenance;
mod pack;
mod reader;
mod rewrite;
mod scan;
#[cfg(test)]
mod tests;
mod usage;
mod warm;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::GroupId;
use coracle_storage::{Durability, KvEngine, KvStore, Result};

use crate::{
    database::Mode,
    handle::{Engines, Handle},
};

/// Memory limits of a [`RedbEngine`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedbOptions {
    /// Size of the page cache, in bytes. Data that fits into it is read without waiting for the disk.
    pub cache_bytes: usize,
    /// Size of the buffered changes that starts a merge into the database at the latest, in bytes, for all groups together.
    /// Writes continue during a merge, so changes take up to about three times this size.
    pub buffer_bytes: usize,
}

impl RedbOptions {
    /// Divides a memory budget between write buffers and page cache. Memory is only allocated as the data needs it.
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

/// Key-value data of all groups of a node, in one file. Clones share the same data. The file is closed when the last clone and the data of the last group are dropped.
#[derive(Clone)]
pub struct RedbEngine {
    engines: Arc<Engines>,
}

impl RedbEngine {
    /// Opens the database at `path`, and creates it if neither it nor [a damaged one](RedbEngine::damaged_path) exists. The caller must keep other processes out.
    ///
    /// # Errors
    /// - [`StorageError::Damaged`](coracle_storage::StorageError::Damaged): the database is damaged, or was found damaged earlier.
    /// - [`StorageError::Engine`](coracle_storage::StorageError::Engine): a newer version wrote the database.
    /// - [`StorageError::Locked`](coracle_storage::StorageError::Locked): another engine still has the database open.
    /// - [`StorageError::Io`](coracle_storage::StorageError::Io): any other failure.
    pub fn open(path: &Path, options: RedbOptions) -> Result<RedbEngine> {
        Ok(RedbEngine { engines: Arc::new(Engines::open(path, options, Mode::Plain)?) })
    }

    /// Opens the database of a stopped node, and verifies every page that is in use. The file is not scrubbed, shrunk or migrated in the background.
    ///
    /// # Errors
    /// As for [`RedbEngine::open`].
    pub fn open_verified(path: &Path, options: RedbOptions) -> Result<RedbEngine> {
        Ok(RedbEngine { engines: Arc::new(Engines::open(path, options, Mode::Inspect)?) })
    }

    /// Returns the name that the database at `path` gets when damage is found while it is open. Move that file away to start again with an empty database.
    pub fn damaged_path(path: &Path) -> PathBuf {
        engine::damaged_path(path)
    }

    /// Sets `damaged` aside, a file or folder with damaged data of the closed database at `path`, and logs `reason`.
    ///
    /// # Errors
    /// Fails if the data cannot be renamed, or if too much is set aside already.
    pub fn set_aside(path: &Path, damaged: &Path, reason: &str) -> Result<()> {
        aside::keep_damaged(path, damaged, reason)
    }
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

    fn durability(&self) -> Durability {
        Durability::PowerLoss
    }

    fn check_space(&self) -> Result<()> {
        self.engines.current().shared.check_space()
    }

    fn unflushed_bytes(&self) -> u64 {
        let shared = &self.engines.current().shared;
        shared.groups().iter().map(|group| shared.unflushed_bytes(&group.lock())).sum()
    }

    fn reusable_bytes(&self) -> u64 {
        self.engines.current().shared.database.reusable_bytes()
    }

    fn close(&self) {
        self.engines.close();
    }
}
