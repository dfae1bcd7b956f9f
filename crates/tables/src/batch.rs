//! Buffers the changes from applied entries until they are written to the store as one batch.

use bytes::Bytes;
use coracle_storage::{KvBatch, KvOp};
use indexmap::IndexMap;

use crate::rows::DATA;

/// Approximate per-row memory overhead.
const ROW_BYTES: usize = 64;
/// No store shares a smaller value.
pub const SHARED_BYTES_MIN: usize = 512;
/// Maximum row capacity to retain for the next batch.
const ROWS_KEPT_MAX: usize = 8192;

/// Unwritten changes, in order. They are visible to later entries.
#[derive(Debug)]
pub struct Batch {
    /// Whether to persist rows for in-memory tables, such as sessions. A state that is rebuilt at each start recovers
    /// its tables from a snapshot and the log instead.
    keeps_tables: bool,
    /// New row values, where `None` is a delete.
    rows: IndexMap<Bytes, Option<Bytes>>,
    /// Rows whose new value is the stored value of another row, with that row.
    copies: Vec<(Bytes, Bytes)>,
    bytes: usize,
    /// Whether `rows` changes a current value.
    has_data: bool,
}

impl Batch {
    /// Creates an empty batch, for a store that does or does not keep the rows of in-memory tables.
    pub fn new(keeps_tables: bool) -> Batch {
        Batch { keeps_tables, rows: IndexMap::new(), copies: Vec::new(), bytes: 0, has_data: false }
    }

    /// Returns whether the rows of in-memory tables are stored. A volatile store has no use for them.
    pub fn keeps_tables(&self) -> bool {
        self.keeps_tables
    }

    /// Sets or deletes an in-memory table's row, if such rows are persisted.
    pub fn set_table(&mut self, row: impl FnOnce() -> (Bytes, Option<Bytes>)) {
        if self.keeps_tables {
            let (row, value) = row();
            self.set(row, value);
        }
    }

    /// Like [`set_table`](Batch::set_table), for a row that is written rather than deleted.
    pub fn put_table(&mut self, row: impl FnOnce() -> (Bytes, Bytes)) {
        if self.keeps_tables {
            let (row, value) = row();
            self.set(row, Some(value));
        }
    }

    /// Returns the pending change to a row, if any.
    pub fn row(&self, row: &[u8]) -> Option<&Option<Bytes>> {
        // An empty map would still hash the key.
        if self.rows.is_empty() { None } else { self.rows.get(row) }
    }

    /// Sets a row, or deletes it if `value` is `None`.
    pub fn set(&mut self, row: Bytes, value: Option<Bytes>) {
        self.bytes += ROW_BYTES + row.len() + value.as_ref().map_or(0, Bytes::len);
        self.has_data |= row.first() == Some(&DATA);
        self.rows.insert(row, value);
    }

    /// Sets a row to the value that `origin` has now, which the store may then share.
    pub fn set_copy(&mut self, row: Bytes, origin: &Bytes, value: Bytes) {
        if value.len() >= SHARED_BYTES_MIN && self.row(origin).is_none() {
            self.copies.push((row.clone(), origin.clone()));
        }
        self.set(row, Some(value));
    }

    /// Adds the changes from a batch that was built on top of this one.
    pub fn append(&mut self, mut other: Batch) {
        self.copies.append(&mut other.copies);
        other.rows.into_iter().for_each(|(row, value)| self.set(row, value));
    }

    /// Drains the list of copied rows, for [`write_with_copies`](coracle_storage::KvStore::write_with_copies).
    pub fn take_copies(&mut self) -> Vec<(Bytes, Bytes)> {
        std::mem::take(&mut self.copies)
    }

    /// Counts a row that the store already holds for this batch.
    pub fn count_staged(&mut self, bytes: usize) {
        self.bytes += ROW_BYTES + bytes;
    }

    /// Returns whether the batch has neither rows nor staged puts.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the number of changed rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether the batch changes a key, apart from its staged puts.
    pub fn has_data(&self) -> bool {
        self.has_data
    }

    /// Returns the approximate size of all changes, including overwritten ones.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Drains all changes into a batch for the store.
    pub fn take(&mut self) -> KvBatch {
        (self.bytes, self.has_data) = (0, false);
        let operations = self.rows.drain(..).map(|(row, value)| match value {
            Some(value) => KvOp::Put(row, value),
            None => KvOp::Delete(row),
        });
        let operations = operations.collect();
        self.rows.shrink_to(ROWS_KEPT_MAX);
        operations
    }
}
