//! Transactions, leases and pins.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Effects, KeyRange, Ranked, Revision, ScanPage, ScanSpec, Score, Value,
    history::{EventPage, EventQuery, HistoryCommand, HistoryStatus, Operand, RangePage, RangeQuery, Relation},
};

/// Identifies a lease. Unless a client has chosen it, the ID is normally the revision at which the lease was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(pub u64);

impl std::fmt::Display for LeaseId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// When a key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Expiry {
    /// The key never expires.
    #[default]
    Never,
    /// The key expires this long after the write. While the cluster has a leader, it is deleted within about 10 ms of
    /// that time, or 200 ms before cluster format 19.
    After(Duration),
    /// The key is deleted when the lease expires or is revoked.
    Lease(LeaseId),
    /// The key keeps its current expiry. A new key never expires.
    Keep,
    /// The key expires at this log time. Use a time from [`ReadRequest::Deadlines`] to make a copy expire with the
    /// original.
    At(Duration),
}

/// A precondition of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Condition {
    /// The key exists.
    Exists(Bytes),
    /// The key does not exist.
    Absent(Bytes),
    /// The key was last modified at this revision.
    RevisionIs(Bytes, Revision),
    /// The key has this value.
    ValueIs(Bytes, Bytes),
    /// No key in the range was written or deleted after this revision.
    ///
    /// Replicas track only the last 10,000 deletions, so the condition fails if more have happened since the revision.
    /// It also fails for any revision from before a restore, or before a large range delete.
    Unchanged(KeyRange, Revision),
    /// Compares a field with the operand, for every key in the range.
    ///
    /// An empty range counts as one key whose numeric fields are all 0, and for which every value compare fails.
    Compare(KeyRange, Relation, Operand),
}

/// One operation in a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Step {
    /// Reads a key, including the effects of earlier steps. Returns [`StepResult::Value`].
    Get(Bytes),
    /// Sets a key. Returns [`StepResult::Done`].
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// When the key expires. Replaces any previous expiry.
        expiry: Expiry,
    },
    /// Deletes a key. Returns [`StepResult::Removed`] with 1, or 0 if the key did not exist.
    Delete(Bytes),
    /// Adds to a 64-bit decimal integer, keeping the key's expiry. Returns [`StepResult::Integer`] with the new value.
    Increment(Bytes, i64),
    /// Deletes a key range. Returns [`StepResult::Removed`] with the number of keys deleted.
    Clear {
        /// The range.
        range: KeyRange,
        /// Maximum number of keys to delete, in key order, or `None` for all.
        limit: Option<u32>,
        /// Whether `limit` counts from the upper bound.
        reverse: bool,
    },
    /// Changes a key's expiry and keeps its value. Nothing is written if the expiry is unchanged. Returns
    /// [`StepResult::Found`].
    Expire {
        /// The key.
        key: Bytes,
        /// The new expiry.
        expiry: Expiry,
    },
    /// Creates a collection: a marker key plus a key range that holds the elements. Returns [`StepResult::Value`] with
    /// the key's previous value.
    ///
    /// If the key does not exist, the step deletes any elements left over from an earlier collection and sets the key.
    /// Otherwise it changes nothing. Either way, later steps can add elements.
    ///
    /// If the key holds a different value, later single-key writes to the elements are skipped and return
    /// [`StepResult::Done`], until the next `Create` that is not itself skipped.
    Create {
        /// The key.
        key: Bytes,
        /// The value, which marks the key as a collection.
        value: Bytes,
        /// The key range that holds the elements.
        elements: KeyRange,
    },
    /// Deletes a collection if it is empty. Returns [`StepResult::Removed`] with 1 if the key was deleted.
    DeleteEmpty {
        /// The key.
        key: Bytes,
        /// The value that marks the key as a collection. A key with a different value is kept.
        value: Bytes,
        /// The key range that holds the elements.
        elements: KeyRange,
    },
    /// Pushes an element onto a [list](crate::ListPositions). Returns [`StepResult::Integer`] with the new
    /// length.
    Push {
        /// The list key.
        list: Bytes,
        /// The element.
        value: Bytes,
        /// Whether to push to the front instead of the back.
        front: bool,
    },
    /// Trims a [list](crate::ListPositions) to an index range. Returns [`StepResult::Removed`] with the
    /// number of elements removed, or [`StepResult::Elements`].
    Trim {
        /// The list key.
        list: Bytes,
        /// Index of the first element to keep. Index 0 is the list's first element, and -1 its last.
        first: i64,
        /// Index of the last element to keep. If it is before `first`, nothing is kept.
        last: i64,
        /// Whether to return the removed elements, in list order.
        values: bool,
    },
    /// Sets a member's score in a [ranking](crate::RankingKeys). Returns [`StepResult::Value`] with the
    /// previous [`Score`], encoded.
    Rank {
        /// The ranking's key prefix.
        ranking: Bytes,
        /// The member name.
        name: Bytes,
        /// The new score, or `None` to remove the member.
        score: Option<Score>,
    },
    /// Removes members from a [ranking](crate::RankingKeys). Returns [`StepResult::Removed`] with the
    /// number removed, or [`StepResult::Members`].
    Unrank {
        /// The ranking's key prefix.
        ranking: Bytes,
        /// The members to remove.
        members: Ranked,
        /// Whether to return the removed members, in score order.
        values: bool,
    },
    /// Like [`Step::Increment`], but returns [`StepResult::Value`] instead of failing the transaction. Requires a store
    /// in this process.
    TryIncrement(Bytes, i64),
    /// Reads a key range, including the effects of earlier steps. Returns [`StepResult::Range`]. Put it before a write
    /// to get the previous values.
    Range(Box<RangeQuery>),
    /// Writes a key that must exist, and otherwise fails the transaction. Returns [`StepResult::Done`].
    /// Requires a store in this process.
    Rewrite {
        /// The key.
        key: Bytes,
        /// The new value, or `None` to keep the current one.
        value: Option<Bytes>,
        /// When the key expires.
        expiry: Expiry,
    },
    /// Starts a nested transaction, whose two branches are the steps that follow. Build it with
    /// [`Transaction::into_steps`]. Returns [`StepResult::Branch`], and the steps that it skips return nothing.
    If {
        /// Conditions that select the branch. They see the state before the outermost transaction.
        conditions: Vec<Condition>,
        /// Number of steps to run if all conditions hold.
        then: u32,
        /// Number of steps after those, to run if any condition fails.
        otherwise: u32,
    },
}

