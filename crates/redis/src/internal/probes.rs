//! The server simulator's probes in this crate.

coracle_kv::internal::simulator::declare_probes! {
    /// The executor forgets an entry's rows when the leader answers, before its own replica has applied them.
    /// As in version 0.1.2, a leader without a Redis port also leaves procedures to the followers.
    ROWS_RETIRED_ON_ANSWER: Bug;
    /// Rows that are sent ahead of their entry are hidden from the next procedure, on such a follower.
    STAGED_ROWS_HIDDEN: Bug;
    /// A procedure scans keys among uncommitted writes, and its entry does not check the scan.
    SCAN_UNCHECKED: Bug;
    /// A deadline is computed from the replica's own estimate of the log's time.
    DEADLINE_FROM_ESTIMATE: Bug;
    /// A queued blocking pop still runs after its client has disconnected.
    POP_OUTLIVES_CLIENT: Bug;
    /// A transaction commits although a watched key has changed.
    WATCHED_KEYS_IGNORED: Bug;
}
