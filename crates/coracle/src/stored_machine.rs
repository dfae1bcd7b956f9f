//! Finds the state machine that owns a group's data (C28).

use coracle_core::{ClusterFormat, EntryKind, GroupId, Index, LogRead, SnapshotMeta};
use coracle_level::machine::LevelMachine;
use coracle_node::recorded_machine;
use coracle_storage::{LogStore, MachineId, MachineKind, RecoveredLog, Result, SnapshotStore, StateMachine, Store};
use coracle_typed::wire;

/// Number of commands sampled to tell which state machine wrote a log.
const COMMANDS_MAX: usize = 1000;
/// Number of bytes per read.
const PIECE_BYTES: usize = 1 << 20;
/// Number of leading bytes in a wrapper's snapshot within which the key-value store's header must begin.
const WRAPPER_HEAD_BYTES: usize = 4096;

/// Returns the recorded owner of a group's data, or else infers the owner from the data. Returns `None` if nothing
/// identifies it.
///
/// `custom` is the custom state machine that is about to start, if any. Unrecorded key-value data may be its own,
/// because it may wrap the key-value store without forwarding `kind`.
pub(crate) fn find(
    store: &dyn Store,
    group: GroupId,
    custom: Option<&mut (dyn StateMachine + 'static)>,
) -> Result<Option<MachineId>> {
    let log = store.log();
    let read = recorded_machine(&*log, group).and_then(|recorded| Ok((recorded, log.recover(group, 0)?)));
    // These cases come first because the identity grows with the number of groups.
    match &read {
        // An interrupted bootstrap or a deleted replica may leave a record without data.
        Ok((_, recovered)) if recovered.is_empty() => return Ok(None),
        Ok((Some(recorded), _)) => return Ok(Some(recorded.clone())),
        _ => {}
    }
    // Startup refuses such stores with a more specific error.
    if store.identity()?.is_none_or(|identity| ClusterFormat::is_unsupported(identity.format)) {
        return Ok(None);
    }
    let (_, recovered) = read?;
    // A state machine that has recovered a state from its own storage wrote this log, whatever the log looks like.
    let has_own_state = custom.as_ref().is_some_and(|machine| machine.applied().applied > Index::ZERO);
    let mut kind = from_snapshot(&*store.snapshots(group)?)?;
    if kind.is_none() {
        kind = from_commands(&*log, group, &recovered)?;
        // Opening the key-value data may create a database, so it is the last resort.
        if kind != Some(MachineKind::KeyValue) && !has_own_state && has_key_value_state(store, group, &recovered)? {
            kind = Some(MachineKind::KeyValue);
        }
    }
    // Data without a record is usually older than typed state machines, so a resemblance must not lock its owner out.
    if kind == Some(MachineKind::Typed) && custom.is_some() {
        return Ok(None);
    }
    if kind == Some(MachineKind::KeyValue) && (has_own_state || custom.is_some_and(wraps_key_value_store)) {
        return Ok(None);
    }
    Ok(kind.map(|kind| MachineId::new(kind, None)))
}

/// Returns whether a snapshot of an empty state machine contains a key-value snapshot, possibly after the wrapper's own
/// header.
///
/// Unlike a query, taking a snapshot passes no foreign bytes to the application's code.
fn wraps_key_value_store(machine: &mut (dyn StateMachine + 'static)) -> bool {
    // An external state is not a wrapper, and would retry a failed snapshot forever.
    if machine.external().is_some() {
        return false;
    }
    let Ok(mut source) = machine.snapshot() else { return false };
    let mut head = Vec::new();
    while head.len() < WRAPPER_HEAD_BYTES
        && let Ok(Some(piece)) = source.read(WRAPPER_HEAD_BYTES)
    {
        head.extend_from_slice(&piece);
    }
    (0..head.len().min(WRAPPER_HEAD_BYTES)).any(|at| LevelMachine::is_snapshot(&head[at..]))
}

/// Returns the owner of a group's data, unless that is the key-value store or unknown.
pub(crate) fn find_custom(store: &dyn Store, group: GroupId) -> Result<Option<MachineId>> {
    Ok(find(store, group, None)?.filter(|owner| owner.kind != MachineKind::KeyValue))
}

fn from_snapshot(snapshots: &dyn SnapshotStore) -> Result<Option<MachineKind>> {
    let Some(meta) = snapshots.latest()? else { return Ok(None) };
    let head = unless_damaged(snapshots.read(meta.content, 0, PIECE_BYTES))?.flatten();
    match head {
        Some(head) if LevelMachine::is_snapshot(&head) => return Ok(Some(MachineKind::KeyValue)),
        Some(head) if wire::is_snapshot(&head) => return Ok(Some(MachineKind::Typed)),
        _ => {}
    }
    // A key-value snapshot with a damaged header must not pass for a custom one.
    Ok((unless_damaged(is_intact(snapshots, &meta))? == Some(true)).then_some(MachineKind::Custom))
}

fn is_intact(snapshots: &dyn SnapshotStore, meta: &SnapshotMeta) -> Result<bool> {
    let mut hasher = crc32fast::Hasher::new();
    let mut offset = 0;
    while offset < meta.size {
        let piece = snapshots.read(meta.content, offset, PIECE_BYTES)?;
        let Some(piece) = piece.filter(|piece| !piece.is_empty()) else { return Ok(false) };
        hasher.update(&piece);
        offset += piece.len() as u64;
    }
    Ok(hasher.finalize() == meta.checksum)
}

/// Returns the oldest command's kind, unless most commands are of another kind. A log may contain both: any node
/// accepts any bytes as a command, and older versions let the wrong state machine start.
fn from_commands(log: &dyn LogStore, group: GroupId, recovered: &RecoveredLog) -> Result<Option<MachineKind>> {
    let mut kinds = Vec::new();
    let mut next = recovered.base.index.next();
    while next <= recovered.last_index && kinds.len() < COMMANDS_MAX {
        match log.read(group, next, recovered.last_index, PIECE_BYTES)? {
            LogRead::Entries(runs) => {
                let entries = runs.iter().flat_map(|run| run.entries());
                let commands = entries.filter(|entry| entry.kind == EntryKind::Command);
                kinds.extend(commands.map(|entry| match &entry.data {
                    data if LevelMachine::is_command(data) => MachineKind::KeyValue,
                    data if wire::is_command(data) => MachineKind::Typed,
                    _ => MachineKind::Custom,
                }));
                next = runs.last().map_or(recovered.last_index, |run| run.last()).next();
            }
            LogRead::Damaged { at } => next = at.max(next).next(),
            LogRead::Compacted => break,
        }
    }
    let Some(&oldest) = kinds.first() else { return Ok(None) };
    let agreeing = kinds.iter().filter(|other| **other == oldest).count();
    Ok((2 * agreeing >= kinds.len()).then_some(oldest))
}

/// Returns whether the entries that were compacted away live on in key-value data.
fn has_key_value_state(store: &dyn Store, group: GroupId, recovered: &RecoveredLog) -> Result<bool> {
    let base = recovered.base.index;
    if base == Index::ZERO {
        return Ok(false);
    }
    let found = store.kv(group).and_then(|kv| Ok(kv.applied()? >= Some(base) && LevelMachine::is_state(&*kv)?));
    Ok(unless_damaged(found)? == Some(true))
}

/// Turns damage into `None`. Damaged data shows no owner, and recovery deals with it later.
fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_damage() => Ok(None),
        result => result.map(Some),
    }
}
