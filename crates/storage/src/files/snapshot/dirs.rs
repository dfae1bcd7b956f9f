//! The snapshot directories of all groups in a store.

use std::{collections::HashMap, fs::File, path::PathBuf, sync::Arc};

use coracle_core::GroupId;
use parking_lot::Mutex;

use super::FileSnapshots;
use crate::{Result, files::Directory};

/// The snapshots of all groups, in `snapshots/<group>/`. A group's directory is created with its first snapshot.
#[derive(Debug)]
pub struct SnapshotDirs {
    store: Directory,
    path: PathBuf,
    lock: Arc<File>,
    open: Mutex<HashMap<GroupId, Arc<FileSnapshots>>>,
}

impl SnapshotDirs {
    /// Uses the snapshots of the store in the directory `store`. Its [lock](Directory::lock) is held until the last
    /// snapshot is written and closed.
    pub fn new(store: &Directory, lock: Arc<File>) -> SnapshotDirs {
        SnapshotDirs { store: store.clone(), path: store.path().join("snapshots"), lock, open: Mutex::default() }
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
            self.store.ensure_dir(&self.path)?;
            self.store.hold(&self.path)?;
        }
        let dir = self.path.join(group.to_string());
        let store = self.store.clone();
        let lock = self.lock.clone();
        let opened = if store.exists(&dir)? {
            FileSnapshots::open_in(store, dir, Some(lock))?
        } else {
            FileSnapshots::empty(store, dir, lock)
        };
        Ok(open.entry(group).or_insert(Arc::new(opened)).clone())
    }

    /// Durably deletes a group's directory, including partial and damaged snapshots.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted, or if the deletion cannot be synced.
    pub fn delete(&self, group: GroupId) -> Result<()> {
        self.open.lock().remove(&group);
        self.store.remove_all(&self.path.join(group.to_string()))?;
        // Sync even if the directory was already gone: its deletion may not be durable yet.
        if self.store.exists(&self.path)? { self.store.sync_dir(&self.path) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SnapshotStore;

    #[test]
    fn directory_exists_from_the_first_snapshot_until_the_deletion() {
        let store = tempfile::tempdir().unwrap();
        let directory = Directory::open(store.path()).unwrap();
        let dirs = SnapshotDirs::new(&directory, Arc::new(directory.lock().unwrap()));
        let (snapshots, dir) = (dirs.open(GroupId(7)).unwrap(), store.path().join("snapshots/7"));
        snapshots.keep_only(1).unwrap();
        snapshots.discard(1).unwrap();
        assert_eq!((snapshots.latest().unwrap(), snapshots.read(1, 0, 1).unwrap()), (None, None));
        assert!(snapshots.damaged().unwrap().is_empty() && !dir.exists());
        drop(snapshots.begin().unwrap());
        std::fs::write(dir.join("0000000000000001.snapshot.damaged"), "set aside").unwrap();
        dirs.delete(GroupId(7)).unwrap();
        assert!(!dir.exists());
    }
}
