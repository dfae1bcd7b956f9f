//! Encodes keys and values as tree rows.
//!
//! A row key's first byte selects one of four ranges: 0 for the state, 1 for user keys, 2 for the parts of split
//! values, and 3 for the rest of [long keys](super::keys).
//!
//! A user row starts with `version u8, kind u8, CRC-32 u32 LE of key and value`, followed by the value (kind 0), or by
//! `id u64 LE, length u64 LE` for a split value (kind 1). A part row has the key `2, id u64 BE, number u32 BE`, and
//! holds a slice of the value.

use coracle_core::Index;
use coracle_storage::{KV_KEY_BYTES_MAX, Result, StorageError, files::codec};
use serde::{Deserialize, Serialize};
use sled::Batch;

use super::keys::CHUNK_BYTES;
use crate::ROW_BYTES_MAX;

pub(super) const STATE: &[u8] = &[0];
/// Start of all rows except the state.
pub(super) const DATA_START: &[u8] = &[1];
const KEYS_START: &[u8] = &[1];
pub(super) const KEYS_END: &[u8] = &[2];
pub(super) const VALUES_START: &[u8] = &[VALUES];
pub(super) const VALUES_END: &[u8] = &[3];
pub(super) const BRANCHES_START: &[u8] = &[3];
const VALUES: u8 = 2;

const PART_KEY_BYTES: usize = 1 + 8 + 4;
/// Maximum part size for a split value.
pub(super) const PART_BYTES: usize = ROW_BYTES_MAX - PART_KEY_BYTES;
/// Size of version, kind and checksum.
const HEADER: usize = 1 + 1 + 4;
/// Maximum value size, as in the other built-in stores. Replies from before cluster format 19 can exceed the contract.
const VALUE_BYTES_MAX: usize = 1 << 30;
/// Maximum value size that versions before 0.1.4 read.
const COMPATIBLE_VALUE_BYTES_MAX: usize = 64 << 20;

/// Applied index, or `None` while the data is being replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) applied: Option<Index>,
}

impl Default for State {
    fn default() -> State {
        State { applied: Some(Index::ZERO) }
    }
}

pub(super) fn put_state(changes: &mut Batch, state: &State) -> Result<()> {
    let mut record = Vec::new();
    codec::seal(STATE, state, &mut record)?;
    changes.insert(STATE, record);
    Ok(())
}

pub(super) fn check_limits(key: &[u8], value: &[u8]) -> Result<()> {
    let check = |what, len, max| {
        if len <= max {
            Ok(())
        } else {
            Err(StorageError::Invalid(format!("{what} too large: {len} bytes, maximum {max}")))
        }
    };
    check("key", key.len(), KV_KEY_BYTES_MAX)?;
    check("value", value.len(), VALUE_BYTES_MAX)
}

/// Returns whether versions before 0.1.4 cannot read a row.
pub(super) fn is_oversized(key: &[u8], value: &[u8]) -> bool {
    key.len() > CHUNK_BYTES || value.len() > COMPATIBLE_VALUE_BYTES_MAX
}

/// Returns the row key for a short user key.
pub(super) fn key(key: &[u8]) -> Vec<u8> {
    [KEYS_START, key].concat()
}

