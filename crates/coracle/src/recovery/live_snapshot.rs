//! Reads a running node's state as a snapshot, for a backup or a dump.

use std::{io, sync::Arc};

use bytes::Bytes;
use coracle_core::{Index, Membership, SnapshotMeta, Term};
use coracle_node::{
    StoredSnapshots,
    internal::{ArchiveHandle, Pinned},
};
use coracle_storage::{SnapshotSource, StorageError};
use coracle_typed::internal::Link;

use super::{BackupError, backup::blocking, format::Origin};
use crate::Node;

/// A snapshot of an application's state machine.
pub(super) struct LiveSnapshot {
    pub(super) origin: Origin,
    reader: Reader,
}

enum Reader {
    Stored(Box<StoredSnapshot>),
    Pinned(PinnedTables),
}

/// Reads tables without a snapshot file, which would need as much disk space again.
struct PinnedTables {
    /// `None` after an error, so that a retry cannot mistake the gap for the end.
    source: Option<Box<dyn SnapshotSource>>,
    /// The rest of the latest chunk.
    unread: Bytes,
    snapshots: StoredSnapshots,
    link: Arc<Link>,
}

impl PinnedTables {
    fn read(&mut self, bytes_max: usize) -> Result<Bytes, BackupError> {
        self.snapshots.check_replica()?;
        let mut source = self.source.take().ok_or_else(|| StorageError::Stopped("the backup has failed".to_owned()))?;
        while self.unread.is_empty()
            && let Some(chunk) = source.read(bytes_max).map_err(|error| self.explain(error))?
        {
            self.unread = chunk;
        }
        self.source = Some(source);
        Ok(self.unread.split_to(self.unread.len().min(bytes_max)))
    }

    /// Also passes damage on to the replica, which rebuilds its tables.
    fn explain(&self, error: StorageError) -> BackupError {
        match &error {
            StorageError::Stopped(_) => return BackupError::Superseded,
            StorageError::Damaged { place, what } => {
                self.link.comparisons().set_damage(StorageError::damaged(place, what))
            }
            _ => {}
        }
        error.into()
    }
}

impl LiveSnapshot {
    /// Takes a snapshot of the applied state, which has reached the index `applied`.
    pub(super) async fn take(node: &Node, applied: Index) -> Result<LiveSnapshot, BackupError> {
        let origin = |index: Index, term: Term, members: &Membership| Origin {
            cluster: members.cluster,
            index,
            term,
            format: members.format,
        };
        let snapshots = node.group().stored_snapshots();
        // A replica that cannot be pinned, or has just been reset, gives its reason when asked for a snapshot.
        if let Some(link) = node.typed_link().filter(|link| link.has_tables())
            && let Ok(Pinned::View { index, term, membership, source }) = ArchiveHandle::of(node.group()).pin().await
            && index >= applied
        {
            let reader = Reader::Pinned(PinnedTables { source: Some(source), unread: Bytes::new(), snapshots, link });
            return Ok(LiveSnapshot { origin: origin(index, term, &membership), reader });
        }
        node.snapshot().await?;
        let stored = blocking(move || StoredSnapshot::latest(snapshots)).await?;
        let origin = origin(stored.meta.last_included_index, stored.meta.last_included_term, &stored.meta.membership);
        Ok(LiveSnapshot { origin, reader: Reader::Stored(Box::new(stored)) })
    }

    /// Returns the next chunk, of at most `bytes_max`. An empty one marks the end. This blocks.
    pub(super) fn next_chunk(&mut self, bytes_max: usize) -> Result<Bytes, BackupError> {
        match &mut self.reader {
            Reader::Stored(stored) => stored.read(bytes_max),
            Reader::Pinned(tables) => tables.read(bytes_max),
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
