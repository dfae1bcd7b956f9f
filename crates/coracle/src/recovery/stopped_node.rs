//! Reading a stopped node's key-value data.

use std::{
    io::{self, Read},
    sync::Arc,
};

use bytes::{Buf, Bytes};
use coracle_core::{GroupId, Index, Membership, Recovered, Term, Withdrawal};
use coracle_node::{
    Configuration,
    internal::{contradicted_by, lost_writes},
};
use coracle_replica::Start;
use coracle_storage::{Identity, MachineId, MachineKind, SnapshotSource, StateMachine, StorageError, Store};
use coracle_typed::internal::Link;

use super::{
    GROUP, PIECE_BYTES, RecoveryError, check_format, replay,
    staged::{SnapshotOrigin, encode_backup},
};
use crate::{
    BuildError, StorageUrl, StoreOptions,
    combined::{is_created, store_group},
    open::{LostWrites, open_to_recover},
    stored_machine,
};

/// A stopped node's key-value data. The store stays locked until this is dropped.
///
/// Opening it makes only the repairs that a normal start would make, so the node can be restarted afterwards.
/// It covers only group 1 and the key-value store; see [`Recovery`](crate::Recovery) for everything else.
pub struct StoppedNode {
    identity: Identity,
    group: GroupId,
    start: Start,
    machine: Box<dyn StateMachine>,
    /// The typed state machine that owns the group, or `None` for the key-value store.
    typed: Option<MachineId>,
    /// The key-value store beside a typed state machine.
    beside: Option<Box<StoppedNode>>,
    store: Arc<dyn Store>,
    damaged_state: Option<String>,
    /// The storage server's record of lost writes.
    lost: Option<LostWrites>,
    /// Location of the node's own record of lost writes.
    mark: Option<String>,
    place: String,
    accepts_data_loss: bool,
}

/// A stopped node's store, which has group 1 or no group at all.
pub(super) struct OpenedStore {
    pub(super) store: Arc<dyn Store>,
    identity: Identity,
    place: String,
    lost: Option<LostWrites>,
}

impl OpenedStore {
    pub(super) fn open(url: &StorageUrl, options: &StoreOptions) -> Result<OpenedStore, RecoveryError> {
        let place = url.to_string();
        let no_node = || RecoveryError::NoNode { place: place.clone() };
        let (store, lost) =
            open_to_recover(url, &StoreOptions { is_for_backup: true, ..*options })?.ok_or_else(no_node)?;
        let identity = store.identity()?.ok_or_else(no_node)?;
        check_format(identity.format)?;
        if !identity.clusters.contains_key(&GROUP) && !identity.clusters.is_empty() {
            return Err(RecoveryError::OtherGroups { place });
        }
        Ok(OpenedStore { store, identity, place, lost })
    }

    /// Returns the identity of the typed state machine with this name, unless the data belongs to another one. Without
    /// `kind`, its state may be in memory or in tables.
    pub(super) fn check_typed(&self, name: &str, kind: Option<MachineKind>) -> Result<MachineId, RecoveryError> {
        let found = stored_machine::find(&*self.store, GROUP, None)?;
        let kind = kind.or(found.as_ref().map(|found| found.kind).filter(|kind| kind.is_typed()));
        let expected = MachineId::new(kind.unwrap_or(MachineKind::Typed), Some(name.to_owned()));
        match found.filter(|found| !expected.may_open(found)) {
            Some(found) => Err(BuildError::from(Configuration::StateMachine { group: GROUP, found, expected }).into()),
            None => Ok(expected),
        }
    }

    fn load(&self, group: GroupId, mut machine: Box<dyn StateMachine>) -> Result<StoppedNode, RecoveryError> {
        Ok(StoppedNode {
            identity: self.identity.clone(),
            group,
            start: replay::load(&*self.store, group, &mut *machine, self.place.clone())?,
            machine,
            typed: None,
            beside: None,
            store: self.store.clone(),
            damaged_state: None,
            lost: None,
            mark: None,
            place: self.place.clone(),
            accepts_data_loss: false,
        })
    }

    fn load_key_values(&self, group: GroupId) -> Result<StoppedNode, RecoveryError> {
        let (machine, damaged_state) = replay::open_key_values(&*self.store, group)?;
        Ok(StoppedNode { damaged_state, ..self.load(group, Box::new(machine))? })
    }

