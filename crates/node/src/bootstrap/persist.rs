//! Persists which cluster a group belongs to, and restores that on the next start.
//!
//! Both the group's log and the store's identity record it. The log is written first, so a crash between the two writes
//! is repaired from the log. The side log is written together with the group's log.

use bytes::Bytes;
use coracle_core::{
    Base, ClusterId, Entry, EntryBatch, EntryKind, GroupId, Incarnation, Index, Membership, NodeId, Recovered, Term,
};
use coracle_replica::Founder;
use coracle_storage::{LogBatch, LogStore, MachineId, RecoveredLog, StorageError};

use crate::{
    bootstrap::{
        side_log::{SideLog, read_entry, replacing_batch},
        tombstone::Deletion,
    },
    cluster::{addresses::AddressHistory, lone::Origin, shared_state::MembershipState},
    error::{Configuration, StartError},
    io::{identity::format_log, resources::Resources},
};

/// Group state persisted by an earlier run.
pub(super) struct Restored {
    pub(super) cluster: ClusterId,
    /// The cluster's first entry, unless this node joined after it was compacted.
    pub(super) first: Option<Bytes>,
    /// Latest membership in the log.
    pub(super) latest: Membership,
    pub(super) membership: MembershipState,
    /// The leader that has contradicted this replica (C36).
    pub(super) contradicted_by: Option<NodeId>,
    pub(super) addresses: AddressHistory,
    pub(super) is_successor: bool,
    pub(super) origin: Origin,
}

impl Restored {
    /// Returns the cluster's initial membership, if known.
    pub(super) fn first_membership(&self) -> Option<Membership> {
        Membership::decode(self.first.clone()?).ok()
    }
}

/// Reads the group's cluster from its log, and completes any writes interrupted by a crash. Returns `None` if the log
/// is empty.
///
/// Refuses data that does not belong to `machine` (C28). `inferred` is the owner of data without a record, if known.
pub(super) fn restore(
    resources: &Resources,
    own: &Founder,
    machine: &MachineId,
    inferred: Option<MachineId>,
) -> Result<Option<Restored>, StartError> {
    let log = resources.store.log();
    let mut recovered = log.recover(own.group, 0)?;
    if recovered.is_empty() {
        return Ok(None);
    }
    let side = SideLog::read(&*log, own.group)?;
    if side.deletion.is_some_and(|deletion| !deletion.is_finished) {
        return Err(Configuration::DeletionUnfinished { group: own.group }.into());
    }
    let owner = side.machine.clone().or(inferred);
    if let Some(found) = owner.clone().filter(|owner| !machine.may_open(owner)) {
        return Err(Configuration::StateMachine { group: own.group, found, expected: machine.clone() }.into());
    }
    if repair_first_entry(&*log, own.group, &recovered, &side)? {
        recovered = log.recover(own.group, 0)?;
    }
    let cluster = restore_cluster(resources, own, &recovered)?;
    let origin = side.origin.clone().filter(|origin| *origin != Origin::Restoring);
    let origin = origin.unwrap_or_else(|| infer_origin(own.id, &side, &recovered));
    // Record nothing if the owner is unknown: a wrong record would lock out the right state machine.
    let SideLog { first, addresses, .. } =
        complete_side_log(&*log, own, &recovered, &side, owner.map(|_| machine.clone()), origin.clone())?;
    let membership = membership_state(own.id, own.incarnation, &recovered);
    let latest = recovered.memberships.pop().map(|(_, membership)| membership).or(recovered.base.membership);
    let contradicted_by = side.contradicted_by(cluster);
    let latest = latest.ok_or_else(no_membership)?;
    Ok(Some(Restored {
        cluster,
        first,
        latest,
        membership,
        contradicted_by,
        addresses,
        is_successor: side.is_successor,
        origin,
    }))
}

/// Returns the origin of data that was restored, or written by a version that did not record it.
fn infer_origin(own: NodeId, side: &SideLog, recovered: &RecoveredLog) -> Origin {
    let first = side.first.clone().and_then(|first| Membership::decode(first).ok());
    let later = recovered.memberships.iter().map(|(_, membership)| membership);
    let mut memberships = first.iter().chain(&recovered.base.membership).chain(later);
    let was_alone = memberships.all(|membership| matches!(&membership.nodes[..], [only] if only.id == own));
    if was_alone && side.has_room_for_origin() { Origin::Requested } else { Origin::Settled }
}

/// Returns the side log of a node that is new to its cluster.
fn new_side_log(own: &Founder, machine: MachineId) -> SideLog {
    let addresses = AddressHistory::default().with(own);
    SideLog { machine: Some(machine), origin: Some(Origin::Settled), addresses, ..SideLog::default() }
}

/// Persists a new cluster's first entry, overwriting any entry in the side log. A crash between the two log writes can
/// leave an entry there that no peer has received.
pub(super) fn persist_first_entry(
    resources: &Resources,
    own: &Founder,
    first: &Bytes,
    cluster: ClusterId,
    machine: MachineId,
    origin: Origin,
) -> Result<(), StorageError> {
    let log = format_log(&resources.store, &resources.identity);
    let group = own.group;
    let side = SideLog { first: Some(first.clone()), origin: Some(origin), ..new_side_log(own, machine) };
    let entry = Entry { kind: EntryKind::Membership, data: first.clone() };
    log.write(&[side.batch(group), replacing_batch(group, vec![entry])])?;
    persist_cluster(resources, group, cluster)
}

