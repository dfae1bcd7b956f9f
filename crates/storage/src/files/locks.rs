//! Locks that last as long as a file is open.
//!
//! Unix uses `flock`. On Windows, a file lock would block readers too, and may outlive its process for a while, so the
//! file is opened without sharing write access instead.

use std::{
    fs::{File, TryLockError},
    io::{self, Write},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use super::{Access, Directory, entries::is_sharing_violation};
use crate::{
    Result, StorageError, files,
    lock_file::{self, Holder},
};

/// Maximum time to wait until this process itself has closed a directory. A node that was dropped closes its store in
/// the background.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between attempts to lock a directory.
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

/// Locks a directory against other processes for as long as the returned file is open.
///
/// If this process already has the directory open, waits up to 5 seconds for it to be closed, since a dropped node may
/// still be writing in the background. Call this only where blocking is allowed.
///
/// # Errors
/// Fails with [`StorageError::Locked`] if another process holds the lock, or if this process does not close the
/// directory in time.
pub fn lock(dir: &Path) -> Result<File> {
    Directory::by_name(dir).lock()
}

/// Locks a directory against [`lock`] without writing to it. Returns `None` if its lock file cannot be opened.
///
/// # Errors
/// Fails with [`StorageError::Locked`] if a store has the directory open.
pub fn lock_shared(dir: &Path) -> Result<Option<File>> {
    let Ok(file) = open(&Directory::by_name(dir), &lock_file::path(dir), Access::Read) else { return Ok(None) };
    let file = file.ok_or_else(|| locked(dir))?;
    match flock(&file, File::try_lock_shared) {
        Ok(None) => Err(locked(dir)),
        // A read-only or foreign file system may have no locks, and then runs no node either.
        _ => Ok(Some(file)),
    }
}

impl Directory {
    /// Locks this directory like [`lock`].
    ///
    /// # Errors
    /// Fails like [`lock`].
    pub fn lock(&self) -> Result<File> {
        let dir = self.path();
        let name = lock_file::path(dir);
        let mut file = wait_for_close(dir, || open(self, &name, Access::Create).map_err(files::io("open", &name)))?;
        wait_for_close(dir, || flock(&file, File::try_lock).map_err(files::io("lock", &name)))?;
        // Failing to write the text must not keep the store closed. The disk may be full.
        let _ = file.set_len(0).and_then(|()| file.write_all(Holder::current().encode().as_bytes()));
        Ok(file)
    }

    /// Opens the directory of a store that this process has opened, to write a file beside the store's own.
    ///
    /// # Errors
    /// Fails like [`Directory::open`], and with [`StorageError::Locked`] if the path now leads to a store that another
    /// process used last.
    pub fn reopen(path: &Path) -> Result<Directory> {
        let directory = Directory::open(path)?;
        let text = directory.read(&lock_file::path(path)).ok().flatten().unwrap_or_default();
        match Holder::decode(&String::from_utf8_lossy(&text)) {
            Some(holder) if !holder.is_current() => Err(locked(path)),
            _ => Ok(directory),
        }
    }

    /// Opens an existing file for reading and writing, and locks it. Returns `None` if it is already locked. A locked
    /// file can still be read, renamed and deleted.
    ///
    /// # Errors
    /// Fails if the file cannot be opened, or the file system does not support locks.
    pub fn try_open_locked(&self, path: &Path) -> Result<Option<File>> {
        let Some(file) = open(self, path, Access::Write).map_err(files::io("open", path))? else { return Ok(None) };
        Ok(flock(&file, File::try_lock).map_err(files::io("lock", path))?.map(|()| file))
    }
}

/// Retries `attempt` while it returns `None` and this process may still be closing the directory.
fn wait_for_close<T>(dir: &Path, attempt: impl Fn() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        if let Some(value) = attempt()? {
            return Ok(value);
        }
        let is_closing = Instant::now() < deadline && Holder::read(dir).is_some_and(|holder| holder.is_current());
        if !is_closing {
            return Err(locked(dir));
        }
        thread::sleep(LOCK_INTERVAL);
    }
}

fn locked(dir: &Path) -> StorageError {
    StorageError::Locked { place: dir.display().to_string() }
}

/// Opens a file, which locks it on Windows. Returns `None` if that conflicts with another lock.
fn open(directory: &Directory, path: &Path, access: Access) -> io::Result<Option<File>> {
    #[cfg(unix)]
    let opened = directory.open_file(path, access);
    #[cfg(windows)]
    let opened = {
        use std::os::windows::fs::OpenOptionsExt;

        use winsafe::co::FILE_SHARE;

        let _ = directory;
        super::at::options(access).share_mode((FILE_SHARE::READ | FILE_SHARE::DELETE).raw()).open(path)
    };
    match opened {
        Err(error) if is_sharing_violation(&error) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Locks an open file on Unix. Returns `None` if that conflicts with another lock.
fn flock(file: &File, try_lock: fn(&File) -> std::result::Result<(), TryLockError>) -> io::Result<Option<()>> {
    if cfg!(windows) {
        return Ok(Some(()));
    }
    match try_lock(file) {
        Ok(()) => Ok(Some(())),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_excludes_others_and_names_its_holder() {
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path()).unwrap();
        let error = lock_shared(dir.path()).unwrap_err().to_string();
        assert!(error.contains("in use by this process"), "{error}");
        assert!(Directory::by_name(dir.path()).try_open_locked(&lock_file::path(dir.path())).unwrap().is_none());
        drop(held);
        assert!(Directory::by_name(dir.path()).try_open_locked(&lock_file::path(dir.path())).unwrap().is_some());
    }

    #[test]
    fn store_of_another_process_is_not_reopened() {
        let dir = tempfile::tempdir().unwrap();
        drop(lock(dir.path()).unwrap());
        Directory::reopen(dir.path()).unwrap();
        std::fs::write(lock_file::path(dir.path()), "1 1 other").unwrap();
        assert!(matches!(Directory::reopen(dir.path()), Err(StorageError::Locked { .. })));
    }

    #[test]
    fn shared_locks_exclude_only_stores() {
        let dir = tempfile::tempdir().unwrap();
        File::create(lock_file::path(dir.path())).unwrap();
        let readers = [(); 2].map(|()| lock_shared(dir.path()).unwrap().unwrap());
        assert!(matches!(lock(dir.path()), Err(StorageError::Locked { .. })));
        drop(readers);
        lock(dir.path()).unwrap();
    }
}
