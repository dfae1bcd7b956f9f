//! A request to keep log entries that an archive still needs.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use coracle_core::Index;

/// The last index that compaction may delete, shared with a [`Replica`](crate::Replica). The default keeps nothing.
///
/// The log's byte limit and the disk reserve override it (C7). While it keeps anything, a leader dates its entries.
#[derive(Clone, Debug)]
pub struct LogHold(Arc<AtomicU64>);

impl Default for LogHold {
    fn default() -> LogHold {
        LogHold(Arc::new(AtomicU64::new(Index::MAX.0)))
    }
}

impl LogHold {
    /// Keeps the entries after `index`. The next compaction follows the new value.
    pub fn keep_after(&self, index: Index) {
        self.0.store(index.0, Ordering::Relaxed);
    }

    /// Keeps nothing, because the group has no archive.
    pub fn release(&self) {
        self.keep_after(Index::MAX);
    }

    pub(crate) fn index(&self) -> Option<Index> {
        Some(Index(self.0.load(Ordering::Relaxed))).filter(|index| *index != Index::MAX)
    }
}
