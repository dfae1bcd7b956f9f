//! The journal: full buffers that are durable, but not merged into their group's rows yet.
//!
//! Writing a buffer to the journal is sequential and cheap, whereas merging it rewrites a page for almost every row.
//! The journal lets a merge wait for more changes to the same pages, and proceed in small transactions: after a crash,
//! it simply starts over.
//!
//! A chunk's key is its number (u64, big-endian), and its value is a bincode list of changes.

use std::ops::Range;

use bincode::{
    BorrowDecode, Encode,
    de::BorrowDecoder,
    enc::Encoder,
    error::{DecodeError, EncodeError},
};
use coracle_core::{GroupId, Index};
use coracle_storage::{Result, StorageError};
use redb::ReadableTable;

use super::{Database, Part, Table, transaction::Transaction};
use crate::{
    buffer::changes::Changes,
    internal::probes,
    row::{self, Changed, Pointer, Stored},
};

/// Size limit for a chunk with several rows, chosen to fit in a 64 KiB redb page.
const CHUNK_BYTES: usize = 63 << 10;
/// Maximum overhead per row in a chunk: lengths and tag.
const ROW_OVERHEAD: usize = 11;
/// Allocation limit for decoding a chunk.
const DECODE_LIMIT: usize = (1 << 30) + (1 << 20);

/// A key, then a tag: 0 for a delete, 1 before a value, and 2 before a pointer.
struct Entry<'a>(Changed<'a>);

impl Entry<'_> {
    fn size(&self) -> usize {
        self.0.0.len() + self.0.1.map_or(0, Stored::len) + ROW_OVERHEAD
    }
}

impl Encode for Entry<'_> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> std::result::Result<(), EncodeError> {
        match self.0 {
            (key, None) => (key, 0_u8).encode(encoder),
            (key, Some(Stored::Inline(value))) => (key, 1_u8, value).encode(encoder),
            (key, Some(Stored::Pointer(pointer))) => (key, 2_u8, &pointer.to_bytes()[..]).encode(encoder),
        }
    }
}

impl<'a> BorrowDecode<'a, ()> for Entry<'a> {
    fn borrow_decode<D: BorrowDecoder<'a, Context = ()>>(decoder: &mut D) -> std::result::Result<Self, DecodeError> {
        let (key, tag): (&[u8], u8) = BorrowDecode::borrow_decode(decoder)?;
        let value = match tag {
            0 => return Ok(Entry((key, None))),
            1 => Some(Stored::Inline(BorrowDecode::borrow_decode(decoder)?)),
            2 => Pointer::from_bytes(BorrowDecode::borrow_decode(decoder)?).map(Stored::Pointer),
            _ => None,
        };
        Ok(Entry((key, Some(value.ok_or(DecodeError::Other("invalid journal entry"))?))))
    }
}

/// Returns the changes in a chunk's row, or `None` if it is damaged.
pub(crate) fn decode<'a>(key: &[u8], row: &'a [u8]) -> Option<impl Iterator<Item = Changed<'a>> + use<'a>> {
    let config = bincode::config::standard().with_limit::<DECODE_LIMIT>();
    let (chunk, _): (Vec<Entry<'_>>, _) = bincode::borrow_decode_from_slice(row::inline(key, row)?, config).ok()?;
    Some(chunk.into_iter().map(|entry| entry.0))
}

/// Appends a buffer, starting at chunk number `next`. Returns the next unused chunk number.
pub(crate) fn append(
    transaction: &Transaction<'_>,
    group: GroupId,
    changes: &Changes,
    mut next: u64,
) -> std::result::Result<u64, redb::Error> {
    let mut rows = changes.iter().map(Entry).peekable();
    let mut encoded = Vec::new();
    while let Some(first) = rows.next() {
        let mut bytes = first.size();
        let mut chunk = vec![first];
        while let Some(row) = rows.next_if(|row| bytes + row.size() <= CHUNK_BYTES) {
            bytes += row.size();
            chunk.push(row);
        }
        encoded.clear();
        bincode::encode_into_std_write(&chunk, &mut encoded, bincode::config::standard())
            .map_err(|error| redb::Error::Io(std::io::Error::other(error)))?;
        transaction.change(
            group,
            Part::Journal,
            [(&next.to_be_bytes()[..], Some(Stored::Inline(&encoded)))].into_iter(),
        )?;
        next += 1;
    }
    Ok(next)
}

/// Deletes chunks whose rows are merged.
pub(crate) fn remove(
    transaction: &Transaction<'_>,
    group: GroupId,
    chunks: Range<u64>,
) -> std::result::Result<(), redb::Error> {
    let keys: Vec<_> = chunks.map(u64::to_be_bytes).collect();
    transaction.change(group, Part::Journal, keys.iter().map(|key| (&key[..], None)))
}

/// Reads the whole journal into one buffer. Also returns its chunk numbers.
pub(crate) fn load(database: &Database, journal: &Table, applied: Index) -> Result<(Changes, Range<u64>)> {
    let mut changes = Changes::after(applied);
    let mut chunks = None::<Range<u64>>;
    let mut rows = database.read("read the journal", || Ok(journal.iter()?))?;
    while let Some((key, row)) = database.read("read the journal", || Ok(rows.next().transpose()?))? {
        let damaged = || StorageError::damaged(database.place(), "a journal chunk is damaged or missing");
        let number = key.value().try_into().map(u64::from_be_bytes).map_err(|_| damaged())?;
        let known = chunks.get_or_insert(number..number);
        let chunk = decode(key.value(), row.value()).filter(|_| known.end == number).ok_or_else(damaged)?;
        known.end += 1;
        let chunk = chunk.filter(|(_, value)| value.is_some() || !probes::JOURNAL_LOSES_DELETIONS.is_on());
        chunk.for_each(|(key, value)| changes.store(key, value));
    }
    changes.build_filter();
    Ok((changes, chunks.unwrap_or_default()))
}
