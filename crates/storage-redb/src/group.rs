//! The data of one group: changes in memory on top of committed rows.

use std::{
    collections::VecDeque,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use coracle_core::{GroupId, Index};
use coracle_storage::Page;

use crate::{changes::Changes, database::Table};

/// Maximum number of full buffers that wait for their commit, including those being committed. Writes wait while there are more changes.
const FROZEN_MAX: usize = 2;

/// Interval at which a thread that waits for a commit checks again whether the disk is full.
const WAIT: Duration = Duration::from_millis(200);

/// The data of a group. Its users share it with the commit thread.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    layers: Mutex<Layers>,
    /// Notified when a commit ends, and when the engine stops.
    progress: Condvar,
}

/// Full buffers, the oldest first, each with the number of its last batch.
pub(crate) type Frozen = VecDeque<(Arc<Changes>, u64)>;

/// The layers of a group's data. Newer layers hide older ones.
#[derive(Default)]
pub(crate) struct Layers {
    /// Changes since the last buffer was frozen. Writes go here.
    pub(crate) changed: Changes,
    /// Full buffers that are being committed, or wait for that.
    pub(crate) frozen: Frozen,
    /// Committed rows, or `None` if there are none.
    pub(crate) table: Option<Arc<Table>>,
    /// Number of batches that were written.
    pub(crate) written: u64,
    /// Number of the last committed batch.
    pub(crate) committed: u64,
    /// Applied index of the last committed batch.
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

impl Group {
    pub(crate) fn new(id: GroupId, table: Option<Table>, applied: Index) -> Group {
        let layers = Layers {
            changed: Changes::after(applied),
            table: table.map(Arc::new),
            flushed: applied,
            ..Layers::default()
        };
        Group { id, layers: Mutex::new(layers), progress: Condvar::new() }
    }

    /// Locks the layers and ignores the poison: only the caller's code can panic under this lock, before anything has changed.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Layers> {
        self.layers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a commit ends, but only for a short time, because a commit that waits for space sends no notification.
    pub(crate) fn wait<'a>(&self, layers: MutexGuard<'a, Layers>) -> MutexGuard<'a, Layers> {
        self.progress.wait_timeout(layers, WAIT).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Wakes all waiting threads.
    pub(crate) fn notify(&self) {
        // Take the lock once: a thread that has checked the state but does not wait yet holds it.
        drop(self.lock());
        self.progress.notify_all();
    }

    /// Updates the layers after a commit: `table` now contains the oldest `count` buffers.
    pub(crate) fn apply_commit(&self, table: Option<Table>, count: usize) {
        let mut layers = self.lock();
        layers.table = table.map(Arc::new);
        let last = layers.frozen.drain(..count).next_back();
        if let Some((changes, number)) = last {
            (layers.committed, layers.flushed) = (number, changes.applied());
        }
        drop(layers);
        self.progress.notify_all();
    }
}

impl Layers {
    /// Returns whether another buffer can be frozen.
    pub(crate) fn has_room(&self) -> bool {
        self.frozen.len() < FROZEN_MAX
    }

    /// Returns how many bytes of changes can be written before a write has to wait, with buffers of `buffer_bytes`.
    pub(crate) fn room(&self, buffer_bytes: usize) -> usize {
        let buffers = FROZEN_MAX.saturating_sub(self.frozen.len()) + 1;
        (buffers * buffer_bytes).saturating_sub(self.changed.bytes())
    }

    /// Returns whether the batch with this number is neither in a frozen buffer nor committed yet.
    pub(crate) fn is_unfrozen(&self, batch: u64) -> bool {
        batch > self.frozen.back().map_or(self.committed, |(_, number)| *number)
    }

    /// Freezes the changes, so that the commit thread can write them.
    pub(crate) fn freeze(&mut self) {
        self.is_freeze_due = false;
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
}
