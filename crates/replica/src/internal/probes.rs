//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// The newest snapshot is known, and another may arrive from the leader before the others are deleted.
    SNAPSHOT_CLEANUP: Gap;
    /// A snapshot of the node's own state is written but not committed, while the state moves on or is replaced.
    SNAPSHOT_COMMIT: Gap;
    /// A chunk is due for a peer, and its snapshot may be deleted or unpinned before it is read.
    SNAPSHOT_CHUNK_READ: Gap;
    /// A snapshot's last chunk is written, and the log or the leader may change before the replica learns of it.
    SNAPSHOT_RECEIVED: Gap;
    /// The log starts after a received snapshot, which the state has not installed yet.
    SNAPSHOT_INSTALLATION: Gap;
    /// A flush has begun at one index, and later entries are applied before it reports.
    BACKGROUND_FLUSH: Gap;
    /// Entries are requested from the log, which may be compacted or truncated before they are read.
    LOG_READ_REQUESTED: Gap;

    /// A log read finds that its entries were compacted or truncated after it was requested.
    LOG_READ_OUTDATED: Mark;
    /// A compaction keeps entries for a peer that catches up after a snapshot.
    LOG_KEPT_FOR_PEER: Mark;
    /// A finished snapshot is dropped, because the store has one that is at least as new.
    OWN_SNAPSHOT_SUPERSEDED: Mark;
    /// The state installs a snapshot from the snapshot store.
    SNAPSHOT_FILE_INSTALLED: Mark;
    /// The state switches to a snapshot that it has received without a file.
    SNAPSHOT_ROWS_INSTALLED: Mark;
    /// Snapshot files that the log no longer continues are deleted.
    SNAPSHOTS_PRUNED: Mark;
    /// A peer already has a part of the snapshot when its transfer starts.
    TRANSFER_RESUMED: Mark;
    /// A snapshot transfer ends before the peer has caught up.
    TRANSFER_ABORTED: Mark;
    /// A state that was set aside or given up has caught up again.
    STATE_REBUILT: Mark;
    /// A former leader returns forwarded commands, which wait for the next one.
    FORWARD_RETURNED: Mark;
    /// A read loses its leader before it is confirmed, and waits for the next one.
    READ_RETURNED: Mark;
    /// A new leader serves without counting an outage, because no quorum agrees on the time of day.
    CLOCKS_DISAGREE: Mark;

    /// The core's bug of this name: a follower ignores the answer to a read request that it has repeated.
    LATE_READ_ANSWER_IGNORED: Bug;
    /// The core's bug of this name: a leader sends entries again after a fixed time.
    RESEND_ON_TIMEOUT: Bug;
    /// A leader takes its own system clock for the wall time.
    LEADER_CLOCK_TRUSTED: Bug;
    /// A new leader serves requests before it has counted the outage.
    OUTAGE_COUNTED_LATE: Bug;
    /// A leader dates its entries for the archive by its own system clock.
    DATED_BY_OWN_CLOCK: Bug;
    /// A leader keeps appending commands behind an old date entry.
    DATE_NOT_REFRESHED: Bug;
}
