//! The state's layout in the ordered map. `docs/internals/level-layout.md` explains it in full.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | current value | `d`, key | version byte, created, modified, version, value |
//! | history | `h`, escaped key, revision that replaced the value | like a current value |
//! | session | `s`, ID | version byte, floor, last used, maximum number of replies |
//! | reply | `r`, ID, sequence number | version byte, index, reply |
//! | cluster format | `f` | version byte, format |
//!
//! The rows added by format 3 are described in `expiry`, `leases`, `pins`, `deletions`, `users` and `owners`, and those
//! added by format 9 in `size`, `comparison`, `garbage`, `key_counts` and `history`. Format 15 adds `hidden`.
//!
//! Integers are big-endian, so that rows sort numerically. Value headers use varints; see `head`. In an escaped key,
//! each 0 byte is followed by 255, and two 0 bytes terminate the key. Escaped keys therefore sort like the originals,
//! and none is a prefix of another.

use std::ops::Bound;

use bytes::{BufMut, Bytes, BytesMut};
use coracle_core::Index;
use coracle_kv::KeyRange;
use coracle_storage::{Detail, KvOp, KvStore, Page, Result, ScanRange, ValueStart};
use smallvec::SmallVec;

pub(super) use coracle_tables::rows::*;

use super::head::ValueHead;

/// Row kind for overwritten and deleted values that are visible at a pinned revision or in the history.
pub(super) const HISTORY: u8 = b'h';
/// Terminates an escaped key, and sorts before any continuation of that key.
const END: [u8; 2] = [0, 0];
/// Upper bound of an escaped key's rows: after `END` with any revision, and before every longer key.
const AFTER_END: [u8; 2] = [0, 1];

/// Maximum number of rows requested from the store at once.
pub(super) const SCAN_ROWS: usize = 1024;
/// Maximum size of the rows requested from the store at once.
pub(super) const SCAN_BYTES: usize = 1 << 20;
/// Maximum number of rows deleted per batch outside `apply`.
pub(super) const DELETED_ROWS: usize = 4096;
/// Number of rows in a [`RowScan`]'s first request. Requests start small and grow, because many scans end after a few
/// rows.
pub(super) const FIRST_SCAN_ROWS: usize = 16;

/// The rows that belong to a key range.
pub(super) trait RangeRows {
    /// Returns the row range for these keys' current values.
    fn data(&self, reverse: bool) -> ScanRange;

    /// Returns the row range for these keys' old versions.
    fn history(&self, reverse: bool) -> ScanRange;
}

impl RangeRows for KeyRange {
    fn data(&self, reverse: bool) -> ScanRange {
        let from = match &self.from {
            Bound::Unbounded => Bound::Included(Bytes::from_static(&[DATA])),
            Bound::Included(key) => Bound::Included(data_key(key)),
            Bound::Excluded(key) => Bound::Excluded(data_key(key)),
        };
        let to = match &self.to {
            Bound::Unbounded => Bound::Excluded(Bytes::from_static(&[DATA + 1])),
            Bound::Included(key) => Bound::Included(data_key(key)),
            Bound::Excluded(key) => Bound::Excluded(data_key(key)),
        };
        ScanRange { from, to, reverse }
    }

    fn history(&self, reverse: bool) -> ScanRange {
        let from = match &self.from {
            Bound::Unbounded => Bytes::from_static(&[HISTORY]),
            Bound::Included(key) => escaped(key, END).freeze(),
            Bound::Excluded(key) => escaped(key, AFTER_END).freeze(),
        };
        let to = match &self.to {
            Bound::Unbounded => Bytes::from_static(&[HISTORY + 1]),
            Bound::Included(key) => escaped(key, AFTER_END).freeze(),
            Bound::Excluded(key) => escaped(key, END).freeze(),
        };
        ScanRange { from: Bound::Included(from), to: Bound::Excluded(to), reverse }
    }
}

/// Returns the range of all rows of a kind
pub(super) fn all(kind: u8) -> ScanRange {
    let from = Bytes::copy_from_slice(&[kind]);
    let to = Bytes::copy_from_slice(&[kind + 1]);
    ScanRange { from: Bound::Included(from), to: Bound::Excluded(to), reverse: false }
}

/// Scans the store. An empty range returns an empty page without a call, because stores may panic on it.
pub(super) fn scan(kv: &dyn KvStore, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
    if range.is_empty() {
        return Ok(Page::new());
    }
    kv.scan(range, count_max, bytes_max)
}

