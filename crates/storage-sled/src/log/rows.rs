//! Encodes entries as tree rows.
//!
//! A block is an [`EntryBatch`] in the core's encoding, with a checksum for each entry. Small entries share a block
//! that fits in one row. A larger entry has its own block, with as many rows as it needs.
//!
//! A row key is `e`, the block's first index (u64 BE), and the row's number within the block (u32 BE).

use bytes::Bytes;
use coracle_core::{DecodeError, EntryBatch, Index, decode_runs, encode_runs, encoded_len, salvage_run};
use coracle_storage::{Result, StorageError};
use sled::{Batch, IVec};

use crate::{ROW_BYTES_MAX, engine::Engine, kv::backward};

const PREFIX: u8 = b'e';
const KEY_BYTES: usize = 1 + 8 + 4;
/// Maximum block bytes per row.
const BLOCK_BYTES_MAX: usize = ROW_BYTES_MAX - KEY_BYTES;

pub(super) type Key = [u8; KEY_BYTES];

fn key(first: Index, row: u32) -> Key {
    let mut key = [PREFIX; KEY_BYTES];
    key[1..9].copy_from_slice(&first.0.to_be_bytes());
    key[9..].copy_from_slice(&row.to_be_bytes());
    key
}

/// Returns a key before all blocks.
pub(super) fn first_key() -> Key {
    key(Index::ZERO, 0)
}

/// Returns the first row key for the block at `first`.
pub(super) fn block_key(first: Index) -> Key {
    key(first, 0)
}

/// Returns whether a key belongs to an entry block.
pub(super) fn is_row(key: &[u8]) -> bool {
    key.first() == Some(&PREFIX)
}

/// Adds rows for `runs`. Returns the number of rows.
pub(super) fn append(changes: &mut Batch, runs: &[EntryBatch]) -> usize {
    let mut buffer = Vec::new();
    let mut count = 0;
    for run in runs {
        let mut rest = Some(run.clone());
        while let Some(run) = rest {
            let block = block(&run);
            rest = run.slice(block.last().next(), Index::MAX);
            buffer.clear();
            encode_runs(std::slice::from_ref(&block), &mut buffer);
            for (row, bytes) in (0..).zip(buffer.chunks(BLOCK_BYTES_MAX)) {
                changes.insert(&key(block.first(), row), bytes);
                count += 1;
            }
        }
    }
    count
}

/// Returns as many leading entries from a run as fit in one row, but at least one.
fn block(run: &EntryBatch) -> EntryBatch {
    let mut size = encoded_len(std::slice::from_ref(run)) - run.size();
    let fitting = run.entries().iter().take_while(|entry| {
        size += entry.size();
        size <= BLOCK_BYTES_MAX
    });
    let count = fitting.count().max(1) as u64;
    run.slice(run.first(), run.first().plus(count - 1)).unwrap_or_else(|| run.clone())
}

/// Decodes a block. If it is damaged, returns the first damaged index.
pub(super) fn decode(first: Index, block: Bytes) -> std::result::Result<EntryBatch, Index> {
    let runs = decode_runs(block).map_err(|error| match error {
        DecodeError::Checksum { index } => index,
        _ => first,
    })?;
    match <[EntryBatch; 1]>::try_from(runs) {
        Ok([run]) if run.first() == first => Ok(run),
        _ => Err(first),
    }
}

/// Returns the valid entries in a block.
pub(super) fn valid_entries(first: Index, block: Bytes) -> Vec<EntryBatch> {
    match decode(first, block.clone()) {
        Ok(run) => vec![run],
        Err(_) => salvage_run(block),
    }
}

/// Returns the first index in the block that contains `index`, or in the preceding block if that block is missing.
pub(super) fn block_start(engine: &Engine, tree: &sled::Tree, index: Index) -> Result<Option<Index>> {
    // Without a row number, the end's prefixes lead straight to the nearest blocks.
    let end = &block_key(index.next())[..1 + 8];
    let found = engine.read("read the log", || backward::last_key(tree, &[PREFIX], end))?;
    found.map(|key| Ok(parse(engine, &key)?.0)).transpose()
}

