//! Names and limits for databases that were set aside.
//!
//! A damaged database may be the last copy of something, so setting one aside never deletes another.

use std::path::{Path, PathBuf};

use coracle_storage::{Result, StorageError, files};

use crate::engine::damaged_path;

/// Maximum number of numbered files of each kind.
const NUMBERED_MAX: u32 = 4;

/// Sets the database at `path` aside after damage stopped its engine, whether or not the engine could rename it.
pub(crate) fn keep_damaged_database(path: &Path, reason: &str) -> Result<()> {
    for damaged in [path, &damaged_path(path)] {
        if files::exists(damaged)? {
            return keep_damaged(path, damaged, reason);
        }
    }
    Ok(())
}

/// Renames damaged data of the database at `path`: the first to `aside`, and later data to `aside.newest`, whose previous content gets a number.
pub(crate) fn keep_damaged(path: &Path, damaged: &Path, reason: &str) -> Result<()> {
    let mut kept = path.with_extension("aside");
    if files::exists(&kept)? {
        kept = path.with_extension("aside.newest");
        if files::exists(&kept)? {
            files::rename(&kept, &unused(path, "aside")?)?;
        }
    }
    files::rename(damaged, &kept)?;
    tracing::warn!(error = reason, kept = %kept.display(), "set damaged key-value data aside: the state is recovered from snapshots, the log and other nodes");
    Ok(())
}

/// Renames the intact database at `path`. Only an operator deletes it.
pub(crate) fn keep_diverged(path: &Path, reason: &str) -> Result<()> {
    let kept = unused(path, "diverged")?;
    files::rename(path, &kept)?;
    tracing::warn!(reason, kept = %kept.display(), "set key-value data aside: delete the file when you no longer need it");
    Ok(())
}

/// Deletes the numbered damaged databases. The first and the newest stay.
pub(crate) fn delete_superseded(path: &Path) -> Result<()> {
    numbered(path, "aside").try_for_each(|old| files::remove(&old))
}

fn numbered(path: &Path, kind: &str) -> impl Iterator<Item = PathBuf> {
    (1..=NUMBERED_MAX).map(move |number| path.with_extension(format!("{kind}.{number}")))
}

fn unused(path: &Path, kind: &str) -> Result<PathBuf> {
    for name in numbered(path, kind) {
        if !files::exists(&name)? {
            return Ok(name);
        }
    }
    Err(StorageError::Invalid(format!(
        "cannot set more key-value data aside: {}.1 to .{NUMBERED_MAX} exist; move or delete them",
        path.with_extension(kind).display()
    )))
}
