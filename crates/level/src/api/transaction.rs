//! Conditional updates, leases and pins: operations that a cluster supports from format 2 on.
//!
//! [`Step::Expire`], [`Step::Create`], [`Step::DeleteEmpty`], [`Expiry::Keep`] and [`Expiry::At`] need format 3.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{KeyRange, Ranked, Revision, Score, Value};

/// ID of a lease: the revision at which it was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(pub u64);

impl std::fmt::Display for LeaseId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Time at which a key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Expiry {
    /// The key stays until it is deleted.
    #[default]
    Never,
    /// The key is deleted this long after the write, and at most about 200 ms later while the cluster has a leader.
    After(Duration),
    /// The key is deleted with the lease.
    Lease(LeaseId),
    /// The key keeps the expiry that it has. A new key never expires.
    Keep,
    /// The key is deleted at this time of the log. [`ReadRequest::Deadlines`] returns such times, so that a copy of a key can end with the key.
    At(Duration),
}

/// Condition of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Condition {
    /// The key exists.
    Exists(Bytes),
    /// The key does not exist.
    Absent(Bytes),
    /// The key was last written at this revision.
    RevisionIs(Bytes, Revision),
    /// The key has this value.
    ValueIs(Bytes, Bytes),
    /// No key in the range was written or deleted after this revision.
    ///
    /// Replicas remember the last 10,000 deletions. If more have happened since the revision, the condition does not hold.
    /// It never holds for a revision from before a restore.
    Unchanged(KeyRange, Revision),
}

/// Operation in a branch of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Step {
    /// Returns the value of a key, as the steps before have left it: [`StepResult::Value`].
    Get(Bytes),
    /// Sets a key: [`StepResult::Done`].
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// Time at which the key expires. A `Put` replaces the expiry of the value before.
        expiry: Expiry,
    },
    /// Removes a key: [`StepResult::Removed`] with 1, or with 0 if it was absent.
    Delete(Bytes),
    /// Adds to a 64-bit decimal integer: [`StepResult::Integer`] with the sum. The key keeps its expiry.
    Increment(Bytes, i64),
    /// Removes the keys in a range: [`StepResult::Removed`] with their number.
    Clear {
        /// The range.
        range: KeyRange,
        /// Maximum number of keys to remove, in key order; `None` for all. A transaction removes at most 100,000 keys.
        limit: Option<u32>,
        /// Whether `limit` counts from the end of the range.
        reverse: bool,
    },
    /// Changes the expiry of a key, and keeps its value: [`StepResult::Found`]. A key that has this expiry already is not written.
    Expire {
        /// The key.
        key: Bytes,
        /// The new expiry.
        expiry: Expiry,
    },
    /// Begins a collection, which is a key whose elements are the keys of a range: [`StepResult::Value`] with the value of the key before.
    ///
    /// If the key is absent, the step removes all elements that an earlier collection has left, and sets the key. Otherwise it changes nothing.
    /// Later steps can therefore add elements, whether the collection is new or not.
    ///
    /// If the key has another value, later steps that write a single key skip the elements, and return [`StepResult::Done`]. This ends with the next `Create` that is not skipped.
    Create {
        /// The key.
        key: Bytes,
        /// The value, which marks the key as a collection.
        value: Bytes,
        /// Range of the elements.
        elements: KeyRange,
    },
    /// Ends a collection that has no elements: [`StepResult::Removed`] with 1 if the step has removed the key.
    DeleteEmpty {
        /// The key.
        key: Bytes,
        /// The value that marks the key as a collection. A key with another value stays.
        value: Bytes,
        /// Range of the elements.
        elements: KeyRange,
    },
    /// Adds an element to an end of a [list](crate::ListPositions): [`StepResult::Integer`] with the new length.
    ///
    /// This step and the following ones need cluster format 3.
    Push {
        /// Key of the list.
        list: Bytes,
        /// The element.
        value: Bytes,
        /// Whether the element becomes the first one, and not the last one.
        front: bool,
    },
    /// Removes the elements of a [list](crate::ListPositions) before and after a part: [`StepResult::Removed`] with their number, or [`StepResult::Elements`].
    Trim {
        /// Key of the list.
        list: Bytes,
        /// Index of the first element of the part. The first element of the list has index 0, and the last one index -1.
        first: i64,
        /// Index of the last element of the part. If it is before `first`, the part is empty.
        last: i64,
        /// Whether to return the removed elements, in their order.
        values: bool,
    },
    /// Sets the score of a member of a [ranking](crate::RankingKeys): [`StepResult::Value`] with the value of the member's key before, which is a [`Score`].
    Rank {
        /// Prefix of the ranking.
        ranking: Bytes,
        /// Name of the member.
        name: Bytes,
        /// The new score, or `None` to remove the member.
        score: Option<Score>,
    },
    /// Removes members of a [ranking](crate::RankingKeys): [`StepResult::Removed`] with their number, or [`StepResult::Members`].
    Unrank {
        /// Prefix of the ranking.
        ranking: Bytes,
        /// The members.
        members: Ranked,
        /// Whether to return the removed members, in the order of their scores.
        values: bool,
    },
}

