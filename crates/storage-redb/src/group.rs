//! The data of one group: changes in memory on top of committed rows.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use coracle_core::{GroupId, Index};
use coracle_storage::Page;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::{changes::Changes, database::Table, gaps::Gaps};

/// Maximum number of full buffers that are not durable yet. Writes wait while there are more changes.
const UNFLUSHED_MAX: usize = 2;
/// Maximum number of full buffers, including those in the journal. A read searches all of them.
const FROZEN_MAX: usize = 32;

/// Interval at which a thread that waits for a commit checks again whether the disk is full.
const WAIT: Duration = Duration::from_millis(200);

/// The data of a group. Its users share it with the commit thread.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    layers: Mutex<Layers>,
    /// Notified when a commit ends, and when the engine stops.
    progress: Condvar,
    /// Whether the group is in the commit thread's queue. Only changed under that queue's lock.
    pub(crate) is_queued: AtomicBool,
}

/// Full buffers, the oldest first, each with the number of its last batch.
pub(crate) type Frozen = VecDeque<(Arc<Changes>, u64)>;

/// The layers of a group's data. Newer layers hide older ones.
#[derive(Default)]
pub(crate) struct Layers {
    /// Changes since the last buffer was frozen. Writes go here.
    pub(crate) changed: Changes,
    /// Full buffers that are not merged into the committed rows yet.
    pub(crate) frozen: Frozen,
    /// Number of leading frozen buffers that are durable in the journal.
    pub(crate) journaled: usize,
    /// Numbers of the journal's chunks.
    pub(crate) journal: Range<u64>,
    /// The merge in progress.
    pub(crate) merge: Option<MergeProgress>,
    /// Whether all frozen buffers must be merged, however small they are.
    pub(crate) is_merge_due: bool,
    /// Number of timer ticks for which changes have waited for a merge.
    pub(crate) ticks: u32,
    /// Committed rows, or `None` if there are none. Only valid while `is_table_open` is set.
    pub(crate) table: Option<Arc<Table>>,
    /// Whether `table` is up to date. Each commit closes it, and the next read opens it again.
    pub(crate) is_table_open: bool,
    /// Whether the group is listed among those that may have unmerged changes.
    pub(crate) is_dirty: bool,
    /// First key whose page may not have been read into the cache yet.
    pub(crate) cold_from: Option<Vec<u8>>,
    /// Key ranges in which scans found only deleted rows.
    pub(crate) gaps: Gaps,
    /// Number of batches that were written.
    pub(crate) written: u64,
    /// Number of the last durable batch.
    pub(crate) committed: u64,
    /// Applied index of the last durable batch.
    pub(crate) flushed: Index,
    /// Rows of a snapshot that are not written to the database yet.
    pub(crate) incoming: Page,
    /// Whether a snapshot is replacing all data.
    pub(crate) is_replacing: bool,
    /// Whether `changed` contains puts of an incomplete batch, and so must not be frozen.
    pub(crate) is_staging: bool,
    /// Whether a flush waits for the end of that batch.
    pub(crate) is_freeze_due: bool,
}

/// Progress of merging the oldest frozen buffers into the committed rows, in key order.
#[derive(Clone, Debug)]
pub(crate) struct MergeProgress {
    /// Number of buffers.
    pub(crate) buffers: usize,
    /// End of their chunks in the journal.
    pub(crate) journal_end: u64,
    /// Number of rows in the buffers, counting a key once for each buffer that contains it.
    pub(crate) rows: usize,
    /// Number of those rows that are merged.
    pub(crate) merged_rows: usize,
    /// Last merged key.
    pub(crate) last: Option<Vec<u8>>,
}

impl Group {
    pub(crate) fn new(id: GroupId, has_rows: bool, applied: Index) -> Group {
        let layers = Layers {
            changed: Changes::after(applied),
            cold_from: has_rows.then(Vec::new),
            flushed: applied,
            ..Layers::default()
        };
        Group { id, layers: Mutex::new(layers), progress: Condvar::new(), is_queued: AtomicBool::new(false) }
    }

    /// Locks the layers and ignores the poison: only the caller's code can panic under this lock, before anything has
    /// changed.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Layers> {
        self.layers.lock()
    }

    /// Waits until a commit ends, but only for a short time, because a commit that waits for space sends no
    /// notification.
    pub(crate) fn wait<'a>(&self, mut layers: MutexGuard<'a, Layers>) -> MutexGuard<'a, Layers> {
        self.progress.wait_for(&mut layers, WAIT);
        layers
    }

    /// Wakes all waiting threads.
    pub(crate) fn notify(&self) {
        // Take the lock once: a thread that has checked the state but does not wait yet holds it.
        drop(self.lock());
        self.progress.notify_all();
    }

    /// Updates the layers after a commit: the committed rows now contain the oldest `count` buffers.
    pub(crate) fn apply_commit(&self, count: usize) {
        let mut layers = self.lock();
        layers.close_table();
        if count > 0 {
            layers.mark_durable(count);
            layers.frozen.drain(..count);
            layers.journaled = layers.journaled.saturating_sub(count);
            match layers.merge.take() {
                Some(merge) => layers.journal.start = merge.journal_end,
                None => layers.ticks = 0,
            }
            layers.is_merge_due &= !layers.frozen.is_empty() || layers.is_freeze_due;
            layers.gaps.clear();
        }
        drop(layers);
        self.progress.notify_all();
    }
}

