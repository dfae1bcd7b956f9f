//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// A commit references values that are not synced.
    VALUE_LOG_NOT_SYNCED: Bug;
    /// Deletions in the journal are lost in a restart.
    JOURNAL_LOSES_DELETIONS: Bug;
}
