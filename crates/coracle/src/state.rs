//! On-disk key-value data for `file:` storage.
//!
//! The database is opened lazily, because state machines that keep their state elsewhere do not need one.

use std::{path::Path, sync::Arc};

use coracle_core::GroupId;
use coracle_storage::{
    DiskMeasurement, Durability, KvEngine, KvStore, Result, StorageError,
    files::{Directory, identity},
};
use coracle_storage_file::Layout;
use coracle_storage_redb::{RedbEngine, RedbOptions};
use parking_lot::Mutex;

use crate::BuildError;
#[cfg(feature = "sled")]
use crate::sled_state;

/// The data folder in directory version 1.
const OLD: &str = "state";
/// The sled data file in that folder.
pub(crate) const SLED_DATA: &str = "db";
/// The data file in directory version 2.
const NEW: &str = "state.redb";
/// The data file's name after a crash in the middle of a defragmentation on Windows.
const NEXT: &str = "state.redb.next";
/// Marker file in the version 1 folder, written once its data has been copied.
pub(crate) const MIGRATED: &str = "migrated";
/// Name that the migrated folder is renamed to before it is deleted.
const DELETED: &str = "state.migrated";

/// The key-value data in a directory.
pub(crate) struct DirectoryState {
    dir: Directory,
    /// Whether to leave old-format and corrupt data in place.
    is_kept: bool,
    options: RedbOptions,
    /// `None` until a group asks for its data.
    engine: Mutex<Option<Arc<dyn KvEngine>>>,
}

impl DirectoryState {
    /// Returns the data in a directory, with `budget` bytes for the page cache and write buffers. The log's
    /// lock keeps other processes out.
    ///
    /// Without sled, this rejects a directory that still needs migrating. Call it before opening the log, which writes
    /// to the directory.
    pub(crate) fn new(dir: Directory, budget: Option<u64>) -> std::result::Result<DirectoryState, BuildError> {
        if cfg!(not(feature = "sled")) && has_sled_data(&dir)? {
            let what = format!("reading the sled data that version 0.1.0 wrote to {}", dir.path().display());
            return Err(BuildError::NotCompiled { what, feature: "sled" });
        }
        let options = budget.map(|bytes| RedbOptions::with_budget(bytes.try_into().unwrap_or(usize::MAX)));
        Ok(DirectoryState { dir, is_kept: false, options: options.unwrap_or_default(), engine: Mutex::default() })
    }

    /// Returns a stopped node's data, which is neither migrated nor replaced.
    pub(crate) fn of_stopped_node(path: &Path) -> std::result::Result<DirectoryState, BuildError> {
        Ok(DirectoryState { is_kept: true, ..DirectoryState::new(Directory::by_name(path), None)? })
    }

    /// Returns whether a directory has key-value data. A node whose state is in memory has none.
    pub(crate) fn exists(dir: &Directory) -> Result<bool> {
        let path = dir.path();
        let new = path.join(NEW);
        for file in [&new, &path.join(NEXT), &RedbEngine::damaged_path(&new)] {
            if dir.exists(file)? {
                return Ok(true);
            }
        }
        is_sled(dir, &path.join(OLD))
    }

    fn open(&self) -> Result<Arc<dyn KvEngine>> {
        if self.is_kept { open_kept(&self.dir) } else { open(&self.dir, &self.options) }
    }
}

