//! File utilities for adapters that keep their data in a directory: atomic replacement, the identity file, locking,
//! snapshots, and record encoding.

pub mod codec;
mod device;
mod entries;
pub mod identity;
mod locks;
mod positional;
mod private;
mod snapshot;
mod volume;

pub use device::{
    DiskSpace, can_reserve, directory_bytes, disk_space, durability, evict_pages, is_full, is_unreadable,
};
#[doc(hidden)]
pub use device::{allocated_bytes, default_reserve};
pub use entries::{open_for_sync, retry_while_in_use};
pub use locks::{lock, lock_shared, try_open_locked};
pub use positional::{read_exact_at, write_all_at};
pub use private::{ensure_store_dir, make_private, private_file};
pub use snapshot::{FileSnapshots, SnapshotDirs, read_snapshot_meta};

use std::{
    fs,
    io::{ErrorKind, Write},
    path::{Path, PathBuf},
};

use crate::{Result, StorageError};

/// Durably creates an owner-only directory and any missing parents. An existing directory is synced too, because a
/// killed process may have left directory entries that are not yet durable.
///
/// # Errors
/// Fails if a directory cannot be created or synced.
pub fn ensure_dir(path: &Path) -> Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
    let created = private::create_dir(path).map_err(|error| name_missing_drive(&missing, error));
    created.map_err(io("create the directory", path))?;
    missing.into_iter().try_for_each(|dir| sync_dir(parent(dir)))?;
    sync_dir(path)
}

/// Names the drive if it is among a path's `missing` ancestors. Windows reports only that it cannot find the path.
fn name_missing_drive(missing: &[&Path], error: std::io::Error) -> std::io::Error {
    let Some(root) = missing.iter().find(|dir| dir.parent().is_none()) else { return error };
    std::io::Error::new(error.kind(), format!("drive or network share {} is not available: {error}", root.display()))
}

/// Returns the directory that contains `path`.
fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes a directory's entries durable.
///
/// # Errors
/// Fails if the directory cannot be synced.
pub fn sync_dir(path: &Path) -> Result<()> {
    open_for_sync(path).and_then(|dir| dir.sync_all()).map_err(io("sync the directory", path))
}

/// Replaces a file. The new content is durable when this function returns.
///
/// # Errors
/// Fails if the file cannot be written or synced, in which case the old file remains.
pub fn replace(path: &Path, content: &[u8]) -> Result<()> {
    let temporary = write_temporary(path, content, true)?;
    rename(&temporary, path)
}

/// Replaces a file without syncing it. After a power loss, the file may have its old contents or be damaged.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn replace_lazily(path: &Path, content: &[u8]) -> Result<()> {
    let temporary = write_temporary(path, content, false)?;
    retry_while_in_use(|| fs::rename(&temporary, path)).map_err(io("replace", path))
}

/// Durably renames a file or directory, replacing any file or empty directory at the destination. On Windows, a
/// directory must not contain open files.
///
/// # Errors
/// Fails if the file cannot be renamed, or if its directory cannot be synced.
pub fn rename(from: &Path, to: &Path) -> Result<()> {
    retry_while_in_use(|| fs::rename(from, to)).map_err(io("replace", to))?;
    sync_dir(parent(to))
}

/// Returns whether a file or directory exists.
///
/// # Errors
/// Fails if this cannot be determined, or if the path is a dangling symlink, which may mean that a disk is not mounted.
pub fn exists(path: &Path) -> Result<bool> {
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && fs::symlink_metadata(path).is_err() => Ok(false),
        found => found.map(|_| true).map_err(io("find", path)),
    }
}

/// Reads a file. Returns `None` if it does not exist.
///
/// # Errors
/// Fails with [`StorageError::Damaged`] if the device cannot read the file, and with [`StorageError::Io`] if the file
/// cannot be opened.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if is_unreadable(&error) => Err(unreadable(path, &error)),
        Err(error) => Err(io("read", path)(error)),
    }
}

/// Deletes a file. A missing file is not an error.
///
/// # Errors
/// Fails if the file exists and cannot be deleted.
pub fn remove(path: &Path) -> Result<()> {
    match retry_while_in_use(|| fs::remove_file(path)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io("delete", path)(error)),
        _ => Ok(()),
    }
}

/// Creates the error for a file that the device cannot read. Such a file counts as damaged.
pub(crate) fn unreadable(path: &Path, error: &std::io::Error) -> StorageError {
    StorageError::damaged(path.display().to_string(), format!("the data cannot be read: {error}"))
}

/// Returns a function that adds the operation and the path to an I/O error.
pub fn io<'a>(operation: &'a str, path: &'a Path) -> impl FnOnce(std::io::Error) -> StorageError + 'a {
    move |error| StorageError::io(format!("{operation} {}", path.display()), error)
}

/// Writes a temporary file next to `path` and returns its path.
fn write_temporary(path: &Path, content: &[u8], sync: bool) -> Result<PathBuf> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let temporary = PathBuf::from(temporary);
    let write = || {
        let mut file = private_file().truncate(true).open(&temporary)?;
        file.write_all(content)?;
        if sync { file.sync_all() } else { Ok(()) }
    };
    if let Err(error) = write() {
        // The partial file may be what fills the disk.
        let _ = fs::remove_file(&temporary);
        return Err(io("write", &temporary)(error));
    }
    Ok(temporary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drive_is_blamed_only_if_the_root_is_missing() {
        let message = |missing: [&str; 2]| {
            name_missing_drive(&missing.map(Path::new), std::io::Error::other("not found")).to_string()
        };
        assert_eq!(message(["/data", "/"]), "drive or network share / is not available: not found");
        assert_eq!(message(["/data/n1", "/data"]), "not found");
        assert_eq!(message(["data/n1", "data"]), "not found");
    }
}
