//! The map from a collection's rows to the store keys that hold them.
//!
//! A row is named by its tag (`e` for an element, `i` for an index row) and its suffix. Normally all rows are at home:
//! under the collection's key and version. Three things take a range of rows elsewhere, by changing only this map:
//!
//! - A rename leaves the rows under the old key.
//! - A range removal declares the stored rows dead, and sends new ones to the next generation.
//! - The first layout has its own prefix.
//!
//! The sweeper then [settles](super::Collection::settle) the collection, after which its head holds no map.

use std::ops::{Bound, Range};

use bincode::config::{self, Configuration, Limit, LittleEndian, Varint};
use bytes::Bytes;
use coracle_level::{KeyRange, procedure::elements_prefix};
use serde::{Deserialize, Serialize};

use super::{Head, Kind, keys};

pub(crate) const ELEMENT: u8 = b'e';
pub(crate) const INDEX: u8 = b'i';
/// The byte that precedes a generation's number, and sorts after the tags.
const GENERATION: u8 = b'x';
/// The names of all rows.
const ALL: Range<Bytes> = Bytes::from_static(&[ELEMENT])..Bytes::from_static(&[INDEX + 1]);
const ELEMENTS_END: Bytes = Bytes::from_static(&[ELEMENT + 1]);

/// Number of extents, and encoded size, above which a map cannot grow. Each change to the collection rewrites it.
const GROWTH_MAX: (usize, usize) = (64, 512 << 10);
const CONFIG: Configuration<LittleEndian, Varint, Limit<{ 16 << 20 }>> = config::standard().with_limit();

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Place {
    /// Under a store key and the collection's version.
    Versioned { key: Bytes, generation: u32 },
    /// Under the first layout's prefix for the collection's key. It holds only elements, without their tag.
    FirstLayout,
}

/// A range of row names in one place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    rows: Range<Bytes>,
    place: Place,
}

/// The store keys that hold an extent.
pub(crate) struct Stretch {
    pub(crate) keys: KeyRange,
    /// The length of each key without its suffix.
    pub(crate) prefix_len: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    /// The collection's store key.
    key: Bytes,
    kind: Kind,
    version: u64,
    /// Consecutive extents that cover all names.
    live: Vec<Extent>,
    /// Extents whose rows wait to be deleted. No other rows exist.
    dead: Vec<Extent>,
}

impl Placement {
    /// Returns a collection's map, or `None` if the one in its head is invalid.
    pub(crate) fn of(key: &Bytes, head: &Head) -> Option<Placement> {
        let mut placement =
            Placement { key: key.clone(), kind: head.kind, version: head.version, live: Vec::new(), dead: Vec::new() };
        if head.placement.is_empty() {
            placement.live.push(Extent { rows: ALL, place: placement.home() });
            if head.is_in_place {
                placement.assign(ALL.start..ELEMENTS_END, Place::FirstLayout);
            }
            return Some(placement);
        }
        ((placement.live, placement.dead), _) =
            bincode::serde::borrow_decode_from_slice(&head.placement, CONFIG).ok()?;
        let Placement { live, dead, .. } = &placement;
        let is_valid = |Extent { rows, place }: &Extent| {
            let end = if *place == Place::FirstLayout { ELEMENTS_END } else { ALL.end };
            ALL.start <= rows.start && rows.start < rows.end && rows.end <= end
        };
        let is_complete = (live.first()?.rows.start.clone()..live.last()?.rows.end.clone()) == ALL
            && live.windows(2).all(|pair| pair[0].rows.end == pair[1].rows.start);
        // The sweeper may split an extent in a map that cannot grow.
        let is_complete = is_complete && live.len() + dead.len() <= 2 * GROWTH_MAX.0;
        (is_complete && live.iter().chain(dead).all(is_valid)).then_some(placement)
    }

    /// Returns the bytes for [`Head::placement`].
    pub(super) fn encode(&self) -> Bytes {
        match bincode::serde::encode_to_vec((&self.live, &self.dead), CONFIG) {
            Ok(bytes) if !self.is_settled() => bytes.into(),
            _ => Bytes::new(),
        }
    }

    fn home(&self) -> Place {
        Place::Versioned { key: self.key.clone(), generation: 0 }
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.dead.is_empty() && self.next_away().is_none()
    }

    pub(super) fn is_oversized(&self) -> bool {
        self.live.len() + self.dead.len() > GROWTH_MAX.0 || self.encode().len() > GROWTH_MAX.1
    }

