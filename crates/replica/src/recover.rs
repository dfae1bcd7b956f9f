//! Recovery of a replica's state after a start.

use coracle_core::{Base, GroupId, HardState, Index, Membership, NodeId, Recovered, SnapshotMeta, Term};
use coracle_storage::{
    Applied, LogBatch, LogStore, MachineKind, RecoveredLog, SnapshotStore, StateMachine, StatePosition, StorageError,
};

use crate::{
    Start,
    state_worker::{VerifyingReader, has_room_for},
};

/// Recovers a replica's state from its stores. Returns `None` if the log is empty, meaning that the node has not been
/// bootstrapped yet.
///
/// Installs the latest stored snapshot if the state is in-memory only or is behind the log base. Damaged snapshots are
/// skipped and discarded. If the state is still behind the log base afterwards, the leader sends a snapshot.
///
/// # Errors
/// Returns an error if a store cannot be read or written, if the stores are inconsistent, or if data is damaged and
/// there is no other member to fetch it from.
pub fn recover_node(
    node: NodeId,
    log: &dyn LogStore,
    snapshots: &dyn SnapshotStore,
    machine: &mut dyn StateMachine,
    group: GroupId,
    tail_bytes_max: usize,
) -> Result<Option<Start>, StorageError> {
    recover_stores(Some(node), log, snapshots, machine, group, tail_bytes_max)
}

/// Like [`recover_node`], for tools that read a stopped replica. Without the node's ID, it assumes that a group's only
/// member is this node, so a removed node may fail where it could wait for a snapshot.
///
/// # Errors
/// See [`recover_node`].
pub fn recover(
    log: &dyn LogStore,
    snapshots: &dyn SnapshotStore,
    machine: &mut dyn StateMachine,
    group: GroupId,
    tail_bytes_max: usize,
) -> Result<Option<Start>, StorageError> {
    recover_stores(None, log, snapshots, machine, group, tail_bytes_max)
}

fn recover_stores(
    node: Option<NodeId>,
    log: &dyn LogStore,
    snapshots: &dyn SnapshotStore,
    machine: &mut dyn StateMachine,
    group: GroupId,
    tail_bytes_max: usize,
) -> Result<Option<Start>, StorageError> {
    let mut found = log.recover(group, tail_bytes_max)?;
    if found.is_empty() {
        return Ok(None);
    }
    let Some(membership) = latest_membership(&found) else {
        return Err(StorageError::damaged("the log", "no readable membership entry"));
    };
    if let Some(external) = machine.external() {
        check_position(&found, membership, external.position())?;
    }
    let received = machine.receiver().and_then(|receiver| receiver.received());
    if let Some(meta) = received.as_ref().filter(|meta| is_needed(meta, &found, machine))
        && let Some(streamed) = machine.streamed()
    {
        found = continue_log(log, group, found, meta, tail_bytes_max)?;
        streamed.install_received(meta.last_included_index)?;
    }
    let mut damaged = snapshots.damaged()?;
    let snapshot = newest_usable(snapshots, &found, machine, &mut damaged)?;
    if let Some(meta) = snapshot.as_ref().filter(|meta| is_needed(meta, &found, machine))
        && (!has_peers(&found, node) || has_room_for(machine, meta))
    {
        found = continue_log(log, group, found, meta, tail_bytes_max)?;
        VerifyingReader::install(snapshots, meta, machine)?;
        check_installed(machine, meta.last_included_index)?;
    }
    let applied = flushed(machine)?;
    if let Some(meta) = received.iter().chain(&snapshot).find(|meta| can_replace_damage(meta, &found, applied.applied))
    {
        log.write(&[LogBatch { base: Some(base_of(meta)), ..LogBatch::append(group, Vec::new()) }])?;
        found = log.recover(group, tail_bytes_max)?;
    }
    if applied.applied > found.last_index {
        let what =
            format!("the log ends at {}, but the state machine has applied {}", found.last_index, applied.applied);
        return Err(StorageError::damaged("the log", what));
    }
    if applied.applied < found.base.index && !has_peers(&found, node) {
        let mut what =
            format!("the log is compacted up to {}, and no intact snapshot reaches that index", found.base.index);
        if !machine.is_durable() {
            what += "; if the state was on disk until now, start with it again, stop all writes, and take a snapshot";
        }
        let none = || StorageError::damaged("the state", what);
        return Err(damaged.into_iter().next().unwrap_or_else(none));
    }
    let is_durable = machine.is_durable();
    let damaged_snapshots = damaged.iter().map(StorageError::to_string).collect();
    let recovered = recovered(found, applied.applied);
    Ok(Some(Start { recovered, applied, snapshot, is_durable, damaged_snapshots }))
}

