//! The server simulator's probes in this crate.

coracle_kv::internal::simulator::declare_probes! {
    /// A history page is read, and not yet delivered. Other watchers leave requests meanwhile.
    HISTORY_PAGE_READ: Gap;
    /// A waiting request needs other revisions, keys or fields than the page contains.
    REQUEST_NOT_COVERED: Recheck;
    /// A watcher is so far behind that its request goes to the lagging lane.
    WATCHER_LAGS: Mark;
}
