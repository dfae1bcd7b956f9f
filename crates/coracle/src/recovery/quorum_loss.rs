//! Recovery from quorum loss: turns one replica into a new single-node cluster, in place.
//!
//! 1. The identity gets the new cluster ID, which keeps the group from starting.
//! 2. A membership entry for the new cluster is appended, and the state machine applies the whole log.
//! 3. A snapshot of the result replaces the older snapshots, at an index and term that the old cluster never reached.
//! 4. The log restarts after the snapshot, with no trace of the old cluster. The next start installs that snapshot.
//!
//! The log keeps all its entries until the last step, so an interrupted recovery can simply run again.

use std::time::SystemTime;

use coracle_core::{Entry, EntryBatch, GroupId, HardState, Index, Membership, Term};
use coracle_level::machine::BackupCopy;
use coracle_node::{Configuration, internal::lost_writes, machine_record, record_recovery};
use coracle_storage::{LogBatch, MachineId, MachineKind, RecoveredLog, StateMachine};
use coracle_typed::{
    internal::{CHECKED_FORMAT, Link},
    wire::Command,
};

use super::{
    Position, RecoveryError, RestoredGroup,
    new_cluster::{FirstSnapshot, Target, group_id, membership_entry, reserve},
    replay::{self, apply_log, before_fillers, has_command, open_key_values, open_tables, readable_end},
    restore::create_empty_store,
    start_position,
    stopped_node::BackupReader,
};
use crate::{
    BuildError,
    archive::ArchiveRecord,
    combined::{self, is_created, is_creation, store_group},
    stored_machine,
};

/// A group that can be recovered, and has not been changed yet.
pub(super) struct Survivor {
    group: GroupId,
    owner: MachineId,
    machine: Box<dyn StateMachine>,
    is_custom: bool,
    /// The last membership of the cluster that has lost its quorum.
    former: Option<Membership>,
    found: RecoveredLog,
    /// The last entry to keep.
    end: Index,
}

/// Loads a group with its custom state machine, or with the key-value store.
pub(super) fn load_survivor(
    target: &Target,
    group: GroupId,
    mut custom: Option<Box<dyn StateMachine>>,
    accepts_data_loss: bool,
) -> Result<Survivor, RecoveryError> {
    let store = target.store.clone();
    let log = target.store.log();
    // Loading the state completes an interrupted recovery, whose log then no longer names the former cluster.
    let before = log.recover(group, 0)?;
    if before.last_index == Index::ZERO {
        return Err(RecoveryError::NoCluster { place: target.place_of(group) });
    }
    if let Some(mark) = lost_writes::find(&*store)?.filter(|_| !accepts_data_loss) {
        return Err(RecoveryError::LostWrites { place: mark.place });
    }
    let cluster = memberships(&before).next().map(|first| first.cluster);
    let former = memberships(&before).filter(|membership| Some(membership.cluster) == cluster).last().cloned();
    let owner = check_owner(target, group, custom.as_deref_mut())?;
    let is_custom = custom.is_some();
    let mut machine = match custom {
        Some(mut custom) => open_tables(&*store, group, &mut *custom).map(|_| custom)?,
        None => Box::new(open_key_values(&*store, group)?.0),
    };
    let link = Link::of(&mut *machine).inspect(|link| link.set_recovering());
    if let Some(link) = link.as_ref().filter(|_| !accepts_data_loss) {
        // A replica that the majority has contradicted must not become the new cluster (C29).
        link.comparisons().attach(target.identity.node, 0);
    }
    let found = load_state(target, group, &mut *machine)?;
    let end = readable_end(&found.damaged, machine.applied().applied, found.last_index);
    if end < found.last_index && !accepts_data_loss {
        let place = target.place_of(group);
        return Err(RecoveryError::DamagedLog { place, first: end.next(), last: found.last_index });
    }
    if link.is_some() {
        // A release that cannot apply the committed entries fails before anything has changed.
        apply_log(&*log, group, &mut *machine, found.hard_state.commit_index.min(end))?;
    }
    Ok(Survivor { group, owner, machine, is_custom, former, found, end })
}

/// Recovers the key-value store beside a typed state machine, if its cluster has one (C38).
pub(super) fn recover_store(
    target: &mut Target,
    main: &mut Survivor,
    accepts_data_loss: bool,
) -> Result<(), RecoveryError> {
    let Some(link) = Link::of(&mut *main.machine) else { return Ok(()) };
    let unapplied = main.machine.applied().applied.next()..=main.end;
    if !is_created(&link) && !has_command(&*target.store.log(), main.group, unapplied, is_creation)? {
        return Ok(());
    }
    let group = store_group(main.group);
    let _stopped = reserve(target, group_id(group.0)?)?;
    let store = match load_survivor(target, group, None, accepts_data_loss) {
        Ok(store) => Some(store),
        Err(RecoveryError::NoCluster { .. }) if accepts_data_loss => None,
        Err(RecoveryError::NoCluster { .. }) => {
            return Err(RecoveryError::StoreMissing { place: target.place.clone() });
        }
        Err(error) => return Err(error),
    };
    // After an interruption, the node must not rejoin its old cluster with a store of its own.
    target.record_cluster(main.group, &target.new_membership(1)?)?;
    let Some(store) = store else {
        tracing::warn!(%group, "replacing the lost key-value store with an empty one, which has no users");
        return create_empty_store(target, group, combined::FORMAT);
    };
    recover_group(target, store).map(drop)
}

