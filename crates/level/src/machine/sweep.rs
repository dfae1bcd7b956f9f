//! Deletion of history that no pinned revision needs, a little with each batch.
//!
//! This concerns only the rows below the floor of the [MVCC history](super::history), which deletes its own.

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
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Number of rows of history, or `None` until a pass has counted them.
    rows: Option<usize>,
    /// Upper bound for the rows that this pass has kept so far.
    kept: usize,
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
        for _ in 0..if pins.history().is_some() { 0 } else { OPEN_STEPS_MAX } {
            let mut deleted = Vec::new();
            let (kept, next) = check_rows(kv, pins, from, |row| deleted.push(KvOp::Delete(row)))?;
            rows += kept;
            if !deleted.is_empty() {
                kv.write(deleted, applied)?;
            }
            match next {
                Some(next) => from = next,
                None => return Ok(Sweep { rows: Some(rows), ..Sweep::default() }),
            }
        }
        Ok(Sweep { rows: None, kept: rows, next: Some(from), is_pass_needed: false })
    }

    /// Counts a row of history that was added to the batch, or that is now below the floor.
    pub(super) fn row_added(&mut self) {
        (self.rows, self.kept) = (self.rows.map(|rows| rows + 1), self.kept + 1);
    }

    /// Schedules a pass that counts the rows again.
    pub(super) fn recount(&mut self) {
        *self = Sweep { is_pass_needed: true, ..Sweep::default() };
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
                // The rows that this pass deletes may not have been counted.
                self.rows = self.rows.filter(|_| pins.history().is_none());
                // The pass does not see the rows in the batch.
                self.kept = if pins.history().is_none() { batch.len() } else { 0 };
                all.from
            }
            None => return Ok(()),
        };
        let (kept, next) = check_rows(kv, pins, from, |row| {
            batch.set(row, None);
            self.rows = self.rows.map(|rows| rows.saturating_sub(1));
        })?;
        (self.kept, self.next) = (self.kept + kept, next);
        if self.next.is_none() {
            self.rows.get_or_insert(self.kept);
        }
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
        for _ in 0..IDLE_STEPS_MAX {
            let has_blocks = self.blocks.split(&*self.kv)?;
            if !self.trim_history(self.applied.0)? && !has_blocks {
                break;
            }
        }
        self.blocks.write(&mut self.batch);
        self.garbage.trim(&*self.kv, DELETED_ROWS as u64, &mut self.batch)?;
        self.write_pending()
    }
}

/// Checks the next rows of history, and passes those that no pinned revision needs to `delete`.
/// Returns the number of other rows below the floor, and where to continue unless there were none.
fn check_rows(
    kv: &dyn KvStore,
    pins: &Pins,
    from: Bound<Bytes>,
    mut delete: impl FnMut(Bytes),
) -> Result<(usize, Option<Bound<Bytes>>)> {
    let rows = ScanRange { from, ..layout::all(layout::HISTORY) };
    let (page, _) = layout::scan_rows(kv, &rows, STEP_ROWS, STEP_BYTES, false)?;
    let (mut kept, next) = (0, page.last().map(|(row, _)| Bound::Excluded(row.clone())));
    let floor = pins.history().map_or(u64::MAX, |(floor, _)| floor);
    for (row, bytes) in page {
        let ((_, replaced), (head, _)) = (layout::parse_history(&row)?, ValueHead::decode(&row, &bytes)?);
        if pins.is_needed(head.modified.0, replaced) {
            kept += usize::from(replaced < floor);
        } else {
            delete(row);
        }
    }
    Ok((kept, next))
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
