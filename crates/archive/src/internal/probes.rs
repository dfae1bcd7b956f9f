//! The server simulator's probes in this crate.

coracle::storage::internal::simulator::declare_probes! {
    /// A leader deletes old objects.
    ARCHIVE_PRUNED: Mark;
    /// The log was compacted before its entries were archived.
    ARCHIVE_GAP: Mark;

    /// A leader goes on to the next segment after an upload has failed.
    FAILED_SEGMENT_SKIPPED: Bug;
    /// A leader prunes up to a snapshot that is still within the window.
    PRUNED_WITHIN_WINDOW: Bug;
    /// A leader deletes the objects before a snapshot that it has not read back.
    UNREAD_SNAPSHOT_TRUSTED: Bug;
    /// A leader that lacks the next entries starts another timeline.
    GAP_STARTS_TIMELINE: Bug;
    /// A restore to a time includes the writes up to the next note.
    RESTORE_OVERSHOOTS: Bug;
}