/// Like [`scan`], but without `values`, each value is truncated shortly after its header to avoid copying large values.
/// The header's `value_len` is then meaningless. Also returns the rows' full size.
pub(super) fn scan_rows(
    kv: &dyn KvStore,
    range: &ScanRange,
    count_max: usize,
    bytes_max: usize,
    values: bool,
) -> Result<(Page, usize)> {
    if values || range.is_empty() {
        let page = scan(kv, range, count_max, bytes_max)?;
        let bytes = page.iter().map(|(row, value)| row.len() + value.len()).sum();
        return Ok((page, bytes));
    }
    let mut buffer = Vec::new();
    let mut lengths = Vec::new();
    let mut bytes = 0;
    kv.visit(range, Detail::Start, count_max, bytes_max, &mut |row, start| {
        let head = ValueStart::of(start.bytes).bytes;
        buffer.extend_from_slice(row);
        buffer.extend_from_slice(head);
        lengths.push((row.len(), head.len()));
        bytes += row.len() + start.len;
    })?;
    let mut buffer = Bytes::from(buffer);
    Ok((lengths.into_iter().map(|(row, head)| (buffer.split_to(row), buffer.split_to(head))).collect(), bytes))
}

/// Calls `each` with the rows in a range until it returns `false`, without copying them. `each` must not call the
/// store.
///
/// The first request asks for only `expected` rows, because a store may have to skip many deleted rows to find another
/// one.
pub(super) fn visit(
    kv: &dyn KvStore,
    range: ScanRange,
    expected: usize,
    mut each: impl FnMut(&[u8], &[u8]) -> Result<bool>,
) -> Result<()> {
    visit_rows(kv, range, expected, Detail::Value, |row, value| each(row, value.bytes))
}

/// Like [`visit`], but reads only as much of each value as `detail` asks for.
pub(super) fn visit_rows(
    kv: &dyn KvStore,
    mut range: ScanRange,
    expected: usize,
    detail: Detail,
    mut each: impl FnMut(&[u8], ValueStart<'_>) -> Result<bool>,
) -> Result<()> {
    let mut rows = expected.clamp(1, SCAN_ROWS);
    while !range.is_empty() {
        let mut last = Vec::new();
        let mut continues = Ok(true);
        let mut see = |row: &[u8], value: ValueStart<'_>| {
            if matches!(continues, Ok(true)) {
                continues = each(row, value);
                row.clone_into(&mut last);
            }
        };
        kv.visit(&range, detail, rows, SCAN_BYTES, &mut see)?;
        // Stores may return short pages, so only an empty page ends the scan.
        if !continues? || last.is_empty() {
            break;
        }
        *if range.reverse { &mut range.to } else { &mut range.from } = Bound::Excluded(last.into());
        rows = (rows * 4).min(SCAN_ROWS);
    }
    Ok(())
}

/// Like [`visit`], but reads no values.
pub(super) fn visit_keys(
    kv: &dyn KvStore,
    range: ScanRange,
    expected: usize,
    mut each: impl FnMut(&[u8]) -> bool,
) -> Result<()> {
    visit_rows(kv, range, expected, Detail::Key, |row, _| Ok(each(row)))
}

/// Returns the detail for a read that needs whole values, or only their heads.
pub(super) fn detail(values: bool) -> Detail {
    if values { Detail::Value } else { Detail::Start }
}

/// Counts the data rows in a range.
pub(super) fn count_keys(kv: &dyn KvStore, range: &KeyRange) -> Result<u64> {
    if let Some(counter) = kv.roles().counter {
        return counter.count_keys(&range.data(false));
    }
    let mut keys = 0;
    visit_keys(kv, range.data(false), SCAN_ROWS, |_| {
        keys += 1;
        true
    })?;
    Ok(keys)
}

/// A paging iterator over a row range. Each key and value keeps its whole page allocated, so copy any that are held for
/// long.
pub(super) struct RowScan<'a> {
    kv: &'a dyn KvStore,
    /// The unread range.
    rest: ScanRange,
    page: std::vec::IntoIter<(Bytes, Bytes)>,
    /// Maximum number of rows in the next page; 0 at the end.
    page_rows: usize,
    values: bool,
    read_bytes: usize,
}

