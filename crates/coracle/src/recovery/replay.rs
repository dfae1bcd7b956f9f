//! Rebuilds a stopped replica's latest state from its snapshot and log. Every recovery and offline backup starts here.

use std::{
    ops::{Bound, RangeInclusive},
    sync::Arc,
};

use coracle_core::{Entry, EntryBatch, EntryKind, FillerGate, GroupId, Index, LogRead};
use coracle_level::machine::{LevelMachine, LevelOptions};
use coracle_replica::{Start, recover};
use coracle_storage::{IncomingData, KvStore, LogStore, ScanRange, StateMachine, StorageError, Store};

use super::{PIECE_BYTES, RecoveryError};
use crate::overlay::Overlay;

/// Maximum bytes per log read.
const ENTRY_BYTES: usize = 4 << 20;
/// Number of rows per read.
const PAGE_ROWS: usize = 4096;

/// Loads the state machine up to a point from which the log continues, as startup would.
pub(super) fn load(
    store: &dyn Store,
    group: GroupId,
    machine: &mut dyn StateMachine,
    place: String,
) -> Result<Start, RecoveryError> {
    let start = recover(&*store.log(), &*store.snapshots(group)?, machine, group, 0)?;
    match start.filter(|start| start.recovered.last_index > Index::ZERO) {
        None => Err(RecoveryError::NoCluster { place }),
        Some(start) if machine.applied().applied < start.recovered.base.index => {
            Err(RecoveryError::Incomplete { place })
        }
        Some(start) => Ok(start),
    }
}

/// Returns the last index that a state at `applied` can reach without reading a damaged entry.
pub(super) fn readable_end(damaged: &[Index], applied: Index, last_index: Index) -> Index {
    damaged.iter().find(|damaged| **damaged > applied).map_or(last_index, |damaged| damaged.prev())
}

/// Applies the log up to `end`, except for any fillers at that end.
pub(super) fn apply_log(
    log: &dyn LogStore,
    group: GroupId,
    machine: &mut dyn StateMachine,
    end: Index,
) -> Result<(), StorageError> {
    let mut gate = FillerGate::default();
    let mut next = machine.applied().applied.next();
    while next <= end {
        let entries = read_entries(log, group, next, end)?;
        next = entries.last().map_or(end, EntryBatch::last).next();
        let entries = gate.pass(entries.into());
        let Some(last) = entries.last().map(EntryBatch::last) else { continue };
        machine.apply(&entries, &mut Vec::new())?;
        if machine.applied().applied < last {
            return Err(StorageError::Invalid(format!("the state machine did not report entry {last} as applied")));
        }
    }
    Ok(())
}

/// Returns the last index up to `end` that is no filler. A state at `applied` does not rest on one.
pub(super) fn before_fillers(
    log: &dyn LogStore,
    group: GroupId,
    applied: Index,
    mut end: Index,
) -> Result<Index, StorageError> {
    while end > applied
        && read_entries(log, group, end, end)?.iter().flat_map(EntryBatch::entries).any(Entry::is_filler)
    {
        end = end.prev();
    }
    Ok(end)
}

/// Returns whether these entries include a matching command.
pub(super) fn has_command(
    log: &dyn LogStore,
    group: GroupId,
    indexes: RangeInclusive<Index>,
    matches: fn(&[u8]) -> bool,
) -> Result<bool, StorageError> {
    let (mut next, end) = indexes.into_inner();
    while next <= end {
        let batches = read_entries(log, group, next, end)?;
        let mut entries = batches.iter().flat_map(EntryBatch::iter);
        if entries.any(|(_, entry)| entry.kind == EntryKind::Command && matches(&entry.data)) {
            return Ok(true);
        }
        next = batches.last().map_or(end, EntryBatch::last).next();
    }
    Ok(false)
}

pub(super) fn read_entries(
    log: &dyn LogStore,
    group: GroupId,
    next: Index,
    end: Index,
) -> Result<Vec<EntryBatch>, StorageError> {
    match log.read(group, next, end, ENTRY_BYTES)? {
        LogRead::Entries(entries) => Ok(entries),
        LogRead::Compacted => Err(StorageError::Compacted { base: next }),
        LogRead::Damaged { at } => Err(StorageError::damaged("the log", format!("entry {at} cannot be read"))),
    }
}

/// Opens a stopped group's key-value data. If it is corrupt and startup would rebuild it, returns empty data and a
/// description of the damage.
pub(super) fn open_key_values(
    store: &dyn Store,
    group: GroupId,
) -> Result<(LevelMachine, Option<String>), StorageError> {
    let mut kv = store.kv(group).and_then(|kv| finish_installation(store, group, &kv).map(|()| kv));
    let is_rebuilt = store.engine() == "file";
    if is_rebuilt {
        kv = kv.and_then(|kv| read_rows(&*kv).map(|()| kv));
    }
    let (data, damage) = match kv {
        Err(error @ StorageError::Damaged { .. }) if is_rebuilt => (Overlay::empty(), Some(error.to_string())),
        kv => (Overlay::new(kv?)?, None),
    };
    Ok((LevelMachine::open(Arc::new(data), LevelOptions::default())?, damage))
}

/// Gives a state machine the stopped group's tables, if it has any. See [`open_key_values`] for the result.
pub(super) fn open_tables(
    store: &dyn Store,
    group: GroupId,
    machine: &mut dyn StateMachine,
) -> Result<Option<String>, StorageError> {
    let Some(tables) = machine.tables() else { return Ok(None) };
    let (engine, damage) = open_key_values(store, group)?;
    tables.attach(Box::new(engine)).map(|()| damage)
}

/// Runs a start's recovery on the stored data if that holds a received snapshot. The log may already begin after the
/// snapshot, and an overlay cannot see it.
fn finish_installation(store: &dyn Store, group: GroupId, kv: &Arc<dyn KvStore>) -> Result<(), StorageError> {
    if kv.roles().incoming.map_or(Ok(None), IncomingData::label)?.is_some() {
        let mut machine = LevelMachine::open(kv.clone(), LevelOptions::default())?;
        recover(&*store.log(), &*store.snapshots(group)?, &mut machine, group, 0)?;
    }
    Ok(())
}

/// Reads all rows, because most corruption is only detected on read.
fn read_rows(kv: &dyn KvStore) -> Result<(), StorageError> {
    let mut range = ScanRange::all();
    while let Some((last, _)) = kv.scan(&range, PAGE_ROWS, PIECE_BYTES)?.pop() {
        range.from = Bound::Excluded(last);
    }
    Ok(())
}
