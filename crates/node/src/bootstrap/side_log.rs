//! A group's side log, which is never compacted. It holds a copy of the cluster's first entry, the state machine that
//! owns the data (C28), a leader's contradiction (C36), a deleted replica's tombstone (C32), the cluster's origin
//! (C2), and the addresses that the node has been configured with.
//!
//! Any entry may be missing. Older versions read only a membership at index 1, and leave the rest alone.

use bytes::Bytes;
use coracle_core::{
    ClusterId, Entry, EntryBatch, EntryKind, GroupId, HardState, Index, LogRead, Membership, NodeId, Term,
};
use coracle_replica::Wire;
use coracle_storage::{LogBatch, LogStore, MachineId, StorageError};
use serde::{Deserialize, Serialize};

use crate::{
    bootstrap::tombstone::Deletion,
    cluster::{addresses::AddressHistory, lone::Origin},
    options::SIDE_LOGS,
};

/// Index of the node's addresses, which is beyond the entries that older versions read. Empty no-ops fill any gap.
const ADDRESSES_INDEX: Index = Index(4);

/// Returns the state machine that the store records as the owner of the group's data. Returns `None` if the data was
/// written by an older version or restored from a backup, or if the record is corrupt.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn recorded_machine(log: &dyn LogStore, group: GroupId) -> Result<Option<MachineId>, StorageError> {
    Ok(SideLog::read(log, group)?.machine)
}

/// Returns the write that resets a group's side log for a new cluster, and records `machine` as the owner.
pub fn machine_record(group: GroupId, machine: MachineId) -> LogBatch {
    SideLog { machine: Some(machine), ..SideLog::default() }.batch(group)
}

/// Returns whether the store has ever deleted its replica of this group.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn has_tombstone(log: &dyn LogStore, group: GroupId) -> Result<bool, StorageError> {
    Ok(SideLog::read(log, group)?.deletion.is_some())
}

/// The leader that has contradicted a replica's committed entries. It does not apply once the data has been recovered
/// as another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contradiction {
    pub(crate) cluster: ClusterId,
    pub(crate) leader: NodeId,
}

impl Wire for Contradiction {}

/// Returns the leader that has contradicted the group's replica in this cluster, if one has.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn contradicted_by(log: &dyn LogStore, group: GroupId, cluster: ClusterId) -> Result<Option<NodeId>, StorageError> {
    Ok(SideLog::read(log, group)?.contradicted_by(cluster))
}

/// Adds a contradiction to a group's side log.
pub(crate) fn record(log: &dyn LogStore, group: GroupId, contradiction: Contradiction) -> Result<(), StorageError> {
    log.write(&[SideLog { contradiction: Some(contradiction), ..SideLog::read(log, group)? }.batch(group)])
}

/// Records that a group's cluster was recovered from the data of a member of `former`. Its node then starts beside
/// other survivors, unless they form a quorum.
///
/// # Errors
/// Fails if the log cannot be read or written.
pub fn record_recovery(log: &dyn LogStore, group: GroupId, former: &Membership) -> Result<(), StorageError> {
    record_origin(log, group, Origin::Recovered { former: former.encode() })
}

/// Returns whether a restore into a group with an empty log has begun, and has not reported a failure.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn is_restoring(log: &dyn LogStore, group: GroupId) -> Result<bool, StorageError> {
    Ok(SideLog::read(log, group)?.origin == Some(Origin::Restoring))
}

/// Records that a restore into a group has begun, or has failed.
///
/// # Errors
/// Fails if the log cannot be read or written.
pub fn set_restoring(log: &dyn LogStore, group: GroupId, is_restoring: bool) -> Result<(), StorageError> {
    record_origin(log, group, if is_restoring { Origin::Restoring } else { Origin::Requested })
}

pub(crate) fn record_origin(log: &dyn LogStore, group: GroupId, origin: Origin) -> Result<(), StorageError> {
    log.write(&[SideLog { origin: Some(origin), ..SideLog::read(log, group)? }.batch(group)])
}

