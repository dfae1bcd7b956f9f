//! Building blocks for tools that copy or delete Redis collections through the key-value API.
//!
//! A collection is a head under its own key, plus rows under the reserved prefix `!redis!`. A key range therefore does
//! not contain its collections' rows, and may contain rows from unrelated collections. Before cluster format 9, the key
//! holds a marker instead of a head, and the rows have another layout.
//!
//! From cluster format 15 on, a small collection has no rows. Shortly after a rename or a large range removal, a
//! collection's rows lie in [several ranges](Collection::parts).

mod copier;

use std::{ops::Bound, time::Duration};

use bytes::Bytes;
use coracle_level::{
    KeyRange,
    collections::{ListPositions, RankingKeys},
    procedure::{CollectionHead, ELEMENTS, GUARDS, SPACES, claim_row, elements_prefix, split_claim},
};

pub use self::copier::{Copier, Destination};
use crate::{
    data::{
        Head, Kind, Placement, claim, element_prefix,
        hash::{self, ALARMS, BY_FIELD, TIMERS},
        keys::{self, MESSAGES, RESERVED, SWEPT},
        list,
        placement::{ELEMENT, INDEX},
        sorted_set::{SCORES_END, SCORES_START},
    },
    number,
    pubsub::{EVENTS, HINTS},
};

/// Row prefix for replicated scripts and functions.
pub const SCRIPTS: &[u8] = b"!redis!f";
/// Key of `notify-keyspace-events`.
const EVENT_SETTING: &[u8] = b"!redis!ue";
/// Row prefix for the nodes' subscriber counts.
const SUBSCRIBERS: &[u8] = b"!redis!un";

/// A collection, as its key and value describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collection {
    kind: Kind,
    key: Bytes,
    /// `None` for a marker.
    head: Option<Head>,
}

/// The collection to which a row belongs, if that still exists.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Owner {
    /// The collection's key.
    pub key: Bytes,
    /// A range around this row in which all rows have the same owner.
    pub rows: KeyRange,
}

/// The role that a stored key-value pair plays for the Redis port.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Row {
    /// An ordinary key, or a string in any database.
    Plain,
    /// A collection's key. It carries the collection's TTL.
    Head(Collection),
    /// An element or an index row. It is garbage unless a collection [owns](Collection::owns) it.
    Element(Owner),
    /// A script, a function or a setting, which has a meaning only under this key.
    Setting,
    /// A pub/sub message or other internal state, which must not be copied.
    Transient,
}

impl Row {
    /// Classifies a key-value pair.
    pub fn of(key: &Bytes, value: &Bytes) -> Row {
        let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
        let is_numbered = |prefix| key.strip_prefix(prefix).is_some_and(is_number);
        let page = key.strip_prefix(SUBSCRIBERS).filter(|rest| rest.contains(&b':'));
        let is_count = page.and_then(|rest| rest.rsplit(|byte| *byte == b':').next()).is_some_and(is_number);
        let is_script =
            matches!(key.strip_prefix(SCRIPTS), Some([b't' | b'v'] | [b'b' | b'c' | b'l' | b'n' | b'q' | b's', _, ..]));
        let is_timer = value.is_empty() && (key.starts_with(TIMERS) || key.starts_with(ALARMS));
        let is_guard =
            (key.starts_with(GUARDS) || split_claim(key).is_some()) && CollectionHead::parse(value).is_some();
        if let Some(owner) = owner(key) {
            Row::Element(owner)
        } else if [MESSAGES, EVENTS, HINTS].into_iter().any(is_numbered)
            || is_count
            || key == SWEPT
            || is_timer
            || is_guard
        {
            Row::Transient
        } else if is_script || key == EVENT_SETTING {
            Row::Setting
        } else {
            let collection = |kind| Row::Head(Collection { kind, key: key.clone(), head: Head::decode(value) });
            Kind::of(value).map_or(Row::Plain, collection)
        }
    }
}