/// An if/then/else transaction, applied atomically as one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Transaction {
    /// Conditions that select the branch.
    pub conditions: Vec<Condition>,
    /// Steps to run if all conditions hold.
    pub then: Vec<Step>,
    /// Steps to run if any condition fails.
    pub otherwise: Vec<Step>,
}

impl Transaction {
    /// Converts the transaction to steps that nest it within another.
    pub fn into_steps(self) -> impl Iterator<Item = Step> {
        let Transaction { conditions, then, otherwise } = self;
        let len = |steps: &[Step]| u32::try_from(steps.len()).unwrap_or(u32::MAX);
        let start = Step::If { conditions, then: len(&then), otherwise: len(&otherwise) };
        [start].into_iter().chain(then).chain(otherwise)
    }

    /// Returns the conditions, including the nested ones.
    pub fn all_conditions(&self) -> impl Iterator<Item = &Condition> {
        let nested = self.then.iter().chain(&self.otherwise).flat_map(|step| match step {
            Step::If { conditions, .. } => &conditions[..],
            _ => &[],
        });
        self.conditions.iter().chain(nested)
    }
}

/// A [`Step`]'s result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StepResult {
    /// The step has no result.
    Done,
    /// The key's value, if it exists.
    Value(Option<Value>),
    /// Number of keys deleted.
    Removed(u64),
    /// The new integer value.
    Integer(i64),
    /// Whether the key exists.
    Found(bool),
    /// The removed list elements.
    Elements(Vec<Bytes>),
    /// The removed ranking members, with their scores.
    Members(Vec<(Bytes, Score)>),
    /// The records in a range.
    Range(RangePage),
    /// Whether a nested transaction's conditions held.
    Branch(bool),
}

/// A write request for [`KvExt::update`](crate::KvExt::update).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum WriteRequest {
    /// Executes a transaction. Returns [`WriteResponse::Transaction`].
    Transaction(Transaction),
    /// Grants a lease with this TTL. Returns [`WriteResponse::Granted`].
    Grant(Duration),
    /// Renews each lease for its full TTL. Returns [`WriteResponse::KeptAlive`].
    KeepAlive(Vec<LeaseId>),
    /// Revokes a lease and deletes its keys. Revoking an unknown lease is not an error. Returns
    /// [`WriteResponse::Revoked`].
    Revoke(LeaseId),
    /// Pins the current revision on every replica, so that any node can serve
    /// [`ReadAt::Revision`](crate::ReadAt::Revision) reads. Returns [`WriteResponse::Pinned`]. To renew the pin before
    /// it expires, send another `Pin` with its revision.
    Pin {
        /// The pin's TTL.
        hold: Duration,
        /// The pinned revision to renew, or `None` for a new pin.
        revision: Option<Revision>,
    },
    /// Releases a pin. Releasing an unknown pin is not an error. Returns [`WriteResponse::Unpinned`].
    Unpin(Revision),
    /// Commits a procedure's effects. Returns [`WriteResponse::Completed`] or [`WriteResponse::Conflict`].
    Effects(Box<Effects>),
    /// Delivers a message to every replica's subscribers, and changes nothing. Returns [`WriteResponse::Signaled`].
    Signal(Bytes),
    /// Grants a lease with a chosen ID, or like [`WriteRequest::Grant`] if that is 0. Returns
    /// [`WriteResponse::Granted`].
    GrantWithId(LeaseId, Duration),
    /// Enables, disables or compacts the history. Returns [`WriteResponse::History`].
    History(HistoryCommand),
}

