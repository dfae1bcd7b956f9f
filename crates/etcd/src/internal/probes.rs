//! The server simulator's probes in this crate.

coracle_level::internal::simulator::declare_probes! {
    /// A read-only transaction has its revision and its permissions, and has not read its ranges.
    READ_TXN_AUTHORIZED: Gap;
    /// A transaction runs again because a range that it reads contains expired keys.
    TXN_FINDS_DUE_KEYS: Mark;
    /// A revocation has found its lease, and has not revoked it.
    LEASE_FOUND: Gap;

    /// A contender has read the older contenders, and has neither checked its own key nor begun to watch.
    LOCK_QUEUE_READ: Gap;
    /// A contender's key has expired or was deleted while it waited.
    LOCK_KEY_LOST: Recheck;
    /// A contender's call ends before it wins, so that its key is deleted.
    CONTENDER_WITHDRAWN: Mark;

    /// A new watcher has read the latest revision, and does not receive the store's signals yet.
    WATCHER_CREATED: Gap;
    /// A watcher has found its next events, and has neither checked the users again nor sent them.
    WATCHER_PAGE_FOUND: Gap;
    /// The users have changed since a watcher's range was checked.
    WATCHER_ROLES_CHANGED: Recheck;
    /// A progress request has its revision, and the watchers have not been brought up to it.
    PROGRESS_REVISION_READ: Gap;
    /// A watcher's signals have ended, after a snapshot, lag or a lost leader, and are opened again.
    SIGNALS_REOPENED: Mark;
    /// A watcher is canceled because its next revision has been compacted.
    WATCHER_COMPACTED: Mark;

    /// An etcd watch that starts in the past omits its first revision.
    WATCH_OMITS_START: Bug;
    /// An etcd watch that has caught up skips a revision when two arrive together.
    WATCH_SKIPS_REVISION: Bug;
    /// etcd's linearizable ranges are served from the local replica.
    STALE_RANGE: Bug;
    /// An etcd delete is retried without its sequence number, so it can take effect twice and answer from the retry.
    DELETE_NOT_DEDUPLICATED: Bug;
    /// An etcd watch on a node that installs a snapshot skips the revisions that the snapshot covers.
    WATCH_SKIPS_SNAPSHOT: Bug;
}