fn owner(row: &Bytes) -> Option<Owner> {
    if let Some((kind, key)) = keys::first_layout_owner(row) {
        return Some(Owner { rows: KeyRange::prefix(keys::first_layout_prefix(kind, &key)), key });
    }
    let (key, rest) = keys::split_len(row.strip_prefix(ELEMENTS)?)?;
    let version = u64::from_be_bytes(*rest.first_chunk()?);
    Some(Owner { key: row.slice_ref(key), rows: KeyRange::prefix(elements_prefix(key, version)) })
}

impl Collection {
    /// Returns the collection's key in the store.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the name that `TYPE` reports.
    pub fn type_name(&self) -> &'static str {
        self.kind.name()
    }

    fn element_prefix(&self) -> Bytes {
        element_prefix(self.kind, &self.key, self.head.as_ref()).into()
    }

    fn index_prefix(&self) -> Option<Bytes> {
        let head = self.head.as_ref().filter(|head| head.has_index)?;
        Some([&elements_prefix(&self.key, head.version)[..], b"i"].concat().into())
    }

    /// Returns the placement if some rows are not under the collection's own prefixes.
    fn placement(&self) -> Option<Placement> {
        Placement::of(&self.key, self.head.as_ref().filter(|head| !head.placement.is_empty())?)
    }

    /// Returns the number of elements, unless the key holds a marker.
    pub fn length(&self) -> Option<u64> {
        self.head.as_ref().map(|head| head.len)
    }

    /// Returns the keys and values that entitle a renamed collection to its rows under former keys. If the store lacks
    /// one, a client has written the head itself, and copying those rows would give it another key's data.
    pub fn claims(&self) -> Vec<(Bytes, Bytes)> {
        let Some((placement, head)) = self.placement().zip(self.head.as_ref()) else { return Vec::new() };
        let row = |key: Bytes| (claim_row(&key, head.version), claim(head.version, &self.key));
        placement.former_keys().into_iter().map(row).collect()
    }

    /// Returns the size of the value under the collection's key.
    pub fn head_bytes(&self) -> usize {
        self.head.as_ref().map_or_else(|| self.kind.marker(), Head::encode).len()
    }

    fn is_packed(&self) -> bool {
        self.head.as_ref().is_some_and(|head| head.packed.is_some())
    }

    /// Returns whether this is a sorted set whose member rows include removed members.
    fn has_stale_rows(&self) -> bool {
        self.kind == Kind::SortedSet && self.placement().is_some_and(|placement| placement.has_dead_rows())
    }

    /// Returns the ranges that store the rows of [`elements`](Collection::elements) or [`index`](Collection::index), in
    /// order. That is the range itself, except shortly after a rename or a large range removal.
    pub fn parts(&self, range: KeyRange) -> Vec<KeyRange> {
        let Some(placement) = self.placement() else { return vec![range] };
        let (tag, prefix) = match self.index_prefix().filter(|index| range.has_prefix(index)) {
            Some(index) => (INDEX, index),
            None => (ELEMENT, self.element_prefix()),
        };
        let suffix = |bound: Bound<Bytes>| match bound {
            Bound::Included(key) if key.starts_with(&prefix) => Bound::Included(key.slice(prefix.len()..)),
            Bound::Excluded(key) if key.starts_with(&prefix) => Bound::Excluded(key.slice(prefix.len()..)),
            _ => Bound::Unbounded,
        };
        let suffixes = KeyRange { from: suffix(range.from), to: suffix(range.to) };
        placement.stretches(tag, &suffixes).into_iter().map(|stretch| stretch.keys).collect()
    }

    /// Returns the key that a row from [`parts`](Collection::parts) has within the range that was passed to it.
    fn at_home(&self, placement: Option<&Placement>, row: &[u8]) -> Option<Bytes> {
        let Some((placement, head)) = placement.zip(self.head.as_ref()) else {
            return Some(Bytes::copy_from_slice(row));
        };
        Some([&elements_prefix(&self.key, head.version)[..], &placement.name(row)?].concat().into())
    }

    /// Returns the ranges of all rows other than the key. The elements come last, because their number reveals a
    /// truncated copy.
    pub fn rows(&self) -> Vec<KeyRange> {
        let elements = if self.has_stale_rows() { self.elements(b"") } else { KeyRange::prefix(self.element_prefix()) };
        let ranges = self.index().into_iter().chain((!self.is_packed()).then_some(elements));
        ranges.flat_map(|range| self.parts(range)).collect()
    }

    /// Returns whether a row belongs to this collection.
    pub fn owns(&self, row: &[u8]) -> bool {
        self.rows().iter().any(|range| range.contains(row))
    }

    /// For a collection with a marker, returns the row key that stores a list's positions or a sorted set's size.
    pub fn summary_key(&self) -> Option<Bytes> {
        (self.head.is_none() && matches!(self.kind, Kind::List | Kind::SortedSet)).then(|| self.element_prefix())
    }

    /// Returns the number of elements, given the value at [`summary_key`](Collection::summary_key). A hash or set
    /// with a marker does not record it, and neither does a collection that needs no rows.
    pub fn recorded_len(&self, summary: &[u8]) -> Option<u64> {
        match (&self.head, self.kind) {
            (Some(head), _) => head.packed.is_none().then_some(head.len),
            (None, Kind::List) => u64::try_from(ListPositions::decode(summary).len()).ok(),
            (None, Kind::SortedSet) => u64::try_from(number::integer(summary)?).ok(),
            (None, _) => None,
        }
    }

    /// Returns the range that holds exactly one row per element, given the value at
    /// [`summary_key`](Collection::summary_key).
    pub fn elements(&self, summary: &[u8]) -> KeyRange {
        let prefix = self.element_prefix();
        match (self.kind, &self.head) {
            _ if self.is_packed() => KeyRange::new(prefix.clone()..prefix),
            (Kind::List, None) => ListPositions::decode(summary).keys(&prefix),
            (Kind::List, Some(head)) if list::last_position(&head.extra).is_none() => {
                let first = list::first_position(&head.extra);
                let key = |position| ListPositions::key(&prefix, position);
                KeyRange::new(key(first)..key(first.saturating_add_unsigned(head.len)))
            }
            (Kind::SortedSet, _) if self.has_stale_rows() => {
                KeyRange::new([&prefix, &SCORES_START[..]].concat()..[&prefix, &SCORES_END[..]].concat())
            }
            (Kind::SortedSet, _) => KeyRange::prefix(RankingKeys(&prefix).member(b"")),
            _ => KeyRange::prefix(prefix),
        }
    }

    /// Returns the index rows' range, if there may be any.
    pub fn index(&self) -> Option<KeyRange> {
        self.index_prefix().map(KeyRange::prefix)
    }

    /// Returns whether the collection exists even without element rows, as a stream or a small collection does.
    pub fn may_be_empty(&self) -> bool {
        self.kind == Kind::Stream || self.is_packed()
    }

    /// Returns whether this is a hash with expiring fields. Their deadlines refer to its cluster's log time.
    pub fn has_deadlines(&self) -> bool {
        self.kind == Kind::Hash && self.head.as_ref().is_some_and(|head| !head.extra.is_empty())
    }

    /// Returns a row's value with its deadline, if it holds one, replaced by the time that remains after `log_time`.
    pub fn with_relative_deadline(&self, row: &[u8], value: Bytes, log_time: Duration) -> Bytes {
        match self.deadline_in(row, &value) {
            Some(deadline) => hash::encode_deadline(deadline.saturating_sub(log_time)).to_vec().into(),
            None => value,
        }
    }

    /// Returns a hash field's deadline, if this is the one row that holds it.
    pub fn deadline_in(&self, row: &[u8], value: &[u8]) -> Option<Duration> {
        let index = self.index_prefix().filter(|_| self.has_deadlines())?;
        let row = self.at_home(self.placement().as_ref(), row)?;
        hash::decode_deadline(value).filter(|_| row.strip_prefix(&index[..]).is_some_and(|it| it.starts_with(BY_FIELD)))
    }
}

