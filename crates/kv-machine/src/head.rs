//! The compact header on value rows.
//!
//! The version byte is followed by three varints: the created revision, the modified revision and the write count. A
//! header's length rarely changes, so a store can often overwrite a value in place. A varint is split into 7-bit
//! groups, least significant first. Every byte but the last has its high bit set, and only the shortest encoding is
//! valid.
//!
//! An expiring key's row has a different version byte. Its three varints are followed by the expiry kind, and by a
//! fourth varint for the deadline or lease. A write reads the old header anyway, so finding the expiry needs no second
//! lookup.

use bytes::{Buf, BufMut, Bytes};
use coracle_core::LogTime;
use coracle_kv::{Expiry, LeaseId, Revision, Value};
use coracle_storage::{Result, ValueStart};

use super::{
    collections,
    layout::{VERSION, after_version, damaged},
};

/// Version byte for expiring keys' rows.
pub(super) const EXPIRING: u8 = 3;
/// Expiry kind for a deadline.
const AT: u8 = 0;
/// Expiry kind for a lease.
const WITH_LEASE: u8 = 1;

/// Maximum length of a 64-bit varint.
const NUMBER_BYTES_MAX: usize = 10;
/// Maximum header length: version, three varints, and the expiry.
const HEAD_BYTES_MAX: usize = 1 + 3 * NUMBER_BYTES_MAX + 1 + NUMBER_BYTES_MAX;

// A value's start must hold the header, and the marker and version of a collection.
const _: () = assert!(HEAD_BYTES_MAX + 32 <= ValueStart::BYTES);

/// A key's expiry, as stored in its value header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) enum KeyExpiry {
    #[default]
    Never,
    At(LogTime),
    Lease(u64),
}

impl KeyExpiry {
    /// Returns the expiry kind and number to encode in the header.
    fn parts(self) -> Option<(u8, u64)> {
        match self {
            KeyExpiry::Never => None,
            KeyExpiry::At(time) => Some((AT, time.as_millis())),
            KeyExpiry::Lease(id) => Some((WITH_LEASE, id)),
        }
    }

    fn from_parts(kind: u8, number: u64) -> Option<KeyExpiry> {
        match kind {
            AT => Some(KeyExpiry::At(LogTime::from_millis(number))),
            WITH_LEASE => Some(KeyExpiry::Lease(number)),
            _ => None,
        }
    }
}

impl From<KeyExpiry> for Expiry {
    fn from(expiry: KeyExpiry) -> Expiry {
        match expiry {
            KeyExpiry::Never => Expiry::Never,
            KeyExpiry::At(deadline) => Expiry::At(deadline.since(LogTime::ZERO)),
            KeyExpiry::Lease(id) => Expiry::Lease(LeaseId(id)),
        }
    }
}

/// The row header for a current or old value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ValueHead {
    pub(super) created: Revision,
    pub(super) modified: Revision,
    pub(super) version: u64,
    pub(super) expiry: KeyExpiry,
    /// The value's length, which is implied by the row rather than encoded.
    pub(super) value_len: usize,
    /// The collection's version if the value is a collection's head. It is also implied by the row.
    pub(super) collection: Option<u64>,
}

impl ValueHead {
    /// Returns the header for a write at `revision`. `before` is the overwritten value's header, if any.
    pub(super) fn after(before: Option<ValueHead>, revision: Revision, expiry: KeyExpiry, value: &[u8]) -> ValueHead {
        let (created, version) =
            before.map_or((revision, 1), |before| (before.created, before.version.saturating_add(1)));
        ValueHead {
            created,
            modified: revision,
            version,
            expiry,
            value_len: value.len(),
            collection: collections::version(value),
        }
    }

    /// Returns whether the key's deadline is at or before `expired_at`, so that it counts as absent.
    pub(super) fn is_expired(self, expired_at: Option<LogTime>) -> bool {
        matches!((self.expiry, expired_at), (KeyExpiry::At(deadline), Some(time)) if deadline <= time)
    }

    pub(super) fn len(self) -> usize {
        let expiry = self.expiry.parts().map_or(0, |(_, number)| 1 + number_len(number));
        1 + self.numbers().into_iter().map(number_len).sum::<usize>() + expiry
    }

    /// Returns the created revision, the modified revision and the version.
    pub(super) fn numbers(self) -> [u64; 3] {
        [self.created.0, self.modified.0, self.version]
    }

    /// Encodes this header and `value` as a row value.
    pub(super) fn encode(self, value: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(self.len() + value.len());
        self.put(value, &mut out);
        out.into()
    }

    /// Appends this header and `value` to `out`.
    pub(super) fn put(self, value: &[u8], out: &mut impl BufMut) {
        let mut head = [VERSION; HEAD_BYTES_MAX];
        let mut len = 1;
        for number in self.numbers() {
            write_number(number, &mut head, &mut len);
        }
        if let Some((kind, number)) = self.expiry.parts() {
            (head[0], head[len]) = (EXPIRING, kind);
            len += 1;
            write_number(number, &mut head, &mut len);
        }
        out.put_slice(&head[..len]);
        out.put_slice(value);
    }

