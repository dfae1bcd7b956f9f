//! Collections: keys that own a range of element rows.
//!
//! A collection's key holds its head, which names a version. The element rows are keyed by the collection's key and
//! that version, so a recreated key never sees earlier elements. When a head is deleted, replaced or expires, the state
//! machine garbage-collects its elements.

use std::ops::Bound;

use bytes::Bytes;

use crate::KeyRange;

/// Prefix of all rows that are not client keys in the default key space.
pub const RESERVED: &[u8] = b"!redis!";
/// Prefix of all element rows. In every release, the permission check parses `+` as part of the key length, and so
/// attributes an element to its collection's key.
pub const ELEMENTS: &[u8] = b"!redis!s+";
/// Prefix for key spaces 1 and above. It is followed by the space number, `:` and the client key.
pub const SPACES: &[u8] = b"!redis!d";
/// Prefix for guards. While a collection's elements are written across several entries, a guard holds its head and owns
/// the elements until the collection's key takes over.
pub const GUARDS: &[u8] = b"!redis!g";

/// Prefix for claims. A claim holds a head, and owns the elements under one key and version, also after their
/// collection was renamed.
pub const CLAIMS: &[u8] = b"!redis!tw";
/// Prefix for the rows that hold a procedure's keyspace events. They reveal keys, so they are kept apart from messages.
pub const EVENTS: &[u8] = b"!redis!e";
/// Magic bytes that start the head of a collection that has no rows, because the head holds its elements. To the store,
/// it is an ordinary value.
pub const PACKED: &[u8] = b"\0redis\x01\x8d\x27\xe4\x59\xb1\x6c\x03\xfa\x95";

/// Number of key spaces for which the store keeps key counts.
pub const SPACES_MAX: usize = 256;

/// Magic bytes that start every head. The random part keeps values from earlier formats from being mistaken for heads.
const MAGIC: &[u8] = b"\0redis\0\xf3\x9a\x1c\x7e\x52\xd8\x0b\xa4\x66";

/// The value stored at a collection's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CollectionHead<'a> {
    /// Distinguishes the collection from all others that have used the same key.
    pub version: u64,
    /// The collection's type, size and other metadata, which the store does not interpret.
    pub body: &'a [u8],
}

impl CollectionHead<'_> {
    /// Parses a value. Returns `None` if it is not a head.
    pub fn parse(value: &[u8]) -> Option<CollectionHead<'_>> {
        let (version, body) = value.strip_prefix(MAGIC)?.split_first_chunk()?;
        Some(CollectionHead { version: u64::from_be_bytes(*version), body })
    }

    /// Returns the value to store.
    pub fn encode(self) -> Bytes {
        [MAGIC, &self.version.to_be_bytes(), self.body].concat().into()
    }
}

/// Returns the common prefix of a collection's element rows.
pub fn elements_prefix(key: &[u8], version: u64) -> Vec<u8> {
    [ELEMENTS, key.len().to_string().as_bytes(), b":", key, &version.to_be_bytes()].concat()
}

/// Returns the key and version in an element's row. Reverses [`elements_prefix`].
pub fn split_versioned(row: &[u8]) -> Option<(&[u8], u64)> {
    let (prefix, key) = split_element(row).filter(|_| row.starts_with(ELEMENTS))?;
    Some((key, u64::from_be_bytes(*row[prefix.len()..].first_chunk()?)))
}

/// Returns the row for the claim on a key's elements.
pub fn claim_row(key: &[u8], version: u64) -> Bytes {
    [CLAIMS, &version.to_be_bytes(), key].concat().into()
}

/// Reverses [`claim_row`].
pub fn split_claim(row: &[u8]) -> Option<(&[u8], u64)> {
    row.strip_prefix(CLAIMS)?.split_first_chunk().map(|(version, key)| (key, u64::from_be_bytes(*version)))
}

/// Returns whether a row holds a client key, rather than an element or other internal state.
pub fn is_client_key(row: &[u8]) -> bool {
    !row.starts_with(RESERVED) || row.starts_with(SPACES)
}