/// Turns a replica into a new cluster.
pub(super) fn recover_group(target: &mut Target, survivor: Survivor) -> Result<RestoredGroup, RecoveryError> {
    let Survivor { group, owner, mut machine, is_custom, former, found, end } = survivor;
    let store = target.store.clone();
    let log = target.store.log();
    let entries_lost = found.last_index.0 - end.0;
    if entries_lost > 0 {
        tracing::warn!(%group, index = %end.next(), entries_lost, "discarding the log from its first damaged entry");
    }

    let data_index = before_fillers(&*log, group, machine.applied().applied, end)?;
    let link = Link::of(&mut *machine);
    let may_skip = link.as_ref().is_some_and(|link| !link.options().skips.is_empty());
    let format =
        memberships(&found).map(|membership| membership.format).chain(may_skip.then_some(CHECKED_FORMAT)).max();
    // Without its parent, every later restore would have to ask which of the two clusters is meant.
    let record = former.as_ref().and_then(|former| ArchiveRecord::read(&former.archive_record).successor(data_index));
    let record = record.map(|record| record.to_bytes()).unwrap_or_default();
    let membership = target.new_membership(format.unwrap_or(1))?.with_archive_record(&record);
    let last_term = found.terms.last().map_or(found.base.term, |(_, term)| *term);
    let mut index = end.next();
    let term = Term(found.hard_state.term.max(last_term).0 + 1);
    let start = start_position(Position { index: found.last_index.max(target.issued), term }, None, SystemTime::now())?;
    target.record_cluster(group, &membership)?;
    let marked = LogBatch {
        truncate_from: Some(index),
        hard_state: Some(HardState { term, commit_index: index, ..HardState::default() }),
        ..LogBatch::append(group, vec![membership_entry(index, term, &membership)])
    };
    log.write(&[machine_record(group, owner.clone()), marked])?;
    if let Some(former) = former {
        record_recovery(&*log, group, &former)?;
    }
    apply_log(&*log, group, &mut *machine, index)?;
    // This replica is the whole new cluster, so it can confirm its own skips (C20).
    for skipped in link.map(|link| link.status().borrow().unconfirmed.clone()).unwrap_or_default() {
        index = index.next();
        let confirmation = EntryBatch::new(index, term, [Entry::command(Command::Skip(skipped).encode())]);
        log.write(&[LogBatch::append(group, vec![confirmation])])?;
        apply_log(&*log, group, &mut *machine, index)?;
    }

    let mut snapshot = FirstSnapshot::begin(&*store, group)?;
    let cluster = membership.cluster;
    let mut state = BackupReader::new(machine.snapshot()?);
    if is_custom {
        snapshot.copy_state(&mut state, [cluster; 2], start)?;
    } else {
        snapshot.write_key_values(BackupCopy::open(&mut state)?, start)?;
    }
    drop(state);
    if machine.external().is_some() {
        // An external state must name the new cluster before the log does.
        machine.flush()?;
    }
    let node = target.identity.node;
    let restart = snapshot.commit(group, start, membership)?;
    log.write(&[LogBatch { truncate_from: Some(found.base.index.next()), ..restart }])?;
    let index = start.index;
    Ok(RestoredGroup { group: group.0, cluster, node, machine: owner, data_index, index, entries_lost })
}

/// Lets a store that has lost acknowledged writes start again, once it has no vote in any cluster with other members.
pub(super) fn clear_lost_writes(target: &Target) -> Result<(), RecoveryError> {
    let store = &*target.store;
    if lost_writes::find(store)?.is_none() {
        return Ok(());
    }
    for group in store.identity()?.into_iter().flat_map(|identity| identity.clusters.into_keys()) {
        let found = store.log().recover(group, 0)?;
        if memberships(&found).any(|it| !matches!(&it.nodes[..], [only] if only.id == target.identity.node)) {
            return Ok(());
        }
    }
    Ok(lost_writes::clear(store)?)
}

/// Returns the owner of the group's data, if that is the given state machine (C28).
fn check_owner(
    target: &Target,
    group: GroupId,
    mut custom: Option<&mut (dyn StateMachine + 'static)>,
) -> Result<MachineId, RecoveryError> {
    let is_built_in = custom.is_none();
    let kind = custom.as_mut().map_or(MachineKind::KeyValue, |it| it.kind());
    let expected = MachineId::new(kind, None);
    match stored_machine::find(&*target.store, group, custom.filter(|_| kind == MachineKind::Custom))? {
        None => Ok(expected),
        Some(found) if found.kind == kind => Ok(found),
        Some(machine) if is_built_in => Err(RecoveryError::CustomMachine { place: target.place_of(group), machine }),
        Some(found) => Err(BuildError::from(Configuration::StateMachine { group, found, expected }).into()),
    }
}

/// Loads the state machine, unless an interrupted recovery has already done so, and returns the log.
fn load_state(target: &Target, group: GroupId, machine: &mut dyn StateMachine) -> Result<RecoveredLog, RecoveryError> {
    let log = target.store.log();
    let found = log.recover(group, 0)?;
    let [first, last] = [memberships(&found).next(), memberships(&found).last()].map(|it| it.map(|it| it.cluster));
    // After an interruption, an external state may name any cluster in the log, while a start accepts only the last.
    let is_loaded = machine.is_durable() && (found.base.index..=found.last_index).contains(&machine.applied().applied);
    if first != last && is_loaded {
        return Ok(found);
    }
    replay::load(&*target.store, group, machine, target.place_of(group))?;
    Ok(log.recover(group, 0)?)
}

pub(super) fn memberships(log: &RecoveredLog) -> impl Iterator<Item = &Membership> {
    log.base.membership.iter().chain(log.memberships.iter().map(|(_, membership)| membership))
}
