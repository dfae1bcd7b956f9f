//! Raft logs.

use coracle_core::{Base, EntryBatch, EntryBatches, GroupId, HardState, Index, LogRead, Membership, Persist, Term};

use crate::Result;

/// Changes to one group's log, applied atomically in this order: truncate, repair, append, set the hard state, compact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBatch {
    /// Group that the log belongs to.
    pub group: GroupId,
    /// Deletes the entry at this index and all later ones.
    pub truncate_from: Option<Index>,
    /// Replacements for existing entries, damaged or not, in ascending order. The log must already contain each index
    /// with the same term, and this batch must not truncate it.
    pub repaired: EntryBatches,
    /// Entries to append after any truncation.
    pub entries: EntryBatches,
    /// New hard state, or `None` to keep the current one.
    pub hard_state: Option<HardState>,
    /// New log base. Deletes the entry at this index and all earlier ones.
    pub base: Option<Base>,
}

impl LogBatch {
    /// Creates the batch for a write requested by the core.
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

/// The contents of a log at the time it was opened.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RecoveredLog {
    /// Term, vote and commit hint.
    pub hard_state: HardState,
    /// Log base: the index, term and membership at the last compacted entry.
    pub base: Base,
    /// First index of each term in the log, in ascending order, including damaged entries. Only entries above the base
    /// count, so the first pair starts right after it, and the list is empty if there are no entries.
    pub terms: Vec<(Index, Term)>,
    /// All intact membership entries in the log, in ascending order.
    pub memberships: Vec<(Index, Membership)>,
    /// Index of the last entry, or the index of `base` if the log is empty.
    pub last_index: Index,
    /// The most recent entries, ending with the last one. They all follow the last damaged entry.
    pub tail: Vec<EntryBatch>,
    /// Indexes of damaged entries, in ascending order. Their terms are known, but their data is corrupt.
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

/// The write-ahead logs for all groups on a node. With [`OwnLog`](crate::OwnLog), this is the only trait that a store's
/// author has to implement.
///
/// # Rules
///
/// - Group IDs, node IDs and cluster IDs use all 64 bits: each group `g` has a side log with the ID 2^63 + `g`. SQL
///   integers are signed, so cast them. Indexes and terms stay below 2^63, except for `to` in a read, so clamp it
///   to the last index first.
/// - A log that was never written is empty, with a default base and hard state.
/// - Entries are stored with their kind and term, and may be empty or several MiB large. The store may divide them into
///   runs as it likes. [`RecoveredLog::memberships`] holds the decoded entries of kind `Membership`.
/// - Any entry above the base can be truncated, even a committed one, and be replaced in the same term.
/// - A batch that installs a snapshot truncates all entries, sets a base beyond them, and may append right after it.
/// - [`LogShape`](crate::LogShape) validates batches and tracks the terms, and [`Bounded`](crate::Bounded) applies a
///   read's limit.
/// - If the store can detect corrupt entries, it lists them in [`RecoveredLog::damaged`], and they can be repaired or
///   truncated. A torn write is either complete or absent.
pub trait LogStore: Send + Sync {
    /// Reads and syncs the log for `group`, so that any data that was only cached is on disk when this method returns.
    /// A store that syncs every write needs no further sync. The result includes the most recent entries that fit into
    /// roughly `tail_bytes_max` bytes, which is all of them if the log is smaller.
    ///
    /// # Errors
    /// Fails if the log cannot be read, or if anything other than entry data is damaged, for example if an entry's term
    /// is unknown.
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog>;

    /// Writes batches for one or more groups. Each batch is atomic, and batches for the same group are written in
    /// order. When this method returns, all of them are as durable as the store promises.
    ///
    /// # Errors
    /// Fails if a write or sync fails, or if a batch does not fit its log.
    /// - [`StorageError::Invalid`](crate::StorageError::Invalid): nothing was written, for any group. A batch is
    ///   invalid if it leaves a gap or an overlap, lowers the term, truncates at or below the base, moves the base
    ///   backwards or beyond entries that it keeps, or repairs an entry that the log lacks.
    /// - [`StorageError::Full`](crate::StorageError::Full): nothing was written, and the caller retries the same write
    ///   later.
    /// - Any other error, such as `Io` for a failed sync: the store rejects all further writes with `Stopped`,
    ///   `recover` fails, and the caller stops permanently.
    fn write(&self, batches: &[LogBatch]) -> Result<()>;

    /// Reads the entries in `from..=to`, where `to` may lie beyond the log. Returns as many as fit in `bytes_max`, by
    /// their `Entry::size`, but at least one. Returns `Compacted` if `from` is at or below the base, which index 0
    /// always is. Reads can run before [`LogStore::recover`], and concurrently with a write.
    ///
    /// # Errors
    /// Fails if the store cannot be read, and with `Invalid` if the log ends before `from`, or `to` is below `from`.
    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead>;

    /// Drops cached copies of the entries that [`LogStore::read`] would return, so that a scrub reads them from the
    /// device. This is only a hint.
    fn evict(&self, _group: GroupId, _from: Index, _to: Index, _bytes_max: usize) {}

    /// Returns whether `write` never blocks on a device. If so, the caller may write directly on its own thread, and
    /// the store is never [full](crate::StorageError::Full).
    fn never_blocks(&self) -> bool {
        false
    }
}