fn parse(engine: &Engine, key: &[u8]) -> Result<(Index, u32)> {
    let parts = key.split_first_chunk::<1>().and_then(|(_, rest)| rest.split_first_chunk::<8>());
    let parts = parts.and_then(|(first, row)| Some((first, row.try_into().ok()?)));
    let Some((first, row)) = parts else {
        let what = format!("invalid log key: {} bytes, expected {KEY_BYTES}", key.len());
        return Err(StorageError::damaged(engine.place(), what));
    };
    Ok((Index(u64::from_be_bytes(*first)), u32::from_be_bytes(row)))
}

/// Iterates over a log's blocks.
pub(super) struct Blocks<'a> {
    engine: &'a Engine,
    rows: sled::Iter,
    /// The next block's first row, if it was already read.
    ahead: Option<(Index, IVec)>,
}

impl<'a> Blocks<'a> {
    /// Starts with the block at `first`.
    pub(super) fn new(engine: &'a Engine, tree: &sled::Tree, first: Index) -> Blocks<'a> {
        Blocks { engine, rows: tree.range(block_key(first)..[PREFIX + 1; KEY_BYTES]), ahead: None }
    }

    /// Returns the next block without decoding it.
    pub(super) fn next(&mut self) -> Result<Option<(Index, Bytes)>> {
        let head = match self.ahead.take() {
            Some(row) => Some(row),
            None => self.row()?,
        };
        let Some((first, head)) = head else { return Ok(None) };
        let mut block: Option<Vec<u8>> = None;
        while let Some((index, row)) = self.row()? {
            if index != first {
                self.ahead = Some((index, row));
                break;
            }
            block.get_or_insert_with(|| head.to_vec()).extend_from_slice(&row);
        }
        Ok(Some((first, block.map_or_else(|| Bytes::copy_from_slice(&head), Bytes::from))))
    }

    fn row(&mut self) -> Result<Option<(Index, IVec)>> {
        let Blocks { engine, rows, .. } = self;
        let Some((key, value)) = engine.read("read the log", || rows.next().transpose())? else { return Ok(None) };
        Ok(Some((parse(engine, &key)?.0, value)))
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Entry, Term};

    use super::*;

    #[test]
    fn key_bytes_never_change() {
        assert_eq!(key(Index(0x0102), 3), [b'e', 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3]);
    }

    #[test]
    fn blocks_are_found_after_an_index_that_ends_in_ones() {
        let faulty = crate::engine::tests::FaultyEngine::new();
        let tree = faulty.engine.tree("log").unwrap();
        // The pattern repeats after a prime number of rows, so that some page begins exactly at a multiple of 2^32.
        let firsts = || (1..20).map(|number| Index((number << 32) - 1));
        for first in firsts() {
            (0..30).for_each(|row| drop(tree.insert(key(first, row), &[]).unwrap()));
            tree.insert(key(first.next(), 0), &[]).unwrap();
        }
        assert_eq!(block_start(&faulty.engine, &tree, Index(7)).unwrap(), None);
        for first in firsts() {
            assert_eq!(block_start(&faulty.engine, &tree, first).unwrap(), Some(first));
            assert_eq!(block_start(&faulty.engine, &tree, Index(first.0 + 9)).unwrap(), Some(first.next()));
        }
    }

    #[test]
    fn a_block_fits_into_a_row_or_is_one_entry() {
        for size in [0, 1, 100, 7_120, 7_121, 7_122, 50_000] {
            let run = EntryBatch::new(Index(5), Term(2), vec![Entry::command(vec![7; size]); 300]);
            let block = block(&run);
            let len = encoded_len(std::slice::from_ref(&block));
            assert!(len <= BLOCK_BYTES_MAX || block.len() == 1, "{size} bytes each: {len}");
            if let Some(more) = run.slice(run.first(), block.last().next()).filter(|more| more.len() > block.len()) {
                assert!(encoded_len(&[more]) > BLOCK_BYTES_MAX, "one more entry of {size} bytes would have fitted");
            }
        }
    }
}