/// Persists the ID of the joined cluster in the base of an otherwise empty log.
pub(super) fn persist_join(
    resources: &Resources,
    own: &Founder,
    cluster: ClusterId,
    machine: MachineId,
    is_successor: bool,
) -> Result<(), StorageError> {
    let group = own.group;
    let Recovered { base, hard_state, .. } = Recovered::joining(cluster);
    let batch = LogBatch { hard_state: Some(hard_state), base: Some(base), ..LogBatch::append(group, Vec::new()) };
    resources.store.log().write(&[SideLog { is_successor, ..new_side_log(own, machine) }.batch(group), batch])?;
    persist_cluster(resources, group, cluster)
}

/// Persists the cluster that a deleted replica joins, with a hard state that sets it apart from its former self (C32).
pub(super) fn persist_rejoin(
    resources: &Resources,
    own: &Founder,
    cluster: ClusterId,
    machine: MachineId,
    deletion: Deletion,
) -> Result<(), StorageError> {
    let group = own.group;
    // The replica counts as deleted until its log is written, so write the log last.
    persist_cluster(resources, group, cluster)?;
    let log = resources.store.log();
    log.write(&[SideLog { deletion: Some(deletion), ..new_side_log(own, machine) }.batch(group)])?;
    let Recovered { base, hard_state, .. } = deletion.tombstone.rejoin(cluster);
    log.write(&[LogBatch { hard_state: Some(hard_state), base: Some(base), ..LogBatch::append(group, Vec::new()) }])
}

/// Writes the cluster ID to the store's identity, which all groups in the process share.
fn persist_cluster(resources: &Resources, group: GroupId, cluster: ClusterId) -> Result<(), StorageError> {
    resources.identity.set_cluster(&*resources.store, group, cluster)
}

/// Returns the cluster ID from the log, and adds it to the identity if a crash interrupted that write.
fn restore_cluster(resources: &Resources, own: &Founder, recovered: &RecoveredLog) -> Result<ClusterId, StartError> {
    let base = recovered.base.membership.as_ref();
    let first = recovered.memberships.first().map(|(_, membership)| membership).or(base).ok_or_else(no_membership)?;
    match resources.identity.cluster(own.group) {
        Some(cluster) if cluster == first.cluster => {}
        Some(cluster) => {
            let identity = cluster.to_string();
            let log = first.cluster.to_string();
            return Err(Configuration::ClusterId { identity, log }.into());
        }
        None => {
            let is_joining = base.is_some_and(|membership| membership.nodes.is_empty());
            if !is_listed(own.id, own.incarnation, first) && !is_joining {
                return Err(Configuration::NotInLog { node: own.id.to_string() }.into());
            }
            persist_cluster(resources, own.group, first.cluster)?;
        }
    }
    Ok(first.cluster)
}

/// Adds `machine`, `origin` and the node's addresses to the side log, and the cluster's first entry if the group's log
/// still holds it.
fn complete_side_log(
    log: &dyn LogStore,
    own: &Founder,
    recovered: &RecoveredLog,
    stored: &SideLog,
    machine: Option<MachineId>,
    origin: Origin,
) -> Result<SideLog, StorageError> {
    let group = own.group;
    let origin = stored.has_room_for_origin().then_some(origin);
    let mut side =
        SideLog { first: stored.first.clone(), machine, origin, addresses: stored.addresses.with(own), ..*stored };
    if side.first.is_none() && recovered.base.index == Index::ZERO && recovered.last_index > Index::ZERO {
        let first = read_entry(log, group, Index(1))?;
        side.first = first.filter(|entry| entry.kind == EntryKind::Membership).map(|entry| entry.data);
    }
    if side != *stored {
        match log.write(&[side.batch(group)]) {
            // A node with a full disk still serves reads.
            Err(error @ StorageError::Full { .. }) => {
                tracing::warn!(%error, "cannot record the state machine, the addresses and the first log entry; will retry at the next start");
            }
            written => written?,
        }
    }
    Ok(side)
}

/// Repairs the first log entry from the side log if only that copy is intact (C19). Returns whether it was repaired.
fn repair_first_entry(
    log: &dyn LogStore,
    group: GroupId,
    recovered: &RecoveredLog,
    side: &SideLog,
) -> Result<bool, StorageError> {
    let Some(data) = side.first.clone().filter(|_| recovered.damaged.first() == Some(&Index(1))) else {
        return Ok(false);
    };
    let entry = Entry { kind: EntryKind::Membership, data };
    let repaired = EntryBatch::new(Index(1), Term(1), [entry]).into();
    log.write(&[LogBatch { repaired, ..LogBatch::append(group, Vec::new()) }])?;
    tracing::warn!("repaired the damaged first log entry from its copy");
    Ok(true)
}

/// Derives the node's membership state from its log. If the log never mentions the node, it has most likely been
/// removed; a node that is only catching up soon receives the later entries.
pub(crate) fn membership_state(node: NodeId, incarnation: Incarnation, recovered: &RecoveredLog) -> MembershipState {
    let Base { membership: first, index: base, .. } = &recovered.base;
    let commit_index = recovered.hard_state.commit_index.max(*base);
    let committed = recovered.memberships.iter().filter(|(index, _)| *index <= commit_index);
    let committed = first.iter().chain(committed.map(|(_, membership)| membership));
    let listed: Vec<bool> = committed.map(|membership| is_listed(node, incarnation, membership)).collect();
    match listed.last() {
        // These memberships may describe a replica that was deleted (C32).
        _ if recovered.hard_state.is_rejoining() => MembershipState::Joining,
        Some(true) => MembershipState::Member,
        Some(false) if *base > Index::ZERO || listed.contains(&true) => MembershipState::Removed,
        _ => MembershipState::Joining,
    }
}

fn is_listed(node: NodeId, incarnation: Incarnation, membership: &Membership) -> bool {
    membership.node(node).is_some_and(|record| record.incarnation == incarnation)
}

fn no_membership() -> StorageError {
    StorageError::damaged("the log", "it contains no membership")
}