/// Returns the row ranges that hold client keys, in order.
pub fn client_ranges() -> [KeyRange; 3] {
    let after = match KeyRange::prefix(RESERVED).to {
        Bound::Excluded(end) => Bound::Included(end),
        _ => unreachable!("the reserved prefix has an end"),
    };
    [KeyRange::new(..RESERVED), KeyRange::prefix(SPACES), KeyRange { from: after, to: Bound::Unbounded }]
}

/// Returns the key space in which a row counts as a key.
pub fn space(row: &[u8]) -> Option<usize> {
    if !row.starts_with(RESERVED) {
        return Some(0);
    }
    let rest = row.strip_prefix(SPACES).filter(|rest| matches!(rest, [b'1'..=b'9', ..]))?;
    split_number(rest).map(|(space, _)| space).filter(|space| *space < SPACES_MAX)
}

/// Returns the collection key whose elements a head in this row would own.
pub fn owner(row: &[u8]) -> Option<&[u8]> {
    if is_client_key(row) { Some(row) } else { row.strip_prefix(GUARDS) }
}

/// Splits an element's row into the prefix that all versions of its collection share, and the collection's key. Returns
/// `None` for other rows.
///
/// The prefix is `!redis!h` for hashes, `!redis!l` for lists, `!redis!s` for sets and `!redis!z` for sorted sets, then
/// the collection key's length, `:`, and that key. [`ELEMENTS`] matches as a set whose length has a plus sign. An
/// element requires the same role as its collection. The state machine depends on this, so the rule must be the same in
/// every release.
pub fn split_element(row: &[u8]) -> Option<(&[u8], &[u8])> {
    let [b'h' | b'l' | b's' | b'z', rest @ ..] = row.strip_prefix(RESERVED)? else { return None };
    let (len, rest) = split_number(rest)?;
    let (key, name) = rest.split_at_checked(len)?;
    Some((&row[..row.len() - name.len()], key))
}

/// Returns whether a row is an element in the layout from before cluster format 9, whose lengths are canonical.
pub fn is_first_layout(row: &[u8]) -> bool {
    matches!(row.strip_prefix(RESERVED), Some([_, b'1'..=b'9', ..] | [_, b'0', b':', ..]))
        && split_element(row).is_some()
}

/// Returns whether a row is an element in either layout.
pub fn is_element(row: &[u8]) -> bool {
    row.starts_with(ELEMENTS) || is_first_layout(row)
}

/// Splits off a decimal number and its trailing colon.
fn split_number(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let colon = bytes.iter().position(|byte| *byte == b':')?;
    Some((std::str::from_utf8(&bytes[..colon]).ok()?.parse().ok()?, &bytes[colon + 1..]))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_canonical_numbers_name_a_space_or_a_first_layout_row() {
        for (row, expected) in [("", 0), ("!redis", 0), ("!redis!d1:", 1), ("!redis!d255:a:b", 255)] {
            assert_eq!(space(row.as_bytes()), Some(expected), "{row}");
        }
        for row in ["!redis!", "!redis!d0:a", "!redis!d01:a", "!redis!d+1:a", "!redis!d256:a", "!redis!d1", "!redis!ga"]
        {
            assert_eq!(space(row.as_bytes()), None, "{row}");
        }
        for row in ["!redis!h1:a", "!redis!l0:", "!redis!s1:ab", "!redis!z10:0123456789m"] {
            assert!(is_first_layout(row.as_bytes()), "{row}");
        }
        for row in ["h1:a", "!redis!s+1:a", "!redis!h01:a", "!redis!h2:a", "!redis!d1:a", "!redis!m1:a", "!redis!h1"] {
            assert!(!is_first_layout(row.as_bytes()), "{row}");
        }
    }

    proptest! {
        /// A forged head can therefore destroy only rows that its writer could delete anyway.
        #[test]
        fn elements_need_the_role_for_their_key(key: Vec<u8>, version: u64, name: Vec<u8>) {
            let row = [elements_prefix(&key, version), name].concat();
            prop_assert_eq!(split_element(&row).map(|(_, owner)| owner), Some(&key[..]));
        }
    }
}
