//! Sets of row keys.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
};

use bytes::Bytes;
use coracle_kv::KeyRange;
use coracle_storage::ScanRange;

use crate::layout::DATA;

/// A half-open range of row keys.
pub(super) type Span = Range<Bytes>;

/// Every row's kind is a letter, so this is above all row keys.
pub(super) const END: u8 = 0xff;

/// Returns the first key after `row`.
pub(super) fn after(row: &[u8]) -> Bytes {
    [row, &[0]].concat().into()
}

pub(super) fn only(row: &[u8]) -> Span {
    Bytes::copy_from_slice(row)..after(row)
}

/// Returns the rows of a range of kinds.
pub(super) fn kinds(Range { start, end }: Range<u8>) -> Span {
    vec![start].into()..vec![end].into()
}

pub(super) fn kind(kind: u8) -> Span {
    kinds(kind..kind + 1)
}

pub(super) fn span(range: &ScanRange) -> Span {
    let start = match &range.from {
        Bound::Included(row) => Bytes::copy_from_slice(row),
        Bound::Excluded(row) => after(row),
        Bound::Unbounded => Bytes::new(),
    };
    start..match &range.to {
        Bound::Included(row) => after(row),
        Bound::Excluded(row) => Bytes::copy_from_slice(row),
        Bound::Unbounded => vec![END].into(),
    }
}

pub(super) fn scan_range(span: &Span) -> ScanRange {
    ScanRange { from: Bound::Included(span.start.clone()), to: Bound::Excluded(span.end.clone()), reverse: false }
}

/// Returns the keys whose data rows are in a span, if any.
pub(super) fn keys(span: &Span) -> Option<KeyRange> {
    let data = kind(DATA);
    let start = span.start.clone().max(data.start);
    let end = span.end.clone().min(data.end);
    if start >= end {
        return None;
    }
    let to = match &end[..] {
        [DATA, key @ .., 0] => Bound::Included(Bytes::copy_from_slice(key)),
        [DATA, ..] => Bound::Excluded(end.slice(1..)),
        _ => Bound::Unbounded,
    };
    let from = match &start[1..] {
        key if end == after(&start) => Bound::Included(Bytes::copy_from_slice(key)),
        [] => Bound::Unbounded,
        [key @ .., 0] => Bound::Excluded(Bytes::copy_from_slice(key)),
        key => Bound::Included(Bytes::copy_from_slice(key)),
    };
    Some(KeyRange { from, to })
}

/// Disjoint spans, as a map from start to end.
#[derive(Clone, Debug, Default)]
pub(super) struct Spans(BTreeMap<Bytes, Bytes>);

impl Spans {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Span> {
        self.0.iter().map(|(start, end)| start.clone()..end.clone())
    }

    pub(super) fn contains(&self, row: &[u8]) -> bool {
        let before = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(row))).next_back();
        before.is_some_and(|(_, end)| row < &end[..])
    }

    pub(super) fn overlaps(&self, span: &Span) -> bool {
        self.last_overlap(span).is_some()
    }

    fn last_overlap(&self, span: &Span) -> Option<Span> {
        let (start, end) = self.0.range::<Bytes, _>(..&span.end).next_back()?;
        (!span.is_empty() && span.start < *end).then(|| start.clone()..end.clone())
    }

    pub(super) fn insert(&mut self, mut span: Span) {
        while let Some(other) = self.last_overlap(&span) {
            self.0.remove(&other.start);
            span = span.start.min(other.start)..span.end.max(other.end);
        }
        if !span.is_empty() {
            self.0.insert(span.start, span.end);
        }
    }

    pub(super) fn remove(&mut self, span: &Span) {
        while let Some(other) = self.last_overlap(span) {
            self.0.remove(&other.start);
            let rest = [other.start..span.start.clone(), span.end.clone()..other.end];
            self.0.extend(rest.into_iter().filter(|rest| !rest.is_empty()).map(|rest| (rest.start, rest.end)));
        }
    }
}
