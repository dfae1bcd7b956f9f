//! The current values as a log entry sees them, and the limit on how much one entry reads.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use coracle_kv::{KeyRange, limits::within, procedure::READ_BYTES_MAX};
use coracle_storage::{Detail, KvStore, Result, ValueStart};

use super::{
    LevelMachine,
    batch::Batch,
    head::{StoredValue, ValueHead},
    layout::{self, RangeRows, SCAN_BYTES, SCAN_ROWS},
    past::{
        hidden::{Hidden, ranges},
        history::Blocks,
    },
    transaction,
};

/// Cost per key found in a range, besides its key and value. These costs are part of the cluster format.
const ROW_BYTES: usize = 256;
/// Cost to compare a range with a key in memory.
const COMPARISON_BYTES: usize = 4;
/// Cost to abandon a scan after its first request, because the store has read ahead.
const READ_AHEAD_BYTES: usize = SCAN_BYTES / 4;

/// Counts the bytes that the current entry has read. It counts logical reads, whether or not a store caches them, so
/// that all replicas agree.
///
/// Scans end early once the limit is exceeded, so nothing may be committed or returned without a [`Meter::check`].
#[derive(Debug, Default)]
pub(crate) struct Meter {
    // Only the machine's thread uses these. Unlike cells, atomics keep the machine `Sync`.
    used: AtomicUsize,
    max: AtomicUsize,
}

impl Meter {
    /// Starts counting from zero.
    pub(super) fn start(&self, is_limited: bool) {
        self.used.store(0, Relaxed);
        self.max.store(if is_limited { READ_BYTES_MAX } else { usize::MAX }, Relaxed);
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    pub(super) fn add(&self, bytes: usize) {
        self.used.store(self.used().saturating_add(bytes), Relaxed);
    }

    pub(super) fn add_comparisons(&self, count: usize) {
        self.add(count * COMPARISON_BYTES);
    }

    /// Counts rows in a range that the transaction itself has written.
    pub(super) fn add_written(&self, rows: usize) {
        self.add(rows * ROW_BYTES);
    }

    /// Counts a row in a range. Returns whether the scan may continue.
    fn add_row(&self, row: &[u8], value_len: usize) -> bool {
        self.add(ROW_BYTES + row.len() + value_len);
        self.used() <= self.max.load(Relaxed)
    }

    pub(super) fn check(&self) -> coracle_kv::Result<()> {
        self.check_with(0)
    }

    /// Checks that the entry may read this many more bytes.
    pub(super) fn check_with(&self, bytes: usize) -> coracle_kv::Result<()> {
        within("read_bytes_max", self.max.load(Relaxed), self.used().saturating_add(bytes))
    }
}

/// Reads the current values, without the hidden ones, and meters each read. It includes expired keys that are not
/// deleted yet. For a read of a range, all earlier entries must be in the store.
#[derive(Clone, Copy)]
pub(crate) struct Current<'a> {
    kv: &'a dyn KvStore,
    batch: &'a Batch,
    hidden: &'a Hidden,
    pub(super) meter: &'a Meter,
}

impl LevelMachine {
    pub(super) fn values(&self) -> Current<'_> {
        Current { kv: &*self.kv, batch: &self.batch, hidden: &self.past.hidden, meter: &self.meter }
    }
}