/// Returns a store key with `prefix` prepended to the client's key, in the same database.
pub fn with_prefix(key: &Bytes, prefix: &[u8]) -> Bytes {
    let (database, name) = keys::named(key).unwrap_or_else(|| (0, key.clone()));
    keys::stored(database, &[prefix, &name].concat().into())
}

/// Splits a range around the reserved prefix, so that deleting it cannot remove elements of collections outside it.
/// A range that starts or ends inside the reserved prefix is returned unchanged.
pub fn without_reserved(range: KeyRange) -> Vec<KeyRange> {
    let start = Bytes::from_static(RESERVED);
    let Bound::Excluded(end) = KeyRange::prefix(RESERVED).to else { return vec![range] };
    let below = KeyRange { from: range.from.clone(), to: Bound::Excluded(start) };
    let above = KeyRange { from: Bound::Included(end), to: range.to.clone() };
    if below.is_empty() || above.is_empty() { vec![range] } else { vec![below, above] }
}

/// Returns the ranges that [`without_reserved`] leaves out, in an order that deletes keys before their elements.
/// They omit `notify-keyspace-events`, which is a setting rather than data.
pub fn reserved() -> [KeyRange; 3] {
    let KeyRange { from, to } = KeyRange::prefix(RESERVED);
    let setting = Bound::Excluded(Bytes::from_static(crate::pubsub::SETTING));
    [KeyRange::prefix(SPACES), KeyRange { from, to: setting.clone() }, KeyRange { from: setting, to }]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rows_are_classified() {
        let row = |key: &'static str, value: &[u8]| Row::of(&Bytes::from(key), &Bytes::copy_from_slice(value));
        let hash = Collection { kind: Kind::Hash, key: "a".into(), head: None };
        assert_eq!(row("a", &Kind::Hash.marker()), Row::Head(hash));
        for (key, prefix) in [("!redis!h1:afield", "!redis!h1:a"), ("!redis!s+1:a12345678ef", "!redis!s+1:a12345678")] {
            let owner = Owner { key: "a".into(), rows: KeyRange::prefix(prefix) };
            assert_eq!(row(key, &Kind::Hash.marker()), Row::Element(owner));
        }
        for key in ["!redis!m7", "!redis!e7", "!redis!cleaned", "!redis!tda", "!redis!taa", "!redis!un1:0"] {
            assert_eq!(row(key, b""), Row::Transient, "{key}");
        }
        assert_eq!(row("!redis!ga", &CollectionHead { version: 1, body: b"" }.encode()), Row::Transient);
        assert_eq!([row("!redis!fcjobs", b"code"), row("!redis!ue", b"KEA")], [Row::Setting, Row::Setting]);
        for key in ["!redis!unread", "!redis!e2e", "!redis!m1x", "!redis!foo", "!redis!uefa"] {
            assert_eq!(row(key, b"text"), Row::Plain, "{key}");
        }
        for key in ["a", "!redis!d1:a", "!redis!h9:a", "!redis!master", "!redis!table", "!redis!group"] {
            assert_eq!(row(key, b"text"), Row::Plain, "{key}");
        }
    }

    #[test]
    fn prefix_goes_inside_the_database() {
        assert_eq!(with_prefix(&"a".into(), b"old/"), "old/a");
        assert_eq!(with_prefix(&"!redis!d3:a".into(), b"old/"), "!redis!d3:old/a");
    }

    #[test]
    fn only_ranges_that_span_the_reserved_prefix_are_split() {
        let parts = [KeyRange::new(.."!redis!"), KeyRange::new("!redis\"".."m")];
        assert_eq!(without_reserved(KeyRange::new(.."m")), parts);
        assert_eq!(without_reserved(KeyRange::prefix("!")).len(), 2);
        for range in [KeyRange::prefix("user:"), KeyRange::prefix("!a"), KeyRange::prefix("!redis!h")] {
            assert_eq!(without_reserved(range.clone()), [range]);
        }
    }

    proptest! {
        #[test]
        fn any_element_lies_in_its_owners_range(start in "!redis![hlsz][+]?[0-9]:", rest: Vec<u8>) {
            let row = Bytes::from([start.as_bytes(), &rest].concat());
            if let Row::Element(owner) = Row::of(&row, &Bytes::new()) {
                prop_assert!(owner.rows.contains(&row));
            }
        }
    }
}
