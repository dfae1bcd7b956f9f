//! Snapshots that are received straight into a state's own storage, without a snapshot file (C8).

use bytes::Bytes;
use coracle_core::{Index, SnapshotMeta};

use crate::{Page, Result, SnapshotWriter};

/// A state machine's side of such a transfer. It runs on another thread, while the state machine keeps working.
pub trait SnapshotReceiver: Send + Sync {
    /// Returns whether this snapshot is received here. Otherwise it goes to the snapshot store.
    fn accepts(&self, meta: &SnapshotMeta) -> bool;

    /// Starts receiving a snapshot, and discards any earlier one. `stored_bytes` is the size of the node's snapshot
    /// files, which it would give up together with its state.
    ///
    /// # Errors
    /// Fails with [`StorageError::Full`](crate::StorageError::Full) if the snapshot does not fit beside the state.
    fn begin(&self, meta: &SnapshotMeta, stored_bytes: u64) -> Result<Box<dyn SnapshotWriter>>;

    /// Returns the snapshot that is complete and durable, but not installed yet.
    fn received(&self) -> Option<SnapshotMeta>;
}

/// New data that a [`KvStore`](crate::KvStore) builds beside its current data, which stays in use.
///
/// [`KvStore::replace_begin`](crate::KvStore::replace_begin) discards it, and so does a restart unless it is sealed.
/// Calls must not overlap with each other, or with a replacement.
#[expect(clippy::missing_errors_doc, reason = "every method fails if the data cannot be read or written")]
pub trait IncomingData: Send + Sync {
    /// Starts over with empty data. Fails with [`StorageError::Full`](crate::StorageError::Full), and the missing
    /// size, unless rows that total `bytes` fit on the disk.
    fn begin(&self, bytes: u64) -> Result<()>;

    /// Adds rows, whose keys must not be empty. Fails instead of filling the disk.
    fn add(&self, page: Page) -> Result<()>;

    /// Makes the rows durable together with a label.
    fn seal(&self, label: Bytes) -> Result<()>;

    /// Returns the label if the data is sealed.
    fn label(&self) -> Result<Option<Bytes>>;

    /// Atomically and durably replaces the current data with the sealed data, which has the applied index `applied`.
    fn switch(&self, applied: Index) -> Result<()>;

    /// Deletes the new data.
    fn abort(&self) -> Result<()>;

    /// Estimates the space that deleting the current data and its damaged copies would free.
    fn disposable_bytes(&self) -> Result<u64>;

    /// Deletes the damaged copies that were set aside, unless they may contain another group's data.
    fn delete_damaged(&self) -> Result<()>;
}