    fn places(&self) -> impl Iterator<Item = &Place> {
        self.live.iter().chain(&self.dead).map(|extent| &extent.place)
    }

    pub(super) fn uses_first_layout(&self) -> bool {
        self.places().any(|place| *place == Place::FirstLayout)
    }

    /// Returns the former keys that still hold rows.
    pub(crate) fn former_keys(&self) -> Vec<Bytes> {
        let mut keys = Vec::new();
        for place in self.places() {
            if let Place::Versioned { key, .. } = place
                && *key != self.key
                && !keys.contains(key)
            {
                keys.push(key.clone());
            }
        }
        keys
    }

    /// Returns a place's key prefix, and the number of bytes that it omits from a row's name.
    fn prefix(&self, place: &Place) -> (Vec<u8>, usize) {
        match place {
            Place::FirstLayout => (keys::first_layout_prefix(self.kind, &self.key), 1),
            Place::Versioned { key, generation: 0 } => (elements_prefix(key, self.version), 0),
            Place::Versioned { key, generation } => {
                ([&elements_prefix(key, self.version)[..], &[GENERATION], &generation.to_be_bytes()].concat(), 0)
            }
        }
    }

    /// Returns the store key for a row's name.
    pub(crate) fn locate(&self, name: &[u8]) -> Bytes {
        let at = self.live.partition_point(|extent| extent.rows.end[..] <= *name);
        let (prefix, omitted) = self.prefix(&self.live[at.min(self.live.len() - 1)].place);
        [&prefix, &name[omitted..]].concat().into()
    }

    /// Returns the name of a live row, given its store key.
    pub(crate) fn name(&self, key: &[u8]) -> Option<Bytes> {
        self.live.iter().find_map(|extent| self.name_in(extent, key).filter(|name| extent.rows.contains(name)))
    }

    pub(super) fn name_in(&self, extent: &Extent, key: &[u8]) -> Option<Bytes> {
        let (prefix, omitted) = self.prefix(&extent.place);
        Some([&[ELEMENT][..omitted], key.strip_prefix(&prefix[..])?].concat().into())
    }

    pub(super) fn stretch(&self, Extent { rows, place }: &Extent) -> Stretch {
        let (prefix, omitted) = self.prefix(place);
        let key = |name: &Bytes| Bytes::from([&prefix, &name[omitted..]].concat());
        let is_last = omitted > 0 && rows.end == ELEMENTS_END;
        let to = if is_last { KeyRange::prefix(&prefix).to } else { Bound::Excluded(key(&rows.end)) };
        Stretch {
            keys: KeyRange { from: Bound::Included(key(&rows.start)), to },
            prefix_len: prefix.len() + 1 - omitted,
        }
    }

    /// Returns the store keys for the live rows with a tag and a range of suffixes, in suffix order.
    pub(crate) fn stretches(&self, tag: u8, suffixes: &KeyRange) -> Vec<Stretch> {
        self.clip(&names(tag, suffixes)).map(|extent| self.stretch(&extent)).collect()
    }

    fn clip(&self, rows: &Range<Bytes>) -> impl Iterator<Item = Extent> {
        self.live.iter().filter_map(|extent| {
            let start = (&extent.rows.start).max(&rows.start);
            let end = (&extent.rows.end).min(&rows.end);
            (start < end).then(|| Extent { rows: start.clone()..end.clone(), place: extent.place.clone() })
        })
    }

    fn assign(&mut self, rows: Range<Bytes>, place: Place) {
        let before = ALL.start..rows.start.clone();
        let after = rows.end.clone()..ALL.end;
        let mut live = Vec::new();
        self.clip(&before)
            .chain([Extent { rows, place }])
            .chain(self.clip(&after))
            .for_each(|it| append(&mut live, it));
        self.live = live;
    }

    /// Returns whether a row with this tag and suffix may be waiting for its deletion.
    pub(crate) fn may_be_dead(&self, tag: u8, suffix: &[u8]) -> bool {
        let name = Bytes::from([&[tag], suffix].concat());
        self.dead.iter().any(|extent| extent.rows.contains(&name))
    }

    pub(crate) fn has_dead_rows(&self) -> bool {
        !self.dead.is_empty()
    }