/// Checks that an application's state machine has adopted the snapshot's index, which a restore raises (C23).
fn check_installed(machine: &mut dyn StateMachine, index: Index) -> Result<(), StorageError> {
    let applied = machine.applied().applied;
    if applied == index || machine.kind() != MachineKind::Custom {
        return Ok(());
    }
    Err(StorageError::Application(format!(
        "the state machine reports index {applied} after installing the snapshot at index {index}; nothing is lost: StateMachine::install must adopt the index that it is given, because a restore or a recovery skips indexes"
    )))
}

/// Returns a log that continues the snapshot.
fn continue_log(
    log: &dyn LogStore,
    group: GroupId,
    found: RecoveredLog,
    meta: &SnapshotMeta,
    tail_bytes_max: usize,
) -> Result<RecoveredLog, StorageError> {
    if contains_entry(&found, meta.last_included_index, meta.last_included_term) {
        return Ok(found);
    }
    restart_log_after(log, group, &found, meta)?;
    log.recover(group, tail_bytes_max)
}

/// Returns the newest snapshot. Verifies it if it is needed, and discards damaged ones.
fn newest_usable(
    snapshots: &dyn SnapshotStore,
    found: &RecoveredLog,
    machine: &dyn StateMachine,
    damaged: &mut Vec<StorageError>,
) -> Result<Option<SnapshotMeta>, StorageError> {
    loop {
        let latest = snapshots.latest()?;
        let Some(meta) = latest.as_ref().filter(|meta| is_needed(meta, found, machine)) else { return Ok(latest) };
        match VerifyingReader::check(snapshots, meta) {
            Ok(()) => return Ok(latest),
            Err(error) if error.is_damage() => damaged.push(error),
            Err(error) => return Err(error),
        }
        snapshots.discard(meta.content)?;
    }
}

/// Checks that an external state belongs to this log. A snapshot could otherwise replace the state of another cluster.
fn check_position(found: &RecoveredLog, latest: &Membership, position: StatePosition) -> Result<(), StorageError> {
    let StatePosition { cluster, term, index } = position;
    let is_in_log = found.base.index <= index && index <= found.last_index;
    let what = if index == Index::ZERO {
        return Ok(());
    } else if cluster != latest.cluster {
        format!("the state belongs to cluster {cluster}, but the log belongs to cluster {}", latest.cluster)
    } else if is_in_log && !contains_entry(found, index, term) {
        format!("its last entry {index} has term {term}, which does not match the log")
    } else {
        return Ok(());
    };
    Err(StorageError::damaged("the external state", what))
}

fn latest_membership(found: &RecoveredLog) -> Option<&Membership> {
    found.memberships.last().map(|(_, membership)| membership).or(found.base.membership.as_ref())
}

/// Returns whether the group has other members, according to this log. The log of a node that was removed, or is
/// still joining, may name a single member that is not this node.
fn has_peers(found: &RecoveredLog, node: Option<NodeId>) -> bool {
    latest_membership(found).is_some_and(|membership| match node {
        Some(node) => membership.nodes.iter().any(|member| member.id != node),
        None => membership.nodes.len() > 1,
    })
}

/// Returns whether the snapshot has to replace the state: the state is older, and it is in memory, behind the log's
/// start, or before damaged entries.
fn is_needed(meta: &SnapshotMeta, found: &RecoveredLog, machine: &dyn StateMachine) -> bool {
    let applied = machine.applied().applied;
    let is_damaged = found.damaged.first().is_some_and(|damaged| *damaged <= meta.last_included_index);
    let is_behind = applied < found.base.index || !machine.is_durable() || is_damaged;
    is_behind && meta.last_included_index > applied && meta.last_included_index >= found.base.index
}

/// Returns whether the snapshot covers damaged entries that the state no longer needs. The log can then begin after the
/// snapshot (C19).
fn can_replace_damage(meta: &SnapshotMeta, found: &RecoveredLog, flushed: Index) -> bool {
    let index = meta.last_included_index;
    let covers_damage = found.damaged.first().is_some_and(|damaged| *damaged <= index);
    covers_damage && index <= flushed && contains_entry(found, index, meta.last_included_term)
}

