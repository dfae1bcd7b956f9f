//! Writes rows so that runs of new keys fill their pages.
//!
//! An ordinary insert splits a full page in half, so ascending keys leave every page half empty, except at the table's
//! end. redb's cursor packs them instead, which halves the file size and page cache that a bulk load needs.

use std::{iter::Peekable, ops::Bound};

use redb::CursorError;

use super::usage::Tally;

/// Number of consecutive new keys after which a cursor is tried. The threshold doubles if they turn out not to be
/// adjacent.
const STREAK_MIN: usize = 8;

type Table<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;
/// Encodes a key's value into the buffer, replacing its content.
pub(crate) type Encode<V> = fn(&[u8], V, &mut Vec<u8>);

/// Sets and deletes rows, and accounts for them. Rows in key order are fastest.
pub(crate) fn write_rows<'a, V: Copy>(
    table: &mut Table<'_>,
    tally: &mut Tally<'_>,
    rows: impl Iterator<Item = (&'a [u8], Option<V>)>,
    encode: Encode<V>,
) -> Result<(), redb::Error> {
    let mut rows = rows.peekable();
    let mut row = Vec::new();
    let mut streak = 0;
    let mut streak_needed = STREAK_MIN;
    while let Some((key, value)) = rows.next() {
        let old = match value {
            Some(value) => {
                encode(key, value, &mut row);
                tally.add(key, &row);
                table.insert(key, &row[..])?
            }
            None => table.remove(key)?,
        };
        let replaced = old.map(|old| tally.remove(key, old.value())).transpose()?;
        streak = if value.is_some() && replaced.is_none() { streak + 1 } else { 0 };
        if streak >= streak_needed {
            let packed = pack_after(table, tally, key, &mut rows, encode)?;
            (streak, streak_needed) = (0, if packed >= STREAK_MIN { STREAK_MIN } else { 2 * streak_needed });
        }
    }
    Ok(())
}

/// Inserts rows as long as they sort between `last` and the table's next key. Returns how many it inserted.
fn pack_after<'a, V: Copy>(
    table: &mut Table<'_>,
    tally: &mut Tally<'_>,
    last: &[u8],
    rows: &mut Peekable<impl Iterator<Item = (&'a [u8], Option<V>)>>,
    encode: Encode<V>,
) -> Result<usize, redb::Error> {
    let mut cursor = table.lower_bound_mut(Bound::Excluded(last))?;
    let mut row = Vec::new();
    let mut packed = 0;
    while let Some(&(key, Some(value))) = rows.peek() {
        encode(key, value, &mut row);
        match cursor.insert_before(key, &row[..]) {
            Err(CursorError::UnorderedKey) => break,
            inserted => inserted?,
        }
        tally.add(key, &row);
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
        let rows = keys.iter().map(|key| (key.as_bytes(), Some(&[0; 100][..])));
        let mut usage = crate::database::usage::Usage::empty();
        write_rows(&mut table, &mut usage.tally("rows"), rows, |_, value, row| value.clone_into(row)).unwrap();
        let bytes = usage.table_bytes("rows");
        assert_eq!((table.len().unwrap(), bytes), (2001, 2000 * 124 + 112));
        let pages = table.stats().unwrap().leaf_pages();
        assert!(pages * 4096 < bytes * 5 / 4, "{pages} pages for {bytes} bytes");
    }
}
