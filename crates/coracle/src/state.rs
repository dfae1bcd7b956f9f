//! The key-value data on disk of a store whose log is in plain files.
//!
//! The database is opened when a group first needs it: state machines that have their state elsewhere need none.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_core::{GroupId, Index};
use coracle_storage::{Durability, KvEngine, KvStore, Result, ScanRange, StorageError, Store, files};
use coracle_storage_file::Layout;
use coracle_storage_redb::{RedbEngine, RedbOptions};
use coracle_storage_sled::{SledOptions, SledStore};
use parking_lot::{Mutex, MutexGuard};

/// Folder of the data in version 1 of the directory.
const OLD: &str = "state";
/// File in that folder with the data themselves.
const SLED_DATA: &str = "db";
/// File of the data in version 2.
const NEW: &str = "state.redb";
/// File in the folder of version 1 that marks its data as copied.
const MIGRATED: &str = "migrated";
/// Name that migrated data gets before it is deleted.
const DELETED: &str = "state.migrated";
/// Rows copied at once.
const PAGE_ROWS: usize = 4096;
/// Bytes copied at once.
const PAGE_BYTES: usize = 4 << 20;
/// Time between two log lines about progress.
const PROGRESS: Duration = Duration::from_secs(5);

/// The key-value data in a directory.
pub(crate) struct DirectoryState {
    path: PathBuf,
    /// Whether data of an earlier version, and damaged data, stay as they are.
    is_kept: bool,
    options: RedbOptions,
    /// `None` until a group asks for its data.
    engine: Mutex<Option<Arc<dyn KvEngine>>>,
}

impl DirectoryState {
    /// Returns the data in the directory `path`. The lock of the log keeps other processes out.
    pub(crate) fn new(path: &Path) -> DirectoryState {
        DirectoryState {
            path: path.to_owned(),
            is_kept: false,
            options: RedbOptions::default(),
            engine: Mutex::default(),
        }
    }

    /// Sets the memory for the page cache and write buffers.
    pub(crate) fn with_budget(self, bytes: u64) -> DirectoryState {
        DirectoryState { options: RedbOptions::with_budget(bytes.try_into().unwrap_or(usize::MAX)), ..self }
    }

    /// Returns the data of a stopped node. Unlike a start, this neither converts nor replaces them.
    pub(crate) fn of_stopped_node(path: &Path) -> DirectoryState {
        DirectoryState { is_kept: true, ..DirectoryState::new(path) }
    }

    /// Returns whether a directory has key-value data. A node whose state is in memory has none.
    pub(crate) fn exists(path: &Path) -> Result<bool> {
        let new = path.join(NEW);
        Ok(files::exists(&new)? || files::exists(&RedbEngine::damaged_path(&new))? || is_sled(&path.join(OLD))?)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<dyn KvEngine>>> {
        // A panic leaves the engine either open or closed.
        self.engine.lock()
    }
}

impl KvEngine for DirectoryState {
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        let mut engine = self.lock();
        if let Some(open) = &*engine {
            return open.kv(group);
        }
        let mut opened = if self.is_kept { open_kept(&self.path)? } else { open(&self.path, &self.options)? };
        let mut kv = opened.kv(group);
        if matches!(kv, Err(StorageError::Damaged { .. })) && !self.is_kept {
            // The engine has renamed its database. The next opening sets it aside, and creates an empty one.
            drop(opened);
            opened = open(&self.path, &self.options)?;
            kv = opened.kv(group);
        }
        *engine = Some(opened);
        kv
    }

    fn durability(&self) -> Durability {
        Durability::PowerLoss
    }

    fn check_space(&self) -> Result<()> {
        self.lock().as_ref().map_or(Ok(()), |engine| engine.check_space())
    }

    fn unflushed_bytes(&self) -> u64 {
        self.lock().as_ref().map_or(0, |engine| engine.unflushed_bytes())
    }

    fn reusable_bytes(&self) -> u64 {
        self.lock().as_ref().map_or(0, |engine| engine.reusable_bytes())
    }

    fn close(&self) {
        if let Some(engine) = &*self.lock() {
            engine.close();
        }
    }
}