/// Returns the start of a log that continues the snapshot.
fn base_of(meta: &SnapshotMeta) -> Base {
    Base {
        index: meta.last_included_index,
        term: meta.last_included_term,
        membership_index: meta.membership_index,
        membership: Some(meta.membership.clone()),
    }
}

/// Returns whether the log has the entry at `index` in `term`, or begins right after it.
fn contains_entry(found: &RecoveredLog, index: Index, term: Term) -> bool {
    if index == found.base.index {
        return term == found.base.term;
    }
    let held = found.terms.iter().rev().find(|(first, _)| *first <= index).map(|(_, term)| *term);
    index <= found.last_index && held == Some(term)
}

/// Restarts the log after the snapshot. This finishes an installation that was interrupted after the snapshot was
/// durable and before the log was written (C8).
fn restart_log_after(
    log: &dyn LogStore,
    group: GroupId,
    found: &RecoveredLog,
    meta: &SnapshotMeta,
) -> Result<(), StorageError> {
    let HardState { term, voted_for, .. } = found.hard_state;
    // The term that brought the snapshot may not be durable yet. Adopting it without a vote is always safe.
    let raised = term.max(meta.last_included_term);
    let voted_for = if raised == term || found.hard_state.is_rejoining() { voted_for } else { None };
    // The log's own commit index is lower, because the log does not have the entry at the snapshot's index.
    let commit_index = meta.last_included_index;
    log.write(&[LogBatch {
        truncate_from: Some(found.base.index.next()),
        hard_state: Some(HardState { term: raised, voted_for, commit_index, is_repairing: false }),
        base: Some(base_of(meta)),
        ..LogBatch::append(group, Vec::new())
    }])
}

/// Flushes a durable state and returns its progress. After a crash of the process only, the state may be in the page
/// cache and not on disk.
fn flushed(machine: &mut dyn StateMachine) -> Result<Applied, StorageError> {
    if machine.is_durable() {
        machine.flush()?;
    }
    Ok(machine.applied())
}