/// Records that a successor has taken its predecessor's place.
pub(super) fn clear_successor(log: &dyn LogStore, group: GroupId) -> Result<(), StorageError> {
    log.write(&[SideLog { is_successor: false, ..SideLog::read(log, group)? }.batch(group)])
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SideLog {
    /// The cluster's first entry, which peers may request after the group's log has been compacted.
    pub(super) first: Option<Bytes>,
    pub(super) machine: Option<MachineId>,
    pub(super) contradiction: Option<Contradiction>,
    pub(super) deletion: Option<Deletion>,
    /// Takes the place of a contradiction or a tombstone, which only a settled cluster can have. Older versions cannot
    /// decode it as either, and ignore it.
    pub(super) origin: Option<Origin>,
    pub(super) addresses: AddressHistory,
    /// Whether the node has yet to take the place of a wiped member. An empty no-op after the addresses marks this.
    pub(super) is_successor: bool,
}

impl SideLog {
    /// Reads a group's side log, skipping corrupt entries.
    pub(super) fn read(log: &dyn LogStore, group: GroupId) -> Result<SideLog, StorageError> {
        let side = GroupId(group.0 | SIDE_LOGS);
        let mut found = SideLog::default();
        let last_index = log.recover(side, 0)?.last_index.0;
        for index in 1..=last_index.min(ADDRESSES_INDEX.0 - 1) {
            match read_entry(log, side, Index(index))? {
                Some(Entry { kind: EntryKind::Membership, data }) => found.first = Some(data),
                Some(Entry { kind: EntryKind::Noop, data }) => match Deletion::decode(&data) {
                    Ok(deletion) => found.deletion = Some(deletion),
                    Err(_) => {
                        found.contradiction = Contradiction::decode(&data).ok();
                        found.origin = Origin::decode(&data).ok();
                    }
                },
                Some(Entry { data, .. }) => found.machine = MachineId::decode(&data).ok(),
                None => {}
            }
        }
        if last_index >= ADDRESSES_INDEX.0
            && let Some(entry) = read_entry(log, side, ADDRESSES_INDEX)?
        {
            found.addresses = AddressHistory::decode(&entry.data).unwrap_or_default();
        }
        found.is_successor = last_index > ADDRESSES_INDEX.0;
        Ok(found)
    }

    pub(super) fn contradicted_by(&self, cluster: ClusterId) -> Option<NodeId> {
        self.contradiction.filter(|it| it.cluster == cluster).map(|it| it.leader)
    }

    pub(super) fn has_room_for_origin(&self) -> bool {
        self.contradiction.is_none() && self.deletion.is_none()
    }

    /// Returns a write that replaces the group's side log.
    pub(super) fn batch(&self, group: GroupId) -> LogBatch {
        // Older versions read three entries, and take the last no-op for the tombstone.
        let has_room = self.contradiction.is_none() || self.deletion.is_none();
        let first = self.first.clone().filter(|_| has_room).map(|data| Entry { kind: EntryKind::Membership, data });
        let machine = self.machine.as_ref().map(|machine| Entry::command(machine.encode()));
        let no_op = |data| Entry { kind: EntryKind::Noop, data };
        let origin = self.origin.as_ref().filter(|_| self.has_room_for_origin()).map(|it| it.encode());
        let no_ops = [origin, self.contradiction.map(|it| it.encode()), self.deletion.map(|it| it.encode())];
        let mut entries: Vec<Entry> = first.into_iter().chain(machine).collect();
        let no_ops = no_ops.into_iter().flatten().map(no_op);
        let has_addresses = self.addresses != AddressHistory::default();
        if has_addresses {
            entries.resize(ADDRESSES_INDEX.0 as usize - 1 - no_ops.clone().count(), no_op(Bytes::new()));
        }
        entries.extend(no_ops.chain(has_addresses.then(|| no_op(self.addresses.encode()))));
        entries.extend((has_addresses && self.is_successor).then(|| no_op(Bytes::new())));
        replacing_batch(GroupId(group.0 | SIDE_LOGS), entries)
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

#[cfg(test)]
mod tests {
    use coracle_storage::Store;
    use coracle_storage_memory::MemoryStore;

    use super::*;
    use crate::tests::{founder, machine};

    #[test]
    fn c26_older_versions_ignore_the_origin() {
        let log = MemoryStore::new().log();
        let group = GroupId(1);
        let recovered = Origin::Recovered { former: Membership::of_voters([NodeId(7)]).encode() };
        for origin in [Origin::Settled, Origin::Unasked, Origin::Requested, recovered, Origin::Restoring] {
            let written = SideLog {
                first: Some(Membership::of_voters([NodeId(1)]).encode()),
                machine: Some(machine()),
                origin: Some(origin),
                addresses: AddressHistory::default().with(&founder(1, 1)),
                ..SideLog::default()
            };
            log.write(&[written.batch(group)]).unwrap();
            // A further entry would mark a successor, and this one must be no contradiction or tombstone.
            assert_eq!(SideLog::read(&*log, group).unwrap(), written);
        }
    }

    #[test]
    fn c26_addresses_follow_the_three_entries_that_older_versions_read() {
        let log = MemoryStore::new().log();
        let group = GroupId(1);
        let addresses = AddressHistory::default().with(&founder(1, 1));
        let contradiction = Contradiction { cluster: ClusterId(1), leader: NodeId(2) };
        for contradiction in [None, Some(contradiction)] {
            let written =
                SideLog { machine: Some(machine()), contradiction, addresses: addresses.clone(), ..SideLog::default() };
            log.write(&[written.batch(group)]).unwrap();
            let read = SideLog::read(&*log, group).unwrap();
            assert_eq!(
                (read.contradicted_by(ClusterId(1)), &read.addresses),
                (contradiction.map(|it| it.leader), &addresses)
            );
            let last_read = read_entry(&*log, GroupId(group.0 | SIDE_LOGS), Index(3)).unwrap().unwrap();
            assert_eq!(last_read.data, contradiction.map(|it| it.encode()).unwrap_or_default());
        }
    }
}
