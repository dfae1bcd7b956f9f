//! The record of a deleted replica (C32), and the order of writes that deletes one.
//!
//! The record stays in the side log for good. The replica counts as deleted while the group's log is empty, and has
//! rejoined once it is not.

use coracle_core::GroupId;
use coracle_replica::{Tombstone, Wire};
use coracle_storage::{LogStore, StorageError};
use serde::{Deserialize, Serialize};

use crate::{bootstrap::side_log::SideLog, io::resources::Resources};

/// First cluster format with tombstones. Earlier versions would take a deleted replica for a lost log.
const FORMAT: u32 = 6;

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Deletion {
    pub(crate) tombstone: Tombstone,
    /// Whether the whole group is gone, and not only this replica.
    pub(crate) is_group_deleted: bool,
    /// Whether the data has been deleted completely.
    pub(crate) is_finished: bool,
}

impl Wire for Deletion {}

/// Returns a group's record, and whether the replica is still deleted.
pub(crate) fn read(log: &dyn LogStore, group: GroupId) -> Result<Option<(Deletion, bool)>, StorageError> {
    let Some(deletion) = SideLog::read(log, group)?.deletion else { return Ok(None) };
    Ok(Some((deletion, !deletion.is_finished || log.recover(group, 0)?.is_empty())))
}

/// Makes the decision to delete a replica durable. The replica cannot start from here on.
pub(crate) fn begin(resources: &Resources, group: GroupId, deletion: Deletion) -> Result<(), StorageError> {
    resources.identity.raise_format(&*resources.store, FORMAT)?;
    write(resources, group, Deletion { is_finished: false, ..deletion })
}

/// Deletes the data of a replica whose deletion has begun. After a crash, it is called again.
pub(crate) fn finish(resources: &Resources, group: GroupId, deletion: Deletion) -> Result<(), StorageError> {
    resources.store.delete_group(group)?;
    write(resources, group, Deletion { is_finished: true, ..deletion })
}

fn write(resources: &Resources, group: GroupId, deletion: Deletion) -> Result<(), StorageError> {
    resources.store.log().write(&[SideLog { deletion: Some(deletion), ..SideLog::default() }.batch(group)])
}