impl KvEngine for DirectoryState {
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        let mut engine = self.engine.lock();
        if let Some(open) = engine.clone() {
            // Each log write needs this lock, and must not wait for a group to open.
            drop(engine);
            return open.kv(group);
        }
        let mut opened = self.open()?;
        let mut kv = opened.kv(group);
        if matches!(kv, Err(StorageError::Damaged { .. })) && !self.is_kept {
            // The engine has renamed its database. The next open sets it aside, and creates an empty database.
            drop(opened);
            opened = open(&self.dir, &self.options)?;
            kv = opened.kv(group);
        }
        *engine = Some(opened);
        kv
    }

    fn can_delete_groups(&self) -> bool {
        true
    }

    fn delete_group(&self, group: GroupId) -> Result<()> {
        let mut engine = self.engine.lock();
        if engine.is_none() && DirectoryState::exists(&self.dir)? {
            *engine = Some(self.open()?);
        }
        let open = engine.clone();
        drop(engine);
        open.map_or(Ok(()), |engine| engine.delete_group(group))
    }

    fn durability(&self) -> Durability {
        Durability::PowerLoss
    }

    fn check_space(&self) -> Result<()> {
        self.engine.lock().as_ref().map_or(Ok(()), |engine| engine.check_space())
    }

    fn measure(&self) -> DiskMeasurement {
        let open = self.engine.lock().clone();
        open.map(|engine| engine.measure()).unwrap_or_default()
    }

    fn set_reserve(&self, bytes: u64) {
        if let Some(engine) = &*self.engine.lock() {
            engine.set_reserve(bytes);
        }
    }

    fn close(&self) {
        if let Some(engine) = &*self.engine.lock() {
            engine.close();
        }
    }
}

fn open(dir: &Directory, options: &RedbOptions) -> Result<Arc<dyn KvEngine>> {
    let path = dir.path();
    let old = path.join(OLD);
    let new = path.join(NEW);
    if Layout::read(dir)? == Some(Layout::Store) {
        #[cfg(feature = "sled")]
        if is_sled(dir, &old)?
            && let Some(unmigrated) = sled_state::migrate(dir, &old, &new)?
        {
            return Ok(unmigrated);
        }
        Layout::switch(dir)?;
    }
    if let Err(error) = delete_migrated(dir, &old, &path.join(DELETED)) {
        tracing::warn!(%error, "cannot delete the migrated sled data, which is no longer needed");
    }
    let engine = match RedbEngine::open_in(dir.clone(), &new, options.clone()) {
        Err(error @ StorageError::Damaged { .. }) => {
            let renamed = RedbEngine::damaged_path(&new);
            RedbEngine::set_aside(dir, &new, if dir.exists(&new)? { &new } else { &renamed }, &error.to_string())?;
            RedbEngine::open_in(dir.clone(), &new, options.clone())?
        }
        opened => opened?,
    };
    let dir = dir.clone();
    engine.set_sole_group_check(move |group| {
        matches!(identity::read_in(&dir), Ok(Some(identity)) if identity.clusters.keys().all(|id| *id == group))
    });
    Ok(Arc::new(engine))
}

/// Deletes the old-format data after a migration. Data without the marker file was put there later, and is kept.
fn delete_migrated(dir: &Directory, old: &Path, deleted: &Path) -> Result<()> {
    remove(dir, deleted)?;
    if dir.is_file(&old.join(MIGRATED)) {
        dir.rename(old, deleted)?;
    }
    remove(dir, deleted)
}

/// Opens the data without migrating it.
fn open_kept(dir: &Directory) -> Result<Arc<dyn KvEngine>> {
    let path = dir.path();
    // After an interrupted migration, only the old data is complete.
    #[cfg(feature = "sled")]
    if has_sled_data(dir)? {
        return sled_state::open(dir, &path.join(OLD));
    }
    Ok(Arc::new(RedbEngine::open_verified(&path.join(NEW), RedbOptions::default())?))
}

/// Returns whether the key-value data in a directory has not been migrated from sled yet.
fn has_sled_data(dir: &Directory) -> Result<bool> {
    Ok(Layout::read(dir)? == Some(Layout::Store) && is_sled(dir, &dir.path().join(OLD))?)
}

/// Returns whether a folder holds a sled database, possibly with a file missing. A folder with the same name may belong
/// to another application.
fn is_sled(dir: &Directory, path: &Path) -> Result<bool> {
    if !dir.exists(path)? || dir.is_file(path) {
        return Ok(false);
    }
    let mut found = 0;
    for name in [SLED_DATA, "conf", "lock"] {
        found += usize::from(dir.exists(&path.join(name))?);
    }
    Ok(found > 1)
}

/// Deletes a file or a folder if it exists.
fn remove(dir: &Directory, path: &Path) -> Result<()> {
    if dir.is_dir(path) { dir.remove_all(path) } else { dir.remove(path) }
}
