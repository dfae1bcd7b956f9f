//! Reading a stopped node's key-value data.

use std::{
    io::{self, Read},
    sync::Arc,
};

use bytes::{Buf, Bytes};
use coracle_core::{Index, Membership, Recovered, Term, Withdrawal};
use coracle_level::machine::LevelMachine;
use coracle_node::internal::{contradicted_by, lost_writes};
use coracle_replica::Start;
use coracle_storage::{Identity, LogStore, SnapshotSource, StateMachine};

use super::{GROUP, PIECE_BYTES, RecoveryError, check_format, replay};
use crate::{
    StorageUrl, StoreOptions,
    open::{LostWrites, open_to_recover},
};

/// A stopped node's key-value data. The store stays locked until this is dropped.
///
/// Opening it makes only the repairs that a normal start would make, so the node can be restarted afterwards.
/// It covers only group 1 and the key-value store; see [`Recovery`](crate::Recovery) for everything else.
pub struct StoppedNode {
    identity: Identity,
    start: Start,
    machine: LevelMachine,
    log: Arc<dyn LogStore>,
    damaged_state: Option<String>,
    /// The storage server's record of lost writes.
    lost: Option<LostWrites>,
    /// Location of the node's own record of lost writes.
    mark: Option<String>,
    place: String,
    accepts_data_loss: bool,
}

impl StoppedNode {
    /// Opens a stopped node's data.
    ///
    /// # Errors
    /// Fails if there is no data, if the node is running, or if the data is too corrupt for a normal start to repair.
    pub fn open(url: &StorageUrl, options: &StoreOptions) -> Result<StoppedNode, RecoveryError> {
        let place = || url.to_string();
        let options = StoreOptions { is_for_backup: true, ..*options };
        let (store, lost) = open_to_recover(url, &options)?.ok_or_else(|| RecoveryError::NoNode { place: place() })?;
        let identity = store.identity()?.ok_or_else(|| RecoveryError::NoNode { place: place() })?;
        check_format(identity.format)?;
        if !identity.clusters.contains_key(&GROUP) && !identity.clusters.is_empty() {
            return Err(RecoveryError::OtherGroups { place: place() });
        }
        if let Some(machine) = crate::stored_machine::find_custom(&*store, GROUP)? {
            return Err(RecoveryError::CustomMachine { place: place(), machine });
        }
        let (mut machine, damaged_state) = replay::open_key_values(&*store, GROUP)?;
        let start = replay::load(&*store, GROUP, &mut machine, place())?;
        let log = store.log();
        let mark = lost_writes::find(&*store)?.map(|mark| mark.place);
        let place = place();
        Ok(StoppedNode { identity, start, machine, log, damaged_state, lost, mark, place, accepts_data_loss: false })
    }

    /// Returns the node's identity.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns whether the store holds groups other than group 1, which a backup omits.
    pub fn has_other_groups(&self) -> bool {
        self.identity.clusters.keys().any(|group| *group != GROUP)
    }

    /// Returns why the node has withdrawn from its cluster, if that outlasts a restart. It then serves only backups.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn withdrawal(&self) -> Result<Option<Withdrawal>, RecoveryError> {
        let Some(cluster) = self.identity.clusters.get(&GROUP) else { return Ok(None) };
        Ok(contradicted_by(&*self.log, GROUP, *cluster)?.map(|leader| Withdrawal::Contradicted { leader }))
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
        let Recovered { base, terms, damaged, last_index, applied, .. } = self.log();
        let end = replay::readable_end(damaged, *applied, *last_index);
        let term = terms.iter().rev().find(|(first, _)| *first <= end).map_or(base.term, |(_, term)| *term);
        (term, end)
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
        self.lost_writes().map_or(Ok(()), Err)
    }

    /// Lets [`backup`](StoppedNode::backup) omit a corrupt log entry and all later entries, including acknowledged
    /// writes, or the writes that the node has already lost.
    #[must_use]
    pub fn accept_data_loss(self) -> StoppedNode {
        StoppedNode { accepts_data_loss: true, ..self }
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
        replay::apply_log(&*self.log, GROUP, &mut self.machine, end)?;
        Ok(BackupReader::new(self.machine.snapshot()?))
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
