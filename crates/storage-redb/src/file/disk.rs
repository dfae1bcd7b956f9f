//! The directory operations that the engine needs. Tests simulate them.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use coracle_storage::{
    Result, StorageError,
    files::{self, Access, Directory},
    internal::DiskPolicy,
};

use super::{device::DataFile, rename};

/// Timeout for an earlier engine to finish closing.
const CLOSING_MAX: Duration = Duration::from_secs(5);
/// Retry interval for locking a file.
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) trait Disk: Send + Sync {
    /// Resolves `path` if it is a symlink, or returns `None` if there is no file.
    fn find(&self, path: &Path) -> Result<Option<PathBuf>>;
    /// Opens and locks a file.
    fn open(&self, path: &Path) -> Result<Arc<dyn DataFile>>;
    /// Creates and locks an empty file.
    fn create(&self, path: &Path) -> Result<Arc<dyn DataFile>>;
    /// Like [`Disk::create`], but also creates the file's directory, and makes the name durable.
    fn create_durably(&self, path: &Path) -> Result<Arc<dyn DataFile>>;
    /// Returns the files in a directory, which need not exist.
    fn list(&self, directory: &Path) -> Result<Vec<PathBuf>>;
    /// Renames a file or directory durably, even if files are open.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Deletes a file if it exists.
    fn remove(&self, path: &Path) -> Result<()>;
    /// Deletes a directory and its files if it exists.
    fn remove_directory(&self, directory: &Path) -> Result<()>;
    /// Returns the free space on the file's volume.
    fn available_bytes(&self, path: &Path) -> Result<u64>;
    /// Returns the space that a node keeps free on that volume by default.
    fn reserve_bytes(&self, path: &Path) -> Result<u64>;
}

/// The real files, in the directory of the database.
pub(crate) struct FileSystem(pub(crate) Directory);

impl Disk for FileSystem {
    fn find(&self, path: &Path) -> Result<Option<PathBuf>> {
        match self.0.follow_link(path)? {
            None => Ok(self.0.exists(path)?.then(|| path.to_owned())),
            target => Ok(target),
        }
    }

    /// The caller keeps other processes out, but an earlier engine in this process may still be committing.
    fn open(&self, path: &Path) -> Result<Arc<dyn DataFile>> {
        let deadline = Instant::now() + CLOSING_MAX;
        loop {
            // Open the file each time: the earlier engine may replace it with a copy.
            match self.0.try_open_locked(path)? {
                Some(file) => return Ok(Arc::new(file)),
                None if Instant::now() >= deadline => {
                    return Err(StorageError::Locked { place: path.display().to_string() });
                }
                None => thread::sleep(LOCK_INTERVAL),
            }
        }
    }

    fn create(&self, path: &Path) -> Result<Arc<dyn DataFile>> {
        self.0.open_file(path, Access::Truncate).map_err(files::io("create", path))?;
        self.open(path)
    }

    fn create_durably(&self, path: &Path) -> Result<Arc<dyn DataFile>> {
        let directory = parent(path);
        // This fails once the node's own directory has been deleted, which must not reappear (C36).
        if !self.0.create_dir(directory)? {
            // An earlier process may have died between creating the directory and syncing its parent.
            self.0.sync_dir(parent(directory))?;
        }
        let file = self.create(path)?;
        self.0.sync_dir(directory).map(|()| file)
    }

    fn list(&self, directory: &Path) -> Result<Vec<PathBuf>> {
        if !self.0.exists(directory)? {
            return Ok(Vec::new());
        }
        self.0.list(directory).map_err(files::io("list", directory))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        rename::rename(&self.0, from, to)
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.0.remove(path)
    }

    fn remove_directory(&self, directory: &Path) -> Result<()> {
        self.0.remove_all(directory)
    }

    fn reserve_bytes(&self, path: &Path) -> Result<u64> {
        Ok(volume(path)?.map_or(0, |volume| DiskPolicy::default_reserve(volume.size_bytes)))
    }

    fn available_bytes(&self, path: &Path) -> Result<u64> {
        let Some(volume) = volume(path)? else { return Ok(0) };
        // Some file systems report no size at all.
        Ok(if volume.size_bytes == 0 { u64::MAX } else { volume.free_bytes })
    }
}

/// Measures a file's volume, unless the file was deleted. The engine then has room for no new file, but keeps running
/// on its open ones, which may hold the only copy of the data (C36).
fn volume(path: &Path) -> Result<Option<files::DiskSpace>> {
    match files::disk_space(path) {
        Err(StorageError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        measured => measured.map(Some),
    }
}

/// Returns the directory that contains `path`.
pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Appends a suffix to a file name.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
