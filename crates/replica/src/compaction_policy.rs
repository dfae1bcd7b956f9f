//! Compaction policies of applications.

use std::{fmt, sync::Arc};

use coracle_core::Index;

/// Decides when to compact the log and how many entries to keep for slow peers. It replaces the `log_entries_max` and
/// `log_bytes_max` limits, and `log_entries_kept` then applies only to on-demand snapshots.
///
/// ```
/// use coracle_core::Index;
/// use coracle_replica::CompactionPolicy;
///
/// // Keeps between 1,000 and 5,000 applied entries.
/// let policy = CompactionPolicy::new(|log| (log.entries > 5000).then(|| Index(log.applied_index.0 - 1000)));
/// ```
///
/// The policy runs on the task that sends heartbeats, so it must not block.
#[derive(Clone)]
pub struct CompactionPolicy(Arc<Decide>);

type Decide = dyn Fn(&LogUse) -> Option<Index> + Send + Sync;

/// Log statistics passed to a [`CompactionPolicy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogUse {
    /// Number of applied entries in the log.
    pub entries: u64,
    /// Estimated size of the log in bytes.
    pub bytes: u64,
    /// Last applied index.
    pub applied_index: Index,
    /// Last applied index that survives a power loss. Compacting beyond it first makes the state durable, which for an
    /// in-memory state means taking a full snapshot.
    pub durable_index: Index,
    /// Size of the latest snapshot in bytes, or 0 if there is none.
    pub snapshot_bytes: u64,
}

impl CompactionPolicy {
    /// Creates a policy from a function that returns the last index to delete, or `None` to leave the log unchanged.
    ///
    /// The function is called after every state machine step, so it must be fast. Avoid returning a slightly higher
    /// index on every call, since each one triggers a compaction; delete many entries at once instead.
    ///
    /// The replica always keeps entries that are not yet durable in the state, and those that a snapshot transfer
    /// needs. For an in-memory state, a new snapshot would replace the one being transferred, so it is postponed until
    /// the log has grown by four times the size of the last snapshot.
    pub fn new(decide: impl Fn(&LogUse) -> Option<Index> + Send + Sync + 'static) -> CompactionPolicy {
        CompactionPolicy(Arc::new(decide))
    }

    pub(crate) fn decide(&self, log: &LogUse) -> Option<Index> {
        (self.0)(log)
    }
}

impl fmt::Debug for CompactionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CompactionPolicy")
    }
}
