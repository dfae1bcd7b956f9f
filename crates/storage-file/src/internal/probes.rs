//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// A read has located its entries, which may be truncated, compacted or relocated before it reads them.
    LOG_READ: Gap;
    /// A segment has left the log, and a crash may come before its file is deleted.
    SEGMENT_REMOVAL: Gap;

    /// A write copies live entries out of the oldest segment.
    ENTRIES_RELOCATED: Mark;
    /// A write removes entries from the end of a log.
    ENTRIES_TRUNCATED: Mark;

    /// The log acknowledges a block that is not synced.
    LOG_NOT_SYNCED: Bug;
    /// A new log segment's name is not synced.
    SEGMENT_NAME_NOT_SYNCED: Bug;
}
