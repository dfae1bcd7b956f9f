//! Exchanges the data of a node for that of a new cluster.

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
    give_to_owner, open,
    source::{directory, read},
};
use crate::{
    commands::output::{parent, with_suffix},
    common::{
        exit::{Failure, Outcome},
        quote::quote,
    },
};

/// Returns the names of the old data, and of the new data if the exchange takes several steps.
pub(super) fn names(path: &Path) -> (PathBuf, PathBuf) {
    (with_suffix(path, ".old"), with_suffix(path, ".new"))
}

/// Creates the data of the new cluster, and exchanges it for that of the node, which then has the name `old`.
pub(super) fn replace(
    mut node: StoppedNode,
    url: &StorageUrl,
    path: &Path,
    old: &Path,
    new: &Path,
    revision: Option<Revision>,
) -> Outcome<RestoredCluster> {
    // With this name for the new data, the exchange is the last step. An interruption leaves either all of the old or
    // all of the new data at `path`.
    let storage = match url {
        StorageUrl::Sled { .. } => StorageUrl::Sled { path: old.to_owned() },
        _ => directory(old)?,
    };
    let name = node.identity().cluster_name.clone();
    let created = node
        .backup()
        .and_then(|mut backup| coracle::restore_at(&storage, &StoreOptions::default(), &name, &mut backup, revision));
    // The lock is free when the store has completed its writes. Then it keeps other processes from starting in between.
    drop(node);
    let restored = created?;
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

/// Exchanges the names of two directories in one step.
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

/// Gives the new data its place, after an interruption between the last two steps of an exchange. Returns the IDs of
/// the new cluster and its node, and the contents.
pub(super) fn finish(path: &Path) -> Outcome<(ClusterId, NodeId, BackupSummary)> {
    let (_, new) = names(path);
    let mut node = open(&directory(&new)?)?;
    let backup = read(node.backup()?, None, |_| Ok(())).map_err(RecoveryError::from)?;
    let created = node.membership().map_or(ClusterId(0), |membership| membership.cluster);
    let id = node.identity().node;
    drop(node);
    let _lock = files::lock(&new).map_err(RecoveryError::from)?;
    files::rename(&new, path).map_err(RecoveryError::from)?;
    Ok((created, id, backup))
}
