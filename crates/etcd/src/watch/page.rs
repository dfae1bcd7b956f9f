//! A run of whole revisions, read and encoded once for all watchers that need it.

use std::{
    ops::{Bound, Range},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use coracle_kv::{Change, KeyRange, Revision, history::Event};
use coracle_listener::Reservation;
use prost::{Message, encoding};

use crate::convert;

/// Field number for an event's previous value.
const PREVIOUS_TAG: u32 = 3;
/// Up to this many events, a search is not worth sorting them.
const UNSORTED_MAX: usize = 16;

/// The events that a watcher or a page covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interest {
    pub(super) range: KeyRange,
    pub(super) has_previous: bool,
}

impl Interest {
    pub(super) fn covers(&self, other: &Interest) -> bool {
        let (own, its) = (&self.range, &other.range);
        self.has_previous >= other.has_previous && own.start() <= its.start() && end(its) <= end(own)
    }

    /// Grows to the smallest interest that also covers `other`.
    pub(super) fn extend(&mut self, other: &Interest) {
        self.has_previous |= other.has_previous;
        if other.range.start() < self.range.start() {
            self.range.from = other.range.from.clone();
        }
        if end(&other.range) > end(&self.range) {
            self.range.to = other.range.to.clone();
        }
    }
}

/// Returns a sort key for a range's upper bound. Lower bounds need none, because etcd's are always inclusive.
fn end(range: &KeyRange) -> (bool, &[u8], bool) {
    match &range.to {
        Bound::Excluded(key) => (false, key, false),
        Bound::Included(key) => (false, key, true),
        Bound::Unbounded => (true, &[], false),
    }
}

pub(super) struct Encoded {
    pub(super) revision: Revision,
    pub(super) is_put: bool,
    key: Bytes,
    /// The message's place in the page's buffer, with its previous value.
    span: Range<usize>,
    /// The end of the message without its previous value, which is the last field.
    current_end: usize,
}

pub(super) struct Page {
    pub(super) interest: Interest,
    pub(super) revisions: Range<Revision>,
    /// The last revision that had changed the store when the page was read.
    pub(super) latest: Revision,
    events: Vec<Encoded>,
    buffer: Vec<u8>,
    key_bytes: usize,
    /// The events' positions, in key order.
    by_key: OnceLock<Vec<usize>>,
    /// Cloned for each watcher that has been told about this page, and has not read it yet.
    pub(super) claims: Arc<()>,
    pub(super) memory: Reservation,
}

impl Page {
    pub(super) fn new(interest: Interest, from: Revision, memory: Reservation) -> Page {
        let (events, buffer, key_bytes, by_key, claims, latest) = Default::default();
        Page { interest, revisions: from..from, latest, events, buffer, key_bytes, by_key, claims, memory }
    }

    pub(super) fn push(&mut self, event: Event) {
        let (revision, is_put, key) = (event.revision, matches!(event.change, Change::Put { .. }), event.change.key());
        // A slice would keep the store's whole answer in memory.
        let (key, mut event, start) = (Bytes::copy_from_slice(key), convert::event(event), self.buffer.len());
        let previous = event.prev_kv.take();
        event.encode_raw(&mut self.buffer);
        let current_end = self.buffer.len();
        previous.inspect(|previous| encoding::message::encode(PREVIOUS_TAG, previous, &mut self.buffer));
        self.key_bytes += key.len();
        self.events.push(Encoded { revision, is_put, key, span: start..self.buffer.len(), current_end });
    }

    /// Returns the page's approximate size in memory.
    pub(super) fn bytes(&self) -> usize {
        self.buffer.len() + self.key_bytes + self.events.len() * (size_of::<Encoded>() + size_of::<usize>())
    }

    pub(super) fn covers(&self, interest: &Interest, from: Revision) -> bool {
        self.revisions.contains(&from) && self.interest.covers(interest)
    }

    /// Returns the events in a key range and in `revisions`, in their original order.
    pub(super) fn events(&self, range: &KeyRange, revisions: Range<Revision>) -> Vec<&Encoded> {
        let before = |revision: Revision| self.events.partition_point(|event| event.revision < revision);
        let positions = before(revisions.start)..before(revisions.end.max(revisions.start));
        let keyed = (positions.len() > UNSORTED_MAX).then(|| self.in_range(range));
        let Some(keyed) = keyed.filter(|keyed| keyed.len() < positions.len() / 4) else {
            return self.events[positions].iter().filter(|event| range.contains(&event.key)).collect();
        };
        let mut found = Vec::from_iter(keyed.iter().copied().filter(|position| positions.contains(position)));
        found.sort_unstable();
        found.into_iter().map(|position| &self.events[position]).collect()
    }

    /// Returns whether a key range has any event from a revision on.
    pub(super) fn has_events(&self, range: &KeyRange, from: Revision) -> bool {
        if self.events.len() <= UNSORTED_MAX {
            return self.events.iter().any(|event| event.revision >= from && range.contains(&event.key));
        }
        self.in_range(range).iter().any(|position| self.events[*position].revision >= from)
    }

    fn in_range(&self, range: &KeyRange) -> &[usize] {
        let key = |position: &usize| &self.events[*position].key[..];
        let by_key = self.by_key.get_or_init(|| {
            let mut positions = Vec::from_iter(0..self.events.len());
            positions.sort_unstable_by_key(key);
            positions
        });
        let rest = &by_key[by_key.partition_point(|position| Some(key(position)) < range.start())..];
        // Most watchers have no event in a page.
        if rest.first().is_none_or(|first| !range.contains(key(first))) {
            return &[];
        }
        &rest[..rest.partition_point(|position| range.contains(key(position)))]
    }

    /// Returns an event as an encoded message.
    pub(super) fn message(&self, event: &Encoded, has_previous: bool) -> &[u8] {
        &self.buffer[event.span.start..if has_previous { event.span.end } else { event.current_end }]
    }
}
