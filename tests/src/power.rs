//! Simulates power cuts. An ext4 image lies on an XFS file system that can clone files, and a clone of the image has
//! exactly the blocks that had reached the device at that instant.
//!
//! Data that was only in the page cache above the image is not in the clone. All blocks on the device count as durable,
//! so that a missing flush of a drive's cache goes unnoticed. The tests with [`trace`](crate::trace) therefore check
//! that a sync precedes each acknowledgement.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::tools;

/// Default size of the disk.
const DISK_BYTES: u64 = 512 << 20;
/// Size of the lower file system as a multiple of the disk's. A clone shares unchanged blocks, and so takes little
/// space.
const LOWER_FACTOR: u64 = 4;

/// Mounted file system. It is unmounted when this is dropped.
#[derive(Debug)]
pub(crate) struct Mounted {
    pub(crate) at: PathBuf,
}

impl Mounted {
    /// Mounts an image.
    pub(crate) fn new(image: &Path, at: PathBuf) -> Result<Mounted, String> {
        Mounted::with(&[Path::new("-o"), Path::new("loop"), image], at)
    }

    /// Mounts a file system with these arguments of `mount`.
    pub(crate) fn with(arguments: &[&Path], at: PathBuf) -> Result<Mounted, String> {
        fs::create_dir_all(&at).map_err(|error| format!("could not create {}: {error}", at.display()))?;
        tools::run("mount", arguments.iter().chain(&[&*at]))?;
        Ok(Mounted { at })
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // A process that was just killed may still use the file system.
        let unmount = |option: &str| Command::new("umount").arg(option).arg(&self.at).stderr(Stdio::null()).status();
        if !unmount("--").is_ok_and(|status| status.success()) {
            let _ = unmount("--lazy");
        }
    }
}

/// Disk whose power can be cut.
#[derive(Debug)]
pub struct Rig {
    /// Number of power cuts so far.
    cuts: usize,
    /// Declared before the file system that contains it, so that it is unmounted first.
    live: Mounted,
    lower: Mounted,
    _folder: tempfile::TempDir,
}

impl Rig {
    /// Creates a disk of the default size.
    ///
    /// # Errors
    /// Returns an error with what this machine lacks: root, loop devices, or a tool.
    pub fn new() -> Result<Rig, String> {
        Rig::with_disk(DISK_BYTES)
    }

    /// Creates a disk of this size. It takes only the space that is used.
    ///
    /// # Errors
    /// Returns the same errors as [`Rig::new`].
    pub fn with_disk(bytes: u64) -> Result<Rig, String> {
        check_root()?;
        if !Path::new("/dev/loop-control").exists() {
            return Err("this machine has no loop devices".to_owned());
        }
        let folder = tempfile::tempdir().map_err(|error| format!("could not create a temporary folder: {error}"))?;
        let image = folder.path().join("xfs");
        sparse(&image, LOWER_FACTOR * bytes)?;
        tools::run("mkfs.xfs", [Path::new("-q"), Path::new("-m"), Path::new("reflink=1"), &image])?;
        let lower = Mounted::new(&image, folder.path().join("lower"))?;
        let image = lower.at.join("0");
        sparse(&image, bytes)?;
        tools::run("mkfs.ext4", [Path::new("-q"), Path::new("-F"), &image])?;
        let live = Mounted::new(&image, folder.path().join("live-0"))?;
        Ok(Rig { cuts: 0, live, lower, _folder: folder })
    }

    /// Returns the folder on the disk.
    pub fn folder(&self) -> &Path {
        &self.live.at
    }

    /// Cuts the power while processes may be writing, calls `stop` to end them, and mounts the disk as it was at the
    /// cut.
    ///
    /// # Panics
    /// Panics if this fails, or if a file that was never synced is still there. Such a file means that the simulation
    /// does not work on this machine.
    pub fn cut(&mut self, stop: impl FnOnce()) {
        let canary = format!("canary-{}", self.cuts);
        let mut file = File::create(self.live.at.join(&canary)).unwrap();
        file.write_all(canary.as_bytes()).unwrap();
        let image = |number: usize| self.lower.at.join(number.to_string());
        let (before, after) = (image(self.cuts), image(self.cuts + 1));
        tools::run("cp", [Path::new("--reflink=always"), &before, &after]).unwrap();
        stop();
        drop(file);
        self.cuts += 1;
        let folder = self.live.at.with_file_name(format!("live-{}", self.cuts));
        self.live = Mounted::new(&after, folder).unwrap();
        fs::remove_file(&before).unwrap();
        let kept = fs::read(self.live.at.join(&canary)).unwrap_or_default();
        assert!(
            kept.is_empty(),
            "a file that was never synced survived the power cut, so that the simulation does not work here"
        );
    }
}

/// Returns an error if this process may not mount file systems.
pub(crate) fn check_root() -> Result<(), String> {
    if !cfg!(target_os = "linux") {
        return Err("the test mounts Linux file systems".to_owned());
    }
    if tools::run("id", ["-u"])?.trim() == "0" { Ok(()) } else { Err("only root can mount file systems".to_owned()) }
}

pub(crate) fn sparse(path: &Path, bytes: u64) -> Result<(), String> {
    let created = File::create(path).and_then(|file| file.set_len(bytes));
    created.map_err(|error| format!("could not create {}: {error}", path.display()))
}
