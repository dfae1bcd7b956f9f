//! Incremental garbage collection of old versions and compacted changes, one step per batch.
//!
//! [`Trim`] follows the history's change rows up to its floor. [`Sweep`] scans the replaced values below the floor,
//! which only pins need.

use std::ops::Bound;

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{KvOp, KvStore, Result, ScanRange, ValueStart};

use super::{
    Past,
    history::{Kind, parse_change, rows_from},
    pins::Pins,
};
use crate::{
    batch::Batch,
    head::ValueHead,
    internal::probes,
    layout::{self, SCAN_BYTES},
    tables::Table,
    transaction,
};

/// Maximum number of rows checked per batch.
const STEP_ROWS: usize = 256;
/// Maximum number of bytes checked per batch.
const STEP_BYTES: usize = 1 << 20;
/// Maximum number of steps when the state is opened.
const OPEN_STEPS_MAX: usize = 256;
/// Maximum number of steps per call outside `apply`.
const IDLE_STEPS_MAX: usize = 32;

/// A resumable scan for old versions that no pin needs.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    /// Number of history rows, or `None` until a pass has counted them.
    rows: Option<usize>,
    /// Upper bound for the rows that this pass has kept so far.
    kept: usize,
    /// The next step's start position, while a pass is in progress.
    next: Option<Bound<Bytes>>,
    /// Whether a revision was unpinned since this pass began, which requires another pass.
    is_pass_needed: bool,
    /// Number of rows below the floor that were added to the batch since the last step.
    unwritten: usize,
}

impl Sweep {
    /// Deletes the history that no pinned revision needs, and counts the rest. Called before the first entry is
    /// applied.
    ///
    /// A long history is left to later steps, so that it does not delay startup.
    pub(crate) fn open(kv: &dyn KvStore, pins: &Pins, applied: Index) -> Result<Sweep> {
        let mut rows = 0;
        let mut from = layout::all(layout::HISTORY).from;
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
        Ok(Sweep { rows: None, kept: rows, next: Some(from), ..Sweep::default() })
    }

    /// Counts a history row that was added to the batch, or that is now below the floor.
    pub(crate) fn row_added(&mut self) {
        (self.rows, self.kept) = (self.rows.map(|rows| rows + 1), self.kept + 1);
    }

    /// Counts a history row that was added to the batch although it is below the floor.
    pub(super) fn unwritten_row_added(&mut self) {
        self.row_added();
        self.unwritten += 1;
    }

    /// Schedules a pass that counts the rows again.
    pub(crate) fn recount(&mut self) {
        *self = Sweep { is_pass_needed: true, ..Sweep::default() };
    }

    #[cfg(test)]
    pub(crate) fn rows(&self) -> usize {
        self.rows.expect("the history was counted at the start")
    }

    /// Checks the next rows if a pass is in progress or needed, and adds deletions to the batch.
    pub(crate) fn step(&mut self, kv: &dyn KvStore, pins: &Pins, batch: &mut Batch) -> Result<()> {
        // These revisions' history rows may be in the current batch, which a pass over the store does not see yet.
        let unwritten = std::mem::take(&mut self.unwritten);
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
                self.kept = if pins.history().is_none() { batch.len() } else { unwritten };
                all.from
            }
            None => return Ok(()),
        };
        let (kept, next) = check_rows(kv, pins, from, |row| {
            // Two passes may run before the batch is written, and must not count a deletion twice.
            self.rows = self.rows.map(|rows| rows.saturating_sub(usize::from(batch.row(&row).is_none())));
            batch.set(row, None);
        })?;
        (self.kept, self.next) = (self.kept + kept, next);
        if self.next.is_none() {
            self.rows.get_or_insert(self.kept);
        }
        if self.rows == Some(0) {
            // The remaining range holds only deleted rows, which a store may be slow to skip.
            self.next = None;
        }
        Ok(())
    }
}

