//! One group's data: in-memory changes layered over committed rows.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use coracle_core::{GroupId, Index};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::incoming::Incoming;
use crate::{
    buffer::{changes::Changes, gaps::Gaps},
    database::Table,
};

/// Maximum number of frozen buffers that are not durable yet. Writes block once the active buffer is full too.
const UNFLUSHED_MAX: usize = 2;
/// Maximum number of frozen buffers, including journaled ones. A read searches all of them.
const FROZEN_MAX: usize = 32;

/// Interval at which a thread that waits for a commit rechecks whether the disk is full.
const WAIT: Duration = Duration::from_millis(200);

/// A group's data, shared between its handles and the commit thread.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    layers: Mutex<Layers>,
    /// Notified when a commit completes, and when the engine stops.
    progress: Condvar,
    /// Whether the group is in the commit thread's queue. Only changed under that queue's lock.
    pub(crate) is_queued: AtomicBool,
}

/// Frozen buffers, oldest first, each with its last batch number.
pub(crate) type Frozen = VecDeque<(Arc<Changes>, u64)>;

/// A group's data, in layers. Newer layers shadow older ones.
#[derive(Default)]
pub(crate) struct Layers {
    /// Changes since the last buffer was frozen. Writes go here.
    pub(crate) changed: Changes,
    /// Full buffers that are not merged into the committed rows yet.
    pub(crate) frozen: Frozen,
    /// Number of leading frozen buffers that are durable in the journal.
    pub(crate) journaled: usize,
    /// Chunk numbers in the journal.
    pub(crate) journal: Range<u64>,
    /// The merge in progress.
    pub(crate) merge: Option<MergeProgress>,
    /// Whether all frozen buffers must be merged, however small they are.
    pub(crate) is_merge_due: bool,
    /// Timer ticks that the changes have been waiting for a merge.
    pub(crate) ticks: u32,
    /// Committed rows, or `None` if there are none. Only valid while `is_table_open` is set.
    pub(crate) table: Option<Arc<Table>>,
    /// Whether `table` is up to date. Each commit closes it, and the next read opens it again.
    pub(crate) is_table_open: bool,
    /// Whether the group is on the engine's dirty list.
    pub(crate) is_dirty: bool,
    /// First key whose page may not have been read into the cache yet.
    pub(crate) cold_from: Option<Vec<u8>>,
    /// Key ranges in which scans found only deleted rows.
    pub(crate) gaps: Gaps,
    /// Number of batches that were written.
    pub(crate) written: u64,
    /// The last durable batch number.
    pub(crate) committed: u64,
    /// The last durable batch's applied index.
    pub(crate) flushed: Index,
    /// Snapshot rows that are not written to the database yet.
    pub(crate) incoming: Incoming,
    /// Whether a snapshot is replacing all data.
    pub(crate) is_replacing: bool,
    /// Whether `changed` contains puts from an incomplete batch, and so must not be frozen.
    pub(crate) is_staging: bool,
    /// Whether to freeze `changed` as soon as the batch is complete and there is room.
    pub(crate) is_freeze_due: bool,
}

/// Progress of merging the oldest frozen buffers into the committed rows, in key order.
#[derive(Clone, Debug)]
pub(crate) struct MergeProgress {
    /// Number of buffers being merged.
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

    /// Locks the layers. A panic leaves them consistent: only the caller's code can panic under this lock, and only
    /// before anything has changed.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Layers> {
        self.layers.lock()
    }

    /// Waits for a commit to complete, with a short timeout, because a commit that is blocked on a full disk sends no
    /// notification.
    pub(crate) fn wait<'a>(&self, mut layers: MutexGuard<'a, Layers>) -> MutexGuard<'a, Layers> {
        self.progress.wait_for(&mut layers, WAIT);
        layers
    }

    /// Wakes all waiting threads.
    pub(crate) fn notify(&self) {
        // Take the lock briefly: a thread that has checked the state but is not waiting yet still holds it.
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
    /// Releases the committed rows, which keep redb from reusing their commit's pages.
    pub(crate) fn close_table(&mut self) {
        (self.table, self.is_table_open) = (None, false);
    }

    /// Drops the changes that are not frozen, and rejects writes until all data is replaced.
    pub(crate) fn begin_replacing(&mut self) {
        (self.is_replacing, self.is_staging, self.is_freeze_due) = (true, false, false);
        self.changed = Changes::default();
        self.incoming = Incoming::default();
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
    /// size. Writes that outpace the merge therefore wait for one transaction at a time, rather than for the whole
    /// merge.
    pub(crate) fn merge_allowance(&self, buffer_bytes: usize) -> Option<usize> {
        let merge = self.merge.as_ref()?;
        let quarter = buffer_bytes as u64 / 4;
        let allowed = quarter + 5 * quarter * merge.merged_rows as u64 / merge.rows.max(1) as u64;
        let newer = self.changed.bytes() + self.frozen_bytes(merge.buffers..self.frozen.len());
        Some((allowed as usize).saturating_sub(newer))
    }

    /// Returns the memory used by the given frozen buffers.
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
