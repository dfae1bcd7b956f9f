//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// A long read is between two steps, while entries are applied, history is compacted or the state is replaced.
    LONG_READ_STEP: Gap;
    /// A scan at a pinned revision has read current values, which may be replaced before it reads their history.
    PINNED_PAGE: Gap;
    /// A snapshot, backup or hash is between two pieces, while entries are applied or the state is replaced.
    SNAPSHOT_PIECE: Gap;
    /// A snapshot has read hidden rows, which may be reclaimed before it reads the saved ones.
    HIDDEN_PAGE: Gap;
    /// A procedure has looked up the hidden ranges and the expiry time, and reads rows that may be newer.
    PROCEDURE_READ: Gap;
    /// A batch is in the store, but its time and key counts are not published to procedures yet.
    BATCH_WRITTEN: Gap;
    /// Applied entries are in the store, but not published to watchers and the user table yet.
    BATCH_UNPUBLISHED: Gap;

    /// A key that a procedure read has another value or expiry when its effects are applied.
    EXPECTED_KEY_CHANGED: Recheck;
    /// A procedure's condition no longer holds when its effects are applied.
    PROCEDURE_CONDITION_FAILED: Recheck;
    /// A key in a range that must be unchanged was written after the revision.
    KEY_WRITTEN_SINCE_READ: Recheck;
    /// A key in a range that must be unchanged may have been deleted after the revision.
    KEY_DELETED_SINCE_READ: Recheck;
    /// The sending node accepted a write that the user table at its entry does not permit.
    WRITE_NOT_ADMITTED: Recheck;
    /// A key's current value is newer than the pinned revision.
    PINNED_KEY_REPLACED: Recheck;
    /// A scan finds a current value that is newer than the pinned revision.
    PINNED_ROW_REPLACED: Recheck;
    /// A value's change is compacted, but a pinned revision still shows the value.
    OLD_VALUE_PINNED: Recheck;
    /// A collection in the garbage queue has a head, a guard or a claim, so its elements must stay.
    COLLECTION_STILL_HELD: Recheck;
    /// Finished rows in the garbage queue must stay, because a snapshot is reading the queue.
    GARBAGE_QUEUE_IN_SNAPSHOT: Recheck;
    /// A hidden row is reclaimed during a snapshot, and must be saved for it.
    HIDDEN_ROW_IN_SNAPSHOT: Recheck;
    /// A snapshot or a rebuild has replaced the state during a long read.
    READ_STATE_REPLACED: Recheck;
    /// A snapshot or a rebuild has replaced the state during a snapshot, backup or hash.
    SNAPSHOT_STATE_REPLACED: Recheck;

    /// A write replaces a row that a large delete has hidden.
    HIDDEN_ROW_OVERWRITTEN: Mark;
    /// Reclamation passes a row that was written after its range was hidden.
    RECLAIM_PASSES_NEW_ROW: Mark;
    /// A time entry leaves queued collections to the next one.
    GARBAGE_STEP_INCOMPLETE: Mark;
    /// A time entry leaves due keys, which read as absent until they are deleted.
    EXPIRY_BACKLOG: Mark;

    /// The garbage collector deletes the rows that a renamed collection still has under its old key.
    CLAIMS_IGNORED: Bug;
    /// A table's replaced and cleared rows are not kept for snapshots and hashes.
    TABLE_PINS_IGNORED: Bug;
}
