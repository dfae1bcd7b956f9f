//! Constructors for ranges, conditions and steps that accept any byte type.

use std::{
    ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive},
    time::Duration,
};

use bytes::Bytes;

use crate::{Condition, Expiry, KeyRange, LeaseId, Revision, Step};

/// Copies a key or value.
pub fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

impl Condition {
    /// Holds if the key exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Condition {
        Condition::Exists(copy(key))
    }

    /// Holds if the key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Condition {
        Condition::Absent(copy(key))
    }

    /// Holds if the key was last modified at `revision`.
    pub fn revision_is(key: impl AsRef<[u8]>, revision: Revision) -> Condition {
        Condition::RevisionIs(copy(key), revision)
    }

    /// Holds if the key's value equals `value`.
    pub fn value_is(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Condition {
        Condition::ValueIs(copy(key), copy(value))
    }

    /// Holds if no key in `range` was written or deleted after `revision`.
    pub fn unchanged(range: impl Into<KeyRange>, revision: Revision) -> Condition {
        Condition::Unchanged(range.into(), revision)
    }
}

impl Step {
    /// Reads a key.
    pub fn get(key: impl AsRef<[u8]>) -> Step {
        Step::Get(copy(key))
    }

    /// Sets a key.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Step {
        Step::put_with(key, value, Expiry::Never)
    }

    /// Sets a key with a TTL (a [`Duration`]) or a `Lease`.
    pub fn put_with(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, expiry: impl Into<Expiry>) -> Step {
        Step::Put { key: copy(key), value: copy(value), expiry: expiry.into() }
    }

    /// Deletes a key.
    pub fn del(key: impl AsRef<[u8]>) -> Step {
        Step::Delete(copy(key))
    }

    /// Adds to a 64-bit decimal integer.
    pub fn increment(key: impl AsRef<[u8]>, by: i64) -> Step {
        Step::Increment(copy(key), by)
    }

    /// Deletes all keys in `range`.
    pub fn clear(range: impl Into<KeyRange>) -> Step {
        Step::Clear { range: range.into(), limit: None, reverse: false }
    }

    /// Returns the key that the step writes. A [`Step::Get`] writes none, and a [`Step::Clear`] has a range instead.
    pub fn written_key(&self) -> Option<&Bytes> {
        match self {
            Step::Put { key, .. }
            | Step::Delete(key)
            | Step::Increment(key, _)
            | Step::TryIncrement(key, _)
            | Step::Expire { key, .. }
            | Step::Rewrite { key, .. }
            | Step::Create { key, .. }
            | Step::DeleteEmpty { key, .. } => Some(key),
            Step::Push { list, .. } | Step::Trim { list, .. } => Some(list),
            Step::Rank { ranking, .. } | Step::Unrank { ranking, .. } => Some(ranking),
            Step::Get(_) | Step::Clear { .. } | Step::Range(_) | Step::If { .. } => None,
        }
    }
}

impl From<Duration> for Expiry {
    fn from(ttl: Duration) -> Expiry {
        Expiry::After(ttl)
    }
}

impl From<LeaseId> for Expiry {
    fn from(lease: LeaseId) -> Expiry {
        Expiry::Lease(lease)
    }
}

/// Allows passing a `KeyRange` to `Level::scan`.
impl RangeBounds<Bytes> for KeyRange {
    fn start_bound(&self) -> Bound<&Bytes> {
        self.from.as_ref()
    }

    fn end_bound(&self) -> Bound<&Bytes> {
        self.to.as_ref()
    }
}

impl From<RangeFull> for KeyRange {
    fn from(_: RangeFull) -> KeyRange {
        KeyRange::all()
    }
}

macro_rules! ranges {
    ($($range:ty)+) => {$(
        impl<K: AsRef<[u8]>> From<$range> for KeyRange {
            fn from(range: $range) -> KeyRange {
                KeyRange::new(range)
            }
        }
    )+};
}

ranges!(Range<K> RangeFrom<K> RangeInclusive<K> RangeTo<K> RangeToInclusive<K> (Bound<K>, Bound<K>));