/// The response to a [`WriteRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum WriteResponse {
    /// The transaction's outcome.
    Transaction(Outcome),
    /// The new lease.
    Granted(LeaseId),
    /// Whether each lease was renewed. `false` means that the lease expired or never existed, its owner was removed, or
    /// the user lost write access to one of its keys.
    KeptAlive(Vec<bool>),
    /// Number of keys deleted with the lease.
    Revoked(u64),
    /// The pinned revision.
    Pinned(Revision),
    /// The pin was released.
    Unpinned,
    /// The effects were applied. For a retry, the revision and reply come from the attempt that was applied.
    Completed(Revision, Bytes),
    /// The effects were rejected because this key was not as expected or, with `None`, because a condition failed.
    /// Sessions do not cache this response, so the procedure can run again under the same idempotency key.
    Conflict(Option<Bytes>),
    /// The signal was delivered.
    Signaled,
    /// The resulting history status, or `None` if history is disabled.
    History(Option<HistoryStatus>),
}

/// A [`Transaction`]'s result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The transaction's revision. If nothing changed, this is the revision it read.
    pub revision: Revision,
    /// Whether all conditions held. Same as [`succeeded`](Outcome::succeeded).
    pub held: bool,
    /// One result per step in the branch that ran.
    pub results: Vec<StepResult>,
}

impl Outcome {
    /// Returns `true` if every condition held and the `then` branch ran, or `false` if `otherwise` ran.
    pub fn succeeded(&self) -> bool {
        self.held
    }
}

/// A read request for [`KvExt::lookup`](crate::KvExt::lookup).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadRequest {
    /// Counts the keys in a range. Returns [`ReadResponse::Count`].
    Count(KeyRange),
    /// Reads each key's remaining TTL. Returns [`ReadResponse::TimesToLive`].
    TimesToLive(Vec<Bytes>),
    /// Reads a lease's remaining TTL and its keys. Returns [`ReadResponse::Lease`].
    Lease(LeaseId),
    /// Takes a snapshot on the serving node and reads the first page of a scan, in one round trip. Returns
    /// [`ReadResponse::Opened`]. No snapshot is kept if the scan fits in one page.
    Open {
        /// The first page.
        scan: ScanSpec,
        /// Snapshot idle timeout.
        hold: Duration,
    },
    /// Reads the log time at which each key expires. Returns [`ReadResponse::Deadlines`].
    Deadlines(Vec<Bytes>),
    /// Reads a key range with its metadata. Returns [`ReadResponse::Range`].
    Range(Box<RangeQuery>),
    /// Reads past changes. Returns [`ReadResponse::Events`].
    Events(EventQuery),
    /// Reads the history status. Returns [`ReadResponse::History`].
    History,
    /// Lists leases in ID order. Returns [`ReadResponse::Leases`].
    Leases {
        /// The lowest ID to return.
        from: LeaseId,
        /// Maximum number of leases. The node's page limit also applies.
        limit: u32,
    },
    /// Like [`ReadRequest::Events`], but allows a larger page, which costs less per event.
    ManyEvents {
        /// The changes to read.
        query: EventQuery,
        /// Maximum size of the page in memory. The store may return less.
        bytes_max: u32,
    },
}

/// The response to a [`ReadRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadResponse {
    /// Number of keys.
    Count(u64),
    /// For each key: `None` if it does not exist, `Some(None)` if it never expires, and its remaining TTL otherwise.
    TimesToLive(Vec<Option<Option<Duration>>>),
    /// `None` if the lease has expired or never existed.
    Lease(Option<LeaseStatus>),
    /// The scan's first page. If `more` is set, the node holds a snapshot at the read's revision.
    Opened(ScanPage),
    /// Key deadlines in log time, a monotonic clock that starts when the cluster is created. For keys, it includes the
    /// outages that their TTLs have counted.
    Deadlines {
        /// The current log time.
        now: Duration,
        /// For each key: `None` if it does not exist, `Some(None)` if it never expires, and its deadline otherwise.
        keys: Vec<Option<Option<Duration>>>,
    },
    /// The records in a range.
    Range(RangePage),
    /// Past changes.
    Events(EventPage),
    /// The history status, or `None` if history is disabled.
    History(Option<HistoryStatus>),
    /// Leases and their statuses, without attached keys.
    Leases(Vec<(LeaseId, LeaseStatus)>),
}

/// A lease's current state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    /// The TTL granted by each renewal.
    pub ttl: Duration,
    /// Time until the lease expires.
    pub remaining: Duration,
    /// Keys attached to the lease.
    pub keys: Vec<Bytes>,
}
