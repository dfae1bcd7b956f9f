//! Snapshots of a state machine.

use bytes::Bytes;
use coracle_core::SnapshotMeta;

use crate::{Result, StorageError};

/// One group's snapshots. Completing a snapshot deletes all older ones except the most recent, which may still be in
/// transfer to a peer. A store may be late with that, but keeps at most five.
///
/// The latest snapshot is the one with the highest index, whatever the order of the commits. A snapshot can be taken
/// while another one is received, and reads and transfers continue after the store is reopened.
pub trait SnapshotStore: Send + Sync {
    /// Returns the latest complete snapshot, skipping any that are visibly damaged. Data checksums are verified only
    /// when the data is read.
    ///
    /// # Errors
    /// Fails if the snapshots cannot be read.
    fn latest(&self) -> Result<Option<SnapshotMeta>>;

    /// Starts a snapshot of this node's own state. Its metadata is passed to [`SnapshotWriter::commit`].
    ///
    /// # Errors
    /// Fails if the snapshot cannot be written.
    fn begin(&self) -> Result<Box<dyn SnapshotWriter>>;

    /// Starts or resumes receiving the snapshot `meta`, and deletes any other partially received snapshot. The writer's
    /// [`offset`](SnapshotWriter::offset) is the number of bytes already stored.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be written.
    fn resume(&self, meta: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>>;

    /// Reads up to `len` bytes at `offset` from the complete snapshot `content`. Returns `None` if that snapshot no
    /// longer exists.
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

    /// Sets aside a snapshot that turned out to be damaged, so that it is no longer readable or returned as the latest.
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

    /// Returns a human-readable location for the snapshot `content`.
    fn place(&self, content: u64) -> String {
        format!("snapshot {content:016x}")
    }
}

/// Writes one snapshot.
///
/// If space runs out ([`StorageError::Full`](crate::StorageError::Full), or an equivalent I/O error), the caller drops
/// the writer and takes or receives the snapshot again later. After a failed write or sync, the file is never appended
/// to or synced again, but data received earlier may be kept.
///
/// If a writer is dropped before `commit`, data written through [`SnapshotStore::resume`] is kept so that the transfer
/// can resume, while data written through [`SnapshotStore::begin`] is deleted.
pub trait SnapshotWriter: Send {
    /// Returns the number of bytes written so far.
    fn offset(&self) -> u64;

    /// Appends bytes.
    ///
    /// # Errors
    /// Fails if the bytes cannot be written.
    fn write(&mut self, data: &[u8]) -> Result<()>;

    /// Verifies the size and checksum, then durably commits the snapshot under `meta`.
    ///
    /// # Errors
    /// Fails with [`StorageError::Damaged`](crate::StorageError::Damaged), and deletes the data, if the size or
    /// checksum does not match. Also fails if the snapshot cannot be synced.
    fn commit(self: Box<Self>, meta: &SnapshotMeta) -> Result<()>;
}
