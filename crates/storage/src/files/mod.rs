//! File utilities for adapters that keep their data in a directory: atomic replacement, the identity file, locking,
//! snapshots, and record encoding.
//!
//! The functions here look files up by name. An open store changes its files through a [`Directory`] instead.

mod at;
pub mod codec;
mod device;
mod directory;
mod entries;
pub mod identity;
mod locks;
mod positional;
mod private;
mod snapshot;
mod volume;

pub use at::Access;
pub use device::{
    DiskSpace, allocated_bytes, can_reserve, directory_bytes, disk_space, durability, ephemeral_file_system,
    evict_pages, is_full, is_unreadable, measure,
};
pub use directory::Directory;
pub use entries::{open_for_sync, retry_while_in_use};
pub use locks::{lock, lock_shared};
pub use positional::{read_exact_at, write_all_at};
pub use private::{ensure_store_dir, make_private, private_file};
pub use snapshot::{FileSnapshots, SnapshotDirs, read_snapshot_meta};

use std::path::Path;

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
    by_name().sync_dir(path)
}

/// Replaces a file. The new content is durable when this function returns.
///
/// # Errors
/// Fails if the file cannot be written or synced, in which case the old file remains.
pub fn replace(path: &Path, content: &[u8]) -> Result<()> {
    by_name().replace(path, content)
}

/// Replaces a file without syncing it. After a power loss, the file may have its old contents or be damaged.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn replace_lazily(path: &Path, content: &[u8]) -> Result<()> {
    by_name().replace_lazily(path, content)
}

/// Durably renames a file or directory, replacing any file or empty directory at the destination. On Windows, a
/// directory must not contain open files.
///
/// # Errors
/// Fails if the file cannot be renamed, or if its directory cannot be synced.
pub fn rename(from: &Path, to: &Path) -> Result<()> {
    by_name().rename(from, to)
}

/// Returns whether a file or directory exists.
///
/// # Errors
/// Fails if this cannot be determined, or if the path is a dangling symlink, which may mean that a disk is not mounted.
pub fn exists(path: &Path) -> Result<bool> {
    by_name().exists(path)
}

/// Reads a file. Returns `None` if it does not exist.
///
/// # Errors
/// Fails with [`StorageError::Damaged`] if the device cannot read the file, and with [`StorageError::Io`] if the file
/// cannot be opened.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    by_name().read(path)
}

/// Deletes a file. A missing file is not an error.
///
/// # Errors
/// Fails if the file exists and cannot be deleted.
pub fn remove(path: &Path) -> Result<()> {
    by_name().remove(path)
}

fn by_name() -> Directory {
    Directory::by_name(Path::new(""))
}

/// Creates the error for a file that the device cannot read. Such a file counts as damaged.
pub(crate) fn unreadable(path: &Path, error: &std::io::Error) -> StorageError {
    StorageError::damaged(path.display().to_string(), format!("the data cannot be read: {error}"))
}

/// Returns a function that adds the operation and the path to an I/O error.
pub fn io<'a>(operation: &'a str, path: &'a Path) -> impl FnOnce(std::io::Error) -> StorageError + 'a {
    move |error| StorageError::io(format!("{operation} {}", path.display()), error)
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
