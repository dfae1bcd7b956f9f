//! The steps that restores and recoveries share: both start a new single-node cluster from a snapshot.

use std::{io::Read, mem, sync::Arc, time::SystemTime};

use bytes::Bytes;
use coracle_core::{
    Base, ClusterId, Entry, EntryBatch, EntryKind, GroupId, HardState, Index, MemberRole, Membership, NodeRecord,
    SnapshotMeta, Term,
};
use coracle_level::{
    Revision,
    machine::{BackupCopy, BackupSummary, LevelMachine, LevelOptions},
};
use coracle_node::{Configuration, Reservation};
use coracle_storage::{
    Identity, IncomingData, KvStore, LogBatch, MachineRoles, SnapshotStore, SnapshotWriter, StorageError, Store,
    Streamed,
};

use super::{PIECE_BYTES, Position, RecoveryError, format::snapshot_error, new_id, start_position};
use crate::BuildError;

/// First bytes of an external state's snapshot. The cluster ID and the term follow, as little-endian `u64`s.
const EXTERNAL_MARK: &[u8] = b"external";
const EXTERNAL_HEAD_BYTES: usize = EXTERNAL_MARK.len() + 16;

/// A store in which groups are restored or recovered.
pub(super) struct Target {
    pub(super) store: Arc<dyn Store>,
    /// The store's identity, or the one that it will get if `is_new`.
    pub(super) identity: Identity,
    pub(super) is_new: bool,
    /// Whether the node is known to keep its key-value data in this store. A restore then needs no snapshot file.
    pub(super) holds_state: bool,
    /// The running process that owns the store, if any.
    pub(super) process: Option<coracle_node::Groups>,
    /// An index that the old cluster is known to have reached, even if the surviving data has not.
    pub(super) issued: Index,
    /// The store's name, for errors.
    pub(super) place: String,
}

impl Target {
    /// Names a group's data, for errors.
    pub(super) fn place_of(&self, group: GroupId) -> String {
        format!("group {group} of {}", self.place)
    }

    /// Returns the membership for a new cluster whose only member is this node. The node adds its addresses once it is
    /// the leader.
    pub(super) fn new_membership(&self, format: u32) -> Result<Membership, StorageError> {
        let record = NodeRecord {
            id: self.identity.node,
            incarnation: self.identity.incarnation,
            addresses: Vec::new(),
            client_address: String::new(),
            role: MemberRole::Voter,
            metadata: Bytes::new(),
        };
        Ok(Membership::new(ClusterId(new_id()?), vec![record]).with_format(format))
    }

    /// Durably assigns the group to a new cluster. The group then refuses to start until its log begins in that cluster
    /// too, so an interruption leaves neither an empty cluster nor a half-converted one running.
    pub(super) fn record_cluster(&mut self, group: GroupId, membership: &Membership) -> Result<(), RecoveryError> {
        let cluster = membership.cluster;
        let format = membership.format;
        if let Some(process) = &self.process {
            process.record_cluster(group, cluster, format).map_err(BuildError::from)?;
        } else if self.is_new || format > self.identity.format {
            let mut identity = self.store.identity()?.unwrap_or_else(|| self.identity.clone());
            identity.raise_format(format);
            identity.clusters.insert(group, cluster);
            self.store.set_identity(&identity)?;
            (self.identity, self.is_new) = (identity, false);
        } else {
            self.store.set_cluster(group, cluster)?;
        }
        Ok(())
    }
}

/// A new cluster's first snapshot, while it is being written. Dropping it deletes the data.
pub(super) struct FirstSnapshot {
    snapshots: Arc<dyn SnapshotStore>,
    writer: Box<dyn SnapshotWriter>,
    checksum: crc32fast::Hasher,
    receiving: Option<Receiving>,
}

/// A state that receives the snapshot instead of a file.
struct Receiving {
    machine: LevelMachine,
    kv: Arc<dyn KvStore>,
    /// The empty snapshot file, which marks an interrupted restore.
    _marker: Box<dyn SnapshotWriter>,
}

impl Drop for Receiving {
    fn drop(&mut self) {
        // After the switch there is nothing to discard, and before it the caller has a better error.
        let _ = self.kv.roles().incoming.map(IncomingData::abort);
    }
}

impl FirstSnapshot {
    pub(super) fn begin(store: &dyn Store, group: GroupId) -> Result<FirstSnapshot, StorageError> {
        let snapshots = store.snapshots(group)?;
        Ok(FirstSnapshot { writer: snapshots.begin()?, snapshots, checksum: crc32fast::Hasher::new(), receiving: None })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.checksum.update(bytes);
        bytes.chunks(PIECE_BYTES).try_for_each(|piece| self.writer.write(piece))
    }

