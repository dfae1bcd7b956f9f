//! Properties of the device and the file system of a directory.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path};

use crate::{Durability, Result};

/// Returns the durability of a synced write in this directory. It survives power loss unless the file system is
/// memory-backed.
///
/// # Errors
/// Fails if the directory's file system cannot be determined.
pub fn durability(dir: &Path) -> Result<Durability> {
    const TMPFS: u32 = 0x0102_1994;
    const RAMFS: u32 = 0x8584_58f6;
    let is_in_memory = file_system(dir)?.is_some_and(|kind| [TMPFS, RAMFS].contains(&kind));
    Ok(if is_in_memory { Durability::ProcessCrash } else { Durability::PowerLoss })
}

/// Returns whether already written space can be overwritten when the disk is full. Copy-on-write file systems need new
/// space to do that.
///
/// # Errors
/// Fails if the directory's file system cannot be determined.
pub fn can_reserve(dir: &Path) -> Result<bool> {
    const BTRFS: u32 = 0x9123_683e;
    const ZFS: u32 = 0x2fc1_2fc1;
    const BCACHEFS: u32 = 0xca45_1a4e;
    Ok(file_system(dir)?.is_none_or(|kind| ![BTRFS, ZFS, BCACHEFS].contains(&kind)))
}

/// A file system's total and free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Total size in bytes.
    pub size_bytes: u64,
    /// Bytes that an unprivileged process can still write.
    pub free_bytes: u64,
}

/// Returns the total and free space on the file system containing `path`. May block on the device.
///
/// # Errors
/// Fails if the operating system cannot report them.
pub fn disk_space(path: &Path) -> Result<DiskSpace> {
    let found = rustix::io::retry_on_intr(|| rustix::fs::statvfs(path));
    let found = found.map_err(|error| super::io("check free space in", path)(error.into()))?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Ok(DiskSpace { size_bytes: bytes(found.f_blocks), free_bytes: bytes(found.f_bavail) })
}

/// Returns the disk reserve that a node keeps by default on a volume of this size.
///
/// The lower bound covers new log segments, one last large write, and the pages that deletes rewrite. There is an upper
/// bound because a large volume may be shared, and nearly full for other reasons.
#[doc(hidden)]
pub fn default_reserve(volume_bytes: u64) -> u64 {
    (volume_bytes / 20).clamp(32 << 20, 1 << 30).min(volume_bytes / 3)
}

/// Returns the total size of the files in a directory, excluding holes in sparse files. Files deleted during the scan
/// are skipped.
pub fn directory_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| allocated_bytes(&entry.path())).sum()
}

/// Like [`directory_bytes`], for a file or a directory.
#[doc(hidden)]
pub fn allocated_bytes(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => directory_bytes(path),
        // Some file systems allocate blocks late, so a small file may have none yet.
        Ok(metadata) => metadata.len().min(metadata.blocks().max(1).saturating_mul(512)),
        Err(_) => 0,
    }
}

/// Returns Linux's number for the kind of a file system. Other systems have no such numbers: `None`.
#[cfg(target_os = "linux")]
fn file_system(dir: &Path) -> Result<Option<u32>> {
    let found = rustix::io::retry_on_intr(|| rustix::fs::statfs(dir));
    let found = found.map_err(|error| super::io("identify the file system of", dir)(error.into()))?;
    Ok(Some(found.f_type as u32))
}

#[cfg(not(target_os = "linux"))]
fn file_system(_: &Path) -> Result<Option<u32>> {
    Ok(None)
}

/// Asks the operating system to drop the cached pages covering `len` bytes at `offset`, so that the next read hits the
/// device. Failures are ignored, since the read then just comes from the cache.
pub fn evict_pages(file: &fs::File, offset: u64, len: u64) {
    #[cfg(target_os = "linux")]
    {
        // Linux keeps pages that the range covers only in part.
        const PAGE: u64 = 4096;
        let (start, end) = (offset - offset % PAGE, (offset + len).next_multiple_of(PAGE));
        let _ = rustix::fs::fadvise(file, start, (end - start).try_into().ok(), rustix::fs::Advice::DontNeed);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (file, offset, len);
}

/// Returns whether a read failed because the device could not return the data (EIO), due to a bad sector or a file
/// system checksum error. Such data is treated as damaged, just as if it had failed Coracle's own checksum.
pub fn is_unreadable(error: &io::Error) -> bool {
    /// This number is the same on all Unix systems.
    const EIO: i32 = 5;
    error.raw_os_error() == Some(EIO)
}

/// Returns whether an operation failed only because the disk is full or a quota was exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn tmpfs_survives_only_process_crash() {
        assert_eq!(durability(Path::new("/dev/shm")).unwrap(), Durability::ProcessCrash);
        assert!(durability(Path::new("/no/such/directory")).is_err());
    }

    #[test]
    fn only_eio_counts_as_damage() {
        assert!(is_unreadable(&io::Error::from_raw_os_error(5)));
        assert!(!is_unreadable(&io::ErrorKind::PermissionDenied.into()));
    }
}
