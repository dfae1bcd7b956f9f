//! Rebuilds a state from a snapshot and later entries outside any node, and turns it into a backup.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use coracle_core::{ClusterId, Entry, EntryBatch, Index, Term, encoded_len};
use coracle_storage::{MachineId, MachineKind, StateMachine, StorageError};
use coracle_typed::{internal::Link, wire::Command};

use super::{
    PIECE_BYTES, RecoveryError, check_format,
    format::{Encoder, Header, Origin, encode_lineage},
    stopped_node::BackupReader,
};
use crate::{
    archive::{ARCHIVE_RECORD_FORMAT, Lineage},
    combined::is_created,
};

/// A state on disk buffers its changes until it is flushed, but a sync for each small segment would be slow.
const UNFLUSHED_BYTES_MAX: usize = 16 << 20;

/// The state machine and the log position that a snapshot was taken from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOrigin {
    /// The state machine.
    pub machine: MachineId,
    /// The group's cluster ID.
    pub cluster: ClusterId,
    /// The last entry that the snapshot includes.
    pub index: Index,
    /// That entry's term.
    pub term: Term,
    /// The cluster format at that entry.
    pub format: u32,
}

/// A state machine that replays entries on its own. The methods block, and must not run on an async thread.
pub struct StagedState {
    machine: Box<dyn StateMachine>,
    /// Follows the applied entries.
    position: SnapshotOrigin,
    /// The size of the entries since the last flush.
    unflushed_bytes: usize,
}

impl StagedState {
    /// Replaces the machine's state with a snapshot.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid, or if this version does not support its cluster format.
    pub fn install(
        mut machine: Box<dyn StateMachine>,
        origin: SnapshotOrigin,
        snapshot: &mut dyn Read,
    ) -> Result<StagedState, RecoveryError> {
        check_format(origin.format)?;
        Link::of(&mut *machine).inspect(|link| link.set_recovering());
        machine.install(origin.index, snapshot)?;
        Ok(StagedState { machine, position: origin, unflushed_bytes: 0 })
    }

    /// Applies the entries that follow the state.
    ///
    /// # Errors
    /// Fails if the state machine does, or if an entry needs a newer cluster format.
    pub fn apply(&mut self, entries: &[EntryBatch]) -> Result<(), RecoveryError> {
        let Some(last) = entries.last() else { return Ok(()) };
        self.position.format = entries.iter().map(EntryBatch::format).fold(self.position.format, u32::max);
        check_format(self.position.format)?;
        self.machine.apply(entries, &mut Vec::new())?;
        if self.machine.applied().applied != last.last() {
            let why = format!("the state machine did not report entry {} as applied", last.last());
            return Err(StorageError::Invalid(why).into());
        }
        (self.position.index, self.position.term) = (last.last(), last.term());
        self.unflushed_bytes += encoded_len(entries);
        if self.unflushed_bytes >= UNFLUSHED_BYTES_MAX {
            self.flush()?;
        }
        Ok(())
    }

    /// Returns the last entry in the state.
    pub fn index(&self) -> Index {
        self.position.index
    }

    fn flush(&mut self) -> Result<(), RecoveryError> {
        self.unflushed_bytes = 0;
        Ok(self.machine.flush().map(drop)?)
    }

    /// Returns whether this is a typed state with a key-value store beside it.
    pub fn has_store(&mut self) -> bool {
        Link::of(&mut *self.machine).is_some_and(|link| is_created(&link))
    }

    /// Returns the state in the format of [`Node::backup`](crate::Node::backup), followed by `store`. Both states must
    /// outlive the result. A cluster that is restored from it records `timeline` as its parent, if its format can.
    ///
    /// # Errors
    /// Fails if a state machine cannot take a snapshot.
    pub fn backup(
        &mut self,
        store: Option<&mut StagedState>,
        timeline: u64,
    ) -> Result<Box<dyn Read + Send>, RecoveryError> {
        let lineage = Lineage { timeline, index: self.position.index };
        let lineage = (self.position.format >= ARCHIVE_RECORD_FORMAT).then(|| encode_lineage(lineage));
        Ok(Box::new(lineage.unwrap_or_default().reader().chain(self.encode(store)?)))
    }

    fn encode(&mut self, store: Option<&mut StagedState>) -> Result<Box<dyn Read + Send>, RecoveryError> {
        self.confirm_skips()?;
        self.flush()?;
        let snapshot = BackupReader::new(self.machine.snapshot()?);
        let store = store.map(|store| store.flush().and_then(|()| Ok(BackupReader::new(store.machine.snapshot()?))));
        Ok(encode_backup(self.position.clone(), snapshot, store.transpose()?))
    }

    /// This state will be the whole new cluster's, so it can confirm its own skips (C20).
    fn confirm_skips(&mut self) -> Result<(), RecoveryError> {
        let skips = Link::of(&mut *self.machine).map(|link| link.status().borrow().unconfirmed.clone());
        for skipped in skips.unwrap_or_default() {
            let confirmation = Entry::command(Command::Skip(skipped).encode());
            self.apply(&[EntryBatch::new(self.position.index.next(), self.position.term, [confirmation])])?;
        }
        Ok(())
    }
}

/// Creates an empty key-value state machine whose data is in `directory`.
///
/// # Errors
/// Fails if the files cannot be created.
#[cfg(feature = "file-redb")]
pub fn temporary_key_values(directory: &std::path::Path) -> Result<Box<dyn coracle_storage::RowEngine>, RecoveryError> {
    use coracle_level::machine::{LevelMachine, LevelOptions};
    use coracle_storage::KvEngine;
    use coracle_storage_redb::{RedbEngine, RedbOptions};

    let options = RedbOptions::with_budget(crate::memory::embedded_budget() as usize);
    let kv = RedbEngine::open_temporary(&directory.join("state.redb"), options)?.kv(super::GROUP)?;
    Ok(Box::new(LevelMachine::open(kv, LevelOptions::default())?))
}

/// Turns a snapshot, and that of the key-value store beside it, into a backup.
pub(super) fn encode_backup(
    origin: SnapshotOrigin,
    snapshot: BackupReader,
    store: Option<BackupReader>,
) -> Box<dyn Read + Send> {
    let SnapshotOrigin { machine, cluster, index, term, format } = origin;
    let mut encoder = Encoder::default();
    if machine.kind == MachineKind::KeyValue {
        let header = machine.name.is_some().then(|| encoder.header(&Header { machine, origin: None }));
        return Box::new(header.unwrap_or_default().reader().chain(snapshot));
    }
    let header = Header { machine, origin: Some(Origin { cluster, index, term, format }) };
    let frame = if store.is_some() { encoder.header_with_store(&header) } else { encoder.header(&header) };
    let framed = Framed { snapshot: Some(snapshot), encoder, frame };
    match store {
        Some(store) => Box::new(framed.chain(store)),
        None => Box::new(framed),
    }
}

/// Reads a snapshot as a backup's frames.
struct Framed {
    /// `None` after the last frame.
    snapshot: Option<BackupReader>,
    encoder: Encoder,
    frame: Bytes,
}

impl Read for Framed {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(snapshot) = self.snapshot.as_mut().filter(|_| self.frame.is_empty()) {
            let mut payload = Vec::new();
            if snapshot.take(PIECE_BYTES as u64).read_to_end(&mut payload)? == 0 {
                self.snapshot = None;
            }
            self.frame = self.encoder.frame(&payload);
        }
        let len = out.len().min(self.frame.len());
        self.frame.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}
