//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// A lagging watch has read a page from the history, and has not rejoined the live changes.
    WATCH_HISTORY_READ: Gap;
}