    /// Copies a key-value snapshot, and moves it past the revisions that the old cluster may have issued. Returns the
    /// original's summary and the new position. With `state`, the rows go straight there, which halves the disk space.
    pub(super) fn copy_key_values(
        &mut self,
        from: &mut dyn Read,
        requested: Option<Revision>,
        issued: Index,
        state: Option<Arc<dyn KvStore>>,
    ) -> Result<(BackupSummary, Position), RecoveryError> {
        let copy = BackupCopy::open(from).map_err(snapshot_error)?;
        let last = Position { index: Index(copy.revision().0).max(issued), term: Term(0) };
        let start = start_position(last, requested, SystemTime::now())?;
        if let Some(kv) = state {
            self.redirect(kv, start.index)?;
        }
        Ok((self.write_key_values(copy, start)?, start))
    }

    pub(super) fn write_key_values(
        &mut self,
        copy: BackupCopy<'_, '_>,
        start: Position,
    ) -> Result<BackupSummary, RecoveryError> {
        copy.write(Revision(start.index.0), |bytes| self.write(bytes)).map_err(snapshot_error)
    }

    /// Copies a custom state machine's snapshot from the cluster `old` to the cluster `new`, which begins at `start`.
    /// An external state's head records its position, which must follow.
    pub(super) fn copy_state(
        &mut self,
        from: &mut dyn Read,
        [old, new]: [ClusterId; 2],
        start: Position,
    ) -> Result<(), RecoveryError> {
        let mut piece = read_piece(from)?;
        if piece.len() >= EXTERNAL_HEAD_BYTES && piece.starts_with(&[EXTERNAL_MARK, &old.0.to_le_bytes()].concat()) {
            let fields = [new.0, start.term.0].map(u64::to_le_bytes).concat();
            piece[EXTERNAL_MARK.len()..EXTERNAL_HEAD_BYTES].copy_from_slice(&fields);
        }
        while !piece.is_empty() {
            self.write(&piece)?;
            piece = read_piece(from)?;
        }
        Ok(())
    }

    /// Sends the data to the state machine, before any has been written.
    fn redirect(&mut self, kv: Arc<dyn KvStore>, index: Index) -> Result<(), StorageError> {
        let mut machine = LevelMachine::open(kv.clone(), LevelOptions::default())?;
        let Some(receiver) = machine.streamed().map(|streamed| streamed.receiver()) else { return Ok(()) };
        // Only the index is known so far.
        let writer = receiver.begin(&meta(index, Term(1), Membership::of_voters([]), (0, 0))?, 0)?;
        self.receiving = Some(Receiving { machine, kv, _marker: mem::replace(&mut self.writer, writer) });
        Ok(())
    }

    /// Makes this the group's only snapshot, or its state. Returns the write that starts the log after it.
    pub(super) fn commit(
        self,
        group: GroupId,
        Position { index, term }: Position,
        membership: Membership,
    ) -> Result<LogBatch, StorageError> {
        let meta = meta(index, term, membership, (self.writer.offset(), self.checksum.finalize()))?;
        self.writer.commit(&meta)?;
        if let Some(mut receiving) = self.receiving {
            receiving.machine.install_received(index)?;
        }
        self.snapshots.keep_only(meta.content)?;
        let base = Base { index, term, membership_index: index, membership: Some(meta.membership) };
        let hard_state = HardState { term, commit_index: index, ..HardState::default() };
        Ok(LogBatch { hard_state: Some(hard_state), base: Some(base), ..LogBatch::append(group, Vec::new()) })
    }
}

fn read_piece(from: &mut dyn Read) -> Result<Vec<u8>, StorageError> {
    let mut piece = Vec::new();
    let read = from.take(PIECE_BYTES as u64).read_to_end(&mut piece);
    read.map(|_| piece).map_err(|error| StorageError::io("read the snapshot", error))
}

fn meta(
    index: Index,
    term: Term,
    membership: Membership,
    (size, checksum): (u64, u32),
) -> Result<SnapshotMeta, StorageError> {
    let last_included_index = index;
    let last_included_term = term;
    let membership_index = index;
    Ok(SnapshotMeta {
        content: new_id()?,
        last_included_index,
        last_included_term,
        membership_index,
        membership,
        size,
        checksum,
    })
}

/// Returns the log entry from which a state machine learns of its new cluster.
pub(super) fn membership_entry(index: Index, term: Term, membership: &Membership) -> EntryBatch {
    EntryBatch::new(index, term, [Entry { kind: EntryKind::Membership, data: membership.encode() }])
}

/// Rejects the numbers that name side logs.
pub(super) fn group_id(number: u64) -> Result<GroupId, BuildError> {
    let group = GroupId(number);
    if number < 1 << 63 { Ok(group) } else { Err(Configuration::GroupOutOfRange { group }.into()) }
}

/// Keeps a running process from starting the group. Fails if the group is running.
pub(super) fn reserve(target: &Target, group: GroupId) -> Result<Option<Reservation>, BuildError> {
    Ok(target.process.as_ref().map(|process| process.reserve(group)).transpose()?)
}
