//! Hashes tables by their names, keys and rows. Table numbers and revisions do not count.

use std::{collections::VecDeque, ops::Bound};

use bytes::{Buf, Bytes};
use coracle_storage::{Page, PinnedRows, Result, ScanRange};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::codec::hasher::{self, Hashes, mix};

/// A state's tables at one index.
pub struct PinnedTables {
    rows: Box<dyn PinnedRows>,
    unread: VecDeque<Unread>,
}

struct Unread {
    name: String,
    prefix_len: usize,
    rest: ScanRange,
}

impl PinnedTables {
    /// Takes each table's name, key prefix and range, ordered by name.
    pub(crate) fn new(
        rows: Box<dyn PinnedRows>,
        tables: impl Iterator<Item = (String, Bytes, ScanRange)>,
    ) -> PinnedTables {
        let unread = tables.map(|(name, prefix, rest)| Unread { name, prefix_len: prefix.len(), rest });
        PinnedTables { rows, unread: unread.collect() }
    }

    /// Returns the next rows, and their table's name.
    fn next_page(&mut self) -> Result<Option<(String, Page)>> {
        while let Some(table) = self.unread.front_mut() {
            let mut page = self.rows.page(&table.rest)?;
            if let Some((last, _)) = page.last() {
                table.rest.from = Bound::Excluded(last.clone());
                page.iter_mut().for_each(|(key, _)| key.advance(table.prefix_len));
                return Ok(Some((table.name.clone(), page)));
            }
            self.unread.pop_front();
        }
        Ok(None)
    }

    /// Returns a function that hashes one page per call, and returns the result after the last one.
    pub(super) fn hash_in_pages(mut self) -> impl FnMut() -> Result<Option<Hashes>> + Send {
        let mut total = Hashes::default();
        move || {
            let Some((name, page)) = self.next_page()? else { return Ok(Some(total)) };
            let table = xxh3_64(name.as_bytes());
            for (key, row) in page {
                let key = xxh3_64_with_seed(&key, table);
                let row = hasher::hash(&row);
                total.unordered = mix(mix(total.unordered, key), row.unordered);
                total.ordered = mix(mix(total.ordered, key), row.ordered);
            }
            Ok(None)
        }
    }

    /// Encodes all rows as one map, whose keys are a table's name and a row's escaped key.
    pub(super) fn into_value(mut self) -> Result<Vec<u8>> {
        let mut count = 0_u32;
        let mut entries = Vec::new();
        while let Some((name, page)) = self.next_page()? {
            for (key, row) in page {
                count += 1;
                // Writing to a vector cannot fail.
                let _ = rmp::encode::write_str(&mut entries, &format!("{name}/{}", key.escape_ascii()));
                entries.extend_from_slice(&row);
            }
        }
        let mut value = Vec::new();
        let _ = rmp::encode::write_map_len(&mut value, count);
        value.append(&mut entries);
        Ok(value)
    }
}
