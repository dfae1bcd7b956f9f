//! Restores and reads data directories on a node's behalf. The caller often runs under sudo, while the node runs
//! unprivileged, so new files are given to the directory's owner.

use std::{fs, io::Read, path::Path};

use coracle_core::ClusterId;
use coracle_level::{Revision, machine::BackupSummary};
use coracle_storage::{StorageError, files};

use super::{
    GROUP, RecoveryError, RestoredGroup, StoppedNode,
    new_cluster::Target,
    owner::give_to_owner,
    pending::PendingRestore,
    restore::{Accepted, restore_group, with_new_store},
};
use crate::{StorageUrl, StoreOptions};

/// Marks a restored or recovered directory. After a recovery, it holds the former cluster's ID.
const ORIGIN: &str = "recovered-from";

/// Opens a stopped node's data, like [`StoppedNode::open`], and preserves the directory's ownership.
///
/// # Errors
/// See [`StoppedNode::open`].
pub fn open_node(url: &StorageUrl) -> Result<StoppedNode, RecoveryError> {
    let opened = StoppedNode::open(url, &StoreOptions::default());
    if let StorageUrl::File { path, .. } | StorageUrl::Sled { path } = url {
        // The directory may be missing, or its file system may have no owners.
        let _ = give_to_owner(path, path);
    }
    opened
}

/// Restores a backup of any state machine as a new cluster's first node. For the key-value store, also returns the
/// backup's summary. An existing directory keeps its owner, and a new directory inherits its parent's owner.
///
/// # Errors
/// See [`restore_at`](crate::restore_at). A custom state machine's backup is rejected only if `revision` is given.
pub fn restore_node(
    pending: &PendingRestore,
    cluster_name: &str,
    backup: &mut dyn Read,
    revision: Option<Revision>,
) -> Result<(RestoredGroup, Option<BackupSummary>), RecoveryError> {
    let PendingRestore { url, existing, .. } = pending;
    let accepted = if revision.is_some() { Accepted::KeyValue(revision) } else { Accepted::AnyMachine };
    let fill = |target: &mut Target| {
        (target.identity.cluster_name, target.holds_state) = (cluster_name.to_owned(), true);
        restore_group(target, GROUP, backup, accepted)
    };
    let restore = || with_new_store(url, &StoreOptions::default(), fill);
    let (StorageUrl::File { path, .. } | StorageUrl::Sled { path }) = url else { return restore() };
    let restored = restore()?;
    record_origin(path, None)?;
    give_to_owner(path, existing).map_err(files::io("change the owner of", path))?;
    Ok(restored)
}

/// Returns whether a restore or a recovery created the directory's data.
pub fn is_restored(directory: &Path) -> bool {
    directory.join(ORIGIN).exists()
}

/// Returns whether the directory's data was recovered from a member of `cluster`.
pub fn is_recovered_from(directory: &Path, cluster: ClusterId) -> bool {
    fs::read_to_string(directory.join(ORIGIN)).is_ok_and(|text| text.trim_end() == cluster.to_string())
}

/// Marks a new cluster's directory. `former` is the cluster that a recovery replaced.
pub(super) fn record_origin(directory: &Path, former: Option<ClusterId>) -> Result<(), StorageError> {
    let text = former.map(|cluster| format!("{cluster}\n")).unwrap_or_default();
    files::replace(&directory.join(ORIGIN), text.as_bytes())
}
