//! MVCC history, range queries and compare conditions.

use std::{cmp::Ordering, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Change, KeyRange, LeaseId, Revision, Value};

/// The reason in [`Error::Rejected`](crate::Error::Rejected) if [`Step::Rewrite`](crate::Step::Rewrite) finds no key.
pub const KEY_NOT_FOUND: &str = "key not found";
/// The reason in [`Error::Rejected`](crate::Error::Rejected) if a chosen lease ID is taken.
pub const LEASE_EXISTS: &str = "lease already exists";
/// The reason in [`Error::Rejected`](crate::Error::Rejected) if there is no history to compact.
pub const HISTORY_DISABLED: &str = "history is disabled; enable it with `coracle history enable`";

/// History retention limits. Writes compact whatever exceeds either limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Default: one hour.
    pub age: Duration,
    /// Total size of the changed keys and their replaced values. Default: 1 GiB.
    pub bytes: u64,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { age: Duration::from_secs(3600), bytes: 1 << 30 }
    }
}

/// A change to a cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HistoryCommand {
    /// Starts keeping history, or changes the retention.
    Enable(Retention),
    /// Stops keeping history, and deletes it.
    Disable,
    /// Discards the revisions before this one. Fails with [`Error::Compacted`](crate::Error::Compacted) if they are
    /// already compacted, and with [`Error::SnapshotGone`](crate::Error::SnapshotGone) for a future revision.
    Compact(Revision),
    /// Discards the oldest revisions until the history is at most this large. A leader proposes it when disks fill up.
    Shrink {
        /// The size to keep.
        bytes_max: u64,
    },
}

/// The history that a cluster keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryStatus {
    /// The oldest revision that can be read, and whose changes can be watched.
    pub oldest: Revision,
    /// The last revision that changed a key, or `oldest` if that is later.
    pub latest: Revision,
    /// Approximate size.
    pub bytes: u64,
    /// The limits for automatic compaction.
    pub retention: Retention,
}

/// A key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The key.
    pub key: Bytes,
    /// The value. Its bytes are empty unless they were requested.
    pub value: Value,
    /// The lease that owns the key.
    pub lease: Option<LeaseId>,
}

/// A [`RangeQuery`]'s sort key. Ties are in ascending key order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortBy {
    /// The key.
    #[default]
    Key,
    /// [`Value::version`].
    Version,
    /// [`Value::created`].
    Created,
    /// [`Value::modified`].
    Modified,
    /// The value's bytes.
    Value,
}

/// Reads a key range: first filters it, then sorts it, then applies the limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeQuery {
    /// The keys to read.
    pub range: KeyRange,
    /// A past revision to read at. The query fails with [`Error::Compacted`](crate::Error::Compacted) if the history
    /// does not reach back that far, and with [`Error::SnapshotGone`](crate::Error::SnapshotGone) if the revision is
    /// after [`RangePage::latest`].
    pub revision: Option<Revision>,
    /// Maximum number of records.
    pub limit: u64,
    /// Whether to return the values' bytes.
    pub values: bool,
    /// Whether to return [`RangePage::count`].
    pub count: bool,
    /// The sort order.
    pub sort_by: SortBy,
    /// Whether to sort in descending order.
    pub descending: bool,
    /// Returns only records whose creation revision is within these inclusive bounds.
    pub created: (Revision, Revision),
    /// Returns only records whose modification revision is within these inclusive bounds.
    pub modified: (Revision, Revision),
}

impl RangeQuery {
    const UNFILTERED: (Revision, Revision) = (Revision(0), Revision(u64::MAX));

    /// Returns a query for all records in a range, with their values and in key order.
    pub fn new(range: impl Into<KeyRange>) -> RangeQuery {
        RangeQuery {
            range: range.into(),
            revision: None,
            limit: u64::MAX,
            values: true,
            count: false,
            sort_by: SortBy::Key,
            descending: false,
            created: RangeQuery::UNFILTERED,
            modified: RangeQuery::UNFILTERED,
        }
    }

