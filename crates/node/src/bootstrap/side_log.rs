//! A group's side log, which is never compacted. It holds a copy of the cluster's first entry, the state machine that
//! owns the data (C28), and a deleted replica's tombstone (C32).
//!
//! Any entry may be missing. Older versions read only a membership at index 1, and leave the rest alone.

use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, EntryKind, GroupId, HardState, Index, LogRead, Term};
use coracle_replica::Wire;
use coracle_storage::{LogBatch, LogStore, MachineId, StorageError};

use crate::{bootstrap::tombstone::Deletion, options::SIDE_LOGS};

/// Returns the state machine that the store records as the owner of the group's data. Returns `None` if the data was
/// written by an older version or restored from a backup, or if the record is corrupt.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn recorded_machine(log: &dyn LogStore, group: GroupId) -> Result<Option<MachineId>, StorageError> {
    Ok(SideLog::read(log, group)?.machine)
}

/// Returns the write that resets a group's side log for a new cluster, and records `machine` as the owner.
#[doc(hidden)]
pub fn machine_record(group: GroupId, machine: MachineId) -> LogBatch {
    SideLog { machine: Some(machine), ..SideLog::default() }.batch(group)
}

/// Returns whether the store has ever deleted its replica of this group.
///
/// # Errors
/// Fails if the log cannot be read.
#[doc(hidden)]
pub fn has_tombstone(log: &dyn LogStore, group: GroupId) -> Result<bool, StorageError> {
    Ok(SideLog::read(log, group)?.deletion.is_some())
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SideLog {
    /// The cluster's first entry, which peers may request after the group's log has been compacted.
    pub(super) first: Option<Bytes>,
    pub(super) machine: Option<MachineId>,
    pub(super) deletion: Option<Deletion>,
}

impl SideLog {
    /// Reads a group's side log, skipping corrupt entries.
    pub(super) fn read(log: &dyn LogStore, group: GroupId) -> Result<SideLog, StorageError> {
        let side = GroupId(group.0 | SIDE_LOGS);
        let mut found = SideLog::default();
        for index in 1..=log.recover(side, 0)?.last_index.0.min(3) {
            match read_entry(log, side, Index(index))? {
                Some(Entry { kind: EntryKind::Membership, data }) => found.first = Some(data),
                Some(Entry { kind: EntryKind::Noop, data }) => found.deletion = Deletion::decode(&data).ok(),
                Some(Entry { data, .. }) => found.machine = MachineId::decode(&data).ok(),
                None => {}
            }
        }
        Ok(found)
    }

    /// Returns a write that replaces the group's side log.
    pub(super) fn batch(&self, group: GroupId) -> LogBatch {
        let first = self.first.clone().map(|data| Entry { kind: EntryKind::Membership, data });
        let machine = self.machine.as_ref().map(|machine| Entry::command(machine.encode()));
        let deletion = self.deletion.map(|deletion| Entry { kind: EntryKind::Noop, data: deletion.encode() });
        replacing_batch(GroupId(group.0 | SIDE_LOGS), first.into_iter().chain(machine).chain(deletion).collect())
    }
}

/// Returns a write that replaces a log with entries from term 1, and commits the first entry.
pub(super) fn replacing_batch(group: GroupId, entries: Vec<Entry>) -> LogBatch {
    LogBatch {
        truncate_from: Some(Index(1)),
        hard_state: Some(HardState { term: Term(1), commit_index: Index(1), ..HardState::default() }),
        ..LogBatch::append(group, vec![EntryBatch::new(Index(1), Term(1), entries)])
    }
}

/// Returns the entry at `index`, unless it is damaged or compacted.
pub(super) fn read_entry(log: &dyn LogStore, group: GroupId, index: Index) -> Result<Option<Entry>, StorageError> {
    let LogRead::Entries(runs) = log.read(group, index, index, usize::MAX)? else { return Ok(None) };
    Ok(runs.first().and_then(|run| run.entries().first()).cloned())
}
