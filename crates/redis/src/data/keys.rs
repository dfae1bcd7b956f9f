//! The store keys of everything that the Redis port writes.
//!
//! | Data | Key |
//! |---|---|
//! | Key in database 0 | The same |
//! | Key in another database | `!redis!d`, number, `:`, key |
//! | Element | `!redis!s+`, key length, `:`, key, version, `e`, name |
//! | Index row of a collection | The same with `i` instead of `e` |
//! | Element in the first layout | `!redis!`, type letter, key length, `:`, key, name |
//! | Published message | `!redis!m`, number |

use bytes::Bytes;
pub(crate) use coracle_level::procedure::RESERVED;
use coracle_level::procedure::SPACES;

use super::Kind;
use crate::number;

/// Row prefix for published messages.
pub(crate) const MESSAGES: &[u8] = b"!redis!m";
/// Marks the entries that only delete dead rows or move rows.
pub(crate) const SWEPT: &[u8] = b"!redis!cleaned";
/// Number of databases, as in Redis's default configuration.
pub(crate) const DATABASES: u32 = 16;

/// Returns whether a key is hidden from clients of database 0.
pub(crate) fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(RESERVED)
}

/// Maps a client's key to its store key.
pub(crate) fn stored(database: u32, name: &Bytes) -> Bytes {
    if database == 0 { name.clone() } else { [SPACES, database.to_string().as_bytes(), b":", name].concat().into() }
}

/// Maps a store key back to its database and client key, or to `None` for an internal row.
pub(crate) fn named(key: &Bytes) -> Option<(u32, Bytes)> {
    let Some(rest) = key.strip_prefix(SPACES) else { return (!is_reserved(key)).then(|| (0, key.clone())) };
    let (database, name) = split_at_colon(rest)?;
    Some((u32::try_from(database).ok()?, key.slice_ref(name)))
}

/// Returns a collection's element prefix in the first layout, which has no streams.
pub(crate) fn first_layout_prefix(kind: Kind, key: &[u8]) -> Vec<u8> {
    with_len([RESERVED, &[kind.letter()]].concat(), key)
}

/// Returns the type and key of the collection that owns a first-layout row.
pub(crate) fn first_layout_owner(row: &Bytes) -> Option<(Kind, Bytes)> {
    let (letter, rest) = row.strip_prefix(RESERVED)?.split_first()?;
    let kind = Kind::FIRST_LAYOUT.into_iter().find(|kind| kind.letter() == *letter)?;
    Some((kind, row.slice_ref(split_len(rest)?.0)))
}

/// Appends `bytes` with a length prefix and a colon, so that more data can follow.
pub(crate) fn with_len(mut out: Vec<u8>, bytes: &[u8]) -> Vec<u8> {
    out.extend_from_slice(bytes.len().to_string().as_bytes());
    out.push(b':');
    out.extend_from_slice(bytes);
    out
}

/// Splits bytes from [`with_len`] into the first part and the bytes after it.
pub(crate) fn split_len(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = split_at_colon(bytes)?;
    rest.split_at_checked(len)
}

/// Accepts only canonical numbers, because another form, such as 03, would be a second name for the same key.
fn split_at_colon(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let colon = bytes.iter().position(|byte| *byte == b':')?;
    Some((usize::try_from(number::integer(&bytes[..colon])?).ok()?, &bytes[colon + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_rows_have_an_owner() {
        let owner = |row: &'static str| first_layout_owner(&Bytes::from(row));
        assert_eq!(owner("!redis!h3:a:12:x"), Some((Kind::Hash, "a:1".into())));
        for row in ["a", "!redis!h3", "!redis!h9:a", "!redis!x1:a", "!redis!h01:a", "!redis!s+1:a", "!redis!m1:a"] {
            assert_eq!(owner(row), None, "{row}");
        }
    }

    #[test]
    fn store_keys_map_back_to_their_names() {
        let name = Bytes::from("1:a");
        assert_eq!(stored(12, &name), "!redis!d12:1:a");
        for database in [0, 12] {
            assert_eq!(named(&stored(database, &name)), Some((database, name.clone())));
        }
        assert_eq!(named(&Bytes::from("!redis!m1")), None);
    }
}
