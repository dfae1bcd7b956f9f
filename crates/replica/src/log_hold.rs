//! A request to keep log entries that an archive still needs.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use coracle_core::Index;

/// The last index that compaction may delete, shared with a [`Replica`](crate::Replica). The default keeps everything.
///
/// The log's byte limit and the disk reserve override it (C7).
#[derive(Clone, Debug, Default)]
pub struct LogHold(Arc<AtomicU64>);

impl LogHold {
    /// Keeps the entries after `index`. The next compaction follows the new value.
    pub fn keep_after(&self, index: Index) {
        self.0.store(index.0, Ordering::Relaxed);
    }

    pub(crate) fn index(&self) -> Index {
        Index(self.0.load(Ordering::Relaxed))
    }
}
