//! Swaps a node's data directory for a new cluster's.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use coracle::{
    RecoveryError, RestoredCluster, StoppedNode, StorageUrl, StoreOptions,
    core::{ClusterId, NodeId},
    level::{Revision, machine::BackupSummary},
    storage::files,
};
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{
    give_to_owner,
    mount_point::{self, swap_contents},
    open, origin,
    source::{directory, read},
};
use crate::{
    commands::output::{parent, with_suffix},
    common::{
        exit::{Failure, Outcome},
        mounts::is_mount_point,
        quote::quote,
    },
};

/// Returns the paths for the old data, and for the new data if the swap takes several steps.
pub(super) fn names(path: &Path) -> (PathBuf, PathBuf) {
    if is_mount_point(path) || path.join(mount_point::NEW).exists() {
        return (path.join(mount_point::OLD), path.join(mount_point::NEW));
    }
    (with_suffix(path, ".old"), with_suffix(path, ".new"))
}

/// Creates the new cluster's data and swaps it with the node's data, which ends up at `old`.
pub(super) fn replace(
    mut node: StoppedNode,
    url: &StorageUrl,
    path: &Path,
    old: &Path,
    new: &Path,
    revision: Option<Revision>,
) -> Outcome<RestoredCluster> {
    let is_inside = new.starts_with(path);
    // The new data is created at `old`, so the swap is the last step. An interruption leaves either all the old or all
    // the new data at `path`.
    let target = if is_inside { new } else { old };
    let storage = match url {
        StorageUrl::Sled { .. } => StorageUrl::Sled { path: target.to_owned() },
        _ => directory(target)?,
    };
    let former = node.membership().map(|membership| membership.cluster);
    let name = node.identity().cluster_name.clone();
    let created = node
        .backup()
        .and_then(|mut backup| coracle::restore_at(&storage, &StoreOptions::default(), &name, &mut backup, revision));
    // The lock is released once the store has completed its writes. Taking it then keeps other processes from starting
    // in between.
    drop(node);
    let restored = created?;
    origin::record(target, former).map_err(RecoveryError::from)?;
    if is_inside {
        return swap_inside(path).map(|()| restored);
    }
    let _lock = files::lock(path).map_err(|error| {
        // The command already reports another error.
        let _ = fs::remove_dir_all(old);
        RecoveryError::from(error)
    })?;
    // Not every file system can exchange two directories.
    let replaced = give_to_owner(old, path).and_then(|()| exchange(old, path).or_else(|_| rename_both(path, old, new)));
    replaced.map_err(|error| {
        let place = if new.exists() { new } else { old };
        let storage = quote(&format!("{}:{}", url.engine(), place.display()));
        Failure::io(format_args!("could not replace {}", path.display()), &error)
            .hint(format!("The new cluster's data is complete. Start the node with --storage {storage}."))
    })?;
    files::sync_dir(parent(path)).map_err(RecoveryError::from)?;
    Ok(restored)
}

/// Swaps two directories atomically.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}

#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
fn exchange(_: &Path, _: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Exchanges the directories `path` and `old` in several steps. After an interruption before the last one, [`finish`]
/// completes them.
fn rename_both(path: &Path, old: &Path, new: &Path) -> io::Result<()> {
    fs::rename(old, new)?;
    fs::rename(path, old)?;
    fs::rename(new, path)
}

fn swap_inside(path: &Path) -> Outcome {
    let failed =
        |error: io::Error| Failure::io(format_args!("could not change the owner of {}", path.display()), &error);
    // The command cannot be resumed after the swap, so the node must own the new files by then.
    give_to_owner(&path.join(mount_point::NEW), path).map_err(failed)?;
    swap_contents(path).map_err(RecoveryError::from)?;
    give_to_owner(path, path).map_err(failed)
}

/// Moves the new data into place after an interrupted swap. Returns the new cluster ID, the node ID and the contents.
pub(super) fn finish(path: &Path) -> Outcome<(ClusterId, NodeId, BackupSummary)> {
    let (_, new) = names(path);
    if new.starts_with(path) {
        swap_inside(path)?;
        return inspect(path);
    }
    let found = inspect(&new)?;
    let _lock = files::lock(&new).map_err(RecoveryError::from)?;
    files::rename(&new, path).map_err(RecoveryError::from)?;
    Ok(found)
}

fn inspect(path: &Path) -> Outcome<(ClusterId, NodeId, BackupSummary)> {
    let mut node = open(&directory(path)?)?;
    let backup = read(node.backup()?, None, |_| Ok(())).map_err(RecoveryError::from)?;
    let created = node.membership().map_or(ClusterId(0), |membership| membership.cluster);
    Ok((created, node.identity().node, backup))
}
