//! Restores and reads data directories on a node's behalf. The caller often runs under sudo, while the node runs
//! unprivileged, so new files are given to the directory's owner.

use std::io::Read;

use coracle_level::{Revision, machine::BackupSummary};
use coracle_storage::{StateMachine, files};

use super::{
    GROUP, RecoveryError, RestoredGroup, StoppedNode,
    new_cluster::Target,
    owner::give_to_owner,
    pending::PendingRestore,
    restore::{Accepted, restore_group, with_new_store},
};
use crate::{StorageUrl, StoreOptions};

/// Opens a stopped node's data, like [`StoppedNode::open`], and preserves the directory's ownership.
///
/// # Errors
/// See [`StoppedNode::open`].
pub fn open_node(url: &StorageUrl) -> Result<StoppedNode, RecoveryError> {
    keep_owner(url, StoppedNode::open(url, &StoreOptions::default()))
}

/// Like [`open_node`], for a node with a typed state machine. Create `machine` exactly as for starting the node.
///
/// # Errors
/// See [`StoppedNode::open`]. Also fails if `machine` cannot load the data, or its name is not `name`.
pub fn open_typed_node(
    url: &StorageUrl,
    name: &str,
    machine: Box<dyn StateMachine>,
) -> Result<StoppedNode, RecoveryError> {
    keep_owner(url, StoppedNode::open_typed(url, name, machine))
}

/// Gives the files that opening a directory has created to its owner.
pub(super) fn keep_owner<T>(url: &StorageUrl, opened: T) -> T {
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
    let PendingRestore { url, existing, machine, .. } = pending;
    let accepted = match machine {
        _ if revision.is_some() => Accepted::KeyValue(revision),
        Some(machine) => Accepted::Machine(machine),
        None => Accepted::AnyMachine,
    };
    let fill = |target: &mut Target| {
        (target.identity.cluster_name, target.holds_state) = (cluster_name.to_owned(), true);
        restore_group(target, GROUP, backup, accepted)
    };
    let restore = || with_new_store(url, &StoreOptions::default(), fill);
    let (StorageUrl::File { path, .. } | StorageUrl::Sled { path }) = url else { return restore() };
    let restored = restore()?;
    give_to_owner(path, existing).map_err(files::io("change the owner of", path))?;
    Ok(restored)
}
