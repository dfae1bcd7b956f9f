//! Deletes the rows of cleared tables. No command, query, snapshot or hash reads them, so each replica keeps its own
//! pace.

use std::ops::Bound;

use bytes::Bytes;
use coracle_storage::{KvBatch, KvOp, Result, RowEngine};

use super::layout::{CLEARED, damaged, row_key, rows_with};

const STEP_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Reclaim {
    /// Whether the engine is known to have no cleared table.
    pub(super) is_done: bool,
    /// The last deleted row. A store may be slow to skip deleted rows.
    last: Option<Bytes>,
}

impl Reclaim {
    /// Deletes up to `rows_max` rows. The engine must have all applied entries.
    pub(super) fn step(&mut self, engine: &mut dyn RowEngine, rows_max: usize) -> Result<()> {
        if self.is_done {
            return Ok(());
        }
        let Some((mark, _)) = engine.scan_rows(&rows_with(&[CLEARED]), 1, 1)?.pop() else {
            self.is_done = true;
            return Ok(());
        };
        let prefix = row_key(u64::from_be_bytes(mark[1..].try_into().map_err(|_| damaged())?), &[]);
        let mut rows = rows_with(&prefix);
        if let Some(last) = self.last.take().filter(|last| last.starts_with(&prefix)) {
            rows.from = Bound::Excluded(last);
        }
        let page = engine.scan_rows(&rows, rows_max, STEP_BYTES)?;
        self.last = page.last().map(|(key, _)| Bytes::copy_from_slice(key));
        let mut batch: KvBatch = page.into_iter().map(|(key, _)| KvOp::Delete(key)).collect();
        if batch.is_empty() {
            batch.push(KvOp::Delete(mark));
        }
        engine.write_rows(batch, engine.applied().applied)
    }
}
