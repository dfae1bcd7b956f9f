//! Encoding of one entry as a row.
//!
//! The layout is `version u8, CRC-32 u32, index u64, term u64, kind u8, data`, little-endian. The checksum covers the
//! group and all bytes after it, so that a misplaced row is detected.

use bytes::Bytes;
use coracle_core::{Entry, EntryKind, GroupId, Index, Term};

use crate::codec::VERSION;

/// Number of bytes before the data.
pub(super) const HEADER: usize = 1 + 4 + 8 + 8 + 1;
/// Number of bytes before the index, which the checksum does not cover.
const BODY: usize = 1 + 4;

pub(super) fn encode(group: GroupId, index: Index, term: Term, entry: &Entry) -> Vec<u8> {
    let mut row = Vec::with_capacity(HEADER + entry.data.len());
    row.extend_from_slice(&[VERSION; BODY]);
    row.extend_from_slice(&index.0.to_le_bytes());
    row.extend_from_slice(&term.0.to_le_bytes());
    row.push(entry.kind as u8);
    row.extend_from_slice(&entry.data);
    let checksum = checksum(group, &row[BODY..]);
    row[1..BODY].copy_from_slice(&checksum.to_le_bytes());
    row
}

/// Decodes the row at `index`. Returns `None` if it differs from what was written there.
pub(super) fn decode(group: GroupId, index: Index, row: &Bytes) -> Option<(Term, Entry)> {
    let (header, data) = row.split_at_checked(HEADER)?;
    let number = |at: usize| header[at..at + 8].try_into().map(u64::from_le_bytes).ok();
    let is_intact = header[0] == VERSION && header[1..BODY] == checksum(group, &row[BODY..]).to_le_bytes();
    if !is_intact || number(BODY)? != index.0 {
        return None;
    }
    let kind = match header[HEADER - 1] {
        0 => EntryKind::Noop,
        1 => EntryKind::Command,
        2 => EntryKind::Membership,
        _ => return None,
    };
    Some((Term(number(BODY + 8)?), Entry { kind, data: row.slice_ref(data) }))
}

pub(super) fn checksum(group: GroupId, body: &[u8]) -> u32 {
    coracle_storage::internal::crc32(&group.0.to_le_bytes(), body)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GROUP: GroupId = GroupId(3);

    #[test]
    fn row_encoding_is_stable() {
        let entry = Entry { kind: EntryKind::Membership, data: "ab".into() };
        let row = encode(GROUP, Index(7), Term(2), &entry);
        assert_eq!(row[0], 2);
        assert_eq!(row[BODY..], [7, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 2, b'a', b'b']);
    }

    #[test]
    fn misplaced_or_damaged_row_is_rejected() {
        let row = Bytes::from(encode(GROUP, Index(7), Term(2), &Entry::command("abc")));
        assert_eq!(decode(GROUP, Index(8), &row), None);
        assert_eq!(decode(GroupId(4), Index(7), &row), None);
        for at in 0..row.len() {
            let mut damaged = row.to_vec();
            damaged[at] ^= 0x10;
            assert_eq!(decode(GROUP, Index(7), &damaged.into()), None, "byte {at} was flipped");
            assert_eq!(decode(GROUP, Index(7), &row.slice(..at)), None, "cut after {at} bytes");
        }
    }

    proptest! {
        #[test]
        fn encoded_row_decodes_to_same_entry(index: u64, term: u64, data: Vec<u8>) {
            let entry = Entry::command(data);
            let row = Bytes::from(encode(GROUP, Index(index), Term(term), &entry));
            prop_assert_eq!(decode(GROUP, Index(index), &row), Some((Term(term), entry)));
        }

        #[test]
        fn arbitrary_bytes_are_rejected_as_row(row: Vec<u8>) {
            prop_assert_eq!(decode(GROUP, Index(1), &row.into()), None);
        }
    }
}
