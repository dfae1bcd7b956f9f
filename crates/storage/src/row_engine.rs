//! The key-value store's engine, as other state machines use it.

use bytes::Bytes;
use coracle_core::Index;

use crate::{KvBatch, Page, Result, ScanRange, SnapshotSource, StateMachine};

/// Ordered rows in a [`KvStore`](crate::KvStore), with snapshots that pause no write.
///
/// A [`TableMachine`](crate::TableMachine) applies the entries itself, and writes their effects here. It leaves
/// flushing, installing, receiving and rebuilding to the engine's [`StateMachine`] methods.
pub trait RowEngine: StateMachine {
    /// Returns a key's value.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn get_row(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the first rows in a range, like [`KvStore::scan`](crate::KvStore::scan).
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn scan_rows(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page>;

    /// Atomically writes the effects of the entries up to `applied`. A batch that keeps the applied index may only
    /// change rows that no snapshot or pin at that index reads.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn write_rows(&mut self, batch: KvBatch, applied: Index) -> Result<()>;

    /// Returns the current rows, for another thread. The engine keeps replaced values until the result is dropped.
    fn pin_rows(&self) -> Box<dyn PinnedRows>;

    /// Like [`StateMachine::snapshot`], but includes only the rows in these ascending ranges.
    fn snapshot_rows(&self, ranges: Vec<ScanRange>) -> Box<dyn SnapshotSource>;
}

/// A [`RowEngine`]'s rows at one index.
pub trait PinnedRows: Send {
    /// Returns the first rows in an ascending range. Only an empty page ends it.
    ///
    /// # Errors
    /// Fails if the data cannot be read, or has been replaced by a snapshot.
    fn page(&self, range: &ScanRange) -> Result<Page>;
}
