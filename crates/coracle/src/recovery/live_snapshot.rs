//! Reads a running node's state as a snapshot, for a backup or a dump.

use std::io;

use bytes::Bytes;
use coracle_core::{Index, Membership, SnapshotMeta, Term};
use coracle_node::{
    StoredSnapshots,
    internal::{ArchiveHandle, Pinned},
};
use coracle_storage::{MachineKind, SnapshotSource, StorageError};

use super::{BackupError, backup::blocking, format::Origin};
use crate::Node;

/// A snapshot of an application's state machine.
pub(super) struct LiveSnapshot {
    pub(super) origin: Origin,
    reader: Reader,
}

enum Reader {
    Stored(Box<StoredSnapshot>),
    /// Tables, with the unread part of their latest chunk. A file would need as much disk space again.
    Pinned(Box<dyn SnapshotSource>, Bytes),
}

impl LiveSnapshot {
    /// Takes a snapshot of the applied state.
    pub(super) async fn take(node: &Node) -> Result<LiveSnapshot, BackupError> {
        let origin = |index: Index, term: Term, members: &Membership| Origin {
            cluster: members.cluster,
            index,
            term,
            format: members.format,
        };
        if node.group().machine_id().kind == MachineKind::Tables
            && let Pinned::View { index, term, membership, source } = ArchiveHandle::of(node.group()).pin().await?
        {
            let reader = Reader::Pinned(source, Bytes::new());
            return Ok(LiveSnapshot { origin: origin(index, term, &membership), reader });
        }
        node.snapshot().await?;
        let snapshots = node.group().stored_snapshots();
        let stored = blocking(move || StoredSnapshot::latest(snapshots)).await?;
        let origin = origin(stored.meta.last_included_index, stored.meta.last_included_term, &stored.meta.membership);
        Ok(LiveSnapshot { origin, reader: Reader::Stored(Box::new(stored)) })
    }

    /// Returns the next chunk, of at most `bytes_max`. An empty one marks the end. This blocks.
    pub(super) fn next_chunk(&mut self, bytes_max: usize) -> Result<Bytes, BackupError> {
        match &mut self.reader {
            Reader::Stored(stored) => stored.read(bytes_max),
            Reader::Pinned(source, unread) => {
                while unread.is_empty()
                    && let Some(chunk) = source.read(bytes_max)?
                {
                    *unread = chunk;
                }
                Ok(unread.split_to(unread.len().min(bytes_max)))
            }
        }
    }
}

impl SnapshotSource for LiveSnapshot {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StorageError> {
        match self.next_chunk(bytes_max) {
            Ok(piece) => Ok((!piece.is_empty()).then_some(piece)),
            Err(BackupError::Storage(error)) => Err(error),
            Err(error) => Err(StorageError::io("read the snapshot", io::Error::other(error))),
        }
    }
}

/// Reads and verifies one of a node's snapshots. The methods block.
pub struct StoredSnapshot {
    snapshots: StoredSnapshots,
    meta: SnapshotMeta,
    offset: u64,
    checksum: crc32fast::Hasher,
}

impl StoredSnapshot {
    /// Opens the newest snapshot.
    pub fn latest(snapshots: StoredSnapshots) -> Result<StoredSnapshot, BackupError> {
        let meta = snapshots.latest()?.ok_or(BackupError::Superseded)?;
        Ok(StoredSnapshot { snapshots, meta, offset: 0, checksum: crc32fast::Hasher::new() })
    }

    /// Returns the snapshot's metadata.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns the next chunk. An empty chunk marks the end, and is returned only if the snapshot is intact.
    pub fn read(&mut self, bytes_max: usize) -> Result<Bytes, BackupError> {
        let mut piece = Bytes::new();
        if self.offset < self.meta.size {
            piece = self.snapshots.read(self.meta.content, self.offset, bytes_max)?.ok_or(BackupError::Superseded)?;
        }
        self.offset += piece.len() as u64;
        self.checksum.update(&piece);
        if piece.is_empty() && (self.offset, self.checksum.clone().finalize()) != (self.meta.size, self.meta.checksum) {
            return Err(StorageError::damaged("the node's snapshot", "checksum mismatch").into());
        }
        Ok(piece)
    }
}
