//! Properties of the device and the file system of a directory.

use std::{fs, io, path::Path};

use super::volume::{self, FileSystem};
use crate::{DiskMeasurement, Durability, Result};

/// Returns the durability of a synced write in this directory. It survives power loss on APFS and HFS+ on macOS, on
/// NTFS on Windows, and on every file system that is not memory-backed on Linux.
///
/// # Errors
/// Fails if the directory's file system cannot be determined.
pub fn durability(dir: &Path) -> Result<Durability> {
    Ok(if file_system(dir)?.has_durable_syncs { Durability::PowerLoss } else { Durability::ProcessCrash })
}

/// Returns the name of the file system that holds `path`, or would hold it once it is created, if its files usually
/// disappear with a reboot or a container: tmpfs, ramfs or overlayfs.
pub fn ephemeral_file_system(path: &Path) -> Option<&'static str> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors().find_map(|path| volume::file_system(path).ok())?.ephemeral
}

/// Returns whether already written space can be overwritten when the disk is full. Copy-on-write file systems need new
/// space to do that.
///
/// # Errors
/// Fails if the directory's file system cannot be determined.
pub fn can_reserve(dir: &Path) -> Result<bool> {
    Ok(!file_system(dir)?.is_copy_on_write)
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
    volume::space(path).map_err(super::io("check free space in", path))
}

/// Like [`disk_space`], for [`Volume::measure`](crate::Volume::measure). The store adds its own claims.
///
/// # Errors
/// Fails if the operating system cannot report the space.
pub fn measure(path: &Path) -> Result<DiskMeasurement> {
    let space = disk_space(path)?;
    Ok(DiskMeasurement { size: space.size_bytes, free: space.free_bytes, ..DiskMeasurement::default() })
}

/// Returns the total size of the files in a directory, excluding holes in sparse files. Files deleted during the scan
/// are skipped.
pub fn directory_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| allocated_bytes(&entry.path())).sum()
}

/// Like [`directory_bytes`], for a file or a directory.
pub fn allocated_bytes(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => directory_bytes(path),
        Ok(metadata) => volume::file_bytes(&metadata),
        Err(_) => 0,
    }
}

fn file_system(dir: &Path) -> Result<FileSystem> {
    volume::file_system(dir).map_err(super::io("identify the file system of", dir))
}

/// Asks the operating system to drop the cached pages covering `len` bytes at `offset`, so that the next read hits the
/// device. Failures are ignored, since the read then just comes from the cache. Only Linux supports this.
pub fn evict_pages(file: &fs::File, offset: u64, len: u64) {
    #[cfg(target_os = "linux")]
    {
        // Linux keeps pages that the range covers only in part.
        const PAGE: u64 = 4096;
        let start = offset - offset % PAGE;
        let end = (offset + len).next_multiple_of(PAGE);
        let _ = rustix::fs::fadvise(file, start, (end - start).try_into().ok(), rustix::fs::Advice::DontNeed);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (file, offset, len);
}

/// Returns whether a read failed because the device could not return the data (EIO), due to a bad sector or a file
/// system checksum error. Such data is treated as damaged, just as if it had failed Coracle's own checksum.
pub fn is_unreadable(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| volume::READ_ERRORS.contains(&code))
}

/// Returns whether an operation failed only because the disk is full or a quota was exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_of_a_long_path_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a".repeat(200)).join("b".repeat(200));
        std::fs::create_dir_all(&path).unwrap();
        assert!(crate::files::disk_space(&path).unwrap().size_bytes > 0);
    }

    #[test]
    fn tmpfs_survives_only_process_crash() {
        coracle_test_scope::require!(coracle_test_scope::is_linux("the test uses /dev/shm"));
        assert_eq!(durability(Path::new("/dev/shm")).unwrap(), Durability::ProcessCrash);
        assert_eq!(ephemeral_file_system(Path::new("/dev/shm/not/created/yet")), Some("tmpfs"));
    }

    #[test]
    fn only_existing_paths_have_a_volume() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        assert!(durability(&file).is_err() && disk_space(&file).is_err());
        fs::write(&file, "x").unwrap();
        for path in [dir.path(), &file, Path::new(".")] {
            let space = disk_space(path).unwrap();
            assert!((1..=space.size_bytes).contains(&space.free_bytes), "{space:?}");
        }
    }

    #[test]
    fn only_device_errors_count_as_damage() {
        // EIO and ENFILE on Unix, but ERROR_ACCESS_DENIED and ERROR_CRC on Windows.
        assert_eq!(is_unreadable(&io::Error::from_raw_os_error(5)), cfg!(unix));
        assert_eq!(is_unreadable(&io::Error::from_raw_os_error(23)), cfg!(windows));
        assert!(!is_unreadable(&io::ErrorKind::PermissionDenied.into()));
    }
}