    /// Like [`ValueHead::decode`], for a row that may be cut off after its start. The returned value is cut off too.
    pub(super) fn decode_start<'a>(row: &[u8], start: ValueStart<'a>) -> Result<(ValueHead, &'a [u8])> {
        let (head, value) = ValueHead::decode(row, start.bytes)?;
        Ok((ValueHead { value_len: head.value_len + (start.len - start.bytes.len()), ..head }, value))
    }

    /// Decodes the row at key `row` into its header and value.
    pub(super) fn decode<'a>(row: &[u8], bytes: &'a [u8]) -> Result<(ValueHead, &'a [u8])> {
        let invalid = || damaged(row, "its header has an invalid integer");
        let is_expiring = bytes.first() == Some(&EXPIRING);
        let mut rest = if is_expiring { &bytes[1..] } else { after_version(row, bytes, 3)? };
        let (Some(created), Some(modified), Some(version)) =
            (take_number(&mut rest), take_number(&mut rest), take_number(&mut rest))
        else {
            return Err(invalid());
        };
        let mut expiry = KeyExpiry::Never;
        if is_expiring {
            let (kind, mut number) = rest.split_first().ok_or_else(invalid)?;
            let decoded = take_number(&mut number).and_then(|number| KeyExpiry::from_parts(*kind, number));
            expiry = decoded.ok_or_else(|| damaged(row, "its header has an invalid expiry"))?;
            rest = number;
        }
        let created = Revision(created);
        let modified = Revision(modified);
        Ok((
            ValueHead {
                created,
                modified,
                version,
                expiry,
                value_len: rest.len(),
                collection: collections::version(rest),
            },
            rest,
        ))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredValue {
    pub(super) head: ValueHead,
    pub(super) value: Bytes,
}

impl StoredValue {
    /// Decodes the value stored at key `row`.
    pub(super) fn decode(row: &[u8], mut bytes: Bytes) -> Result<StoredValue> {
        let (head, value) = ValueHead::decode(row, &bytes)?;
        bytes.advance(bytes.len() - value.len());
        Ok(StoredValue { head, value: bytes })
    }
}

impl From<StoredValue> for Value {
    fn from(stored: StoredValue) -> Value {
        let StoredValue { head: ValueHead { created, modified, version, .. }, value } = stored;
        Value { value, created, modified, version }
    }
}

fn number_len(number: u64) -> usize {
    (64 - (number | 1).leading_zeros() as usize).div_ceil(7)
}

/// Writes a varint into `out` at offset `at`, and advances `at`.
fn write_number(mut number: u64, out: &mut [u8; HEAD_BYTES_MAX], at: &mut usize) {
    while number >= 0x80 {
        out[*at] = number as u8 | 0x80;
        number >>= 7;
        *at += 1;
    }
    out[*at] = number as u8;
    *at += 1;
}

/// Consumes a varint from `bytes`. Returns `None` if it is too long or not the shortest encoding.
fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut shift = 0;
    while shift < u64::BITS {
        let (&byte, rest) = bytes.split_first()?;
        let group = u64::from(byte & 0x7f);
        number |= group << shift;
        *bytes = rest;
        if byte < 0x80 {
            let is_shortest = byte != 0 || shift == 0;
            return (is_shortest && group << shift >> shift == group).then_some(number);
        }
        shift += 7;
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn head(created: u64, modified: u64, version: u64) -> ValueHead {
        ValueHead {
            created: Revision(created),
            modified: Revision(modified),
            version,
            expiry: KeyExpiry::Never,
            value_len: 0,
            collection: None,
        }
    }

    fn expiring(expiry: KeyExpiry) -> ValueHead {
        ValueHead { expiry, ..head(1, 3, 2) }
    }

    #[test]
    fn headers_keep_their_encoding() {
        for (head, bytes) in [
            (head(0, 0, 0), &b"\x02\0\0\0"[..]),
            (head(1, 3, 2), b"\x02\x01\x03\x02"),
            (head(128, 300, 127), b"\x02\x80\x01\xac\x02\x7f"),
            (head(0, u64::MAX, 1), b"\x02\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x01"),
            (expiring(KeyExpiry::At(LogTime::from_millis(300))), b"\x03\x01\x03\x02\0\xac\x02"),
            (expiring(KeyExpiry::Lease(5)), b"\x03\x01\x03\x02\x01\x05"),
        ] {
            assert_eq!(head.encode(b"")[..], *bytes);
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        for bytes in [
            &b"\x02\x03\x02"[..],
            b"\x02\x03\x02\x80",
            // Not the shortest encoding.
            b"\x02\x03\x82\0\x02",
            // More than 64 bits.
            b"\x02\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02\0\x01",
            b"\x02\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\0\x01",
            b"\x03\x01\x03\x02",
            // Unknown expiry kind.
            b"\x03\x01\x03\x02\x02\x05",
        ] {
            assert!(ValueHead::decode(b"d", bytes).is_err(), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn headers_survive_encoding(numbers in any::<[u64; 4]>(), shifts in prop::array::uniform4(0..64_u32), kind in 0..3u8, value in prop::collection::vec(any::<u8>(), 0..4)) {
            let expiry = KeyExpiry::from_parts(kind, numbers[3] >> shifts[3]).unwrap_or_default();
            let head = ValueHead { expiry, value_len: value.len(), ..head(numbers[0] >> shifts[0], numbers[1] >> shifts[1], numbers[2] >> shifts[2]) };
            let bytes = head.encode(&value);
            prop_assert_eq!(bytes.len(), head.len() + value.len());
            prop_assert_eq!(ValueHead::decode(b"d", &bytes).unwrap(), (head, &value[..]));
        }
    }
}
