//! The record of past changes. A commit reports each change here once, and [`Past`] keeps what its readers need.
//!
//! | Part | Keeps | For | Replicated |
//! |---|---|---|---|
//! | [`history`] | Every change since the last compaction, while enabled | Reads and watches of past revisions | Yes |
//! | [`pins`] | The values visible at pinned revisions | Snapshots and long reads | In part |
//! | [`deletions`] | Recently deleted keys | The `Unchanged` condition | Yes |
//! | [`hidden`] | Large deleted ranges, until their rows are reclaimed | Every read | Yes |
//! | [`changes`] | Recent changes, in memory | Watches | No |

pub(super) mod changes;
mod collector;
pub(super) mod deletions;
pub(super) mod hidden;
pub(super) mod history;
pub(super) mod pins;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use coracle_core::{Index, LogTime};
use coracle_kv::{Change, Revision, history::Position};
use coracle_storage::{KvStore, Result};

use self::{
    changes::ChangeRecorder,
    collector::{Sweep, Trim},
    deletions::Deletions,
    hidden::Hidden,
    history::{Blocks, History, Kind},
    pins::SharedPins,
};
use super::{
    batch::Batch,
    commit::Cause,
    head::{StoredValue, ValueHead},
    layout,
    transaction::{self, Changes},
};

pub(crate) struct Past {
    pub(super) history: History,
    pub(super) blocks: Blocks,
    pub(super) pins: SharedPins,
    pub(super) deletions: Deletions,
    pub(super) hidden: Hidden,
    pub(super) changes: ChangeRecorder,
    /// Whether any revision may be pinned. Checked when `apply` is called, and set when an entry pins its revision.
    pub(super) is_any_pinned: bool,
    pub(super) sweep: Sweep,
    trim: Trim,
    /// The history's size after the last batch, for the node.
    pub(super) history_bytes: Arc<AtomicU64>,
    /// The current entry's changes, for watchers.
    watched: Vec<Change>,
}

/// A committed change to one key.
pub(crate) struct KeyChange<'a> {
    pub(super) row: &'a Bytes,
    pub(super) before: Option<ValueHead>,
    /// The new header and row value, or `None` for a deletion.
    pub(super) after: Option<&'a (ValueHead, Bytes)>,
    pub(super) cause: Cause,
}

impl Past {
    /// Creates an empty record. Watches can start after `revision`.
    pub(super) fn new(revision: u64) -> Past {
        let (history, blocks, pins, deletions, hidden, sweep, trim, history_bytes, watched) = Default::default();
        let changes = ChangeRecorder::new(revision);
        Past {
            history,
            blocks,
            pins,
            deletions,
            hidden,
            changes,
            is_any_pinned: false,
            sweep,
            trim,
            history_bytes,
            watched,
        }
    }

    /// Restarts garbage collection after the tables were loaded.
    pub(super) fn restart(&mut self, kv: &dyn KvStore, applied: Index) -> Result<()> {
        self.pins.set_history(self.history.span());
        (self.sweep, self.trim) = (Sweep::open(kv, &self.pins, applied)?, Trim::default());
        Ok(())
    }

    /// Returns whether a value written at `modified` and replaced by the entry at `index` is visible at a pinned
    /// revision.
    pub(super) fn is_needed(&self, modified: Revision, index: u64) -> bool {
        self.is_any_pinned && self.pins.is_needed(modified.0, index)
    }

