//! Migrates key-value data from sled, where version 0.1.0 kept it, to redb.

use std::{
    io::ErrorKind,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use coracle_core::Index;
use coracle_storage::{
    KvEngine, KvStore, Result, ScanRange, StorageError, Store,
    files::{self, Directory},
};
use coracle_storage_file::StoreKvEngine;
use coracle_storage_redb::{RedbEngine, RedbOptions};
use coracle_storage_sled::{SledOptions, SledStore};

use crate::state::{MIGRATED, SLED_DATA};

/// Rows copied at once.
const PAGE_ROWS: usize = 4096;
/// Bytes copied at once.
const PAGE_BYTES: usize = 4 << 20;
/// Interval between progress log lines.
const PROGRESS: Duration = Duration::from_secs(5);

/// Migrates the sled database at `old` to a redb database at `new`. Returns the sled database if it has to stay in use.
pub(crate) fn migrate(dir: &Directory, old: &Path, new: &Path) -> Result<Option<Arc<dyn KvEngine>>> {
    match copy_groups(dir, old, new) {
        Ok(()) => dir.replace(&old.join(MIGRATED), b"")?,
        Err(error) if is_no_space(&error) => {
            tracing::warn!(%error, "not enough disk space to migrate the key-value data; using sled and retrying at the next start");
            dir.remove(new)?;
            return open(dir, old).map(Some);
        }
        Err(error @ StorageError::Damaged { .. }) => {
            dir.remove(new)?;
            RedbEngine::set_aside(dir, new, old, &error.to_string())?;
        }
        Err(error) => return Err(error),
    }
    Ok(None)
}

/// Opens a sled database without migrating it.
pub(crate) fn open(dir: &Directory, path: &Path) -> Result<Arc<dyn KvEngine>> {
    Ok(Arc::new(StoreKvEngine(Arc::new(open_store(dir, path)?))))
}

/// Copies every group's data out of sled, after deleting any leftovers from an earlier attempt.
fn copy_groups(dir: &Directory, old: &Path, new: &Path) -> Result<()> {
    dir.remove(new)?;
    dir.remove(&RedbEngine::damaged_path(new))?;
    let from = open_store(dir, old)?;
    let to = RedbEngine::open_in(dir.clone(), new, RedbOptions::default())?;
    // A closed engine returns an error at once if there is no space for both copies, instead of waiting.
    to.close();
    tracing::info!(from = %old.display(), to = %new.display(), "migrating key-value data from sled to redb");
    let mut progress = Progress { rows: 0, reported: Instant::now() };
    for group in from.groups()? {
        let source = from.kv(group)?;
        // Data without an applied index is left over from an interrupted snapshot installation, so the state machine
        // starts empty.
        if let Some(applied) = source.applied()? {
            copy(&*source, &*to.kv(group)?, applied, &mut progress)?;
        }
    }
    tracing::info!(rows = progress.rows, "migrated key-value data");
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
            tracing::info!(rows = progress.rows, "migrating key-value data");
            progress.reported = Instant::now();
        }
    }
}

fn open_store(dir: &Directory, path: &Path) -> Result<SledStore> {
    let data = path.join(SLED_DATA);
    if !dir.exists(&data)? {
        // sled would create an empty database.
        return Err(files::io("open", &data)(ErrorKind::NotFound.into()));
    }
    // sled looks its files up by name.
    dir.check_in_place()?;
    let store = SledStore::open(path, SledOptions::default())?;
    dir.check_in_place().map(|()| store)
}

fn is_no_space(error: &StorageError) -> bool {
    match error {
        StorageError::Full { .. } => true,
        StorageError::Io { source, .. } => files::is_full(source),
        _ => false,
    }
}