impl Layers {
    /// Lets go of the committed rows, which keep redb from reusing the pages of their commit.
    pub(crate) fn close_table(&mut self) {
        (self.table, self.is_table_open) = (None, false);
    }

    /// Drops the changes that are not frozen, and rejects writes until all data is replaced.
    pub(crate) fn begin_replacing(&mut self) {
        (self.is_replacing, self.is_staging, self.is_freeze_due) = (true, false, false);
        self.changed = Changes::default();
        self.incoming = Page::new();
        self.gaps.invalidate();
    }

    /// Returns whether there are changes that are not merged into the committed rows.
    pub(crate) fn has_unmerged(&self) -> bool {
        self.is_unfrozen(self.written) || !self.frozen.is_empty()
    }

    /// Records that the oldest `count` frozen buffers are durable.
    pub(crate) fn mark_durable(&mut self, count: usize) {
        if count > self.journaled {
            let (changes, number) = &self.frozen[count - 1];
            (self.committed, self.flushed) = (*number, changes.applied());
        }
    }

    /// Returns how many more buffers can be frozen.
    fn free_slots(&self) -> usize {
        let unflushed = self.frozen.len() - self.journaled;
        UNFLUSHED_MAX.saturating_sub(unflushed).min(FROZEN_MAX.saturating_sub(self.frozen.len()))
    }

    /// Returns whether another buffer can be frozen.
    pub(crate) fn has_room(&self) -> bool {
        self.free_slots() > 0
    }

    /// Returns how many bytes of changes can be written before a write has to wait, if buffers are frozen at
    /// `freeze_bytes`.
    pub(crate) fn room(&self, freeze_bytes: usize, buffer_bytes: usize) -> usize {
        let room = ((self.free_slots() + 1) * freeze_bytes).saturating_sub(self.changed.bytes());
        self.merge_allowance(buffer_bytes).map_or(room, |allowance| allowance.min(room))
    }

    /// Returns how many more bytes of changes the merge in progress admits.
    ///
    /// The allowance grows with the merge's progress, from a quarter of `buffer_bytes` to one and a half times that
    /// size. Writes that outpace the merge therefore wait for one of its transactions at a time, rather than for all of
    /// them.
    pub(crate) fn merge_allowance(&self, buffer_bytes: usize) -> Option<usize> {
        let merge = self.merge.as_ref()?;
        let quarter = buffer_bytes as u64 / 4;
        let allowed = quarter + 5 * quarter * merge.merged_rows as u64 / merge.rows.max(1) as u64;
        let newer = self.changed.bytes() + self.frozen_bytes(merge.buffers..self.frozen.len());
        Some((allowed as usize).saturating_sub(newer))
    }

    /// Returns the memory that some of the frozen buffers take.
    pub(crate) fn frozen_bytes(&self, buffers: Range<usize>) -> usize {
        self.frozen.range(buffers).map(|(changes, _)| changes.bytes()).sum()
    }

    /// Returns whether the batch with this number is neither in a frozen buffer nor committed yet.
    pub(crate) fn is_unfrozen(&self, batch: u64) -> bool {
        batch > self.frozen.back().map_or(self.committed, |(_, number)| *number)
    }

    /// Freezes the changes, so that the commit thread can write them.
    pub(crate) fn freeze(&mut self) {
        self.is_freeze_due = false;
        self.gaps.end_version();
        let applied = self.changed.applied();
        let full = std::mem::replace(&mut self.changed, Changes::after(applied));
        self.frozen.push_back((Arc::new(full), self.written));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_is_frozen_only_once() {
        let mut layers = Layers { written: 3, ..Layers::default() };
        assert!(layers.is_unfrozen(3));
        layers.freeze();
        layers.written = 4;
        assert!(!layers.is_unfrozen(3) && layers.is_unfrozen(4));
        layers.frozen.clear();
        layers.committed = 3;
        assert!(!layers.is_unfrozen(3) && layers.is_unfrozen(4));
    }

    #[test]
    fn merge_admits_writes_in_proportion_to_its_progress() {
        let mut layers = Layers::default();
        layers.changed.set(b"old", Some(&vec![0; 5000].into()));
        layers.freeze();
        assert_eq!(layers.merge_allowance(4000), None);
        let mut allowance = |merged_rows| {
            layers.merge = Some(MergeProgress { buffers: 1, journal_end: 1, rows: 10, merged_rows, last: None });
            layers.merge_allowance(4000)
        };
        assert_eq!([0, 2, 10].map(&mut allowance), [Some(1000), Some(2000), Some(6000)]);
        layers.changed.set(b"new", Some(&vec![0; 6000].into()));
        assert_eq!(layers.merge_allowance(4000), Some(0));
    }
}
