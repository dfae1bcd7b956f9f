//! Collections: keys that own a range of element rows, from cluster format 7 on.
//!
//! A collection's key holds its head, which names a version. The element rows are keyed by the collection's key and
//! that version, so a key that is created again never meets earlier elements. When a head is deleted, replaced or
//! expires, the state machine garbage-collects its elements.

use bytes::Bytes;

/// Prefix of all rows that hold no client's key in the default key space.
pub const RESERVED: &[u8] = b"!redis!";
/// Prefix of all element rows. The permission check of every version reads `+` as part of the key's length, and so
/// assigns an element to its collection's key.
pub const ELEMENTS: &[u8] = b"!redis!s+";
/// Prefix of the keys in the numbered key spaces from 1 on, which continue with the number, `:` and the client's key.
pub const SPACES: &[u8] = b"!redis!d";
/// Prefix of the guards. A guard holds the head of a collection whose elements are written in several entries, and
/// owns those elements until the collection's key does.
pub const GUARDS: &[u8] = b"!redis!g";

/// First bytes of every head. The random part keeps values from earlier formats from becoming heads.
const MAGIC: &[u8] = b"\0redis\0\xf3\x9a\x1c\x7e\x52\xd8\x0b\xa4\x66";

/// The value of a collection's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CollectionHead<'a> {
    /// Distinguishes the collection from all others that have had the same key.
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

/// Returns whether a row holds a client's key, rather than an element or other internal state.
pub fn is_client_key(row: &[u8]) -> bool {
    !row.starts_with(RESERVED) || row.starts_with(SPACES)
}
