//! Building blocks for tools that copy or delete Redis collections through the key-value API.
//!
//! A collection is a marker under its own key, plus one row per element under the reserved prefix `!redis!`. A key
//! range therefore does not contain its collections' elements, and may contain elements of unrelated ones.

use std::{iter, mem, ops::Bound};

use bytes::Bytes;
use coracle_level::{
    Condition, Expiry, KeyRange, Revision, Step,
    collections::{ListPositions, RankingKeys, Score},
};

use crate::data::{
    Kind,
    keys::{self, MESSAGES, RESERVED, SWEPT},
};

/// Type and key of a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collection {
    kind: Kind,
    key: Bytes,
}

fn names_prefix(kind: Kind, key: &[u8]) -> Vec<u8> {
    let prefix = keys::first_layout_prefix(kind, key);
    if kind == Kind::SortedSet { RankingKeys(&prefix).member(b"").into() } else { prefix }
}

/// Meaning of a stored key-value pair to the Redis port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Row {
    /// An ordinary key.
    Plain,
    /// The key of a collection. It carries the collection's TTL.
    Marker(Collection),
    /// An element. It is garbage unless its collection's marker exists.
    Element(Collection),
    /// A pub/sub message or other internal state, which must not be copied.
    Transient,
}

impl Row {
    /// Classifies a key-value pair.
    pub fn of(key: &Bytes, value: &[u8]) -> Row {
        if let Some((kind, key)) = keys::first_layout_owner(key) {
            Row::Element(Collection { kind, key })
        } else if key.strip_prefix(MESSAGES).is_some_and(is_number) || key == SWEPT {
            Row::Transient
        } else {
            Kind::of(value).map_or(Row::Plain, |kind| Row::Marker(Collection { kind, key: key.clone() }))
        }
    }
}

fn is_number(text: &[u8]) -> bool {
    !text.is_empty() && text.iter().all(u8::is_ascii_digit)
}

impl Collection {
    /// Returns the key that Redis clients use.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the value stored under [`key`](Collection::key).
    pub fn marker(&self) -> Bytes {
        self.kind.marker()
    }

    /// Returns the range of all rows other than the marker.
    pub fn rows(&self) -> KeyRange {
        KeyRange::prefix(self.summary_key())
    }

    /// Returns the key of the row in which a list stores its positions, and a sorted set its size.
    pub fn summary_key(&self) -> Bytes {
        keys::first_layout_prefix(self.kind, &self.key).into()
    }

    /// Returns the number of elements, given the value at [`summary_key`](Collection::summary_key). Hashes and sets
    /// do not record it.
    pub fn recorded_len(&self, summary: &[u8]) -> Option<u64> {
        match self.kind {
            Kind::List => u64::try_from(ListPositions::decode(summary).len()).ok(),
            Kind::SortedSet => str::from_utf8(summary).ok()?.parse().ok(),
            Kind::Hash | Kind::Set | Kind::Stream => None,
        }
    }

    /// Returns the range that holds exactly one row per element, given the value at
    /// [`summary_key`](Collection::summary_key).
    pub fn elements(&self, summary: &[u8]) -> KeyRange {
        match self.kind {
            Kind::List => ListPositions::decode(summary).keys(&self.summary_key()),
            _ => KeyRange::prefix(names_prefix(self.kind, &self.key)),
        }
    }
}

/// Builds the steps that write a copy of a collection, in one transaction or in several parts.
///
/// The copy is a valid collection after each part. Only steps that the gRPC API supports are used.
#[derive(Clone, Debug)]
pub struct Copier {
    source: Collection,
    target: Collection,
    /// Positions of the list elements written so far.
    positions: ListPositions,
    /// Number of sorted set members written so far.
    members: u64,
    has_begun: bool,
}

impl Copier {
    /// Creates a copier that prepends `prefix` to the key of `source`.
    pub fn new(source: Collection, prefix: &[u8]) -> Copier {
        let target = Collection { kind: source.kind, key: [prefix, &source.key].concat().into() };
        Copier { source, target, positions: ListPositions::default(), members: 0, has_begun: false }
    }

    /// Returns the collection that is written.
    pub fn target(&self) -> &Collection {
        &self.target
    }

