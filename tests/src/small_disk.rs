//! Small file systems: tmpfs, and btrfs, which copies on write and returns EIO for damaged data.

use std::{
    fs::{self, File, OpenOptions},
    io::{ErrorKind, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use crate::{
    power::{Mounted, check_root, sparse},
    tools,
};

/// Size of the writes that fill a disk. The rest is filled byte by byte.
const CHUNK_BYTES: usize = 64 << 10;

/// Minimum distance between two copies of a text on the device. Closer matches belong to the same copy.
const COPIES_APART: u64 = 4096;
/// Size of the btrfs image, which cannot be much smaller.
const BTRFS_BYTES: u64 = 256 << 20;

/// Small mounted file system.
#[derive(Debug)]
pub struct SmallDisk {
    /// `None` only while the image is changed.
    mounted: Option<Mounted>,
    /// Folder of the mount point, and of the image if there is one.
    folder: tempfile::TempDir,
}

impl SmallDisk {
    /// Mounts a tmpfs of this size.
    ///
    /// # Errors
    /// Returns an error with what this machine lacks.
    pub fn new(bytes: u64) -> Result<SmallDisk, String> {
        check_root()?;
        let folder = tempfile::tempdir().map_err(|error| format!("could not create a temporary folder: {error}"))?;
        let size = format!("size={bytes}");
        let arguments = ["-t", "tmpfs", "-o", &size, "tmpfs"].map(Path::new);
        let mounted = Some(Mounted::with(&arguments, folder.path().join("disk"))?);
        Ok(SmallDisk { mounted, folder })
    }

    /// Mounts a btrfs of 256 MiB, which has one copy of the data and a checksum for each block.
    ///
    /// # Errors
    /// Returns an error with what this machine lacks: root, loop devices, btrfs, or `mkfs.btrfs`.
    pub fn btrfs() -> Result<SmallDisk, String> {
        check_root()?;
        let folder = tempfile::tempdir().map_err(|error| format!("could not create a temporary folder: {error}"))?;
        let mut disk = SmallDisk { mounted: None, folder };
        sparse(&disk.image(), BTRFS_BYTES)?;
        tools::run("mkfs.btrfs", [Path::new("--quiet"), Path::new("--data"), Path::new("single"), &disk.image()])?;
        disk.mounted = Some(disk.mount()?);
        Ok(disk)
    }

    fn image(&self) -> PathBuf {
        self.folder.path().join("image")
    }

    fn mount(&self) -> Result<Mounted, String> {
        Mounted::new(&self.image(), self.folder.path().join("disk"))
    }

    /// Flips a bit in each copy of `text` on the device. The text has to fill a part of a file, and no process may use
    /// the disk.
    ///
    /// # Panics
    /// Panics if the device does not have the text, or if the disk cannot be mounted again.
    pub fn damage(&mut self, text: &str) {
        self.mounted = None;
        let found = tools::run("grep", ["-obaF", text, &self.image().display().to_string()]).unwrap();
        let offsets: Vec<u64> = found.lines().filter_map(|line| line.split(':').next()?.parse().ok()).collect();
        let image = OpenOptions::new().read(true).write(true).open(self.image()).unwrap();
        for copy in offsets.chunk_by(|before, next| next - before < COPIES_APART) {
            let (mut byte, offset) = ([0], copy[copy.len() / 2]);
            image.read_exact_at(&mut byte, offset).unwrap();
            image.write_all_at(&[byte[0] ^ 1], offset).unwrap();
        }
        image.sync_all().unwrap();
        self.mounted = Some(self.mount().unwrap());
    }

    /// Returns the mount point.
    ///
    /// # Panics
    /// Never panics, since the disk is mounted between calls.
    pub fn folder(&self) -> &Path {
        &self.mounted.as_ref().expect("the disk is not mounted").at
    }

    /// Fills all free space.
    ///
    /// # Panics
    /// Panics if a write fails for another reason than a full disk.
    pub fn fill(&self) {
        let mut file = File::create(self.folder().join("ballast")).unwrap();
        for len in [CHUNK_BYTES, 1] {
            let bytes = vec![1; len];
            let error = loop {
                if let Err(error) = file.write_all(&bytes) {
                    break error;
                }
            };
            assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
        }
    }

    /// Frees the space that [`SmallDisk::fill`] has filled.
    ///
    /// # Panics
    /// Panics if the disk was not filled.
    pub fn free(&self) {
        fs::remove_file(self.folder().join("ballast")).unwrap();
    }
}