/// Checks the next history rows, and passes any that no pinned revision needs to `delete`. Returns the number of rows
/// kept below the floor, and the resume position unless there were no rows.
fn check_rows(
    kv: &dyn KvStore,
    pins: &Pins,
    from: Bound<Bytes>,
    mut delete: impl FnMut(Bytes),
) -> Result<(usize, Option<Bound<Bytes>>)> {
    let rows = ScanRange { from, ..layout::all(layout::HISTORY) };
    let (page, _) = layout::scan_rows(kv, &rows, STEP_ROWS, STEP_BYTES, false)?;
    let mut kept = 0;
    let next = page.last().map(|(row, _)| Bound::Excluded(row.clone()));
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

/// Tracks progress in deleting compacted changes.
#[derive(Debug, Default)]
pub(super) struct Trim {
    /// There are no changes before this revision.
    done_before: u64,
    /// The last deleted row. A store may be slow to skip deleted rows.
    last: Option<Bytes>,
    /// Whether there are no changes at all.
    is_empty: bool,
    /// Number of changes added since the last step.
    added: usize,
    /// Their oldest revision. A hidden range adds changes to a revision that the store already has.
    first_added: Option<u64>,
}

impl Trim {
    pub(super) fn row_added(&mut self, revision: u64) {
        (self.added, self.is_empty) = (self.added + 1, false);
        self.first_added = Some(self.first_added.map_or(revision, |first| first.min(revision)));
    }
}

impl Past {
    /// Adds the next deletions to the batch. The store must have all entries up to `written`.
    pub(crate) fn collect_garbage(&mut self, kv: &dyn KvStore, written: u64, batch: &mut Batch) -> Result<()> {
        self.sweep.step(kv, &self.pins, batch)?;
        self.hidden.saved.trim(kv, STEP_ROWS, batch)?;
        self.trim_history(kv, written, batch).map(drop)
    }

    /// Runs several steps between entry batches. An idle node would otherwise keep data that was deleted while a
    /// revision was pinned.
    pub(crate) fn collect_garbage_idle(&mut self, kv: &dyn KvStore, applied: u64, batch: &mut Batch) -> Result<()> {
        for _ in 0..IDLE_STEPS_MAX {
            self.sweep.step(kv, &self.pins, batch)?;
            if self.sweep.next.is_none() && !self.sweep.is_pass_needed {
                break;
            }
        }
        for _ in 0..IDLE_STEPS_MAX {
            let has_blocks = self.blocks.split(kv)?;
            if !self.trim_history(kv, applied, batch)? && !has_blocks {
                break;
            }
        }
        self.blocks.write(batch);
        self.hidden.saved.trim(kv, IDLE_STEPS_MAX * STEP_ROWS, batch)
    }

    /// Deletes the next compacted changes, plus twice as many as were added. Returns whether more remain.
    fn trim_history(&mut self, kv: &dyn KvStore, written: u64, batch: &mut Batch) -> Result<bool> {
        let trim = &mut self.trim;
        if trim.is_empty {
            return Ok(false);
        }
        let added = std::mem::take(&mut trim.added);
        let retained = self.pins.retained_from();
        let before = retained.into_iter().chain(trim.first_added.take()).fold(written + 1, u64::min);
        if before <= trim.done_before {
            return Ok(false);
        }
        let rows = rows_from(trim.done_before, before - 1);
        let rows = ScanRange { from: trim.last.clone().map_or(rows.from, Bound::Excluded), ..rows };
        let page = layout::scan(kv, &rows, STEP_ROWS + 2 * added, SCAN_BYTES.max(added << 10))?;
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
                let head = |start: ValueStart<'_>| ValueHead::decode_start(&replaced, start).map(|(head, _)| head);
                let is_needed = has_older_pin
                    && transaction::current(kv, batch, &replaced, false, |start| start.map(head).transpose())??
                        .is_some_and(|head| self.pins.is_needed(head.modified.0, position.revision.0));
                if probes::OLD_VALUE_PINNED.finds(is_needed) {
                    self.sweep.row_added();
                } else {
                    batch.set(replaced, None);
                }
            }
            batch.set(row, None);
        }
        Ok(true)
    }
}