    /// Returns whether `created` or `modified` may exclude records.
    pub fn has_filters(&self) -> bool {
        [self.created, self.modified] != [RangeQuery::UNFILTERED; 2]
    }

    /// Compares two records in the query's order.
    pub fn compare(&self, one: &Record, other: &Record) -> Ordering {
        let order = match self.sort_by {
            SortBy::Key => one.key.cmp(&other.key),
            SortBy::Version => one.value.version.cmp(&other.value.version),
            SortBy::Created => one.value.created.cmp(&other.value.created),
            SortBy::Modified => one.value.modified.cmp(&other.value.modified),
            SortBy::Value => one.value.value.cmp(&other.value.value),
        };
        if self.descending { order.reverse() } else { order }.then_with(|| one.key.cmp(&other.key))
    }
}

/// The result of a [`RangeQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangePage {
    /// The records, in the query's order.
    pub records: Vec<Record>,
    /// Whether more records may match. Outside a transaction, a page in key order also ends at the response size limit.
    pub more: bool,
    /// If requested, the number of keys in the range, regardless of the filters and the limit.
    pub count: u64,
    /// The last revision that changed the store, even when reading a past revision. Without history, it is the current
    /// revision.
    pub latest: Revision,
}

/// The right-hand side of a [`Condition::Compare`](crate::Condition::Compare), which also selects the field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand {
    /// [`Value::version`].
    Version(u64),
    /// [`Value::created`].
    Created(Revision),
    /// [`Value::modified`].
    Modified(Revision),
    /// The key's lease, or 0 if it has none.
    Lease(LeaseId),
    /// The value's bytes.
    Value(Bytes),
}

/// The operator in a [`Condition::Compare`](crate::Condition::Compare).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// The field equals the operand.
    Equal,
    /// The field differs from the operand.
    NotEqual,
    /// The field is less than the operand.
    Less,
    /// The field is greater than the operand.
    Greater,
}

impl Relation {
    /// Returns whether the relation holds for the result of comparing the field with the operand.
    pub fn holds(self, order: Ordering) -> bool {
        match self {
            Relation::Equal => order.is_eq(),
            Relation::NotEqual => order.is_ne(),
            Relation::Less => order.is_lt(),
            Relation::Greater => order.is_gt(),
        }
    }
}

/// A position in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The revision.
    pub revision: Revision,
    /// Number of changes in the revision that precede this position.
    pub index: u32,
}

impl Position {
    /// Returns the position before a revision's first change.
    pub fn before(revision: Revision) -> Position {
        Position { revision, index: 0 }
    }

    /// Returns the position after a revision's last change.
    pub fn after(revision: Revision) -> Position {
        Position::before(Revision(revision.0.saturating_add(1)))
    }
}

/// Reads past changes to a key range.
///
/// It fails with [`Error::Compacted`](crate::Error::Compacted) if the history does not reach back that far. Without
/// history, it succeeds only if the range has not changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventQuery {
    /// The keys.
    pub range: KeyRange,
    /// The start position.
    pub from: Position,
    /// Whether to return the new values' bytes.
    pub values: bool,
    /// Whether to return [`Event::previous`].
    pub previous: bool,
}

/// A past change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The revision of the change.
    pub revision: Revision,
    /// The change.
    pub change: Change,
    /// The lease that owns the key afterwards.
    pub lease: Option<LeaseId>,
    /// The key's previous record, if requested and if the key existed.
    pub previous: Option<Record>,
}

/// The result of an [`EventQuery`]. A large revision can span several pages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPage {
    /// The changes, in order.
    pub events: Vec<Event>,
    /// The next page's start position.
    pub next: Position,
    /// Whether the node may already have later changes.
    pub more: bool,
    /// Same as [`RangePage::latest`].
    pub latest: Revision,
}
