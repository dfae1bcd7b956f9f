//! Names and limits for databases that were set aside.
//!
//! A damaged database may hold the last copy of some data, so setting one aside never deletes another.

use std::{
    ops::Bound,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::GroupId;
use coracle_storage::{KvStore, Result, ScanRange, StorageError, files};

use super::{Engine, damaged_path, kv::RedbKv};
use crate::{
    RedbOptions,
    database::{Database, Mode},
    file::disk::{Disk, FileSystem},
    value_log,
};

/// Maximum number of numbered files of each kind.
const NUMBERED_MAX: u32 = 4;
/// Maximum number of rows that a group export reads at once.
const PAGE_ROWS: usize = 4096;
/// Size limit for one export page.
const PAGE_BYTES: usize = 1 << 20;

/// Sets the database at `path` aside after damage stopped its engine, whether or not the engine could rename it.
pub(crate) fn keep_damaged_database(path: &Path, reason: &str) -> Result<()> {
    for damaged in [path, &damaged_path(path)] {
        if files::exists(damaged)? {
            return keep_damaged(path, damaged, reason);
        }
    }
    Ok(())
}

/// Renames damaged data from the database at `path`. The first occurrence becomes `aside` and later ones
/// `aside.newest`, whose previous content moves to a numbered file.
pub(crate) fn keep_damaged(path: &Path, damaged: &Path, reason: &str) -> Result<()> {
    let mut kept = path.with_extension("aside");
    if files::exists(&kept)? {
        kept = path.with_extension("aside.newest");
        if files::exists(&kept)? {
            rename(&kept, &unused(path, "aside")?)?;
        }
    }
    // A crash while the database was being marked as damaged leaves only its value log renamed.
    let marked = damaged_path(path);
    if damaged == path && !has_values(path)? && has_values(&marked)? && !files::exists(&marked)? {
        files::rename(path, &marked)?;
        rename(&marked, &kept)?;
    } else {
        rename(damaged, &kept)?;
    }
    tracing::warn!(error = reason, kept = %kept.display(), "set damaged key-value data aside; rebuilding the state from snapshots, the log and other nodes");
    Ok(())
}

/// Renames the intact database at `path`. It stays until an operator deletes it, or its group is deleted.
pub(crate) fn keep_diverged(path: &Path, reason: &str) -> Result<()> {
    rename_diverged(path, &unused(path, "diverged")?, reason)
}

/// Copies one group's data from the intact database at `path` to a separate database, which is kept until an operator
/// deletes it or the group is deleted.
pub(crate) fn keep_diverged_group(path: &Path, group: GroupId, kv: &RedbKv, reason: &str) -> Result<()> {
    let kept = unused(path, "diverged")?;
    let partial = path.with_extension("diverged.part");
    files::remove(&partial)?;
    let result = export(kv, group, &partial).and_then(|()| rename_diverged(&partial, &kept, reason));
    result.and(files::remove(&partial))
}

fn export(kv: &RedbKv, group: GroupId, to: &Path) -> Result<()> {
    let engine = Arc::new(Engine::open(to, RedbOptions::default(), Mode::Inspect)?);
    // On a full disk, fail instead of holding space that the other groups need.
    engine.shared.space.close();
    let copy = RedbKv::new(engine.clone(), engine.group(group)?);
    let mut range = ScanRange::all();
    copy.replace_begin()?;
    loop {
        let page = kv.scan(&range, PAGE_ROWS, PAGE_BYTES)?;
        let Some((last, _)) = page.last() else { return copy.replace_end(kv.applied()?.unwrap_or_default()) };
        range.from = Bound::Excluded(last.clone());
        copy.replace_add(page)?;
    }
}

fn rename_diverged(from: &Path, kept: &Path, reason: &str) -> Result<()> {
    rename(from, kept)?;
    tracing::warn!(reason, kept = %kept.display(), "set key-value data aside; delete the file and its .values directory when you no longer need them");
    Ok(())
}

/// Durably deletes the diverged databases that contain only `group`.
pub(crate) fn delete_diverged(path: &Path, group: GroupId) -> Result<()> {
    let is_own = |kept: &Path| {
        let database = Database::open(Arc::new(FileSystem), kept, PAGE_BYTES, Mode::Plain)?;
        let view = database.view()?;
        database.read("list the groups", || Ok(view.applied(group)?.is_some() && !view.has_other_groups(group)?))
    };
    for kept in numbered(path, "diverged").filter(|kept| kept.is_file()) {
        match is_own(&kept) {
            Ok(true) => {
                remove(&kept)?;
                let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
                files::sync_dir(dir.unwrap_or(Path::new(".")))?;
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot tell which group was set aside in this file; keeping it"),
        }
    }
    Ok(())
}

/// Returns whether [`delete_superseded`] has anything to delete.
pub(crate) fn has_superseded(path: &Path) -> bool {
    numbered(path, "aside").any(|old| old.exists() || value_log::directory(&old).exists())
}

/// Deletes the numbered damaged databases, keeping the first and the newest.
pub(crate) fn delete_superseded(path: &Path) -> Result<()> {
    numbered(path, "aside").try_for_each(|old| remove(&old))
}

fn damaged_copies(path: &Path) -> impl Iterator<Item = PathBuf> {
    ["aside", "aside.newest"].map(|kind| path.with_extension(kind)).into_iter().chain(numbered(path, "aside"))
}

/// Returns the space that the damaged databases take.
pub(crate) fn damaged_bytes(path: &Path) -> u64 {
    damaged_copies(path).filter(|copy| !copy.is_dir()).map(|copy| database_bytes(&copy)).sum()
}

/// Returns the space that a database and its value log take.
pub(crate) fn database_bytes(path: &Path) -> u64 {
    files::allocated_bytes(path) + files::allocated_bytes(&value_log::directory(path))
}

/// Deletes all damaged databases, once the group's data is known to be intact on other nodes (C35).
pub(crate) fn delete_damaged(path: &Path) -> Result<()> {
    damaged_copies(path).filter(|copy| !copy.is_dir()).try_for_each(|copy| remove(&copy))
}

/// Renames a value log that has lost its database, because a new database would delete it.
pub(crate) fn keep_orphaned_values(path: &Path) -> Result<()> {
    let values = value_log::directory(path);
    let kept = value_log::directory(&path.with_extension("orphaned"));
    if has_values(path)? {
        FileSystem.remove_directory(&kept)?;
        files::rename(&values, &kept)?;
        tracing::warn!(kept = %kept.display(), "found a value log without its database; delete the directory when you no longer need it");
    }
    Ok(())
}

fn has_values(database: &Path) -> Result<bool> {
    Ok(!FileSystem.list(&value_log::directory(database))?.is_empty())
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    value_log::rename_database(&FileSystem, from, to)
}

/// Deletes a database file and its value log.
fn remove(path: &Path) -> Result<()> {
    FileSystem.remove_directory(&value_log::directory(path)).and_then(|()| files::remove(path))
}

fn numbered(path: &Path, kind: &str) -> impl Iterator<Item = PathBuf> {
    (1..=NUMBERED_MAX).map(move |number| path.with_extension(format!("{kind}.{number}")))
}

fn unused(path: &Path, kind: &str) -> Result<PathBuf> {
    for name in numbered(path, kind) {
        if !files::exists(&name)? && !files::exists(&value_log::directory(&name))? {
            return Ok(name);
        }
    }
    Err(StorageError::Invalid(format!(
        "cannot set more key-value data aside: {}.1 to .{NUMBERED_MAX} or their .values directories already exist; move or delete them",
        path.with_extension(kind).display()
    )))
}