fn recovered(found: RecoveredLog, applied: Index) -> Recovered {
    let RecoveredLog { hard_state, base, terms, memberships, last_index, tail, damaged, is_membership_damaged } = found;
    Recovered { hard_state, base, terms, memberships, last_index, tail, damaged, is_membership_damaged, applied }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::{Entry, EntryBatch};

    use super::*;
    use crate::testing::{Disk, List, MemoryLog, MemorySnapshots, list_of};

    const GROUP: GroupId = GroupId(1);

    fn membership() -> Membership {
        Membership::of_voters([NodeId(1), NodeId(2)])
    }

    /// Returns a log with the bootstrap entry and the commands 2 to `last`, all in term 1.
    fn log(last: u64) -> MemoryLog {
        let log = MemoryLog::founded(&membership());
        let entries: Vec<Entry> =
            (2..=last).map(|i| Entry::command(Bytes::copy_from_slice(&i.to_be_bytes()))).collect();
        let entries = if entries.is_empty() { Vec::new() } else { vec![EntryBatch::new(Index(2), Term(1), entries)] };
        let hard_state =
            Some(HardState { term: Term(1), voted_for: Some(NodeId(1)), commit_index: Index(2), is_repairing: false });
        write(&log, LogBatch { hard_state, ..LogBatch::append(GROUP, entries) });
        log
    }

    fn write(log: &MemoryLog, batch: LogBatch) {
        log.write(&[batch]).unwrap();
    }

    fn compact(log: &MemoryLog, index: u64) {
        let base =
            Base { index: Index(index), term: Term(1), membership_index: Index(1), membership: Some(membership()) };
        write(log, LogBatch { base: Some(base), ..LogBatch::append(GROUP, vec![]) });
    }

    /// Returns a store with a snapshot of three commands.
    fn snapshot(index: u64, term: u64) -> MemorySnapshots {
        let store = MemorySnapshots::default();
        take(&store, 5, index, term);
        store
    }

    fn take(store: &MemorySnapshots, content: u64, index: u64, term: u64) {
        let data: Vec<u8> = [7u64, 8, 9].iter().flat_map(|command| command.to_be_bytes()).collect();
        let mut writer = store.begin().unwrap();
        writer.write(&data).unwrap();
        let meta = SnapshotMeta {
            content,
            last_included_index: Index(index),
            last_included_term: Term(term),
            membership_index: Index(1),
            membership: membership(),
            size: data.len() as u64,
            checksum: crc32fast::hash(&data),
        };
        writer.commit(&meta).unwrap();
    }

    fn recovered(log: &MemoryLog, snapshots: &MemorySnapshots, machine: &mut List) -> Start {
        recover(log, snapshots, machine, GROUP, 1 << 20).unwrap().unwrap()
    }

    fn refused(log: &MemoryLog, snapshots: &MemorySnapshots) -> StorageError {
        recover(log, snapshots, &mut List::new(None), GROUP, 1 << 20).unwrap_err()
    }

    /// The state machine accepts any bytes, so the damage has to be found before it gets them.
    #[test]
    fn p07_damaged_snapshot_is_detected_before_the_state_machine_gets_it() {
        for at in [0, 12, 23] {
            let log = log(5);
            compact(&log, 3);
            let store = snapshot(3, 1);
            store.damage(at);
            let mut machine = List::new(None);
            let start = recovered(&log, &store, &mut machine);
            // The state stays empty and behind the log's start (C7).
            assert_eq!((start.recovered.applied, start.recovered.base.index), (Index(0), Index(3)), "byte {at}");
            assert!(list_of(&machine.query(&[]).unwrap()).is_empty() && start.snapshot.is_none());
            let what = "checksum mismatch in the snapshot at index 3";
            assert_eq!(start.damaged_snapshots, [format!("damaged data in snapshot 0000000000000005: {what}")]);
            assert_eq!(store.latest().unwrap(), None, "the damaged snapshot was not discarded");
        }
    }

    #[test]
    fn c07_damaged_snapshot_is_replaced_by_an_older_one_that_the_log_continues() {
        let log = log(10);
        compact(&log, 3);
        let store = snapshot(3, 1);
        take(&store, 6, 8, 1);
        store.damage_one(6, 0);
        let start = recovered(&log, &store, &mut List::new(None));
        assert_eq!((start.recovered.applied, start.damaged_snapshots.len()), (Index(3), 1));
        assert_eq!(start.snapshot.map(|meta| meta.content), Some(5));
    }

    /// A snapshot that is not needed is not read. Its damage is found when it is sent.
    #[test]
    fn durable_state_is_kept_when_the_snapshot_is_damaged() {
        let disk = Disk::default();
        disk.lock().1 = Index(4);
        let log = log(10);
        let store = snapshot(6, 1);
        store.damage(0);
        let start = recovered(&log, &store, &mut List::new(Some(disk.clone())));
        assert_eq!((start.recovered.applied, start.snapshot.is_some()), (Index(4), true));
        // Damage in the log makes the snapshot necessary, but a damaged snapshot does not replace the state.
        log.damage(Index(6));
        let start = recovered(&log, &store, &mut List::new(Some(disk)));
        assert_eq!((start.recovered.applied, start.recovered.damaged), (Index(4), vec![Index(6)]));
    }

    #[test]
    fn p07_single_node_with_a_damaged_snapshot_is_refused_at_each_start() {
        let log = log(5);
        let alone = Membership::of_voters([NodeId(1)]);
        let base = Base { index: Index(3), term: Term(1), membership_index: Index(1), membership: Some(alone) };
        write(&log, LogBatch { base: Some(base), ..LogBatch::append(GROUP, vec![]) });
        let store = snapshot(3, 1);
        store.damage(0);
        for place in ["snapshot 0000000000000005", "the state"] {
            let StorageError::Damaged { place: found, .. } = refused(&log, &store) else { panic!("not damaged") };
            assert_eq!(found, place);
        }
    }

    /// A repair has moved the log's start past the snapshot, and the group has shrunk to node 2.
    #[test]
    fn c07_removed_node_whose_state_is_behind_the_log_starts() {
        let log = log(100);
        let membership = Some(Membership::of_voters([NodeId(2)]));
        let base = Base { index: Index(97), term: Term(1), membership_index: Index(92), membership };
        write(&log, LogBatch { base: Some(base), ..LogBatch::append(GROUP, vec![]) });
        let start = |node| recover_node(NodeId(node), &log, &snapshot(96, 1), &mut List::new(None), GROUP, 1 << 20);
        assert_eq!(start(1).unwrap().unwrap().recovered.applied, Index::ZERO);
        assert!(start(2).unwrap_err().is_damage(), "the only member has nobody to wait for");
    }

    #[test]
    fn empty_log_is_not_bootstrapped() {
        let mut machine = List::new(None);
        let none = recover(&MemoryLog::default(), &MemorySnapshots::default(), &mut machine, GROUP, 1).unwrap();
        assert!(none.is_none());
    }

    #[test]
    fn state_in_memory_begins_with_the_snapshot() {
        let mut machine = List::new(None);
        let log = log(10);
        let start = recovered(&log, &snapshot(6, 1), &mut machine);
        assert_eq!(start.applied, Applied { applied: Index(6), flushed: Index(6) });
        assert_eq!((start.recovered.applied, start.recovered.last_index), (Index(6), Index(10)));
        assert_eq!(list_of(&machine.query(&[]).unwrap()), [7, 8, 9]);
        assert!(!start.is_durable);
    }

    #[test]
    fn durable_state_that_the_log_continues_is_kept() {
        let disk = Disk::default();
        disk.lock().1 = Index(4);
        let mut machine = List::new(Some(disk));
        let log = log(10);
        compact(&log, 4);
        let start = recovered(&log, &snapshot(6, 1), &mut machine);
        assert_eq!(start.recovered.applied, Index(4));
    }

    #[test]
    fn c08_durable_state_behind_the_log_is_replaced_by_the_snapshot() {
        let mut machine = List::new(Some(Disk::default()));
        let log = log(10);
        compact(&log, 5);
        let start = recovered(&log, &snapshot(6, 1), &mut machine);
        assert_eq!(start.recovered.applied, Index(6));
        assert_eq!(start.recovered.base.index, Index(5));
    }

    #[test]
    fn c08_interrupted_snapshot_installation_is_finished_after_a_restart() {
        for (last, snapshot) in [(4, snapshot(20, 3)), (30, snapshot(20, 3))] {
            let mut machine = List::new(None);
            let log = log(last);
            compact(&log, 3);
            let start = recovered(&log, &snapshot, &mut machine);
            let recovered = start.recovered;
            assert_eq!(
                (recovered.base.index, recovered.base.term, recovered.last_index),
                (Index(20), Term(3), Index(20))
            );
            assert_eq!((recovered.hard_state.term, recovered.hard_state.voted_for), (Term(3), None));
            assert_eq!(recovered.hard_state.commit_index, Index(20));
            assert_eq!((recovered.applied, recovered.tail.len()), (Index(20), 0));
        }
    }

    #[test]
    fn c07_state_behind_the_log_without_a_snapshot_stays_behind() {
        let mut machine = List::new(None);
        let log = log(10);
        compact(&log, 5);
        let start = recovered(&log, &MemorySnapshots::default(), &mut machine);
        assert_eq!((start.recovered.applied, start.recovered.base.index), (Index(0), Index(5)));
        // A snapshot that is older than the log's start does not help.
        assert_eq!(recovered(&log, &snapshot(4, 1), &mut machine).recovered.applied, Index(0));
    }

    #[test]
    fn c19_snapshot_replaces_damaged_entries_that_it_covers() {
        for (durable, damaged, base) in [(Some(6), 4, 6), (Some(2), 4, 6), (None, 4, 6), (Some(6), 8, 0)] {
            let disk = durable.map(|applied| {
                let disk = Disk::default();
                disk.lock().1 = Index(applied);
                disk
            });
            let mut machine = List::new(disk);
            let log = log(10);
            log.damage(Index(damaged));
            let start = recovered(&log, &snapshot(6, 1), &mut machine);
            assert_eq!((start.recovered.base.index, start.recovered.applied), (Index(base), Index(6)));
            let left: &[Index] = if base == 6 { &[] } else { &[Index(damaged)] };
            assert_eq!(start.recovered.damaged, left);
        }
    }

    #[test]
    fn c18_log_that_lost_applied_entries_is_damaged() {
        let disk = Disk::default();
        disk.lock().1 = Index(11);
        let found = recover(&log(10), &MemorySnapshots::default(), &mut List::new(Some(disk)), GROUP, 1);
        assert!(matches!(found, Err(StorageError::Damaged { .. })), "{found:?}");
    }
}
