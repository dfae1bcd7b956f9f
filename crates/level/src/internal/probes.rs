//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// A write has its sequence number and floor, and is not sent yet. Later writes overtake it.
    WRITE_NUMBERED: Gap;
    /// A write succeeds under its sequence number after an attempt with an unknown outcome.
    WRITE_RETRIED: Mark;
    /// An ordered writer resends a write that may have been applied.
    PIPELINE_RESENT: Mark;
    /// An ordered writer gives up on a write with an unknown outcome, and must fence it.
    PIPELINE_ABANDONED: Mark;

    /// An optimistic transaction has finished its reads, and has not committed its writes.
    TRANSACTION_READ: Gap;
    /// An optimistic transaction's commit fails because its read set has changed.
    TRANSACTION_CONFLICT: Mark;
    /// A range delete has read the keys for its hooks, and has not committed.
    CLEAR_KEYS_READ: Gap;

    /// A contender has read a lock's queue, and has neither claimed the lock nor begun to watch.
    LOCK_QUEUE_READ: Gap;
    /// Another contender has claimed the lock since the queue was read.
    LOCK_TAKEN: Recheck;
}
