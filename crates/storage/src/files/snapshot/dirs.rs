//! The snapshot directories of all groups in a store.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::GroupId;
use parking_lot::Mutex;

use super::FileSnapshots;
use crate::{Result, files};

/// The snapshots of all groups, in `snapshots/<group>/`. A group's directory is created with its first snapshot.
#[derive(Debug)]
pub struct SnapshotDirs {
    path: PathBuf,
    lock: Arc<File>,
    open: Mutex<HashMap<GroupId, Arc<FileSnapshots>>>,
}

impl SnapshotDirs {
    /// Uses the snapshots of the store in the directory `store`. Its [lock](files::lock) is held until the last
    /// snapshot is written and closed.
    pub fn new(store: &Path, lock: Arc<File>) -> SnapshotDirs {
        SnapshotDirs { path: store.join("snapshots"), lock, open: Mutex::default() }
    }

    /// Returns a group's snapshots.
    ///
    /// # Errors
    /// Fails like [`FileSnapshots::open`].
    pub fn open(&self, group: GroupId) -> Result<Arc<FileSnapshots>> {
        let mut open = self.open.lock();
        if let Some(found) = open.get(&group) {
            return Ok(found.clone());
        }
        if open.is_empty() {
            files::ensure_dir(&self.path)?;
        }
        let dir = self.path.join(group.to_string());
        let lock = self.lock.clone();
        let opened =
            if files::exists(&dir)? { FileSnapshots::open_locked(dir, lock)? } else { FileSnapshots::empty(dir, lock) };
        Ok(open.entry(group).or_insert(Arc::new(opened)).clone())
    }

    /// Durably deletes a group's directory, including partial and damaged snapshots.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted, or if the deletion cannot be synced.
    pub fn delete(&self, group: GroupId) -> Result<()> {
        self.open.lock().remove(&group);
        let dir = self.path.join(group.to_string());
        match files::retry_while_in_use(|| fs::remove_dir_all(&dir)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(files::io("delete", &dir)(error)),
            // Sync even if the directory is already gone: its deletion may not be durable yet.
            _ if files::exists(&self.path)? => files::sync_dir(&self.path),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SnapshotStore;

    #[test]
    fn directory_exists_from_the_first_snapshot_until_the_deletion() {
        let store = tempfile::tempdir().unwrap();
        let dirs = SnapshotDirs::new(store.path(), Arc::new(files::lock(store.path()).unwrap()));
        let (snapshots, dir) = (dirs.open(GroupId(7)).unwrap(), store.path().join("snapshots/7"));
        snapshots.keep_only(1).unwrap();
        snapshots.discard(1).unwrap();
        assert_eq!((snapshots.latest().unwrap(), snapshots.read(1, 0, 1).unwrap()), (None, None));
        assert!(snapshots.damaged().unwrap().is_empty() && !dir.exists());
        drop(snapshots.begin().unwrap());
        fs::write(dir.join("0000000000000001.snapshot.damaged"), "set aside").unwrap();
        dirs.delete(GroupId(7)).unwrap();
        assert!(!dir.exists());
    }
}
