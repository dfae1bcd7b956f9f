//! Platform differences in renaming data directories.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

/// Returns a directory's lock if it can be held while the directory is renamed, and releases it otherwise.
///
/// Windows cannot rename a directory that contains an open file. Releasing the lock is safe for the same reason: if
/// another process takes it, the rename fails.
pub(super) fn hold_during_rename(lock: File) -> Option<File> {
    cfg!(not(windows)).then_some(lock)
}

/// Swaps two directories atomically. Not every file system can.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
pub(super) fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}

#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
pub(super) fn exchange(_: &Path, _: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns whether a directory is a mount point, which cannot be renamed.
#[cfg(unix)]
pub fn is_mount_point(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    // A bind mount can be on the same device as its parent.
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
        let found = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
        if found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)) {
            return true;
        }
    }
    matches!([path, &path.join("..")].map(fs::metadata), [Ok(own), Ok(outer)] if own.dev() != outer.dev())
}

/// Returns whether a directory is a drive's root or a mounted folder, whose contents cannot be moved by renaming it.
#[cfg(windows)]
pub fn is_mount_point(path: &Path) -> bool {
    // The only link that remains in a canonical path is one to a volume without a drive letter.
    fs::canonicalize(path).is_ok_and(|path| path.parent().is_none() || path.is_symlink())
}
