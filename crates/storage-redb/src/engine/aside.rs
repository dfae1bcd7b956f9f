//! Names and limits for databases that were set aside.
//!
//! A damaged database may hold the last copy of some data, so setting one aside never deletes another.

use std::{
    ops::Bound,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::GroupId;
use coracle_storage::{
    KvStore, Result, ScanRange, StorageError,
    files::{self, Directory},
};

use super::{Engine, damaged_path, kv::RedbKv};
use crate::{
    RedbOptions,
    database::{Database, Mode},
    file::disk::{Disk, FileSystem, parent},
    value_log,
};

/// Maximum number of numbered files of each kind.
const NUMBERED_MAX: u32 = 4;
/// Maximum number of rows that a group export reads at once.
const PAGE_ROWS: usize = 4096;
/// Size limit for one export page.
const PAGE_BYTES: usize = 1 << 20;

/// Sets the database at `path` aside after damage stopped its engine, whether or not the engine could rename it.
pub(crate) fn keep_damaged_database(dir: &Directory, path: &Path, reason: &str) -> Result<()> {
    for damaged in [path, &damaged_path(path)] {
        if dir.exists(damaged)? {
            return keep_damaged(dir, path, damaged, reason);
        }
    }
    Ok(())
}

/// Renames damaged data from the database at `path`. The first occurrence becomes `aside` and later ones
/// `aside.newest`, whose previous content moves to a numbered file.
pub(crate) fn keep_damaged(dir: &Directory, path: &Path, damaged: &Path, reason: &str) -> Result<()> {
    let mut kept = path.with_extension("aside");
    if dir.exists(&kept)? {
        kept = path.with_extension("aside.newest");
        if dir.exists(&kept)? {
            rename(dir, &kept, &unused(dir, path, "aside")?)?;
        }
    }
    // A crash while the database was being marked as damaged leaves only its value log renamed.
    let marked = damaged_path(path);
    if damaged == path && !has_values(dir, path)? && has_values(dir, &marked)? && !dir.exists(&marked)? {
        dir.rename(path, &marked)?;
        rename(dir, &marked, &kept)?;
    } else {
        rename(dir, damaged, &kept)?;
    }
    tracing::warn!(error = reason, kept = %kept.display(), "set damaged key-value data aside; rebuilding the state from snapshots, the log and other nodes");
    Ok(())
}

/// Renames the intact database at `path`. It stays until an operator deletes it, or its group is deleted.
pub(crate) fn keep_diverged(dir: &Directory, path: &Path, reason: &str) -> Result<()> {
    rename_diverged(dir, path, &unused(dir, path, "diverged")?, reason)
}

/// Copies one group's data from the intact database at `path` to a separate database, which is kept until an operator
/// deletes it or the group is deleted.
pub(crate) fn keep_diverged_group(
    dir: &Directory,
    path: &Path,
    group: GroupId,
    kv: &RedbKv,
    reason: &str,
) -> Result<()> {
    let kept = unused(dir, path, "diverged")?;
    let partial = path.with_extension("diverged.part");
    dir.remove(&partial)?;
    let result = export(dir, kv, group, &partial).and_then(|()| rename_diverged(dir, &partial, &kept, reason));
    result.and(dir.remove(&partial))
}

fn export(dir: &Directory, kv: &RedbKv, group: GroupId, to: &Path) -> Result<()> {
    let engine = Arc::new(Engine::open(dir, to, RedbOptions::default(), Mode::Inspect)?);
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

fn rename_diverged(dir: &Directory, from: &Path, kept: &Path, reason: &str) -> Result<()> {
    rename(dir, from, kept)?;
    tracing::warn!(reason, kept = %kept.display(), "set key-value data aside; delete the file and its .values directory when you no longer need them");
    Ok(())
}

/// Durably deletes the diverged databases that contain only `group`.
pub(crate) fn delete_diverged(dir: &Directory, path: &Path, group: GroupId) -> Result<()> {
    let is_own = |kept: &Path| {
        let database = Database::open(Arc::new(FileSystem(dir.clone())), kept, PAGE_BYTES, Mode::Plain)?;
        let view = database.view()?;
        database.read("list the groups", || Ok(view.applied(group)?.is_some() && !view.has_other_groups(group)?))
    };
    for kept in numbered(path, "diverged").filter(|kept| dir.is_file(kept)) {
        match is_own(&kept) {
            Ok(true) => {
                remove(dir, &kept)?;
                dir.sync_dir(parent(path))?;
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot tell which group was set aside in this file; keeping it"),
        }
    }
    Ok(())
}

/// Returns whether [`delete_superseded`] has anything to delete.
pub(crate) fn has_superseded(dir: &Directory, path: &Path) -> bool {
    numbered(path, "aside")
        .any(|old| [&old, &value_log::directory(&old)].iter().any(|it| matches!(dir.exists(it), Ok(true))))
}

/// Deletes the numbered damaged databases, keeping the first and the newest.
pub(crate) fn delete_superseded(dir: &Directory, path: &Path) -> Result<()> {
    numbered(path, "aside").try_for_each(|old| remove(dir, &old))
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
pub(crate) fn delete_damaged(dir: &Directory, path: &Path) -> Result<()> {
    damaged_copies(path).filter(|copy| !dir.is_dir(copy)).try_for_each(|copy| remove(dir, &copy))
}

/// Renames a value log that has lost its database, because a new database would delete it.
pub(crate) fn keep_orphaned_values(dir: &Directory, path: &Path) -> Result<()> {
    let values = value_log::directory(path);
    let kept = value_log::directory(&path.with_extension("orphaned"));
    if has_values(dir, path)? {
        dir.remove_all(&kept)?;
        dir.rename(&values, &kept)?;
        tracing::warn!(kept = %kept.display(), "found a value log without its database; delete the directory when you no longer need it");
    }
    Ok(())
}

fn has_values(dir: &Directory, database: &Path) -> Result<bool> {
    Ok(!FileSystem(dir.clone()).list(&value_log::directory(database))?.is_empty())
}

fn rename(dir: &Directory, from: &Path, to: &Path) -> Result<()> {
    value_log::rename_database(&FileSystem(dir.clone()), from, to)
}

/// Deletes a database file and its value log.
fn remove(dir: &Directory, path: &Path) -> Result<()> {
    dir.remove_all(&value_log::directory(path)).and_then(|()| dir.remove(path))
}

fn numbered(path: &Path, kind: &str) -> impl Iterator<Item = PathBuf> {
    (1..=NUMBERED_MAX).map(move |number| path.with_extension(format!("{kind}.{number}")))
}

fn unused(dir: &Directory, path: &Path, kind: &str) -> Result<PathBuf> {
    for name in numbered(path, kind) {
        if !dir.exists(&name)? && !dir.exists(&value_log::directory(&name))? {
            return Ok(name);
        }
    }
    Err(StorageError::Invalid(format!(
        "cannot set more key-value data aside: {}.1 to .{NUMBERED_MAX} or their .values directories already exist; move or delete them",
        path.with_extension(kind).display()
    )))
}