fn open(path: &Path, options: &RedbOptions) -> Result<Arc<dyn KvEngine>> {
    let (old, new) = (path.join(OLD), path.join(NEW));
    if Layout::of(path)? == Some(Layout::Store) {
        if is_sled(&old)? {
            match migrate(&old, &new) {
                Err(error) if is_no_space(&error) => {
                    tracing::warn!(%error, "no space to copy the key-value data into the new format: using sled until the next start, which tries again");
                    files::remove(&new)?;
                    return Ok(Arc::new(SledData(open_old(&old)?)));
                }
                Err(error @ StorageError::Damaged { .. }) => {
                    files::remove(&new)?;
                    RedbEngine::set_aside(&new, &old, &error.to_string())?;
                }
                migrated => {
                    migrated?;
                    files::replace(&old.join(MIGRATED), b"")?;
                }
            }
        }
        Layout::switch(path)?;
    }
    if let Err(error) = delete_migrated(&old, &path.join(DELETED)) {
        tracing::warn!(%error, "cannot delete the key-value data of the old format, which are no longer needed");
    }
    match RedbEngine::open(&new, options.clone()) {
        Err(error @ StorageError::Damaged { .. }) => {
            let renamed = RedbEngine::damaged_path(&new);
            RedbEngine::set_aside(&new, if files::exists(&new)? { &new } else { &renamed }, &error.to_string())?;
            Ok(Arc::new(RedbEngine::open(&new, options.clone())?))
        }
        opened => Ok(Arc::new(opened?)),
    }
}

/// Deletes the data of the old format after the switch to the new one. Without the mark, someone has put them there later.
fn delete_migrated(old: &Path, deleted: &Path) -> Result<()> {
    remove(deleted)?;
    if old.join(MIGRATED).is_file() {
        files::rename(old, deleted)?;
    }
    remove(deleted)
}

/// Opens the data without a change of their version.
fn open_kept(path: &Path) -> Result<Arc<dyn KvEngine>> {
    let old = path.join(OLD);
    // After an interrupted migration, the old data are the complete ones.
    if Layout::of(path)? == Some(Layout::Store) && is_sled(&old)? {
        return Ok(Arc::new(SledData(open_old(&old)?)));
    }
    Ok(Arc::new(RedbEngine::open_verified(&path.join(NEW), RedbOptions::default())?))
}

/// Returns whether a folder has a sled database, which may lack a file. A folder of the same name may belong to another program.
fn is_sled(path: &Path) -> Result<bool> {
    if !files::exists(path)? || path.is_file() {
        return Ok(false);
    }
    let mut found = 0;
    for name in [SLED_DATA, "conf", "lock"] {
        found += usize::from(files::exists(&path.join(name))?);
    }
    Ok(found > 1)
}

/// Copies the data of all groups out of sled. Deletes the remains of an earlier attempt first.
fn migrate(old: &Path, new: &Path) -> Result<()> {
    files::remove(new)?;
    files::remove(&RedbEngine::damaged_path(new))?;
    let from = open_old(old)?;
    let to = RedbEngine::open(new, RedbOptions::default())?;
    // A closed engine returns an error at once if there is no space for both copies, instead of waiting.
    to.close();
    tracing::info!(from = %old.display(), to = %new.display(), "copying the key-value data into the new format");
    let mut progress = Progress { rows: 0, reported: Instant::now() };
    for group in from.groups()? {
        let source = from.kv(group)?;
        // Data without an applied index are the remains of an interrupted snapshot installation. The state machine starts empty then.
        if let Some(applied) = source.applied()? {
            copy(&*source, &*to.kv(group)?, applied, &mut progress)?;
        }
    }
    tracing::info!(rows = progress.rows, "copied the key-value data");
    Ok(())
}

struct Progress {
    rows: u64,
    reported: Instant,
}

fn copy(from: &dyn KvStore, to: &dyn KvStore, applied: Index, progress: &mut Progress) -> Result<()> {
    let mut range = ScanRange::all();
    to.replace_begin()?;
    loop {
        let page = from.scan(&range, PAGE_ROWS, PAGE_BYTES)?;
        let Some((last, _)) = page.last() else { return to.replace_end(applied) };
        range.from = std::ops::Bound::Excluded(last.clone());
        progress.rows += page.len() as u64;
        to.replace_add(page)?;
        if progress.reported.elapsed() > PROGRESS {
            tracing::info!(rows = progress.rows, "copying the key-value data");
            progress.reported = Instant::now();
        }
    }
}

fn open_old(path: &Path) -> Result<SledStore> {
    let data = path.join(SLED_DATA);
    if !files::exists(&data)? {
        // sled would create an empty database.
        return Err(files::io("open", &data)(ErrorKind::NotFound.into()));
    }
    SledStore::open(path, SledOptions::default())
}

fn is_no_space(error: &StorageError) -> bool {
    match error {
        StorageError::Full { .. } => true,
        StorageError::Io { source, .. } => files::is_full(source),
        _ => false,
    }
}

/// Deletes a file or a folder if it exists.
fn remove(path: &Path) -> Result<()> {
    if path.is_dir() { fs::remove_dir_all(path).map_err(files::io("delete", path)) } else { files::remove(path) }
}

/// The key-value data of a sled store.
struct SledData(SledStore);

impl KvEngine for SledData {
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.0.kv(group)
    }

    fn durability(&self) -> Durability {
        self.0.durability()
    }
}