    /// Removes the rows with a tag and a range of suffixes.
    pub(super) fn remove(&mut self, tag: u8, suffixes: &KeyRange) {
        let rows = names(tag, suffixes);
        if rows.is_empty() {
            return;
        }
        let mut used = Vec::from_iter(self.places().filter_map(|place| match place {
            Place::Versioned { generation, .. } => Some(*generation),
            Place::FirstLayout => None,
        }));
        used.sort_unstable();
        let generation = used.into_iter().fold(1, |free, used| if used == free { free + 1 } else { free });
        for extent in Vec::from_iter(self.clip(&rows)) {
            match self.dead.iter_mut().find(|dead| dead.place == extent.place && dead.rows.end == extent.rows.start) {
                Some(dead) => dead.rows.end = extent.rows.end,
                None => self.dead.push(extent),
            }
        }
        self.assign(rows, Place::Versioned { key: self.key.clone(), generation });
    }

    /// Gives the collection another key, without moving any row. It must not use the first layout.
    pub(super) fn rename(&mut self, key: Bytes) {
        self.key = key;
    }

    pub(super) fn next_dead(&self) -> Option<&Extent> {
        self.dead.first()
    }

    /// Records that the first dead extent's rows are deleted, up to the name `rest` or completely.
    pub(super) fn reclaimed(&mut self, rest: Option<Bytes>) {
        match rest {
            Some(rest) => self.dead[0].rows.start = rest,
            None => drop(self.dead.remove(0)),
        }
    }

    pub(super) fn next_away(&self) -> Option<&Extent> {
        let home = self.home();
        self.live.iter().find(|extent| extent.place != home)
    }

    /// Records that an extent's rows have moved home, up to the name `rest` or completely.
    pub(super) fn moved(&mut self, Extent { rows, .. }: Extent, rest: Option<Bytes>) {
        let rows = rows.start..rest.unwrap_or(rows.end);
        if !rows.is_empty() {
            self.assign(rows, self.home());
        }
    }
}

fn append(extents: &mut Vec<Extent>, extent: Extent) {
    match extents.last_mut().filter(|last| last.place == extent.place) {
        Some(last) => last.rows.end = extent.rows.end,
        None => extents.push(extent),
    }
}

/// Returns the names of the rows with a tag and a range of suffixes.
fn names(tag: u8, KeyRange { from, to }: &KeyRange) -> Range<Bytes> {
    let name = |suffix: &[u8], is_after: bool| Bytes::from([&[tag], suffix, &[0][..usize::from(is_after)]].concat());
    let start = match from {
        Bound::Included(suffix) => name(suffix, false),
        Bound::Excluded(suffix) => name(suffix, true),
        Bound::Unbounded => name(b"", false),
    };
    match to {
        Bound::Included(suffix) => start..name(suffix, true),
        Bound::Excluded(suffix) => start..name(suffix, false),
        Bound::Unbounded => start..vec![tag + 1].into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::data::new_head;

    #[test]
    fn map_keeps_its_encoding_and_its_store_keys() {
        let head = Head { version: u64::from_be_bytes(*b"12345678"), ..new_head(Kind::Set, true) };
        let mut placement = Placement::of(&"k".into(), &head).unwrap();
        placement.remove(ELEMENT, &KeyRange::new("b"..));
        let encoded = b"\x03\x01e\x02eb\x01\x02eb\x01f\0\x01k\x01\x01f\x01j\0\x01k\0\x01\x02eb\x01f\x01";
        assert_eq!(placement.encode(), encoded[..]);
        let keys = [b"ea", b"eb", b"in"].map(|name| placement.locate(name));
        assert_eq!(keys, ["!redis!s1:ka", "!redis!s+1:k12345678x\0\0\0\x01eb", "!redis!s+1:k12345678in"]);
        assert_eq!(keys.map(|key| placement.name(&key).unwrap()), ["ea", "eb", "in"]);
        assert_eq!(placement.name(b"!redis!s1:kb"), None);
        assert_eq!(Placement::of(&"k".into(), &Head { placement: placement.encode(), ..head }), Some(placement));
    }

    proptest! {
        #[test]
        fn any_map_that_decodes_locates_every_row(at in 0..17_usize, bytes in vec(0..3_u8, 0..3), name in "[ei].?") {
            let mut encoded = b"\x02\x01e\x01f\x01\x01f\x01j\0\x01k\0\0".to_vec();
            encoded.splice(at.min(encoded.len())..(at + 1).min(encoded.len()), bytes);
            let head = Head { placement: encoded.into(), ..new_head(Kind::Set, false) };
            if let Some(placement) = Placement::of(&"k".into(), &head) {
                prop_assert_eq!(placement.name(&placement.locate(name.as_bytes())), Some(name.into()));
            }
        }
    }
}