    /// Returns whether a row in the source's [`elements`](Collection::elements) range is a valid element.
    pub fn is_element(&self, value: &[u8]) -> bool {
        self.source.kind != Kind::SortedSet || Score::decode(value).is_some()
    }

    /// Returns the steps that write the source's next `elements`, which must not be empty. The first part also
    /// replaces whatever the key held.
    pub fn next_part(&mut self, elements: &[(Bytes, Bytes)], expiry: Expiry) -> Vec<Step> {
        let Collection { kind, key } = &self.target;
        let put = |key, value| Step::Put { key, value, expiry: Expiry::Never };
        let mut steps = Vec::new();
        if !mem::replace(&mut self.has_begun, true) {
            steps.push(Step::clear(self.target.rows()));
        }
        steps.push(Step::Put { key: key.clone(), value: kind.marker(), expiry });
        let (summary, name_at) = (self.target.summary_key(), names_prefix(*kind, &self.source.key).len());
        for (row, value) in elements {
            let (name, value) = (row.get(name_at..).unwrap_or_default(), value.clone());
            match kind {
                Kind::Hash | Kind::Set | Kind::Stream => steps.push(put([&summary, name].concat().into(), value)),
                Kind::List => steps.push(put(ListPositions::key(&summary, self.positions.push(false)), value)),
                Kind::SortedSet => {
                    let (keys, Some(score)) = (RankingKeys(&summary), Score::decode(&value)) else { continue };
                    steps.extend([put(keys.member(name), value), put(keys.entry(score, name), Bytes::new())]);
                    self.members += 1;
                }
            }
        }
        match kind {
            Kind::Hash | Kind::Set | Kind::Stream => {}
            Kind::List => steps.push(put(summary, self.positions.encode())),
            Kind::SortedSet => steps.push(put(summary, self.members.to_string().into())),
        }
        steps
    }

    /// Returns the conditions under which a further part is safe, given the revision of the previous one. They fail
    /// if a client has replaced the key, or has changed the length of a list or a sorted set.
    pub fn guard(&self, previous: Revision) -> Vec<Condition> {
        let summary = matches!(self.target.kind, Kind::List | Kind::SortedSet).then(|| self.target.summary_key());
        let keys = iter::once(self.target.key.clone()).chain(summary);
        keys.map(|key| Condition::RevisionIs(key, previous)).collect()
    }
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_level::{Level, MemoryKv, Transaction};

    use super::*;

    #[tokio::test]
    async fn part_is_refused_after_a_client_has_changed_the_list() {
        let db = Level::new(Arc::new(MemoryKv::new()));
        let list = Collection { kind: Kind::List, key: "jobs".into() };
        let mut copier = Copier::new(list.clone(), b"");
        let mut write = async |previous: Option<Revision>| {
            let conditions = previous.map_or_else(Vec::new, |previous| copier.guard(previous));
            let then = copier.next_part(&[(Bytes::new(), "job".into())], Expiry::Never);
            db.transact(Transaction { conditions, then, otherwise: Vec::new() }).await.unwrap()
        };
        let first = write(None).await;
        let second = write(Some(first.revision)).await;
        assert!(second.held);
        let then = vec![Step::Push { list: list.summary_key(), value: "other".into(), front: false }];
        let pushed = db.transact(Transaction { then, ..Transaction::default() }).await.unwrap();
        assert_eq!(pushed.results, [coracle_level::StepResult::Integer(3)]);
        assert!(!write(Some(second.revision)).await.held);
    }

    #[test]
    fn rows_are_classified() {
        let row = |key: &'static str, value: &[u8]| Row::of(&Bytes::from(key), value);
        let hash = Collection { kind: Kind::Hash, key: "a".into() };
        assert_eq!(row("a", &hash.marker()), Row::Marker(hash.clone()));
        assert_eq!(row("!redis!h1:afield", &hash.marker()), Row::Element(hash));
        assert_eq!([row("!redis!m7", b"1:am"), row("!redis!cleaned", b"")], [Row::Transient, Row::Transient]);
        assert_eq!([row("a", b"text"), row("!redis!h9:a", b"")], [Row::Plain, Row::Plain]);
        assert_eq!(row("!redis!master", b"a key of the sublevel `redis`"), Row::Plain);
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
}
