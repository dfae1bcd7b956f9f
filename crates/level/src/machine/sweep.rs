//! Deletion of history that no pinned revision needs, a little with each batch.

use std::ops::Bound;

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{KvOp, KvStore, Result, ScanRange};

use super::{LevelMachine, batch::Batch, head::ValueHead, layout, pins::Pins};

/// Maximum number of rows checked with one batch.
const STEP_ROWS: usize = 256;
/// Maximum size of the rows checked with one batch.
const STEP_BYTES: usize = 1 << 20;
/// Maximum number of steps when the state is opened.
const OPEN_STEPS_MAX: usize = 256;
/// Maximum number of steps in one call outside of `apply`.
const IDLE_STEPS_MAX: usize = 32;
/// Number of deleted rows in a batch outside of `apply`.
const DELETED_ROWS: usize = 4096;

/// Progress of the deletion.
#[derive(Debug)]
pub(super) struct Sweep {
    /// Number of rows of history, or `None` if there were too many to count at the start.
    rows: Option<usize>,
    /// Start of the next step while a pass over all history is in progress.
    next: Option<Bound<Bytes>>,
    /// Whether a revision was unpinned since this pass began, so that another one has to follow.
    is_pass_needed: bool,
}

impl Sweep {
    /// Deletes the history that no pinned revision needs, and counts the rest. Called before the first entry is
    /// applied.
    ///
    /// A long history is left to the following steps, so that it does not delay the start.
    pub(super) fn open(kv: &dyn KvStore, pins: &Pins, applied: Index) -> Result<Sweep> {
        let (mut rows, mut from) = (0, layout::all(layout::HISTORY).from);
        for _ in 0..OPEN_STEPS_MAX {
            let mut deleted = Vec::new();
            let (checked, next) = check_rows(kv, pins, from, |row| deleted.push(KvOp::Delete(row)))?;
            rows += checked - deleted.len();
            if !deleted.is_empty() {
                kv.write(deleted, applied)?;
            }
            match next {
                Some(next) => from = next,
                None => return Ok(Sweep { rows: Some(rows), next: None, is_pass_needed: false }),
            }
        }
        Ok(Sweep { rows: None, next: Some(from), is_pass_needed: false })
    }

    /// Counts a row of history that was added to the batch.
    pub(super) fn row_added(&mut self) {
        self.rows = self.rows.map(|rows| rows + 1);
    }

    /// Returns the number of rows of history.
    #[cfg(test)]
    pub(super) fn rows(&self) -> usize {
        self.rows.expect("the history was counted at the start")
    }

    /// Checks the next rows if a pass is in progress or needed, and adds deletions to the batch.
    pub(super) fn step(&mut self, kv: &dyn KvStore, pins: &Pins, batch: &mut Batch) -> Result<()> {
        // The history of these revisions may be in the current batch, which a pass over the store does not see yet.
        let is_next_pass_needed = pins.take_released();
        let all = layout::all(layout::HISTORY);
        let from = match self.next.take() {
            Some(from) => {
                self.is_pass_needed |= is_next_pass_needed;
                from
            }
            None if std::mem::replace(&mut self.is_pass_needed, is_next_pass_needed) && self.rows != Some(0) => {
                all.from
            }
            None => return Ok(()),
        };
        (_, self.next) = check_rows(kv, pins, from, |row| {
            batch.set(row, None);
            self.rows = self.rows.map(|rows| rows.saturating_sub(1));
        })?;
        if self.rows == Some(0) {
            // The rest of the range has only deleted rows, which a store may be slow to skip.
            self.next = None;
        }
        Ok(())
    }
}

impl LevelMachine {
    /// Continues the sweep between two batches of entries. An idle node would otherwise keep data that was deleted
    /// while a revision was pinned, and the garbage queue's finished rows.
    pub(super) fn sweep_idle(&mut self) -> Result<()> {
        for _ in 0..IDLE_STEPS_MAX {
            self.sweep.step(&*self.kv, &self.pins, &mut self.batch)?;
            if self.sweep.next.is_none() && !self.sweep.is_pass_needed {
                break;
            }
        }
        self.garbage.trim(&*self.kv, DELETED_ROWS as u64, &mut self.batch)?;
        self.write_pending()
    }
}

/// Checks the next rows of history, and passes those that no pinned revision needs to `delete`.
/// Returns the number of checked rows, and where to continue unless there were none.
fn check_rows(
    kv: &dyn KvStore,
    pins: &Pins,
    from: Bound<Bytes>,
    mut delete: impl FnMut(Bytes),
) -> Result<(usize, Option<Bound<Bytes>>)> {
    let rows = ScanRange { from, ..layout::all(layout::HISTORY) };
    let (page, _) = layout::scan_rows(kv, &rows, STEP_ROWS, STEP_BYTES, false)?;
    let progress = (page.len(), page.last().map(|(row, _)| Bound::Excluded(row.clone())));
    for (row, bytes) in page {
        if !is_needed(pins, &row, &bytes)? {
            delete(row);
        }
    }
    Ok(progress)
}

/// Returns whether a pinned revision shows the value in a row of history.
fn is_needed(pins: &Pins, row: &[u8], bytes: &[u8]) -> Result<bool> {
    let (_, replaced) = layout::parse_history(row)?;
    let (head, _) = ValueHead::decode(row, bytes)?;
    Ok(pins.is_needed(head.modified.0, replaced))
}

/// Deletes all rows of a kind.
pub(super) fn delete_all(kv: &dyn KvStore, kind: u8, applied: Index) -> Result<()> {
    let mut rest = layout::all(kind);
    loop {
        let page = layout::scan(kv, &rest, DELETED_ROWS, STEP_BYTES)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        rest.from = Bound::Excluded(last.clone());
        kv.write(page.into_iter().map(|(row, _)| KvOp::Delete(row)).collect(), applied)?;
    }
}
