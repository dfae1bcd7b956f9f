//! Marks a restore's destination before any slow step, so that a node never starts empty after an interruption.

use std::{
    fs,
    path::{Path, PathBuf},
};

use coracle_storage::{
    MachineId, MachineKind, StorageError,
    files::{self, identity},
};

use super::GROUP;
use crate::{
    StorageUrl,
    incomplete_restore::{PENDING, with_suffix},
};

/// A restore that has not written any data yet. Dropping it removes the mark, unless an earlier restore left it.
#[derive(Debug)]
pub struct PendingRestore {
    pub(super) url: StorageUrl,
    /// The destination, or its closest ancestor that existed before the restore.
    pub(super) existing: PathBuf,
    /// The only state machine whose backups are accepted, if there is one.
    pub(super) machine: Option<MachineId>,
    /// The empty directory that this restore has created as its mark.
    mark: Option<PathBuf>,
}

impl PendingRestore {
    /// Durably marks the directory at `url` as an incomplete restore, unless it holds a node.
    ///
    /// # Errors
    /// Fails if the mark cannot be created.
    pub fn begin(url: &StorageUrl) -> Result<PendingRestore, StorageError> {
        let mut pending = PendingRestore { url: url.clone(), existing: PathBuf::from("."), machine: None, mark: None };
        let (StorageUrl::File { path, .. } | StorageUrl::Sled { path }) = url else { return Ok(pending) };
        if let Some(existing) = path.ancestors().find(|path| path.exists()) {
            existing.clone_into(&mut pending.existing);
        }
        let mark = if path.exists() { path.join(PENDING) } else { with_suffix(path, ".part") };
        if matches!(identity::read(path), Ok(None)) && !mark.exists() {
            if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
                // The store does this only for an empty directory. A mount point may belong to another user.
                let _ = files::make_private(path);
            }
            files::ensure_dir(&mark)?;
            pending.mark = Some(mark);
        }
        Ok(pending)
    }

    /// Makes the restore refuse any backup that the typed state machine with this name could not open.
    pub fn require_typed(&mut self, name: &str, needs_tables: bool) {
        let kind = if needs_tables { MachineKind::Tables } else { MachineKind::Typed };
        self.machine = Some(MachineId::new(kind, Some(name.to_owned())));
    }
}

impl Drop for PendingRestore {
    fn drop(&mut self) {
        // A mark that has been renamed or holds data is no longer this value's to remove.
        let _ = self.mark.as_ref().map(fs::remove_dir);
    }
}

/// Removes the mark inside `directory`, once the unfinished first snapshot has durably taken over its role.
pub(super) fn hand_over(directory: &Path) -> Result<(), StorageError> {
    let mark = directory.join(PENDING);
    if !mark.exists() {
        return Ok(());
    }
    files::sync_dir(&directory.join("snapshots").join(GROUP.to_string()))?;
    fs::remove_dir(&mark).map_err(files::io("delete", &mark))
}
