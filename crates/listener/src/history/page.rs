//! A run of whole revisions, read and encoded once for all watchers that need it.

use std::{
    fmt,
    ops::{Bound, Range},
    sync::{Arc, OnceLock},
};

use coracle_kv::{KeyRange, Revision, history::Event};

use crate::Reservation;

/// Up to this many events, a search is not worth sorting them.
const UNSORTED_MAX: usize = 16;

/// The form in which a port sends events. Each page has one value, for memory that its events share.
pub trait Encoding: Default + Send + Sync + 'static {
    /// An encoded event.
    type Event: Send + Sync;

    /// Encodes an event, and returns the number of bytes that it allocated. The result must not keep slices of the
    /// event, which would keep the store's whole answer in memory.
    fn encode(&mut self, event: Event) -> (Self::Event, usize);
}

/// The events that a watcher or a page covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interest {
    /// The keys.
    pub range: KeyRange,
    /// Whether the events need their new values.
    pub has_values: bool,
    /// Whether they need the previous values.
    pub has_previous: bool,
}

impl Interest {
    pub(super) fn covers(&self, other: &Interest) -> bool {
        let own = &self.range;
        let its = &other.range;
        let has_fields = self.has_values >= other.has_values && self.has_previous >= other.has_previous;
        has_fields && start(own) <= start(its) && end(its) <= end(own)
    }

    /// Grows to the smallest interest that also covers `other`.
    pub(super) fn extend(&mut self, other: &Interest) {
        self.has_values |= other.has_values;
        self.has_previous |= other.has_previous;
        if start(&other.range) < start(&self.range) {
            self.range.from = other.range.from.clone();
        }
        if end(&other.range) > end(&self.range) {
            self.range.to = other.range.to.clone();
        }
    }
}

/// Returns a sort key for a range's lower bound.
fn start(range: &KeyRange) -> (&[u8], bool) {
    (range.start().unwrap_or_default(), matches!(range.from, Bound::Excluded(_)))
}

/// Returns a sort key for a range's upper bound.
fn end(range: &KeyRange) -> (bool, &[u8], bool) {
    match &range.to {
        Bound::Excluded(key) => (false, key, false),
        Bound::Included(key) => (false, key, true),
        Bound::Unbounded => (true, &[], false),
    }
}

/// An event in a page.
#[derive(Debug)]
pub struct Entry<T> {
    /// The revision of the change.
    pub revision: Revision,
    /// The key's place in the page's buffer.
    key: Range<usize>,
    /// The encoded event.
    pub event: T,
}

/// All events for an interest, in a run of revisions.
pub struct Page<E: Encoding> {
    interest: Interest,
    /// The revisions that the page covers.
    pub revisions: Range<Revision>,
    /// The last revision that had changed the store when the page was read.
    pub latest: Revision,
    /// Size of the largest revision's events.
    pub revision_bytes_max: usize,
    /// Size of the last revision's events.
    revision_bytes: usize,
    bytes: usize,
    events: Vec<Entry<E::Event>>,
    keys: Vec<u8>,
    /// The memory that the events share.
    pub encoding: E,
    /// The events' positions, in key order.
    by_key: OnceLock<Vec<usize>>,
    /// Cloned for each watcher that has been told about this page, and has not read it yet.
    pub(super) claims: Arc<()>,
    pub(super) memory: Reservation,
}

impl<E: Encoding> fmt::Debug for Page<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Page").field("revisions", &self.revisions).finish_non_exhaustive()
    }
}

impl<E: Encoding> Page<E> {
    pub(super) fn new(interest: Interest, from: Revision, memory: Reservation) -> Page<E> {
        let (latest, revision_bytes_max, revision_bytes, bytes, events, keys, encoding, by_key, claims) =
            Default::default();
        let revisions = from..from;
        Page {
            interest,
            revisions,
            latest,
            revision_bytes_max,
            revision_bytes,
            bytes,
            events,
            keys,
            encoding,
            by_key,
            claims,
            memory,
        }
    }

    pub(super) fn push(&mut self, event: Event) {
        let revision = event.revision;
        let key = self.keys.len()..self.keys.len() + event.change.key().len();
        self.keys.extend_from_slice(event.change.key());
        let (event, bytes) = self.encoding.encode(event);
        let bytes = bytes + key.len() + size_of::<Entry<E::Event>>() + size_of::<usize>();
        let continues = self.events.last().is_some_and(|last| last.revision == revision);
        self.revision_bytes = bytes + if continues { self.revision_bytes } else { 0 };
        self.revision_bytes_max = self.revision_bytes_max.max(self.revision_bytes);
        self.bytes += bytes;
        self.events.push(Entry { revision, key, event });
    }

    /// Returns the page's approximate size in memory.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn covers(&self, interest: &Interest, from: Revision) -> bool {
        self.revisions.contains(&from) && self.interest.covers(interest)
    }

    /// Returns the events in a key range and in `revisions`, in their original order.
    pub fn events<'a: 'r, 'r>(
        &'a self,
        range: &'r KeyRange,
        revisions: Range<Revision>,
    ) -> Box<dyn Iterator<Item = &'a Entry<E::Event>> + 'r> {
        let before = |revision: Revision| self.events.partition_point(|event| event.revision < revision);
        let positions = before(revisions.start)..before(revisions.end.max(revisions.start));
        let keyed = (positions.len() > UNSORTED_MAX).then(|| self.in_range(range));
        let Some(keyed) = keyed.filter(|keyed| keyed.len() < positions.len() / 4) else {
            return Box::new(self.events[positions].iter().filter(|event| range.contains(self.key(event))));
        };
        let mut found = Vec::from_iter(keyed.iter().copied().filter(|position| positions.contains(position)));
        found.sort_unstable();
        Box::new(found.into_iter().map(|position| &self.events[position]))
    }

    /// Returns whether a key range has any event from a revision on.
    pub(super) fn has_events(&self, range: &KeyRange, from: Revision) -> bool {
        if self.events.len() <= UNSORTED_MAX {
            return self.events.iter().any(|event| event.revision >= from && range.contains(self.key(event)));
        }
        self.in_range(range).iter().any(|position| self.events[*position].revision >= from)
    }

    fn key(&self, entry: &Entry<E::Event>) -> &[u8] {
        &self.keys[entry.key.clone()]
    }

    fn in_range(&self, range: &KeyRange) -> &[usize] {
        let key = |position: &usize| self.key(&self.events[*position]);
        let by_key = self.by_key.get_or_init(|| {
            let mut positions = Vec::from_iter(0..self.events.len());
            positions.sort_unstable_by_key(key);
            positions
        });
        let rest = &by_key[by_key.partition_point(|position| (key(position), false) < start(range))..];
        // Most watchers have no event in a page.
        if rest.first().is_none_or(|first| !range.contains(key(first))) {
            return &[];
        }
        &rest[..rest.partition_point(|position| range.contains(key(position)))]
    }
}
