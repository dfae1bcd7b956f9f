//! Values, independent of their encoding. All times are Unix milliseconds.

use std::{fmt, io};

use bytes::Bytes;

/// The reason why input cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The input does not start with `REDIS` or `VALKEY` and a version.
    #[error("not an RDB file")]
    NotRdb,
    /// A newer server, or one before Redis 2.6, has written the input.
    #[error("unsupported RDB version {0}: expected 5 to 15 from Redis, or 80 from Valkey")]
    Version(u16),
    /// The input contains an unknown value type or opcode, which cannot be skipped.
    #[error("unsupported RDB type {0}")]
    Type(u8),
    /// The checksum does not match.
    #[error("checksum mismatch")]
    Checksum,
    /// The input ends too early.
    #[error("unexpected end of data")]
    Truncated,
    /// The named part of the input is malformed.
    #[error("invalid {0}")]
    Invalid(&'static str),
    /// The input exceeds one of the [`Limits`].
    #[error("{0}")]
    TooLarge(String),
    /// The underlying reader failed.
    #[error("{0}")]
    Io(io::Error),
}

/// Limits on a reader's memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size of a key, a string, an element, or a block of packed elements.
    pub string_bytes_max: usize,
    /// Maximum memory for one stream's consumer groups, and for a file's hash templates.
    pub groups_bytes_max: usize,
}

/// A value's type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are Redis's types")]
pub enum Kind {
    String,
    List,
    Set,
    SortedSet,
    Hash,
    Stream,
}

/// A part of a value.
#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    /// A whole string, or an element of a list or set.
    Element(Bytes),
    /// A sorted set's member and its score, which is never NaN.
    Member(Bytes, f64),
    /// A hash field.
    Field(Field),
    /// A stream entry. IDs ascend.
    Entry(Entry),
    /// A stream's last item.
    State(StreamState),
}

/// A whole value.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the variants are Redis's types")]
pub enum Value {
    String(Bytes),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    SortedSet(Vec<(Bytes, f64)>),
    Hash(Vec<Field>),
    Stream(Vec<Entry>, StreamState),
}

/// A hash field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The field's name.
    pub name: Bytes,
    /// The field's value.
    pub value: Bytes,
    /// The field's deadline, which is positive.
    pub expires_at: Option<i64>,
}

/// A stream ID: milliseconds and a sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id(pub u64, pub u64);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}

/// A stream entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's ID.
    pub id: Id,
    /// Alternating fields and values, at least one pair.
    pub words: Vec<Bytes>,
}

/// Everything in a stream except its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamState {
    /// The ID that a new entry must exceed.
    pub last_id: Id,
    /// The highest ID that `XDEL` has removed.
    pub max_deleted_id: Id,
    /// The number of entries that were ever added.
    pub entries_added: u64,
    /// The consumer groups.
    pub groups: Vec<Group>,
}

impl StreamState {
    /// Sets the counters that Redis 6 lacks to the values that later versions assume when they load its data.
    pub fn assume_counters(&mut self, len: u64, first_id: Id) {
        (self.entries_added, self.max_deleted_id) = (len, Id::default());
        for group in &mut self.groups {
            group.entries_read = match group.last_id {
                id if len == 0 || id == self.last_id => Some(len),
                id => (id <= first_id).then_some(u64::from(id == first_id)),
            };
        }
    }
}

/// A consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The group's name.
    pub name: Bytes,
    /// The ID after which entries are new to the group.
    pub last_id: Id,
    /// The number of entries that were ever added up to `last_id`, if it is known.
    pub entries_read: Option<u64>,
    /// The group's consumers.
    pub consumers: Vec<Consumer>,
    /// The pending entries, in ID order.
    pub pending: Vec<Pending>,
}

/// A consumer in a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// The consumer's name.
    pub name: Bytes,
    /// The time of its last command.
    pub seen_at: i64,
}

/// An entry that was delivered but not acknowledged. It may have been deleted from the stream since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pending {
    /// The entry's ID.
    pub id: Id,
    /// The owner's position in [`Group::consumers`]. An entry that `XNACK` has released belongs to a consumer with an
    /// empty name, which is how `XPENDING` shows it in Redis.
    pub consumer: usize,
    /// The time of the last delivery.
    pub delivered_at: i64,
    /// The number of deliveries.
    pub deliveries: u64,
}