impl<'a> RowScan<'a> {
    pub(super) fn new(kv: &'a dyn KvStore, range: ScanRange) -> RowScan<'a> {
        RowScan {
            kv,
            rest: range,
            page: Page::new().into_iter(),
            page_rows: FIRST_SCAN_ROWS,
            values: true,
            read_bytes: 0,
        }
    }

    /// Sets whether to read full values, as for [`scan_rows`].
    pub(super) fn with_values(self, values: bool) -> RowScan<'a> {
        RowScan { values, ..self }
    }

    /// Sets the number of rows in the first request.
    pub(super) fn expecting(self, rows: usize) -> RowScan<'a> {
        RowScan { page_rows: rows.clamp(1, SCAN_ROWS), ..self }
    }

    /// Returns the number of rows available without another request.
    pub(super) fn buffered(&self) -> usize {
        self.page.len()
    }

    /// Returns the full size of the rows that were read from the store since the last call.
    pub(super) fn take_read_bytes(&mut self) -> usize {
        std::mem::take(&mut self.read_bytes)
    }

    fn read_page(&mut self) -> Result<()> {
        let (page, bytes) =
            scan_rows(self.kv, &self.rest, std::mem::take(&mut self.page_rows), SCAN_BYTES, self.values)?;
        self.read_bytes += bytes;
        // Stores may return short pages, so only an empty page ends the scan.
        if let Some((last, _)) = page.last() {
            let after = Bound::Excluded(last.clone());
            *if self.rest.reverse { &mut self.rest.to } else { &mut self.rest.from } = after;
            self.page_rows = (page.len() * 4).clamp(FIRST_SCAN_ROWS, SCAN_ROWS);
        }
        self.page = page.into_iter();
        Ok(())
    }
}

impl Iterator for RowScan<'_> {
    type Item = Result<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.page.len() == 0
            && self.page_rows > 0
            && let Err(error) = self.read_page()
        {
            return Some(Err(error));
        }
        self.page.next().map(Ok)
    }
}

/// Checks one value's version byte, so that an incompatible state fails on open rather than on the first read.
pub(super) fn check_version(kv: &dyn KvStore) -> Result<()> {
    scan(kv, &all(DATA), 1, 1)?.iter().try_for_each(|(row, bytes)| ValueHead::decode(row, bytes).map(drop))
}

/// Returns the row key for a key's current value.
pub(super) fn data_key(key: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(1 + key.len());
    row.put_u8(DATA);
    row.put_slice(key);
    row.freeze()
}

/// Like `data_key`, but usually without allocating, for lookups.
pub(super) fn lookup_key(key: &[u8]) -> SmallVec<u8, 128> {
    let mut row = SmallVec::with_capacity(1 + key.len());
    row.push(DATA);
    row.extend_from_slice_copy(key);
    row
}

/// Like `data_key`, but writes into a reused buffer.
pub(super) fn write_data_key(key: &[u8], row: &mut Vec<u8>) {
    row.clear();
    row.push(DATA);
    row.extend_from_slice(key);
}

/// Returns the user key in a row key from [`data_key`].
pub(super) fn user_key(row: &[u8]) -> &[u8] {
    &row[1..]
}

/// Returns the row key for the value that revision `replaced` overwrote or deleted.
pub(super) fn history_key(key: &[u8], replaced: u64) -> Bytes {
    let mut row = escaped(key, END);
    row.put_u64(replaced);
    row.freeze()
}

/// Returns the prefix for a key's history rows, ending with `end`.
fn escaped(key: &[u8], end: [u8; 2]) -> BytesMut {
    let mut row = BytesMut::with_capacity(1 + key.len() + 2 + 8);
    row.put_u8(HISTORY);
    for &byte in key {
        row.put_u8(byte);
        if byte == 0 {
            row.put_u8(255);
        }
    }
    row.put_slice(&end);
    row
}

/// Decodes a history row key into the user key and the revision that replaced the value.
pub(super) fn parse_history(row: &[u8]) -> Result<(Bytes, u64)> {
    let invalid = || damaged(row, "its key is not an escaped key and a revision");
    let mut rest = row.strip_prefix(&[HISTORY]).ok_or_else(invalid)?;
    let mut key = BytesMut::with_capacity(rest.len());
    loop {
        let (byte, after) = match rest {
            [0, 255, after @ ..] => (0, after),
            [0, 0, revision @ ..] => {
                let revision = revision.try_into().map_err(|_| invalid())?;
                return Ok((key.freeze(), u64::from_be_bytes(revision)));
            }
            [byte, after @ ..] if *byte != 0 => (*byte, after),
            _ => return Err(invalid()),
        };
        key.put_u8(byte);
        rest = after;
    }
}

