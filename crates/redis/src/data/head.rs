//! The value under a collection's key.

use bytes::{Buf, BufMut, Bytes};
use coracle_kv::procedure::{CollectionHead, fingerprint};
use serde::{Deserialize, Serialize};

const IS_IN_PLACE: u8 = 1;
const HAS_INDEX: u8 = 2;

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

    /// Returns the collection type that a key's value denotes, in either layout, or `None` for a string.
    pub(crate) fn of(value: &[u8]) -> Option<Kind> {
        // Almost all strings differ in the first byte.
        if value.first() != Some(&0) {
            return None;
        }
        match CollectionHead::parse(value) {
            Some(head) => Kind::from_letter(*head.body.first()?),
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

    pub(crate) fn from_letter(letter: u8) -> Option<Kind> {
        Kind::FIRST_LAYOUT.into_iter().chain([Kind::Stream]).find(|kind| kind.letter() == letter)
    }
}

/// A collection's metadata. Every change to the collection rewrites it, so a procedure that has read an unchanged head
/// has read unchanged elements.
///
/// The body of its [`CollectionHead`] holds the type letter, flags (u8), stamp (u64), length (u64) and `extra`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) kind: Kind,
    pub(crate) version: u64,
    /// Random for each change. With a counter, two executors could give different contents the same head.
    pub(crate) stamp: u64,
    pub(crate) len: u64,
    /// Whether the collection was converted from the first layout, so its elements keep their old keys.
    pub(crate) is_in_place: bool,
    /// Whether the collection may have index rows.
    pub(crate) has_index: bool,
    /// Type-specific metadata.
    pub(crate) extra: Bytes,
}

impl Head {
    /// Decodes a value. Returns `None` for a string or a marker.
    pub(crate) fn decode(value: &Bytes) -> Option<Head> {
        let CollectionHead { version, mut body } = CollectionHead::parse(value)?;
        let (kind, flags) = (Kind::from_letter(body.try_get_u8().ok()?)?, body.try_get_u8().ok()?);
        let (stamp, len) = (body.try_get_u64().ok()?, body.try_get_u64().ok().filter(|len| *len < 1 << 62)?);
        let (is_in_place, has_index) = (flags & IS_IN_PLACE != 0, flags & HAS_INDEX != 0);
        Some(Head { kind, version, stamp, len, is_in_place, has_index, extra: value.slice_ref(body) })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut body = Vec::with_capacity(18 + self.extra.len());
        body.put_u8(self.kind.letter());
        body.put_u8((u8::from(self.is_in_place) * IS_IN_PLACE) | (u8::from(self.has_index) * HAS_INDEX));
        body.put_u64(self.stamp);
        body.put_u64(self.len);
        body.put_slice(&self.extra);
        CollectionHead { version: self.version, body: &body }.encode()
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
            let value = CollectionHead { version, body: &[letter.as_bytes(), &rest].concat() }.encode();
            if let Some(head) = Head::decode(&value) {
                prop_assert_eq!(Kind::of(&value), Some(head.kind));
                prop_assert_eq!(Head::decode(&head.encode()), Some(head));
            }
        }
    }
}
