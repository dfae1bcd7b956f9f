//! Deletion of compacted history, a little with each batch.

use std::ops::Bound;

use bytes::Bytes;
use coracle_storage::{Result, ScanRange};

use super::{Kind, parse_change, rows_from};
use crate::machine::{
    LevelMachine,
    head::ValueHead,
    layout::{self, SCAN_BYTES},
    transaction,
};

/// Number of changes to delete with one batch, in addition to twice those that it adds.
const STEP_ROWS: usize = 256;

/// This replica's progress.
#[derive(Debug, Default)]
pub(in crate::machine) struct Trim {
    /// There are no changes before this revision.
    done_before: u64,
    /// The last deleted row. A store may be slow to skip deleted rows.
    last: Option<Bytes>,
    /// Whether there are no changes at all.
    is_empty: bool,
    /// Number of changes added since the last step.
    added: usize,
}

impl Trim {
    pub(super) fn row_added(&mut self) {
        (self.added, self.is_empty) = (self.added + 1, false);
    }
}

impl LevelMachine {
    /// Adds the next deletions to the batch. The store must have all entries up to `written`. Returns whether more
    /// remain.
    pub(in crate::machine) fn trim_history(&mut self, written: u64) -> Result<bool> {
        let trim = &mut self.trim;
        if trim.is_empty {
            return Ok(false);
        }
        let (added, retained) = (std::mem::take(&mut trim.added), self.pins.retained_from());
        let before = retained.unwrap_or(u64::MAX).min(written + 1);
        if before <= trim.done_before {
            return Ok(false);
        }
        let rows = rows_from(trim.done_before, before - 1);
        let rows = ScanRange { from: trim.last.clone().map_or(rows.from, Bound::Excluded), ..rows };
        let page = layout::scan(&*self.kv, &rows, STEP_ROWS + 2 * added, SCAN_BYTES.max(added << 10))?;
        let Some((last, _)) = page.last() else {
            (trim.done_before, trim.last) = (before, None);
            trim.is_empty = retained.is_none() && added == 0;
            return Ok(false);
        };
        trim.last = Some(Bytes::copy_from_slice(last));
        let has_older_pin = self.pins.is_needed(0, before - 1);
        for (row, value) in page {
            let (position, kind, key) = parse_change(&row, &value)?;
            if kind != Kind::Created {
                let replaced = layout::history_key(key, position.revision.0);
                let head = |value: &[u8]| ValueHead::decode(&replaced, value).map(|(head, _)| head);
                let is_needed = has_older_pin
                    && transaction::current(&*self.kv, &self.batch, &replaced, |value| value.map(head).transpose())??
                        .is_some_and(|head| self.pins.is_needed(head.modified.0, position.revision.0));
                if is_needed {
                    self.sweep.row_added();
                } else {
                    self.batch.set(replaced, None);
                }
            }
            self.batch.set(row, None);
        }
        Ok(true)
    }
}
