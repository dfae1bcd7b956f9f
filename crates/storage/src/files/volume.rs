//! Each operating system's view of a volume: its file system, its space and its read errors.

#[cfg(unix)]
pub(super) use unix::{READ_ERRORS, file_bytes, file_system, space};
#[cfg(windows)]
pub(super) use windows::{READ_ERRORS, file_bytes, file_system, space};

/// File system properties that affect a store's guarantees.
pub(super) struct FileSystem {
    /// Whether synced files and directories are known to survive a power loss.
    pub(super) has_durable_syncs: bool,
    pub(super) is_copy_on_write: bool,
    /// The name, if the files usually disappear with a reboot or a container.
    pub(super) ephemeral: Option<&'static str>,
}

#[cfg(unix)]
mod unix {
    use std::{fs::Metadata, io, os::unix::fs::MetadataExt, path::Path};

    use rustix::io::{Errno, retry_on_intr};

    use super::FileSystem;
    use crate::files::DiskSpace;

    pub(crate) const READ_ERRORS: &[i32] = &[Errno::IO.raw_os_error()];

    #[cfg(target_os = "linux")]
    pub(crate) fn file_system(dir: &Path) -> io::Result<FileSystem> {
        const TMPFS: u32 = 0x0102_1994;
        const RAMFS: u32 = 0x8584_58f6;
        const OVERLAYFS: u32 = 0x794c_7630;
        const BTRFS: u32 = 0x9123_683e;
        const ZFS: u32 = 0x2fc1_2fc1;
        const BCACHEFS: u32 = 0xca45_1a4e;
        let kind = retry_on_intr(|| rustix::fs::statfs(dir))?.f_type as u32;
        Ok(FileSystem {
            has_durable_syncs: !matches!(kind, TMPFS | RAMFS),
            is_copy_on_write: matches!(kind, BTRFS | ZFS | BCACHEFS),
            ephemeral: match kind {
                TMPFS => Some("tmpfs"),
                RAMFS => Some("ramfs"),
                OVERLAYFS => Some("overlayfs"),
                _ => None,
            },
        })
    }

    #[cfg(target_vendor = "apple")]
    pub(crate) fn file_system(dir: &Path) -> io::Result<FileSystem> {
        let name = retry_on_intr(|| rustix::fs::statfs(dir))?.f_fstypename.map(|byte| byte as u8);
        let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
        Ok(FileSystem {
            // Rust syncs with `F_FULLFSYNC`. FAT and UDF implement it too, but their renames are not crash-safe.
            has_durable_syncs: matches!(name, b"apfs" | b"hfs"),
            is_copy_on_write: matches!(name, b"apfs" | b"zfs"),
            ephemeral: (name == b"tmpfs").then_some("tmpfs"),
        })
    }

    /// Promises nothing on other systems, where `fsync` may leave data in the drive's cache.
    #[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
    pub(crate) fn file_system(dir: &Path) -> io::Result<FileSystem> {
        dir.metadata().map(|_| FileSystem { has_durable_syncs: false, is_copy_on_write: false, ephemeral: None })
    }

    pub(crate) fn space(path: &Path) -> io::Result<DiskSpace> {
        let found = retry_on_intr(|| rustix::fs::statvfs(path))?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Ok(DiskSpace { size_bytes: bytes(found.f_blocks), free_bytes: bytes(found.f_bavail) })
    }

    /// Returns a file's size without its holes.
    pub(crate) fn file_bytes(file: &Metadata) -> u64 {
        // Some file systems allocate blocks late, so a small file may have none yet.
        file.len().min(file.blocks().max(1).saturating_mul(512))
    }
}

#[cfg(windows)]
mod windows {
    use std::{fs::Metadata, io, path::Path};

    use winsafe::{GetDiskFreeSpaceEx, GetVolumeInformation, GetVolumePathName, co::ERROR};

    use super::FileSystem;
    use crate::files::DiskSpace;

    pub(crate) const READ_ERRORS: &[i32] = &[
        code(ERROR::CRC),
        code(ERROR::DATA_CHECKSUM_ERROR),
        code(ERROR::FILE_CORRUPT),
        code(ERROR::IO_DEVICE),
        code(ERROR::READ_FAULT),
        code(ERROR::SECTOR_NOT_FOUND),
    ];

    pub(crate) fn file_system(dir: &Path) -> io::Result<FileSystem> {
        let root = root(dir)?;
        let mut name = String::new();
        GetVolumeInformation(Some(&root), None, None, None, None, Some(&mut name)).map_err(to_io)?;
        // A file server may report NTFS whatever it really uses.
        let is_remote = root.starts_with(r"\\?\UNC\");
        // Other file systems may acknowledge a directory sync without persisting anything.
        Ok(FileSystem {
            has_durable_syncs: name == "NTFS" && !is_remote,
            is_copy_on_write: name == "ReFS",
            ephemeral: None,
        })
    }

    pub(crate) fn space(path: &Path) -> io::Result<DiskSpace> {
        let mut space = DiskSpace::default();
        GetDiskFreeSpaceEx(Some(&root(path)?), Some(&mut space.free_bytes), Some(&mut space.size_bytes), None)
            .map_err(to_io)?;
        Ok(space)
    }

    /// Returns a file's size. Windows leaves holes only in files that are marked as sparse.
    pub(crate) fn file_bytes(file: &Metadata) -> u64 {
        file.len()
    }

    /// Returns the mount point of the volume that contains `path`.
    fn root(path: &Path) -> io::Result<String> {
        const TOO_LONG: [i32; 2] = [code(ERROR::MORE_DATA), code(ERROR::FILENAME_EXCED_RANGE)];
        let mut path = std::path::absolute(path)?;
        loop {
            match path.canonicalize().and_then(|path| GetVolumePathName(&path.to_string_lossy()).map_err(to_io)) {
                // Either call may reject a path of over 260 characters.
                Err(error) if error.raw_os_error().is_some_and(|it| TOO_LONG.contains(&it)) && path.pop() => {}
                result => return result,
            }
        }
    }

    const fn code(error: ERROR) -> i32 {
        error.raw() as i32
    }

    fn to_io(error: ERROR) -> io::Error {
        io::Error::from_raw_os_error(code(error))
    }
}
