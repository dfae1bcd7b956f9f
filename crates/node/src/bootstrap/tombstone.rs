//! Tombstones for deleted replicas (C32), and the write order that makes deletion crash safe.
//!
//! A tombstone stays in the side log forever. The replica counts as deleted while the group's log is empty, and as
//! rejoined once it is not.

use coracle_core::{ClusterFormat, GroupId};
use coracle_replica::{Tombstone, Wire};
use coracle_storage::{LogStore, StorageError};
use serde::{Deserialize, Serialize};

use crate::{bootstrap::side_log::SideLog, io::resources::Resources};

/// A deleted replica's tombstone and cleanup progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Deletion {
    pub(crate) tombstone: Tombstone,
    /// Whether the whole group is gone, and not only this replica.
    pub(crate) is_group_deleted: bool,
    /// Whether the data has been deleted completely.
    pub(crate) is_finished: bool,
}

impl Wire for Deletion {}

/// Returns a group's tombstone, and whether the replica is still deleted.
pub(crate) fn read(log: &dyn LogStore, group: GroupId) -> Result<Option<(Deletion, bool)>, StorageError> {
    let Some(deletion) = SideLog::read(log, group)?.deletion else { return Ok(None) };
    Ok(Some((deletion, !deletion.is_finished || log.recover(group, 0)?.is_empty())))
}

/// Persists the decision to delete a replica, after which the replica cannot start.
pub(crate) fn begin(resources: &Resources, group: GroupId, deletion: Deletion) -> Result<(), StorageError> {
    // Earlier versions would take a deleted replica for a lost log.
    resources.identity.raise_format(&*resources.store, ClusterFormat::V0_1_2.number())?;
    write(resources, group, Deletion { is_finished: false, ..deletion })
}

/// Deletes a replica's data once its tombstone is durable. Runs again after a crash.
pub(crate) fn finish(resources: &Resources, group: GroupId, deletion: Deletion) -> Result<(), StorageError> {
    resources.store.delete_group(group)?;
    write(resources, group, Deletion { is_finished: true, ..deletion })
}

fn write(resources: &Resources, group: GroupId, deletion: Deletion) -> Result<(), StorageError> {
    resources.store.log().write(&[SideLog { deletion: Some(deletion), ..SideLog::default() }.batch(group)])
}
