//! The journal: full buffers that are durable, but not merged into their group's rows yet.
//!
//! Writing a buffer to the journal is sequential and cheap, whereas merging it rewrites a page for almost every row.
//! The journal lets a merge wait for more changes to the same pages, and proceed in small transactions: after a crash,
//! it simply starts over.
//!
//! The key of a chunk is its number (u64, big-endian). The value is a bincode list of keys with optional values.

use std::ops::Range;

use coracle_core::{GroupId, Index};
use coracle_storage::{Result, StorageError};
use redb::ReadableTable;

use crate::{
    changes::Changes,
    database::{Database, Part, Table, Transaction, check},
};

/// Maximum size of a chunk with several rows. It fits into a 64 KiB page of redb.
const CHUNK_BYTES: usize = 63 << 10;
/// Maximum size of a row's lengths and tag in a chunk.
const ROW_OVERHEAD: usize = 11;
/// Upper bound for the memory that decoding a chunk may claim.
const DECODE_LIMIT: usize = (1 << 30) + (1 << 20);

type Chunk<'a> = Vec<(&'a [u8], Option<&'a [u8]>)>;

/// Appends a buffer from the chunk number `next` on. Returns the number after its last chunk.
pub(crate) fn append(
    transaction: &Transaction,
    group: GroupId,
    changes: &Changes,
    mut next: u64,
) -> std::result::Result<u64, redb::Error> {
    let (mut rows, mut encoded) = (changes.iter().peekable(), Vec::new());
    let size = |(key, value): &(&[u8], Option<&[u8]>)| key.len() + value.map_or(0, <[u8]>::len) + ROW_OVERHEAD;
    while let Some(first) = rows.next() {
        let (mut bytes, mut chunk): (_, Chunk<'_>) = (size(&first), vec![first]);
        while let Some(row) = rows.next_if(|row| bytes + size(row) <= CHUNK_BYTES) {
            bytes += size(&row);
            chunk.push(row);
        }
        encoded.clear();
        bincode::encode_into_std_write(&chunk, &mut encoded, bincode::config::standard())
            .map_err(|error| redb::Error::Io(std::io::Error::other(error)))?;
        transaction.change(group, Part::Journal, [(&next.to_be_bytes()[..], Some(&encoded[..]))].into_iter())?;
        next += 1;
    }
    Ok(next)
}

/// Deletes chunks whose rows are merged.
pub(crate) fn remove(
    transaction: &Transaction,
    group: GroupId,
    chunks: Range<u64>,
) -> std::result::Result<(), redb::Error> {
    let keys: Vec<_> = chunks.map(u64::to_be_bytes).collect();
    transaction.change(group, Part::Journal, keys.iter().map(|key| (&key[..], None)))
}

/// Reads the whole journal into one buffer. Also returns the numbers of its chunks.
pub(crate) fn load(database: &Database, journal: &Table, applied: Index) -> Result<(Changes, Range<u64>)> {
    let (mut changes, mut chunks) = (Changes::after(applied), None::<Range<u64>>);
    let mut rows = database.read("read the journal", || Ok(journal.iter()?))?;
    while let Some((key, row)) = database.read("read the journal", || Ok(rows.next().transpose()?))? {
        let damaged = || StorageError::damaged(database.place(), "a journal chunk is damaged or missing");
        let number = key.value().try_into().map(u64::from_be_bytes).map_err(|_| damaged())?;
        let known = chunks.get_or_insert(number..number);
        let encoded = check(key.value(), row.value()).filter(|_| known.end == number).ok_or_else(damaged)?;
        known.end += 1;
        let config = bincode::config::standard().with_limit::<DECODE_LIMIT>();
        let (chunk, _): (Chunk<'_>, _) = bincode::borrow_decode_from_slice(encoded, config).map_err(|_| damaged())?;
        chunk.into_iter().for_each(|(key, value)| changes.set(key, value));
    }
    changes.build_filter();
    Ok((changes, chunks.unwrap_or_default()))
}