    /// Keeps the values that the entry at `index` replaces, if a pinned revision or the history needs them.
    ///
    /// With `split`, the copies are written ahead of the entry's own batch, in chunks of that size and with that
    /// applied index. Readers ignore such a row as long as the current value exists, and an entry that is replayed
    /// after a crash writes the same rows.
    pub(super) fn keep_replaced(
        &mut self,
        kv: &dyn KvStore,
        index: u64,
        changes: &Changes,
        split: Option<(usize, Index)>,
        batch: &mut Batch,
    ) -> Result<()> {
        if !self.is_any_pinned {
            return Ok(());
        }
        let mut part = Batch::new(false);
        for (row, change) in changes.iter() {
            if !change.before.is_some_and(|before| change.after.is_some() && self.is_needed(before.modified, index)) {
                continue;
            }
            let history = layout::history_key(layout::user_key(row), index);
            let before =
                transaction::current(kv, batch, row, true, |it| it.map(|it| Bytes::copy_from_slice(it.bytes)))?;
            if !self.history.is_enabled() {
                self.sweep.row_added();
            }
            let Some(before) = before else { continue };
            // A value that is still in the batch has no origin in the store.
            let Some((bytes_max, applied)) = split.filter(|_| batch.row(row).is_none()) else {
                batch.set_copy(history, row, before);
                continue;
            };
            part.set_copy(history, row, before);
            if part.bytes() >= bytes_max {
                let _guard = self.pins.lock_write();
                kv.write_with_copies(part.take(), part.take_copies(), applied)?;
            }
        }
        batch.append(part);
        Ok(())
    }

    /// Like [`Past::keep_replaced`], for one row that the batch has not changed yet, without a history.
    pub(super) fn keep_stored(&mut self, kv: &dyn KvStore, row: &Bytes, index: u64, batch: &mut Batch) -> Result<()> {
        if self.is_any_pinned
            && let Some(before) = kv.get(row)?
            && self.is_needed(ValueHead::decode(row, &before)?.0.modified, index)
        {
            self.sweep.row_added();
            batch.set_copy(layout::history_key(layout::user_key(row), index), row, before);
        }
        Ok(())
    }

    /// Records a change by the entry at `index`. With `tracks_deletion`, it also enters [`Deletions`].
    pub(super) fn record(
        &mut self,
        index: u64,
        time: LogTime,
        change: &KeyChange<'_>,
        tracks_deletion: bool,
        batch: &mut Batch,
    ) {
        if self.history.is_enabled() {
            self.journal(index, time, change, batch);
        }
        let key = || change.row.slice(1..);
        match (change.after, change.cause) {
            _ if !self.changes.is_on() => {}
            (_, Cause::Garbage) => {}
            (Some((head, _)), Cause::Put) => self.changes.put(head.created, head.version),
            (Some((head, bytes)), _) => {
                let value = StoredValue { head: *head, value: bytes.slice(head.len()..) }.into();
                self.watched.push(Change::Put { key: key(), value });
            }
            (None, Cause::Expiry) => self.watched.push(Change::Expired { key: key() }),
            (None, _) => self.watched.push(Change::Deleted { key: key() }),
        }
        if tracks_deletion {
            self.deletions.add(index, key());
        }
    }

    /// Records a hidden value's deletion at its earlier revision, for the readers that still need that revision.
    fn record_reclaimed(&mut self, at: Position, row: &Bytes, (head, bytes): (ValueHead, Bytes), batch: &mut Batch) {
        let key = layout::user_key(row);
        let is_in_history = self.history.span().is_some_and(|(floor, _)| floor <= at.revision.0);
        if is_in_history {
            self.append(at, Kind::Deleted, key, Some(head), batch);
        }
        if self.is_needed(head.modified, at.revision.0) {
            batch.set_copy(layout::history_key(key, at.revision.0), row, bytes);
            if !is_in_history {
                self.sweep.unwritten_row_added();
            }
        }
        self.blocks.record(key, -1);
    }

    /// Publishes the changes up to `revision`, which are in the store now.
    pub(super) fn publish(&mut self, revision: u64) {
        self.history_bytes.store(self.history.status().map_or(0, |status| status.bytes), Ordering::Relaxed);
        let floor = self.history.span().map_or(u64::MAX, |(floor, _)| floor);
        let clears = &self.hidden.clears;
        self.changes.publish(revision, &clears[clears.partition_point(|clear| clear.revision < floor)..]);
    }

    /// Passes the changes since the last call to the watchers' feed.
    pub(super) fn end_commit(&mut self) {
        if !self.watched.is_empty() {
            self.changes.list(std::mem::take(&mut self.watched));
        }
    }
}
