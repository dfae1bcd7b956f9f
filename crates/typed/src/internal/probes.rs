//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// A command needs a version that some member does not support at its entry.
    VERSION_NOT_ACCEPTED: Mark;
    /// An entry raises the state's version.
    STATE_MIGRATED: Mark;
    /// A run is a retry, or its session rejects it.
    RUN_NOT_ADMITTED: Mark;

    /// A replica continues although it has lost a field.
    LOST_FIELD_IGNORED: Bug;
    /// A field that this release has removed suspends the replica.
    REMOVAL_SUSPENDS: Bug;
    /// Only the last command in a repeated run is recorded as having no effect.
    REPEATED_RUN_IN_FEED: Bug;
    /// Installing a snapshot does not repeat the waiting queries.
    SNAPSHOT_WAKES_NO_WAITER: Bug;
    /// Timers request no wake-up for those that exceed an entry's limit.
    TIMER_BACKLOG_FORGOTTEN: Bug;
    /// The group accepts an announcement that contradicts another member's commands.
    CONFLICTING_COMMANDS_ACCEPTED: Bug;
    /// A command that fails keeps its changes to the tables' row counts and sizes.
    ROLLBACK_KEEPS_COUNT: Bug;
    /// Sessions are written in a later batch than the rows that their commands have changed.
    SESSIONS_WRITTEN_LATE: Bug;
    /// Rows that a range reads ahead count as work, although the pages differ between replicas.
    READ_AHEAD_METERED: Bug;
}