    /// Adds the records of lost writes, which cover all groups, to group 1.
    fn finish(self, node: StoppedNode) -> Result<StoppedNode, RecoveryError> {
        let mark = lost_writes::find(&*self.store)?.map(|mark| mark.place);
        Ok(StoppedNode { lost: self.lost, mark, ..node })
    }
}

impl StoppedNode {
    /// Opens a stopped node's data.
    ///
    /// # Errors
    /// Fails if there is no data, if the node is running, or if the data is too corrupt for a normal start to repair.
    pub fn open(url: &StorageUrl, options: &StoreOptions) -> Result<StoppedNode, RecoveryError> {
        let opened = OpenedStore::open(url, options)?;
        if let Some(machine) = stored_machine::find_custom(&*opened.store, GROUP)? {
            return Err(RecoveryError::CustomMachine { place: opened.place, machine });
        }
        let node = opened.load_key_values(GROUP)?;
        opened.finish(node)
    }

    pub(super) fn open_typed(
        url: &StorageUrl,
        name: &str,
        mut machine: Box<dyn StateMachine>,
    ) -> Result<StoppedNode, RecoveryError> {
        let opened = OpenedStore::open(url, &StoreOptions::default())?;
        let typed = Some(opened.check_typed(name, Some(machine.kind()))?);
        if let Some(link) = Link::of(&mut *machine) {
            link.set_recovering();
            // A replica that the majority has contradicted must not pass for the cluster's state (C29).
            link.comparisons().attach(opened.identity.node, 0);
        }
        let damaged_state = replay::open_tables(&*opened.store, GROUP, &mut *machine)?;
        let node = opened.load(GROUP, machine)?;
        let has_store = opened.store.log().recover(store_group(GROUP), 0)?.last_index > Index::ZERO;
        let beside = has_store.then(|| opened.load_key_values(store_group(GROUP)).map(Box::new)).transpose()?;
        opened.finish(StoppedNode { typed, beside, damaged_state, ..node })
    }

    /// Returns the node's identity.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns whether the store holds groups other than group 1, which a backup omits.
    pub fn has_other_groups(&self) -> bool {
        self.identity
            .clusters
            .keys()
            .any(|group| *group != GROUP && (self.typed.is_none() || *group != store_group(GROUP)))
    }

