//! The server simulator's probes in this crate.

coracle_level::internal::simulator::declare_probes! {
    /// A procedure has read a key or a collection's head, and entries are applied before its next read.
    ROW_READ: Gap;
    /// A procedure finds rows that contradict each other, and must run again.
    ROWS_INCONSISTENT: Mark;

    /// The executor has pinned a revision for a procedure that scans, and has not run it.
    PROCEDURE_PINNED: Gap;
    /// A user may no longer read what its pinned procedure without writes has read.
    PINNED_READS_DENIED: Recheck;
    /// The executor has run a procedure, and has not proposed its entry.
    PROCEDURE_RUN: Gap;
    /// Some rows of a new collection are staged, and the entry with its head is not proposed.
    ROWS_STAGED: Gap;
    /// An entry fails because a key that its procedure read has changed.
    PROCEDURE_CONFLICT: Mark;
    /// An entry fails because a range that its procedure scanned has changed.
    SCAN_CONFLICT: Mark;
    /// A transaction finds a watched key changed when it runs.
    WATCH_ABORTS_PROCEDURE: Mark;
    /// A watched key changes after its transaction has run, so that the entry fails.
    WATCH_ABORTS_ENTRY: Mark;
    /// A resent procedure had already committed, so its successors have seen writes that never happened.
    EARLIER_ATTEMPT_APPLIED: Mark;
    /// The executor waits for its entries because it holds too many uncommitted writes.
    SPECULATION_FULL: Mark;
    /// A procedure has run on the thread for long ones.
    LONG_PROCEDURE_RUN: Mark;
    /// A procedure waits because it would change a key that a long one has read.
    KEY_LOCKED: Mark;
    /// A follower resends a procedure after a leader change or a timeout.
    FORWARDED_PROCEDURE_RESENT: Mark;

    /// A blocking command has found nothing, and has neither a place in the queue nor a watch yet.
    CLIENT_BLOCKS: Gap;
    /// A blocking command's client has left, or its term has ended, while it was queued.
    POP_ABANDONED: Recheck;
    /// A procedure yields because it would take an element that is promised to a blocked client.
    ELEMENT_PROMISED: Mark;

    /// A read-only procedure has the roles of a limited user, and has not run.
    QUERY_AUTHORIZED: Gap;
    /// A user has lost a role while its read-only procedure waited or ran.
    QUERY_ROLES_CHANGED: Recheck;
    /// A read-only procedure has validated one of several reads, and not yet the rest.
    QUERY_VALIDATING: Gap;
    /// A key has changed since a read-only procedure read it.
    QUERY_KEY_CHANGED: Recheck;
    /// An entry was applied while a read-only procedure scanned keys.
    QUERY_RANGE_CHANGED: Recheck;
    /// An entry was applied while a read-only procedure validated several reads.
    QUERY_VALIDATION_OVERTAKEN: Recheck;
    /// The node was installing a snapshot while a read-only procedure ran.
    QUERY_STATE_REPLACED: Recheck;

    /// The sweeper has selected keys from a stale read, and has not run its command on them.
    SWEEPER_KEYS_SELECTED: Gap;
    /// The sweeper has selected a hash's expired fields, and has not committed their deletion.
    FIELDS_PURGED: Gap;
    /// The sweeper has read the rows that it moves or deletes after a rename or trim, and has not committed.
    ROWS_SETTLED: Gap;
    /// The sweeper finds a claim whose collection was deleted or replaced before it was settled.
    CLAIM_ORPHANED: Mark;
    /// A rename has moved only a collection's head, and has not committed.
    HEAD_MOVED: Gap;
    /// A collection is renamed before the sweeper has settled an earlier rename or trim.
    UNSETTLED_HEAD_MOVED: Mark;

    /// A subscriber has opened the watch for a feed, and has not started the feed.
    FEED_OPENED: Gap;
    /// A feed's watch fails, or its node loses contact with the cluster.
    FEED_BROKEN: Mark;
    /// A node has read the event setting and the subscriber counts, and does not watch them yet.
    MIRROR_READ: Gap;

    /// The executor forgets an entry's rows when the leader answers, before its own replica has applied them.
    /// A leader without a Redis port also leaves procedures to the followers.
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
    /// A pub/sub feed that has broken counts as running, so its subscribers stay connected and receive nothing.
    BROKEN_FEED_KEPT: Bug;
}
