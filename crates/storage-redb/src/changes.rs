//! Changes in memory that are not committed to the database yet.

use std::{ops::Bound, sync::OnceLock};

use coracle_core::Index;
use coracle_storage::Rows;

use crate::{
    filter::{Filter, KeyHash},
    row::{Changed, Pointer, Stored},
    values::{LARGE_BYTES, Segments},
};

/// Approximate memory overhead of a row.
const ROW_BYTES: usize = 32;
/// Last byte of a row with a value. The value lies before it.
const PRESENT: u8 = 1;
/// Last byte of a row with a pointer.
const POINTER: u8 = 2;
/// Only byte of a row for a deleted key.
const DELETED: u8 = 0;

/// Changed rows, including deleted ones, and the index of the last batch.
#[derive(Default)]
pub(crate) struct Changes {
    rows: Rows,
    size: Size,
    applied: Index,
    /// Built once the changes are frozen, if they stay in memory for long.
    filter: OnceLock<Filter>,
    /// Buffer for encoding a row, kept to reuse its memory.
    row: Vec<u8>,
    /// The segments that its pointers reference.
    pub(crate) segments: Segments,
}

#[derive(Debug, Default)]
struct Size {
    rows: usize,
    bytes: usize,
    deletes: usize,
    has_large: bool,
    /// Size of the values that pointers reference.
    separated: u64,
}

impl Changes {
    /// Creates an empty set of changes that follows the index `applied`.
    pub(crate) fn after(applied: Index) -> Changes {
        Changes { applied, ..Changes::default() }
    }

    /// Returns the index of the last batch.
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    pub(crate) fn set_applied(&mut self, applied: Index) {
        self.applied = applied;
    }

    /// Returns the approximate memory that the changes take.
    pub(crate) fn bytes(&self) -> usize {
        self.size.bytes
    }

    /// Returns the number of deletes, including those that a later put has undone.
    pub(crate) fn deletes(&self) -> usize {
        self.size.deletes
    }

    /// Returns whether a value was large enough for the value log, even if it has been replaced since.
    pub(crate) fn has_large_values(&self) -> bool {
        self.size.has_large
    }

    /// Returns the size of the values that are in the value log.
    pub(crate) fn separated_bytes(&self) -> u64 {
        self.size.separated
    }

    /// Returns the number of changed keys.
    pub(crate) fn rows(&self) -> usize {
        self.size.rows
    }

    /// Returns the changed value of a key, `Some(None)` if the key was deleted, and `None` if it did not change.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Stored<'_>>> {
        self.rows.get(key).map(value)
    }

    /// Speeds up lookups of unchanged keys. No changes may follow.
    pub(crate) fn build_filter(&self) {
        self.filter.get_or_init(|| Filter::new(self.size.rows, self.iter().map(|(key, _)| key)));
    }

    /// Returns `false` if the key certainly did not change.
    pub(crate) fn may_contain(&self, hash: KeyHash) -> bool {
        self.filter.get().is_none_or(|filter| filter.may_contain(hash))
    }

    /// Sets a key, or deletes it if `value` is `None`.
    pub(crate) fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.store(key, value.map(Stored::Inline));
    }

    /// Like [`Changes::set`], but also accepts a pointer.
    pub(crate) fn store(&mut self, key: &[u8], value: Option<Stored<'_>>) {
        self.row.clear();
        match value {
            Some(Stored::Pointer(pointer)) => {
                self.row.extend_from_slice(&pointer.to_bytes());
                self.row.push(POINTER);
                self.size.separated += u64::from(pointer.len);
            }
            Some(Stored::Inline(value)) => {
                self.row.extend_from_slice(value);
                self.row.push(PRESENT);
            }
            None => self.row.push(DELETED),
        }
        let Changes { rows, size, row, .. } = self;
        rows.change(key, |old| {
            size.count(key, old, row);
            Some(&row[..])
        });
    }

    /// Sets a key to the value that `make` appends to an empty buffer. Nothing changes if `make` returns `false`.
    /// `make` gets the present value as [`Changes::get`] returns it.
    pub(crate) fn update(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<Option<Stored<'_>>>, &mut Vec<u8>) -> bool,
    ) -> bool {
        let Changes { rows, size, row, .. } = self;
        row.clear();
        rows.change(key, |old| {
            if !make(old.map(value), row) {
                return None;
            }
            row.push(PRESENT);
            size.count(key, old, row);
            Some(&row[..])
        })
    }

    /// Returns the changed keys between two bounds, which must be in order.
    pub(crate) fn range<'a>(
        &'a self,
        from: Bound<&'a [u8]>,
        to: Bound<&'a [u8]>,
    ) -> impl DoubleEndedIterator<Item = Changed<'a>> {
        self.rows.range(from, to).map(|(key, row)| (key, value(row)))
    }

    /// Returns all changed keys.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Changed<'_>> {
        self.range(Bound::Unbounded, Bound::Unbounded)
    }
}

/// Returns the value in a row, or `None` if the key was deleted.
fn value(row: &[u8]) -> Option<Stored<'_>> {
    match row.split_last() {
        Some((&PRESENT, value)) => Some(Stored::Inline(value)),
        Some((&POINTER, pointer)) => Pointer::from_bytes(pointer).map(Stored::Pointer),
        _ => None,
    }
}

impl Size {
    fn count(&mut self, key: &[u8], old: Option<&[u8]>, new: &[u8]) {
        self.rows += usize::from(old.is_none());
        self.has_large |= new.len() > LARGE_BYTES;
        self.deletes += usize::from(new == [DELETED]);
        self.bytes = match old {
            Some(old) => self.bytes + new.len() - old.len(),
            None => self.bytes + key.len() + new.len() + ROW_BYTES,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_and_unchanged_keys_differ() {
        let mut changes = Changes::after(Index(3));
        changes.set(b"a", Some(b"1"));
        changes.set(b"b", Some(b""));
        changes.set(b"c", None);
        assert_eq!(changes.get(b"a"), Some(Some(Stored::Inline(b"1"))));
        assert_eq!(
            (changes.get(b"b"), changes.get(b"c"), changes.get(b"d")),
            (Some(Some(Stored::Inline(b""))), Some(None), None)
        );
        assert_eq!(changes.iter().count(), 3);
    }

    #[test]
    fn memory_size_follows_changes_to_rows() {
        let mut changes = Changes::default();
        changes.set(b"a", Some(&[1; 100]));
        let one = changes.bytes();
        assert!(one > 100);
        changes.set(b"a", Some(&[1; 200]));
        assert_eq!(changes.bytes(), one + 100);
        assert!(!changes.update(b"a", |_, _| false));
        assert!(changes.update(b"a", |old, new| {
            assert_eq!(old, Some(Some(Stored::Inline(&[1; 200]))));
            new.extend_from_slice(&[1; 100]);
            true
        }));
        assert_eq!(changes.bytes(), one);
        changes.set(b"a", None);
        assert_eq!(changes.bytes(), one - 100);
    }
}
