//! Snapshots of a state machine.

use bytes::Bytes;
use coracle_core::SnapshotMeta;

use crate::{Result, StorageError};

/// Snapshots of one group.
/// A new complete snapshot replaces all older ones except the newest of them, which may be in transfer to a peer.
pub trait SnapshotStore: Send + Sync {
    /// Returns the newest complete snapshot.
    /// Snapshots with visible damage are skipped. Checksums of the data are only verified when it is read.
    ///
    /// # Errors
    /// Fails if the snapshots cannot be read.
    fn latest(&self) -> Result<Option<SnapshotMeta>>;

    /// Starts a snapshot of this node's own state. Its metadata is passed to [`SnapshotWriter::commit`].
    ///
    /// # Errors
    /// Fails if the snapshot cannot be written.
    fn begin(&self) -> Result<Box<dyn SnapshotWriter>>;

    /// Starts or resumes the receipt of the snapshot `meta`, and deletes any other partly received snapshot.
    /// The writer's [`offset`](SnapshotWriter::offset) is the number of bytes that are already stored.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be written.
    fn resume(&self, meta: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>>;

    /// Reads up to `len` bytes at `offset` of the complete snapshot `content`. Returns `None` if that snapshot no longer exists.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>>;

    /// Drops cached copies of the snapshot `content`, so that a scrub reads it from the device. This is only a hint.
    fn evict(&self, _content: u64) {}

    /// Deletes all complete snapshots except `content`, and all damaged ones.
    ///
    /// # Errors
    /// Fails if a snapshot cannot be deleted.
    fn keep_only(&self, content: u64) -> Result<()>;

    /// Sets aside a snapshot whose data turned out to be damaged: it can no longer be read, nor be the latest.
    /// The store may keep its data for inspection until the next snapshot is complete.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be set aside.
    fn discard(&self, content: u64) -> Result<()>;

    /// Returns an error for each damaged snapshot that still exists. The error names its location.
    ///
    /// # Errors
    /// Fails if the snapshots cannot be listed.
    fn damaged(&self) -> Result<Vec<StorageError>> {
        Ok(Vec::new())
    }

    /// Returns the location of the snapshot `content` as text for people.
    fn place(&self, content: u64) -> String {
        format!("the snapshot {content:016x}")
    }
}

/// Writes one snapshot.
/// If there is no space ([`StorageError::Full`](crate::StorageError::Full), or an I/O error that says so), the caller drops the writer and takes or receives the snapshot again later.
/// A file whose write or sync failed is neither continued nor synced again. Data that was received before may stay.
/// If a writer is dropped before `commit`, data from [`SnapshotStore::resume`] stays and can be resumed. Data from [`SnapshotStore::begin`] is deleted.
pub trait SnapshotWriter: Send {
    /// Returns the number of bytes written so far.
    fn offset(&self) -> u64;

    /// Appends bytes.
    ///
    /// # Errors
    /// Fails if the bytes cannot be written.
    fn write(&mut self, data: &[u8]) -> Result<()>;

    /// Checks size and checksum, then makes the snapshot complete and durable under `meta`.
    ///
    /// # Errors
    /// Fails with [`StorageError::Damaged`](crate::StorageError::Damaged) if size or checksum do not match; the data is then deleted.
    /// Fails if the snapshot cannot be synced.
    fn commit(self: Box<Self>, meta: &SnapshotMeta) -> Result<()>;
}
