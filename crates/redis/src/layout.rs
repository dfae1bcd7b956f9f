//! Keys and values in the key-value store.
//!
//! | Data | Key | Value |
//! |---|---|---|
//! | String | The same | The same |
//! | Hash, list, set, sorted set | The same | [`Kind::marker`] |
//! | Field of a hash | `!redis!h`, length of the hash's key, `:`, the hash's key, field | The value |
//! | [List](coracle_level::collections::ListPositions) | `!redis!l`, length of the list's key, `:`, the list's key | Positions |
//! | Member of a set | `!redis!s`, length of the set's key, `:`, the set's key, member | Empty |
//! | [Ranking](coracle_level::collections::RankingKeys) of a sorted set | `!redis!z`, length of the set's key, `:`, the set's key | Number of members |
//! | Published message | `!redis!m`, number | Length of the channel, `:`, the channel, message |
//! | Mark of the [sweeper](crate::sweeper) | `!redis!cleaned` | Empty |
//!
//! A collection exists as long as its key has the marker. Writing another value to the key, or its expiry, therefore
//! ends the collection at once. The elements stay behind. Creating a collection removes them, and so does the sweeper.

use bytes::Bytes;
use coracle_level::{KeyRange, collections::RankingKeys};

use crate::number;

/// Prefix of all keys that Redis clients do not see.
pub(crate) const RESERVED: &[u8] = b"!redis!";
/// Prefix of the published messages.
pub(crate) const MESSAGES: &[u8] = b"!redis!m";

/// Type of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Hash,
    List,
    Set,
    SortedSet,
}

impl Kind {
    pub(crate) const ALL: [Kind; 4] = [Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet];

    /// Returns the value of a collection's key. No string has this value.
    pub(crate) fn marker(self) -> Bytes {
        Bytes::from_static(match self {
            Kind::Hash => b"\0redis hash\0",
            Kind::List => b"\0redis list\0",
            Kind::Set => b"\0redis set\0",
            Kind::SortedSet => b"\0redis zset\0",
        })
    }

    /// Returns the type of the collection whose key has this value, or `None` for a string.
    pub(crate) fn of(value: &[u8]) -> Option<Kind> {
        // Almost all values are strings that differ in the first byte.
        if value.first() != Some(&0) {
            return None;
        }
        Kind::ALL.into_iter().find(|kind| kind.marker() == value)
    }

    /// Returns the name of the type.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Hash => "hash",
            Kind::List => "list",
            Kind::Set => "set",
            Kind::SortedSet => "zset",
        }
    }

    fn letter(self) -> u8 {
        match self {
            Kind::Hash => b'h',
            Kind::List => b'l',
            Kind::Set => b's',
            Kind::SortedSet => b'z',
        }
    }

    /// Returns the prefix of all elements of the collections of this type.
    pub(crate) fn prefix(self) -> Vec<u8> {
        [RESERVED, &[self.letter()]].concat()
    }

    /// Returns the prefix of the elements of a collection.
    pub(crate) fn elements_prefix(self, key: &[u8]) -> Vec<u8> {
        with_len(self.prefix(), key)
    }

    /// Returns the prefix of the elements with the names that a client has given: fields or members.
    pub(crate) fn names_prefix(self, key: &[u8]) -> Vec<u8> {
        let prefix = self.elements_prefix(key);
        if self == Kind::SortedSet { RankingKeys(&prefix).member(b"").into() } else { prefix }
    }

    /// Returns whether an element is only the summary of a collection, which changes with its other elements.
    pub(crate) fn is_summary(self, key: &[u8], element: &[u8]) -> bool {
        matches!(self, Kind::List | Kind::SortedSet) && element == self.elements_prefix(key)
    }

    /// Returns the range of the elements of a collection.
    pub(crate) fn elements(self, key: &[u8]) -> KeyRange {
        KeyRange::prefix(self.elements_prefix(key))
    }

    /// Returns the key of an element of a collection.
    pub(crate) fn element(self, key: &[u8], name: &[u8]) -> Bytes {
        let mut element = self.elements_prefix(key);
        element.extend_from_slice(name);
        element.into()
    }
}

/// Type and key of a hash, list, set or sorted set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collection {
    pub(crate) kind: Kind,
    pub(crate) key: Bytes,
}

impl Collection {
    /// Returns the collection of the element with this key, or `None` for any other key.
    pub(crate) fn of_element(row: &Bytes) -> Option<Collection> {
        let (letter, rest) = row.strip_prefix(RESERVED)?.split_first()?;
        let kind = Kind::ALL.into_iter().find(|kind| kind.letter() == *letter)?;
        let (key, _) = split_len(rest)?;
        Some(Collection { kind, key: row.slice_ref(key) })
    }
}

/// Returns whether Redis clients do not see a key.
pub(crate) fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(RESERVED)
}

/// Appends the length of some bytes, a colon and the bytes, so that further bytes can follow.
pub(crate) fn with_len(mut out: Vec<u8>, bytes: &[u8]) -> Vec<u8> {
    out.extend_from_slice(bytes.len().to_string().as_bytes());
    out.push(b':');
    out.extend_from_slice(bytes);
    out
}

/// Splits bytes from [`with_len`] into the first part and the bytes after it.
pub(crate) fn split_len(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = bytes.iter().position(|byte| *byte == b':')?;
    // Other forms of the number, such as 03, would be second names of the same collection.
    let len = number::integer(&bytes[..colon])?;
    bytes[colon + 1..].split_at_checked(usize::try_from(len).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_elements_are_parsed_and_do_not_overlap() {
        let element = Kind::Hash.element(b"a:1", b"2:x");
        assert_eq!(element, "!redis!h3:a:12:x");
        assert_eq!(Collection::of_element(&element), Some(Collection { kind: Kind::Hash, key: "a:1".into() }));
        assert!(Kind::Hash.elements(b"a:1").contains(&element));
        for other in [Kind::Set.elements(b"a:1"), Kind::Hash.elements(b"a:"), Kind::Hash.elements(b"a:12")] {
            assert!(!other.contains(&element));
        }
    }

    #[test]
    fn other_keys_are_no_elements() {
        for key in [
            "a",
            "!redis!",
            "!redis!h",
            "!redis!h3",
            "!redis!h9:a",
            "!redis!x1:a",
            "!redis!hx:a",
            "!redis!h01:a",
            "!redis!m1:a",
        ] {
            assert_eq!(Collection::of_element(&Bytes::from_static(key.as_bytes())), None, "{key}");
        }
    }

    #[test]
    fn only_markers_are_collections() {
        for kind in Kind::ALL {
            assert_eq!(Kind::of(&kind.marker()), Some(kind));
        }
        for value in ["", "x", "\0", "\0redis hash\0 "] {
            assert_eq!(Kind::of(value.as_bytes()), None);
        }
    }
}
