//! Writes rows so that runs of new keys fill their pages.
//!
//! An ordinary insert splits a full page in half, so ascending keys leave every page half empty, except at the end of
//! the table. redb's cursor packs them instead, which halves the file and the page cache that a bulk load needs.

use std::{iter::Peekable, ops::Bound};

use redb::CursorError;

use crate::{scan::Changed, usage::row_bytes};

/// Number of consecutive new keys after which a cursor is tried. It doubles when they turn out not to be neighbours.
const STREAK_MIN: usize = 8;

type Table<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;
/// Replaces the buffer's content with the stored form of a key's value.
pub(crate) type Encode = fn(&[u8], &[u8], &mut Vec<u8>);

/// Sets and deletes rows, and updates the size of their table. Rows in key order are fastest.
pub(crate) fn write_rows<'a>(
    table: &mut Table<'_>,
    table_bytes: &mut u64,
    rows: impl Iterator<Item = Changed<'a>>,
    encode: Encode,
) -> Result<(), redb::Error> {
    let (mut rows, mut row) = (rows.peekable(), Vec::new());
    let (mut streak, mut streak_needed) = (0, STREAK_MIN);
    while let Some((key, value)) = rows.next() {
        let old = match value {
            Some(value) => {
                encode(key, value, &mut row);
                *table_bytes = table_bytes.saturating_add(row_bytes(key, &row));
                table.insert(key, &row[..])?
            }
            None => table.remove(key)?,
        };
        let old_bytes = old.map(|old| row_bytes(key, old.value()));
        *table_bytes = table_bytes.saturating_sub(old_bytes.unwrap_or_default());
        streak = if value.is_some() && old_bytes.is_none() { streak + 1 } else { 0 };
        if streak >= streak_needed {
            let packed = pack_after(table, table_bytes, key, &mut rows, encode)?;
            (streak, streak_needed) = (0, if packed >= STREAK_MIN { STREAK_MIN } else { 2 * streak_needed });
        }
    }
    Ok(())
}

/// Inserts rows for as long as they belong between `last` and the table's next key. Returns their number.
fn pack_after<'a>(
    table: &mut Table<'_>,
    table_bytes: &mut u64,
    last: &[u8],
    rows: &mut Peekable<impl Iterator<Item = Changed<'a>>>,
    encode: Encode,
) -> Result<usize, redb::Error> {
    let (mut cursor, mut row, mut packed) = (table.lower_bound_mut(Bound::Excluded(last))?, Vec::new(), 0);
    while let Some(&(key, Some(value))) = rows.peek() {
        encode(key, value, &mut row);
        match cursor.insert_before(key, &row[..]) {
            Err(CursorError::UnorderedKey) => break,
            inserted => inserted?,
        }
        *table_bytes = table_bytes.saturating_add(row_bytes(key, &row));
        packed += 1;
        rows.next();
    }
    cursor.close()?;
    Ok(packed)
}

#[cfg(test)]
mod tests {
    use redb::{ReadableTableMetadata, TableDefinition, backends::InMemoryBackend};

    use super::*;

    #[test]
    fn ascending_keys_before_other_rows_fill_their_pages() {
        let database = redb::Database::builder().create_with_backend(InMemoryBackend::new()).unwrap();
        let transaction = database.begin_write().unwrap();
        let mut table = transaction.open_table(TableDefinition::new("rows")).unwrap();
        let keys: Vec<_> = ["last".to_owned()].into_iter().chain((0..2000).map(|key| format!("{key:016}"))).collect();
        let (rows, mut bytes) = (keys.iter().map(|key| (key.as_bytes(), Some(&[0; 100][..]))), 0);
        write_rows(&mut table, &mut bytes, rows, |_, value, row| value.clone_into(row)).unwrap();
        assert_eq!((table.len().unwrap(), bytes), (2001, 2000 * 124 + 112));
        let pages = table.stats().unwrap().leaf_pages();
        assert!(pages * 4096 < bytes * 5 / 4, "{pages} pages for {bytes} bytes");
    }
}
