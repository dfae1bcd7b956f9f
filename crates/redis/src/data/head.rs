//! The value under a collection's key.

use bytes::{Buf, BufMut, Bytes};
use coracle_level::procedure::{CollectionHead, PACKED, fingerprint};
use serde::{Deserialize, Serialize};

use super::Packed;

const IS_IN_PLACE: u8 = 1;
const HAS_INDEX: u8 = 2;
const HAS_PLACEMENT: u8 = 4;

/// A collection's type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum Kind {
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
}

impl Kind {
    /// The types that the first layout supports.
    pub(crate) const FIRST_LAYOUT: [Kind; 4] = [Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet];

    /// Returns the collection type that a key's value denotes, in any layout, or `None` for a string.
    pub(crate) fn of(value: &[u8]) -> Option<Kind> {
        // Almost all strings differ in the first byte.
        if value.first() != Some(&0) {
            return None;
        }
        match value.strip_prefix(PACKED).or_else(|| Some(CollectionHead::parse(value)?.body)) {
            Some(body) => Kind::from_letter(*body.first()?),
            None => Kind::FIRST_LAYOUT.into_iter().find(|kind| kind.marker() == value),
        }
    }

    /// Returns the value stored under a collection's key in the first layout.
    pub(crate) fn marker(self) -> Bytes {
        [b"\0redis ", self.name().as_bytes(), b"\0"].concat().into()
    }

    /// Returns the name that `TYPE` reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Hash => "hash",
            Kind::List => "list",
            Kind::Set => "set",
            Kind::SortedSet => "zset",
            Kind::Stream => "stream",
        }
    }

    /// Returns the byte that represents the type in stored data. It is also the type's keyspace event class.
    pub(crate) fn letter(self) -> u8 {
        match self {
            Kind::Hash => b'h',
            Kind::List => b'l',
            Kind::Set => b's',
            Kind::SortedSet => b'z',
            Kind::Stream => b't',
        }
    }

    /// Returns the keyspace event for any change that writes elements, or only removes them.
    pub(crate) fn change_event(self, is_written: bool) -> &'static str {
        let (written, removed) = match self {
            Kind::Hash => ("hset", "hdel"),
            Kind::List => ("lpush", "lpop"),
            Kind::Set => ("sadd", "srem"),
            Kind::SortedSet => ("zadd", "zrem"),
            Kind::Stream => ("xadd", "xdel"),
        };
        if is_written { written } else { removed }
    }

    pub(crate) fn from_letter(letter: u8) -> Option<Kind> {
        Kind::FIRST_LAYOUT.into_iter().chain([Kind::Stream]).find(|kind| kind.letter() == letter)
    }
}

/// A collection's metadata. Every change to the collection rewrites it, so a procedure that has read an unchanged head
/// has read unchanged elements.
///
/// The body of its [`CollectionHead`] holds the type letter, flags (u8), stamp (u64), length (u64) and `extra`.
/// If a placement follows, `extra` is prefixed with its length (u8).
///
/// A packed head has no version or stamp, because its content is the whole collection. It holds [`PACKED`], the type
/// letter, `extra` with its length (u8), and the elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) kind: Kind,
    pub(crate) version: u64,
    /// Random for each change. With a counter, two executors could give different contents the same head.
    pub(crate) stamp: u64,
    pub(crate) len: u64,
    /// Whether the collection was converted from the first layout, and still has elements under their old keys.
    pub(crate) is_in_place: bool,
    /// Whether the collection may have index rows.
    pub(crate) has_index: bool,
    /// Type-specific metadata.
    pub(crate) extra: Bytes,
    /// The encoded [`Placement`](super::Placement), or empty if all rows are at home.
    pub(crate) placement: Bytes,
    /// The elements, if the collection has no rows.
    pub(crate) packed: Option<Packed>,
}

