//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// The commit thread has chosen the frozen buffers to make durable, and writes may freeze more.
    FLUSH_PLANNED: Gap;
    /// Frozen buffers are durable, while reads still use the old rows and writes wait for the buffers' slots.
    FLUSH_COMMITTED: Gap;
    /// The rows contain only a part of the journaled buffers, between two transactions of a merge.
    MERGE_STEP: Gap;
    /// The value log collector has chosen its segments, and rows may gain or lose pointers to them.
    COLLECTION_PLANNED: Gap;
    /// The collector has read live values, whose rows may change before it points them to the copies.
    VALUES_READ_FOR_MOVE: Gap;
    /// A read holds a pointer, whose segment may be collected and deleted before it reads the value.
    VALUE_READ: Gap;
    /// A scan has copied the active buffer, and reads the other layers while writes, merges and commits continue.
    SCAN: Gap;
    /// A rewrite has copied only some of the rows, and commits continue.
    REWRITE_STEP: Gap;
    /// A snapshot has discarded the buffers, but reads still see the old rows.
    SNAPSHOT_SWITCH: Gap;

    /// A row was overwritten or deleted after the collector read its value, and must not point to the copy.
    MOVED_ROW_CHANGED: Recheck;
    /// A range that a scan found empty may have a row by now, and must not be recorded as empty.
    EMPTY_RANGE_CHANGED: Recheck;
    /// A commit changes a row that a rewrite has already passed, and must change the copy too.
    COPIED_ROW_CHANGED: Recheck;

    /// A group opens with changes in its journal.
    JOURNAL_REPLAYED: Mark;
    /// A copied row reuses its origin's pointer into the value log.
    VALUE_SHARED: Mark;
    /// A write waits for the commit thread.
    WRITE_STALLED: Mark;
    /// A group opens with the rows of a snapshot whose transfer was interrupted.
    INCOMPLETE_SNAPSHOT_DELETED: Mark;
    /// A database is moved aside, and a new engine takes its place.
    DATABASE_SET_ASIDE: Mark;

    /// A commit references values that are not synced.
    VALUE_LOG_NOT_SYNCED: Bug;
    /// Deletions in the journal are lost in a restart.
    JOURNAL_LOSES_DELETIONS: Bug;
}
