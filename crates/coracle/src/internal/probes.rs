//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// The state machine has pinned a revision for a client, whose deadline is not registered yet.
    PIN_REGISTRATION: Gap;
    /// A node has chosen its next comparison command, and the round or the leader may change first.
    COMPARISON_PROPOSAL: Gap;
    /// A leader has chosen the history's new size from a measurement that may be outdated at the entry.
    HISTORY_SHRINK: Gap;
    /// A typed replica has chosen to announce its version, skip or migrate, and the group may move on first.
    TYPED_CHORE: Gap;

    /// A client's pinned revision is released after its idle timeout.
    PIN_EXPIRED: Mark;
    /// A run leaves out a command whose caller has gone.
    RUN_MEMBER_DROPPED: Mark;

    /// A node proposes a remote command with the version that its client claims.
    CLAIMED_VERSION_TRUSTED: Bug;
    /// A node proposes a remote command without its idempotency key.
    REMOTE_RETRY_REPEATED: Bug;
    /// A member that joins after the key-value store's creation bootstraps another.
    STORE_CREATED_AGAIN: Bug;
    /// A run gets a new sequence number after an attempt with an unknown outcome.
    RUN_RENUMBERED: Bug;
    /// A run's replies are handed out as if it still had the commands that it has left out.
    RUN_REPLIES_SHIFTED: Bug;
    /// A node listens for commits only after it has repeated the waiting queries.
    WAIT_SUBSCRIBED_LATE: Bug;
    /// A permit whose client has gone stays open.
    PERMIT_NEVER_CLOSED: Bug;
}