impl Head {
    /// Decodes a value. Returns `None` for a string or a marker.
    pub(crate) fn decode(value: &Bytes) -> Option<Head> {
        if let Some([letter, body @ ..]) = value.strip_prefix(PACKED) {
            let (kind, (extra, elements)) = (Kind::from_letter(*letter)?, split_extra(body)?);
            let (packed, len) = Packed::decode(kind, value.slice_ref(elements))?;
            return Some(Head { len, extra: value.slice_ref(extra), packed: Some(packed), ..Head::empty(kind, 0) });
        }
        let CollectionHead { version, mut body } = CollectionHead::parse(value)?;
        let kind = Kind::from_letter(body.try_get_u8().ok()?)?;
        let flags = body.try_get_u8().ok()?;
        let stamp = body.try_get_u64().ok()?;
        let len = body.try_get_u64().ok().filter(|len| *len < 1 << 62)?;
        let is_in_place = flags & IS_IN_PLACE != 0;
        let has_index = flags & HAS_INDEX != 0;
        let (extra, placement) = if flags & HAS_PLACEMENT != 0 { split_extra(body)? } else { (body, &[][..]) };
        let [extra, placement] = [extra, placement].map(|part| value.slice_ref(part));
        Some(Head { kind, version, stamp, len, is_in_place, has_index, extra, placement, packed: None })
    }

    pub(super) fn empty(kind: Kind, version: u64) -> Head {
        let extra = Bytes::new();
        let placement = Bytes::new();
        Head { kind, version, stamp: 0, len: 0, is_in_place: false, has_index: false, extra, placement, packed: None }
    }

    pub(crate) fn encode(&self) -> Bytes {
        // No type has more metadata than a length byte can describe.
        let extra = &self.extra[..self.extra.len().min(u8::MAX.into())];
        if let Some(packed) = &self.packed {
            return [PACKED, &[self.kind.letter(), extra.len() as u8], extra, packed.as_bytes()].concat().into();
        }
        let has_placement = !self.placement.is_empty();
        let flags = [(self.is_in_place, IS_IN_PLACE), (self.has_index, HAS_INDEX), (has_placement, HAS_PLACEMENT)];
        let mut body = Vec::with_capacity(19 + extra.len() + self.placement.len());
        body.put_u8(self.kind.letter());
        body.put_u8(flags.into_iter().map(|(is_set, flag)| u8::from(is_set) * flag).sum());
        body.put_u64(self.stamp);
        body.put_u64(self.len);
        body.extend(has_placement.then_some(extra.len() as u8));
        body.put_slice(extra);
        body.put_slice(&self.placement);
        CollectionHead { version: self.version, body: &body }.encode()
    }

    /// Returns the size of the encoded head with these elements.
    pub(super) fn packed_bytes(&self, packed: &Packed) -> usize {
        PACKED.len() + 2 + self.extra.len() + packed.as_bytes().len()
    }

    /// Hashes a key's value such that the result changes whenever blocked clients should retry. A consumer group read
    /// changes a stream's stamp, so only a stream's version and `extra` count.
    pub(crate) fn signature(value: Option<&Bytes>) -> u64 {
        value.map_or(0, |value| match Head::decode(value) {
            Some(head) if head.kind == Kind::Stream => head.version ^ fingerprint(&head.extra),
            _ => fingerprint(value),
        })
    }

    /// Returns how many clients blocked on this type can be served from a key's value.
    pub(crate) fn supply(value: Option<&Bytes>, kind: Kind) -> u64 {
        value.filter(|value| Kind::of(value) == Some(kind)).map_or(0, |it| Head::decode(it).map_or(1, |head| head.len))
    }
}

fn split_extra(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first()?;
    rest.split_at_checked((*len).into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn markers_keep_their_encoding() {
        assert_eq!(Kind::SortedSet.marker(), "\0redis zset\0");
        for kind in Kind::FIRST_LAYOUT {
            assert_eq!(Kind::of(&kind.marker()), Some(kind));
        }
        for value in ["", "x", "\0", "\0redis hash\0 ", "\0redis stream\0"] {
            assert_eq!(Kind::of(value.as_bytes()), None);
        }
    }

    proptest! {
        #[test]
        fn any_body_decodes_to_a_head_that_survives_encoding(version: u64, letter in "[hlsztx]", rest: Vec<u8>) {
            let body = [letter.as_bytes(), &rest].concat();
            let small: Vec<u8> = rest.iter().take(12).map(|byte| byte % 4 / 3).collect();
            let packed = [PACKED, letter.as_bytes(), &small].concat().into();
            for value in [CollectionHead { version, body: &body }.encode(), packed] {
                if let Some(head) = Head::decode(&value) {
                    prop_assert_eq!(Kind::of(&value), Some(head.kind));
                    prop_assert_eq!(Head::decode(&head.encode()), Some(head));
                }
            }
        }
    }
}
