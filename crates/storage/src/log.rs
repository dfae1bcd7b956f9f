//! Raft logs.

use coracle_core::{Base, EntryBatch, EntryBatches, GroupId, HardState, Index, LogRead, Membership, Persist, Term};

use crate::Result;

/// Changes to the log of one group. They are applied atomically.
/// The order is: truncate, repair, append, set the hard state, compact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBatch {
    /// Group that the log belongs to.
    pub group: GroupId,
    /// Deletes the entry at this index and all later ones.
    pub truncate_from: Option<Index>,
    /// Replaces existing entries, damaged or not, by these.
    /// They are in ascending order. The log must hold each index with the same term before the batch, and the batch must not truncate it.
    pub repaired: EntryBatches,
    /// Entries to append. They follow the last entry that remains.
    pub entries: EntryBatches,
    /// New hard state; `None` keeps the present one.
    pub hard_state: Option<HardState>,
    /// New start of the log: deletes the entry at this index and all earlier ones.
    pub base: Option<Base>,
}

impl LogBatch {
    /// Creates the batch for a write that the core requests.
    pub fn new(group: GroupId, persist: Persist) -> LogBatch {
        let Persist { ticket: _, truncate_from, repaired, entries, hard_state, base } = persist;
        LogBatch { group, truncate_from, repaired, entries, hard_state, base: base.map(|base| *base) }
    }

    /// Creates a batch that only appends.
    pub fn append(group: GroupId, entries: Vec<EntryBatch>) -> LogBatch {
        let entries = entries.into();
        LogBatch { group, truncate_from: None, repaired: EntryBatches::new(), entries, hard_state: None, base: None }
    }
}

/// Contents of a log when it was opened.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RecoveredLog {
    /// Term, vote and commit hint.
    pub hard_state: HardState,
    /// Start of the log: index and term of the last compacted entry, and the membership there.
    pub base: Base,
    /// First index of each term in the log, in ascending order. Damaged entries count.
    pub terms: Vec<(Index, Term)>,
    /// Membership entries of the whole log, in ascending order. Damaged ones are missing.
    pub memberships: Vec<(Index, Membership)>,
    /// Index of the last entry. If the log has no entries, it is the index of `base`.
    pub last_index: Index,
    /// The most recent entries, up to the last one. They begin after the last damaged entry.
    pub tail: Vec<EntryBatch>,
    /// Indexes of damaged entries, in ascending order. Their terms are known, but their data is not what was written.
    pub damaged: Vec<Index>,
    /// Whether a damaged entry may hold a membership that is not in `memberships`.
    pub is_membership_damaged: bool,
}

impl RecoveredLog {
    /// Returns whether nothing was ever written to the log.
    /// A node that is still joining a cluster has no entries either, but its `base` has a membership.
    pub fn is_empty(&self) -> bool {
        self.last_index == Index::ZERO && self.hard_state == HardState::default() && self.base.membership.is_none()
    }
}

/// Logs of all groups of a node.
pub trait LogStore: Send + Sync {
    /// Reads the log of `group` and syncs it. Data that was only in a cache is on disk when this method returns.
    /// The result includes at most about `tail_bytes_max` bytes of recent entries.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    /// Fails if anything but the data of entries is damaged, for example if the term of an entry is unknown.
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog>;

    /// Writes batches of one or many groups. Each batch is written atomically.
    /// All of them are as durable as the store promises when this method returns.
    /// Batches of the same group are written in order.
    ///
    /// # Errors
    /// Fails if a write or sync fails, or if a batch does not fit its log.
    /// - [`StorageError::Invalid`](crate::StorageError::Invalid): nothing was written.
    /// - [`StorageError::Full`](crate::StorageError::Full): nothing was written, and the caller repeats the same write later.
    /// - Any other error: the store refuses all further writes, and the caller stops permanently.
    fn write(&self, batches: &[LogBatch]) -> Result<()>;

    /// Reads the entries from `from` to `to`, both included. Returns as many as fit in `bytes_max`, but at least one.
    /// Reads also work while a write is in progress.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if the log ends before `from`.
    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead>;

    /// Drops cached copies of the entries that [`LogStore::read`] would return, so that a scrub reads them from the device. This is only a hint.
    fn evict(&self, _group: GroupId, _from: Index, _to: Index, _bytes_max: usize) {}

    /// Returns whether `write` never waits for a device.
    /// The caller may then write on its own thread, and the store is never [full](crate::StorageError::Full).
    fn never_blocks(&self) -> bool {
        false
    }
}
