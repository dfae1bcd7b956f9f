//! Recovers a whole data directory: restores the node's own backup next to its data, and swaps the two.
//!
//! The new data is written to `NAME.old`, and one atomic exchange is the last step. An interruption therefore leaves
//! either all the old or all the new data in `NAME`. Two cases need several steps, which can be resumed:
//!
//! - Without an atomic exchange, the directories are renamed by way of `NAME.new`.
//! - A mount point cannot be renamed, so the new data is written to its subdirectory [`NEW`]. The old files move to
//!   [`OLD_PART`], which is renamed to [`OLD`] once it has all of them. Then the new files move up, and [`NEW`] is
//!   removed.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use coracle_core::ClusterId;
use coracle_level::{Revision, machine::read_backup};
use coracle_node::record_recovery;
use coracle_storage::{
    StorageError,
    files::{self, identity},
};

use super::{
    GROUP, RecoveryError, RestoredCluster, StoppedNode,
    directory::open_node,
    owner::give_to_owner,
    rename::{exchange, hold_during_rename, is_mount_point},
    restore::{relocated, restore_at},
};
use crate::{StorageUrl, StoreOptions, incomplete_restore::with_suffix, open_store_with};

const NEW: &str = "recovery.new";
const OLD: &str = "recovery.old";
const OLD_PART: &str = "recovery.old.part";

/// Replaces a single-group node's data with a new cluster's, and keeps the old data.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DirectorySwap {
    /// The node's data directory.
    pub path: PathBuf,
    /// The old data's location after the swap.
    pub old: PathBuf,
    /// The new data's location during a swap that takes several steps.
    pub new: PathBuf,
}

impl DirectorySwap {
    /// Plans the swap for a data directory, given by its canonical path.
    pub fn new(path: PathBuf) -> DirectorySwap {
        if is_mount_point(&path) || path.join(NEW).exists() {
            return DirectorySwap { old: path.join(OLD), new: path.join(NEW), path };
        }
        DirectorySwap { old: with_suffix(&path, ".old"), new: with_suffix(&path, ".new"), path }
    }

    /// Returns the swap to [resume](DirectorySwap::resume), if moving the new data into place was interrupted.
    pub fn interrupted(directory: &Path) -> Option<DirectorySwap> {
        let missing = || {
            let directory = std::path::absolute(directory).ok()?;
            Some(fs::canonicalize(directory.parent()?).ok()?.join(directory.file_name()?))
        };
        let swap = DirectorySwap::new(fs::canonicalize(directory).ok().or_else(missing)?);
        let has_moved_old = || swap.old.exists() && matches!(identity::read(&swap.path), Ok(None));
        (swap.new.exists() && (swap.is_inside() || has_moved_old())).then_some(swap)
    }

    /// Returns the subdirectory that holds some of a mount point's old files, if moving them aside was interrupted.
    pub fn partly_moved(directory: &Path) -> Option<PathBuf> {
        Some(directory.join(OLD_PART)).filter(|part| part.exists())
    }

    /// Creates a new cluster from `node`, which was opened in this directory, and swaps the data. `old` and `new` must
    /// not exist, and the node must have no [other groups](StoppedNode::has_other_groups).
    ///
    /// # Errors
    /// See [`StoppedNode::backup`] and [`restore_at`]. Also fails if the data cannot be moved.
    pub fn run(&self, mut node: StoppedNode, revision: Option<Revision>) -> Result<RestoredCluster, RecoveryError> {
        let url = StorageUrl::of_directory(&self.path)?;
        let target = if self.is_inside() { &self.new } else { &self.old };
        let former = node.membership().cloned();
        let name = node.identity().cluster_name.clone();
        let new = relocated(&url, target);
        let restored = restore_at(&new, &StoreOptions::default(), &name, &mut node.backup()?, revision)?;
        if let Some(former) = former {
            record_recovery(&*open_store_with(&new, &StoreOptions::default())?.log(), GROUP, &former)?;
        }
        // The lock is released once the store has completed its writes. Taking it then keeps other processes from
        // starting in between.
        drop(node);
        if self.is_inside() {
            self.swap_contents()?;
        } else {
            self.swap_directories(url.engine())?;
        }
        Ok(restored)
    }

    /// Moves the new data into place after an [interruption](DirectorySwap::interrupted).
    ///
    /// # Errors
    /// Fails if the new data cannot be read or moved.
    pub fn resume(&self) -> Result<RestoredCluster, RecoveryError> {
        if self.is_inside() {
            self.swap_contents()?;
            return inspect(&self.path);
        }
        let restored = inspect(&self.new)?;
        let _lock = hold_during_rename(files::lock(&self.new)?);
        files::rename(&self.new, &self.path)?;
        Ok(restored)
    }

    fn is_inside(&self) -> bool {
        self.new.starts_with(&self.path)
    }

    fn swap_directories(&self, engine: &str) -> Result<(), RecoveryError> {
        let DirectorySwap { path, old, new } = self;
        let _lock = files::lock(path).map(hold_during_rename).inspect_err(|_| {
            // The caller gets the first error.
            let _ = fs::remove_dir_all(old);
        })?;
        let rename_both = |_| {
            files::retry_while_in_use(|| fs::rename(old, new))?;
            files::retry_while_in_use(|| fs::rename(path, old))?;
            files::retry_while_in_use(|| fs::rename(new, path))
        };
        give_to_owner(old, path).and_then(|()| exchange(old, path).or_else(rename_both)).map_err(|source| {
            let storage = format!("{engine}:{}", if new.exists() { new } else { old }.display());
            RecoveryError::NotReplaced { place: path.display().to_string(), storage, source }
        })?;
        Ok(files::sync_dir(path.parent().unwrap_or(path))?)
    }

    /// Swaps a mount point's contents, or continues to.
    fn swap_contents(&self) -> Result<(), StorageError> {
        let DirectorySwap { path, old, new } = self;
        // The swap cannot be resumed after its last step, so the node must own the new files by then.
        give_to_owner(new, path).map_err(files::io("change the owner of", new))?;
        let _lock = files::lock(path)?;
        // Waits until the new store has completed its writes.
        drop(files::lock(new)?);
        if !old.exists() {
            let part = path.join(OLD_PART);
            fs::create_dir_all(&part).map_err(files::io("create", &part))?;
            move_data(path, &part)?;
            files::rename(&part, old)?;
        }
        move_data(new, path)?;
        fs::remove_dir_all(new).map_err(files::io("delete", new))?;
        files::sync_dir(path)?;
        give_to_owner(path, path).map_err(files::io("change the owner of", path))
    }
}

/// Describes the new cluster in a directory.
fn inspect(path: &Path) -> Result<RestoredCluster, RecoveryError> {
    let mut node = open_node(&StorageUrl::of_directory(path)?)?;
    let backup = read_backup(&mut node.backup()?, |_| Ok(()))?;
    let cluster = node.membership().map_or(ClusterId(0), |membership| membership.cluster);
    Ok(RestoredCluster { cluster, node: node.identity().node, revision: backup.revision, backup })
}

fn move_data(from: &Path, to: &Path) -> Result<(), StorageError> {
    let names: io::Result<Vec<PathBuf>> =
        fs::read_dir(from).and_then(|entries| entries.map(|entry| Ok(entry?.file_name().into())).collect());
    for name in names.map_err(files::io("list", from))? {
        let text = name.to_string_lossy();
        if !["lock", "lost+found", NEW].contains(&&*text) && !text.starts_with(OLD) {
            files::rename(&from.join(&name), &to.join(&name))?;
        }
    }
    files::sync_dir(from)
}