/// Like [`parse_history`], but returns only the revision.
pub(super) fn replaced_at(row: &[u8]) -> Result<u64> {
    row.last_chunk().copied().map(u64::from_be_bytes).ok_or_else(|| damaged(row, "its key has no revision"))
}

pub(super) fn delete_all(kv: &dyn KvStore, kind: u8, applied: Index) -> Result<()> {
    let mut rest = all(kind);
    loop {
        let page = scan(kv, &rest, DELETED_ROWS, SCAN_BYTES)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        rest.from = Bound::Excluded(last.clone());
        kv.write(page.into_iter().map(|(row, _)| KvOp::Delete(row)).collect(), applied)?;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rows_keep_their_encoding() {
        assert_eq!(data_key(b"k\0")[..], *b"dk\0");
        assert_eq!(history_key(b"a\0b", 258)[..], *b"ha\0\xffb\0\0\0\0\0\0\0\0\x01\x02");
        assert_eq!(session_key(1)[..], *b"s\0\0\0\0\0\0\0\x01");
        assert_eq!(reply_key(1, 2)[..], *b"r\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02");
        let session = SessionRow { floor: 1, last_used: 2, pending_max: 3 };
        let bytes = b"\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\x03";
        assert_eq!(session.encode()[..], *bytes);
        assert_eq!(SessionRow::decode(b"s", bytes).unwrap(), session);
        let reply = ReplyRow { index: 1, reply: Bytes::from_static(b"r") };
        assert_eq!(reply.encode()[..], *b"\x02\0\0\0\0\0\0\0\x01r");
        assert_eq!(ReplyRow::decode(b"r", reply.encode()).unwrap(), reply);
    }

    #[test]
    fn damaged_rows_are_rejected() {
        for bytes in [&b""[..], b"\x02", b"\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03"] {
            assert!(ValueHead::decode(b"d", bytes).is_err());
            assert!(SessionRow::decode(b"s", bytes).is_err());
            assert!(ReplyRow::decode(b"r", Bytes::from_static(bytes)).is_err());
        }
        assert!(SessionRow::decode(b"s", &[VERSION; 22]).is_err());
        assert!(parse_session(b"s123").is_err() && parse_reply(b"r123").is_err());
        for row in [&b"x"[..], b"h", b"ha", b"ha\0", b"ha\0\x07", b"ha\0\0\0\0"] {
            assert!(parse_history(row).is_err(), "{row:?}");
        }
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![0u8, 1, 2, 254, 255]), 0..5).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn history_sorts_by_key_then_revision(a in bytes(), b in bytes(), x in any::<u64>(), y in any::<u64>()) {
            let left = history_key(&a, x);
            let right = history_key(&b, y);
            prop_assert_eq!(left.cmp(&right), (&a, x).cmp(&(&b, y)));
            prop_assert_eq!(parse_history(&left).unwrap(), (a, x));
        }

        #[test]
        fn key_ranges_select_the_rows_of_their_keys(key in bytes(), from in bytes(), to in bytes(), kind in 0..9u8, revision in any::<u64>()) {
            let bound = |kind, key: &Bytes| match kind {
                0 => Bound::Unbounded,
                1 => Bound::Included(key.clone()),
                _ => Bound::Excluded(key.clone()),
            };
            let range = KeyRange { from: bound(kind % 3, &from), to: bound(kind / 3, &to) };
            let inside = |range: &KeyRange, key: &Bytes| {
                std::ops::RangeBounds::contains(&(range.from.clone(), range.to.clone()), key)
            };
            let selects = |rows: ScanRange, row: Bytes| {
                std::ops::RangeBounds::contains(&(rows.from, rows.to), &row)
            };
            let expected = inside(&range, &key);
            prop_assert_eq!(selects(range.data(false), data_key(&key)), expected);
            prop_assert_eq!(selects(range.history(false), history_key(&key, revision)), expected);
            prop_assert!(!(range.is_empty() && expected));
            for reverse in [false, true] {
                let (seen, left) = range.split(&to, reverse);
                if inside(&range, &to) {
                    prop_assert_eq!(inside(&seen, &key) || inside(&left, &key), expected);
                    prop_assert!(!(inside(&seen, &key) && inside(&left, &key)));
                }
            }
        }
    }
}