    /// Returns why the node has withdrawn from its cluster, if that outlasts a restart. It then serves only backups.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn withdrawal(&self) -> Result<Option<Withdrawal>, RecoveryError> {
        let Some(cluster) = self.identity.clusters.get(&self.group) else { return Ok(None) };
        Ok(contradicted_by(&*self.store.log(), self.group, *cluster)?.map(|leader| Withdrawal::Contradicted { leader }))
    }

    /// Returns the log's metadata, without its entries.
    pub fn log(&self) -> &Recovered {
        &self.start.recovered
    }

    /// Describes any corrupt snapshots. The node does not need them.
    pub fn damaged_snapshots(&self) -> &[String] {
        &self.start.damaged_snapshots
    }

    /// Describes the corruption, if the key-value data is corrupt. Both the node and its backup then rebuild the data
    /// from the snapshot and the log.
    pub fn damaged_state(&self) -> Option<&str> {
        self.damaged_state.as_deref()
    }

    /// Returns an error if the node or its storage server is known to have lost acknowledged writes. The node then
    /// refuses to start.
    pub fn lost_writes(&self) -> Option<RecoveryError> {
        let own = || self.mark.clone().map(|place| RecoveryError::LostWrites { place });
        self.lost.as_ref().map(|lost| lost.error().into()).or_else(own)
    }

    /// Returns the latest membership in the log.
    pub fn membership(&self) -> Option<&Membership> {
        let Recovered { memberships, base, .. } = self.log();
        memberships.last().map(|(_, latest)| latest).or(base.membership.as_ref())
    }

    /// Returns the term and index of the last entry that a backup can include. This is the end of the log, or the entry
    /// before the first corrupt entry that has not been applied.
    pub fn end(&self) -> (Term, Index) {
        let Recovered { damaged, last_index, applied, .. } = self.log();
        let end = replay::readable_end(damaged, *applied, *last_index);
        (self.term_at(end), end)
    }

    fn term_at(&self, index: Index) -> Term {
        let Recovered { base, terms, .. } = self.log();
        terms.iter().rev().find(|(first, _)| *first <= index).map_or(base.term, |(_, term)| *term)
    }

    /// Checks that a backup would include every write that this node has acknowledged.
    ///
    /// # Errors
    /// [`RecoveryError::DamagedLog`] if the log continues after [`end`](StoppedNode::end), or the
    /// [lost writes](StoppedNode::lost_writes).
    pub fn check_log(&self) -> Result<(), RecoveryError> {
        let ((_, end), last) = (self.end(), self.log().last_index);
        if end < last {
            return Err(RecoveryError::DamagedLog { place: self.place.clone(), first: end.next(), last });
        }
        self.beside.as_deref().map_or(Ok(()), StoppedNode::check_log)?;
        self.lost_writes().map_or(Ok(()), Err)
    }

    /// Lets [`backup`](StoppedNode::backup) omit a corrupt log entry and all later entries, including acknowledged
    /// writes, or the writes that the node has already lost.
    #[must_use]
    pub fn accept_data_loss(self) -> StoppedNode {
        let beside = self.beside.map(|store| Box::new(store.accept_data_loss()));
        StoppedNode { accepts_data_loss: true, beside, ..self }
    }

    /// Returns a backup that includes every entry up to [`end`](StoppedNode::end).
    ///
    /// The last few entries may be uncommitted, so their clients saw an unknown outcome. They are included because
    /// omitting them could lose acknowledged writes.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if the [log is damaged](StoppedNode::check_log) and the loss was not
    /// [accepted](StoppedNode::accept_data_loss).
    pub fn backup(&mut self) -> Result<BackupReader, RecoveryError> {
        if !self.accepts_data_loss {
            self.check_log()?;
        }
        let (_, end) = self.end();
        let log = self.store.log();
        let applied = self.machine.applied().applied;
        // The last entries may be uncommitted, and an external state could not take them back.
        if self.machine.external().is_some() && applied < replay::before_fillers(&*log, self.group, applied, end)? {
            return Err(RecoveryError::Unapplied { place: self.place.clone() });
        }
        replay::apply_log(&*log, self.group, &mut *self.machine, end)?;
        let snapshot = BackupReader::new(self.machine.snapshot()?);
        match self.typed.clone() {
            Some(machine) => self.typed_backup(machine, snapshot),
            None => Ok(snapshot),
        }
    }

    fn typed_backup(&mut self, machine: MachineId, snapshot: BackupReader) -> Result<BackupReader, RecoveryError> {
        let place = self.place.clone();
        let needs_store = Link::of(&mut *self.machine).is_some_and(|link| is_created(&link));
        if needs_store && self.beside.is_none() {
            return Err(RecoveryError::StoreMissing { place });
        }
        // The store may be ahead of the entry that creates it, and a restore without its users would admit anyone.
        let store = self.beside.as_deref_mut().map(StoppedNode::backup).transpose()?;
        let Membership { cluster, format, .. } = *self.membership().ok_or(RecoveryError::NoCluster { place })?;
        let index = self.machine.applied().applied;
        let origin = SnapshotOrigin { machine, cluster, index, term: self.term_at(index), format };
        Ok(BackupReader::new(Box::new(Encoded(encode_backup(origin, snapshot, store)))))
    }
}

/// Returns the key-value store beside a stopped node's typed state machine.
pub fn store_beside(node: &mut StoppedNode) -> Option<&mut StoppedNode> {
    node.beside.as_deref_mut()
}

/// A backup that is already encoded.
pub(super) struct Encoded(pub(super) Box<dyn Read + Send>);

impl SnapshotSource for Encoded {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StorageError> {
        let mut piece = Vec::new();
        let read = self.0.by_ref().take(bytes_max as u64).read_to_end(&mut piece);
        // Damage must keep its kind on its way through the reader.
        read.map_err(|error| error.downcast().unwrap_or_else(|error| StorageError::io("read the state", error)))?;
        Ok((!piece.is_empty()).then(|| piece.into()))
    }
}

/// Streams a backup as it is being taken.
pub struct BackupReader {
    source: Box<dyn SnapshotSource>,
    piece: Bytes,
}

impl BackupReader {
    /// Wraps a backup source, such as the result of [`Kv::backup`](coracle_level::store::Kv::backup).
    pub fn new(source: Box<dyn SnapshotSource>) -> BackupReader {
        BackupReader { source, piece: Bytes::new() }
    }
}

impl Read for BackupReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.source.read(PIECE_BYTES).map_err(io::Error::other)? {
                Some(piece) => self.piece = piece,
                None => return Ok(0),
            }
        }
        let len = out.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}