/// Returns the row key for one part of a split value.
pub(super) fn part_key(id: u64, number: u32) -> [u8; PART_KEY_BYTES] {
    let mut key = [VALUES; PART_KEY_BYTES];
    key[1..9].copy_from_slice(&id.to_be_bytes());
    key[9..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Returns the value ID from a part's row key, or `None` if the row is not a part.
pub(super) fn value_of_part(key: &[u8]) -> Option<u64> {
    let (first, rest) = key.split_first()?;
    let id = rest.first_chunk::<8>()?;
    (*first == VALUES).then(|| u64::from_be_bytes(*id))
}

/// Returns how many parts a value of `len` bytes needs.
pub(super) fn part_count(len: u64) -> u32 {
    u32::try_from(len.div_ceil(PART_BYTES as u64)).unwrap_or(u32::MAX)
}

pub(super) fn fits_inline(row_key: &[u8], value: &[u8]) -> bool {
    row_key.len() + HEADER + value.len() <= ROW_BYTES_MAX
}

pub(super) fn inline(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut row = header(0, key, value, value.len());
    row.extend_from_slice(value);
    row
}

pub(super) fn split(key: &[u8], value: &[u8], id: u64) -> Vec<u8> {
    let mut row = header(1, key, value, 16);
    row.extend_from_slice(&id.to_le_bytes());
    row.extend_from_slice(&(value.len() as u64).to_le_bytes());
    row
}

fn header(kind: u8, key: &[u8], value: &[u8], more: usize) -> Vec<u8> {
    let mut row = Vec::with_capacity(HEADER + more);
    row.extend_from_slice(&[codec::VERSION, kind]);
    row.extend_from_slice(&checksum(key, value).to_le_bytes());
    row
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&(key.len() as u32).to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// A decoded user row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Row<'a> {
    /// The row contains the value.
    Inline { checksum: u32, value: &'a [u8] },
    /// The value is split into parts.
    Split { checksum: u32, id: u64, len: u64 },
}

impl<'a> Row<'a> {
    /// Decodes a row. Returns a message if it is invalid.
    pub(super) fn parse(row: &'a [u8]) -> std::result::Result<Row<'a>, String> {
        let Some(([version, kind, checksum @ ..], rest)) = row.split_first_chunk::<HEADER>() else {
            return Err(format!("row too short: {} bytes, expected at least {HEADER}", row.len()));
        };
        if *version != codec::VERSION {
            return Err(format!("unsupported row version {version}, expected version {}", codec::VERSION));
        }
        let checksum = u32::from_le_bytes(*checksum);
        match (kind, rest.split_first_chunk::<8>()) {
            (0, _) => Ok(Row::Inline { checksum, value: rest }),
            (1, Some((id, len))) if len.len() == 8 => {
                let len = u64::from_le_bytes(len.try_into().map_err(|_| "the value length is missing")?);
                if len > VALUE_BYTES_MAX as u64 {
                    return Err(format!("value too large: {len} bytes, maximum {VALUE_BYTES_MAX}"));
                }
                Ok(Row::Split { checksum, id: u64::from_le_bytes(*id), len })
            }
            (kind, _) => Err(format!("invalid {}-byte row of kind {kind}", rest.len())),
        }
    }

    /// Checks key and value against the row's checksum.
    pub(super) fn check(&self, key: &[u8], value: &[u8]) -> std::result::Result<(), String> {
        let expected = match self {
            Row::Inline { checksum, .. } | Row::Split { checksum, .. } => *checksum,
        };
        if checksum(key, value) == expected { Ok(()) } else { Err("checksum mismatch".into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_bytes_never_change() {
        assert_eq!(key(b"k"), b"\x01k");
        assert_eq!(hex::encode(inline(b"k", b"value")), "0200f8532eb576616c7565");
        assert_eq!(hex::encode(split(b"k", &[7; 300], 5)), "0201f70735b905000000000000002c01000000000000");
        assert_eq!(part_key(5, 1), [2, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 1]);
        assert_eq!(value_of_part(&part_key(5, 1)), Some(5));
        let mut record = Vec::new();
        codec::seal(STATE, &State { applied: Some(Index(9)) }, &mut record).unwrap();
        assert_eq!(hex::encode(&record), "021e67beeb010900000000000000");
        codec::seal(STATE, &State { applied: None }, &mut record).unwrap();
        assert_eq!(hex::encode(&record), "02ff12d94100");
    }

    #[test]
    fn damaged_rows_are_detected() {
        let value = vec![7; 30];
        for row in [inline(b"k", &value), split(b"k", &value, 5)] {
            let whole = Row::parse(&row).unwrap();
            assert_eq!(whole.check(b"k", &value), Ok(()));
            assert!(whole.check(b"j", &value).is_err(), "the row belongs to another key");
            for at in 0..HEADER {
                let mut damaged = row.clone();
                damaged[at] ^= 0x40;
                let found = Row::parse(&damaged).and_then(|row| row.check(b"k", &value));
                assert!(found.is_err(), "damaged byte {at}");
                assert!(Row::parse(&row[..at]).is_err(), "truncated after {at} bytes");
            }
        }
    }

    #[test]
    fn error_for_a_long_key_names_the_limit() {
        let error = check_limits(&[0; KV_KEY_BYTES_MAX + 1], b"").unwrap_err().to_string();
        assert!(error.contains("135168"), "{error}");
        assert!(check_limits(&[0; KV_KEY_BYTES_MAX], b"").is_ok());
    }
}