impl Current<'_> {
    /// Calls `inspect` with the header and value in a data row. Without `values`, the value may be cut off.
    pub(super) fn inspect<T>(
        self,
        row: &[u8],
        values: bool,
        inspect: impl FnOnce(Option<(ValueHead, &[u8])>) -> T,
    ) -> Result<T> {
        transaction::current(self.kv, self.batch, row, values, |start| {
            let found = start.map(|start| ValueHead::decode_start(row, start)).transpose()?;
            Ok(inspect(found.filter(|(head, _)| self.admit(row, *head))))
        })?
    }

    pub(super) fn head(self, row: &[u8]) -> Result<Option<ValueHead>> {
        self.inspect(row, false, |found| found.map(|(head, _)| head))
    }

    pub(super) fn get(self, row: &[u8]) -> Result<Option<StoredValue>> {
        let bytes = match self.batch.row(row) {
            Some(bytes) => bytes.clone(),
            None => self.kv.get(row)?,
        };
        let found = bytes.map(|bytes| StoredValue::decode(row, bytes)).transpose()?;
        Ok(found.filter(|found| self.admit(row, found.head)))
    }

    /// Meters a stored value, and returns whether it is visible.
    fn admit(self, row: &[u8], head: ValueHead) -> bool {
        self.meter.add(head.value_len);
        self.hidden.deleted_at(layout::user_key(row), head).is_none()
    }

    /// Calls `each` with the data rows in a range until it returns `false`, like [`layout::visit_rows`]. Returns
    /// whether it has reached the end.
    pub(super) fn visit(
        self,
        (range, reverse): (&KeyRange, bool),
        expected: usize,
        values: bool,
        mut each: impl FnMut(&[u8], ValueHead, &[u8]) -> bool,
    ) -> Result<bool> {
        let mut continues = true;
        let mut rows = 0;
        let mut see = |row: &[u8], start: ValueStart<'_>| {
            let (head, value) = ValueHead::decode_start(row, start)?;
            rows += 1;
            Ok(self.meter.add_row(row, head.value_len) && each(row, head, value))
        };
        for (piece, is_hidden) in self.hidden.pieces(range, reverse) {
            if is_hidden {
                for key in self.hidden.survivors(&piece, reverse) {
                    let row = layout::lookup_key(key);
                    let see = |start: Option<ValueStart<'_>>| start.map_or(Ok(true), |start| see(&row, start));
                    continues = transaction::current(self.kv, self.batch, &row, values, see)??;
                    if !continues {
                        break;
                    }
                }
            } else {
                layout::visit_rows(self.kv, piece.data(reverse), expected, layout::detail(values), |row, start| {
                    continues = see(row, start)?;
                    Ok(continues)
                })?;
            }
            if !continues {
                break;
            }
        }
        if !continues && rows > expected {
            self.meter.add(READ_AHEAD_BYTES);
        }
        Ok(continues)
    }

    /// Returns the key at a position in a range, counted from 1, without reading values.
    pub(super) fn nth_key(self, (range, reverse): (&KeyRange, bool), mut position: usize) -> Result<Option<Vec<u8>>> {
        let mut found = None;
        for (piece, is_hidden) in self.hidden.pieces(range, reverse) {
            let mut see = |key: &[u8]| {
                position -= 1;
                found = (position == 0 || !self.meter.add_row(key, 0)).then(|| key.to_vec());
                found.is_none()
            };
            if is_hidden {
                self.hidden.survivors(&piece, reverse).all(|key| see(key));
            } else {
                layout::visit_keys(self.kv, piece.data(reverse), SCAN_ROWS, |row| see(layout::user_key(row)))?;
            }
            if found.is_some() {
                break;
            }
        }
        Ok(found)
    }

    /// Counts the keys in a range. This is not metered, because the work depends on the replica's own `blocks`.
    pub(super) fn count(self, range: &KeyRange, blocks: &Blocks) -> Result<u64> {
        let count = |(piece, is_hidden): (KeyRange, bool)| match is_hidden {
            true => Ok(self.hidden.survivors(&piece, false).count() as u64),
            false => blocks.count(self.kv, &piece)?.map_or_else(|| layout::count_keys(self.kv, &piece), Ok),
        };
        self.hidden.pieces(range, false).into_iter().map(count).sum()
    }

    /// Meters the rows in a range that are hidden, or that the transaction hides in `own`. A read at a past revision
    /// cannot skip them.
    pub(super) fn meter_skipped<'r>(self, range: &KeyRange, own: impl Iterator<Item = &'r KeyRange>) -> Result<()> {
        let covers: Vec<KeyRange> = self.hidden.ranges().cloned().chain(own.cloned()).collect();
        ranges::pieces(range, &covers, false).iter().filter(|(_, is_hidden)| *is_hidden).try_for_each(|(piece, _)| {
            layout::visit_rows(self.kv, piece.data(false), SCAN_ROWS, Detail::Start, |row, it| {
                Ok(self.meter.add_row(row, it.len))
            })
        })
    }
}
