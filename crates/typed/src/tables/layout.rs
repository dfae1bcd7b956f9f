//! The keys and values with which tables are stored in the engine. Fixed-size integers are big-endian.
//!
//! | Key | Value |
//! |---|---|
//! | `c`, a table's name | its number, row count and size (u64 each), and its key layout |
//! | `l`, a ledger row's key | the first 8 MiB of that row |
//! | `m`, a ledger row's key, a part's number (u32) | the next 8 MiB |
//! | `n` | the next table number (u64) |
//! | `t`, a table's number (varint), a key | the row |
//! | `x`, a table's number (u64) | empty; the table was cleared, and its rows have yet to be deleted |
//!
//! Snapshots omit `x` rows, and the rows of cleared tables.

use bytes::{Buf, BufMut, Bytes};
use coracle_level::KeyRange;
use coracle_storage::{Result, ScanRange, StorageError};

pub(super) const CATALOG: u8 = b'c';
pub(super) const LEDGER: u8 = b'l';
pub(super) const LEDGER_PART: u8 = b'm';
pub(super) const NEXT_NUMBER: u8 = b'n';
pub(super) const ROW: u8 = b't';
pub(super) const CLEARED: u8 = b'x';

/// A table's catalog entry, which exists from its first write until it is cleared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) number: u64,
    pub(super) rows: u64,
    /// Total length of the keys and rows.
    pub(super) bytes: u64,
}

impl Extent {
    pub(super) fn encode(self, layout: &str) -> Bytes {
        let numbers = [self.number, self.rows, self.bytes].map(u64::to_be_bytes);
        [numbers.as_flattened(), layout.as_bytes()].concat().into()
    }

    /// Also returns the key layout.
    pub(super) fn decode(mut value: &[u8]) -> Result<(Extent, &str)> {
        let mut number = || take_number(&mut value);
        let extent = Extent { number: number()?, rows: number()?, bytes: number()? };
        Ok((extent, str::from_utf8(value).map_err(|_| damaged())?))
    }
}

/// Takes a count or a size. No table reaches the limit, and sums below it cannot overflow.
pub(super) fn take_number(value: &mut &[u8]) -> Result<u64> {
    value.try_get_u64().ok().filter(|number| *number < 1 << 52).ok_or_else(damaged)
}

pub(super) fn damaged() -> StorageError {
    StorageError::damaged("the catalog of tables", "a row cannot be decoded")
}

pub(super) fn key_of(kind: u8, rest: &[u8]) -> Bytes {
    [&[kind], rest].concat().into()
}

/// Returns the stored key for `key` in the table with this number.
pub(super) fn row_key(mut number: u64, key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(1 + (u64::BITS - (number | 1).leading_zeros()).div_ceil(7) as usize + key.len());
    out.put_u8(ROW);
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
    out.put_slice(key);
    out.into()
}

/// Returns the ascending range of the keys that start with `prefix`.
pub(crate) fn rows_with(prefix: &[u8]) -> ScanRange {
    let KeyRange { from, to } = KeyRange::prefix(prefix);
    ScanRange { from, to, reverse: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_bytes_never_change() {
        assert_eq!(row_key(0, b"k"), &b"t\0k"[..]);
        assert_eq!(row_key(300, b""), &b"t\xac\x02"[..]);
        let extent = Extent { number: 1, rows: 2, bytes: 3 };
        let value = extent.encode("u8");
        assert_eq!(value, &b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03u8"[..]);
        assert_eq!(Extent::decode(&value).unwrap(), (extent, "u8"));
        Extent::decode(&value[..23]).unwrap_err();
        Extent::decode(&[0xff; 24]).unwrap_err();
    }
}
