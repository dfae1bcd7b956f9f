//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// The log acknowledges a block that is not synced.
    LOG_NOT_SYNCED: Bug;
    /// A new log segment's name is not synced.
    SEGMENT_NAME_NOT_SYNCED: Bug;
}