/// Conditional transaction: takes effect as a whole, as one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Transaction {
    /// Conditions, checked before the steps.
    pub conditions: Vec<Condition>,
    /// Steps if all conditions hold.
    pub then: Vec<Step>,
    /// Steps if a condition does not hold.
    pub otherwise: Vec<Step>,
}

/// Result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum StepResult {
    /// The step has no result.
    Done,
    /// Value of the key.
    Value(Option<Value>),
    /// Number of removed keys.
    Removed(u64),
    /// New value of the integer.
    Integer(i64),
    /// Whether the key exists.
    Found(bool),
    /// Removed elements of a list.
    Elements(Vec<Bytes>),
    /// Names and scores of removed members of a ranking.
    Members(Vec<(Bytes, Score)>),
}

/// State-changing request of [`Kv::update`](crate::Kv::update).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum WriteRequest {
    /// Executes a conditional transaction: [`WriteResponse::Transaction`].
    Transaction(Transaction),
    /// Grants a lease with this time to live: [`WriteResponse::Granted`].
    Grant(Duration),
    /// Renews leases, each for its full time to live: [`WriteResponse::KeptAlive`].
    KeepAlive(Vec<LeaseId>),
    /// Ends a lease and deletes its keys: [`WriteResponse::Revoked`]. Revoking an unknown lease is not an error.
    Revoke(LeaseId),
    /// Pins the revision of this request on every replica, so that reads with [`ReadAt::Revision`](crate::ReadAt::Revision) see it on any node: [`WriteResponse::Pinned`].
    /// The pin ends after this time unless [`WriteRequest::Pin`] is repeated with the same revision.
    Pin {
        /// Time until the pin ends.
        hold: Duration,
        /// Pinned revision to renew; `None` for a new pin.
        revision: Option<Revision>,
    },
    /// Ends a pin: [`WriteResponse::Unpinned`]. Ending an unknown pin is not an error.
    Unpin(Revision),
}

/// Result of an [`WriteRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum WriteResponse {
    /// Result of a transaction.
    Transaction(Outcome),
    /// The new lease.
    Granted(LeaseId),
    /// For each lease, whether it was renewed. `false`: the lease has expired or never existed, its owner was removed, or the user can no longer write all of its keys.
    KeptAlive(Vec<bool>),
    /// Number of keys that were deleted with the lease.
    Revoked(u64),
    /// The pinned revision.
    Pinned(Revision),
    /// The pin has ended.
    Unpinned,
}

/// Result of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Revision of the transaction. If no step changed anything, this is the revision that the transaction saw.
    pub revision: Revision,
    /// Whether all conditions held.
    pub held: bool,
    /// Results of the steps that were executed, in order.
    pub results: Vec<StepResult>,
}

impl Outcome {
    /// Returns `true` if every condition held and the `then` branch ran, or `false` if `otherwise` ran.
    pub fn succeeded(&self) -> bool {
        self.held
    }
}

/// Read request of [`Kv::lookup`](crate::Kv::lookup).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadRequest {
    /// Returns the number of keys in a range: [`ReadResponse::Count`].
    Count(KeyRange),
    /// Returns the remaining time to live of each key: [`ReadResponse::TimesToLive`].
    TimesToLive(Vec<Bytes>),
    /// Returns the remaining time to live of a lease, and its keys: [`ReadResponse::Lease`].
    Lease(LeaseId),
    /// Returns the first page of a scan and pins its revision on the answering node, like [`Kv::snapshot`](crate::Kv::snapshot) and [`Kv::page`](crate::Kv::page) in one request: [`ReadResponse::Opened`].
    /// Nothing is pinned if the page is the whole scan.
    Open {
        /// The first page.
        scan: crate::ScanSpec,
        /// Time after the last read at which the pin ends.
        hold: Duration,
    },
    /// Returns the time of the log at which each key expires: [`ReadResponse::Deadlines`].
    Deadlines(Vec<Bytes>),
}

/// Result of a [`ReadRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadResponse {
    /// Number of keys.
    Count(u64),
    /// For each key: `None` if it is absent, `Some(None)` if it does not expire, and the remaining time otherwise.
    TimesToLive(Vec<Option<Option<Duration>>>),
    /// `None` if the lease has expired or never existed.
    Lease(Option<LeaseStatus>),
    /// First page of the scan. If `more` is set, the revision of the read is pinned.
    Opened(crate::ScanPage),
    /// Deadlines of keys, as times of the log. That time begins with the cluster, and does not depend on clock settings.
    Deadlines {
        /// The current time.
        now: Duration,
        /// For each key: `None` if it is absent, `Some(None)` if it does not expire, and the deadline otherwise.
        keys: Vec<Option<Option<Duration>>>,
    },
}

/// State of a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    /// Time to live after each renewal.
    pub ttl: Duration,
    /// Time until the lease expires.
    pub remaining: Duration,
    /// Keys that are deleted with the lease.
    pub keys: Vec<Bytes>,
}
