//! The write buffer: in-memory changes that are not committed to the database yet.

use std::{mem, ops::Bound, sync::OnceLock};

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::Rows;

use super::filter::{Filter, KeyHash};
use crate::{
    row::{Changed, Pointer, Stored},
    value_log::{LARGE_BYTES, Segments},
};

/// Approximate memory overhead per row.
const ROW_BYTES: usize = 32;
/// Trailing tag for a row that holds its value inline.
const PRESENT: u8 = 1;
/// Trailing tag for a row that holds a value log pointer.
const POINTER: u8 = 2;
/// Trailing tag for a row that holds an index into `Changes::shared`.
const SHARED: u8 = 3;
/// Tag for a tombstone, which has no other bytes.
const DELETED: u8 = 0;

/// Changed rows, including tombstones, and the last batch's applied index.
#[derive(Default)]
pub(crate) struct Changes {
    rows: Rows,
    /// Large values, shared with their batches rather than copied. Overwritten values leave an empty slot.
    shared: Vec<Bytes>,
    /// Values in `shared` that another key had before these changes: the key, that other key, and the slot.
    copies: Vec<(Bytes, Bytes, usize)>,
    size: Size,
    applied: Index,
    /// Built once the changes are frozen, if they stay in memory for long.
    filter: OnceLock<Filter>,
    /// Scratch buffer for encoding a row.
    row: Vec<u8>,
    /// Keeps the value log segments open that these rows point into.
    pub(crate) segments: Segments,
}

#[derive(Debug, Default)]
struct Size {
    rows: usize,
    bytes: usize,
    deletes: usize,
    /// The longest value, including overwritten ones.
    value_bytes_max: usize,
    /// Total size of the referenced values in the value log.
    separated: u64,
}

impl Changes {
    /// Creates an empty set of changes that follows the index `applied`.
    pub(crate) fn after(applied: Index) -> Changes {
        Changes { applied, ..Changes::default() }
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    pub(crate) fn set_applied(&mut self, applied: Index) {
        self.applied = applied;
    }

    /// Returns the approximate memory usage.
    pub(crate) fn bytes(&self) -> usize {
        self.size.bytes
    }

    /// Returns the number of deletes, including those that a later put has undone.
    pub(crate) fn deletes(&self) -> usize {
        self.size.deletes
    }

    /// Returns whether any value had at least `bytes`, even if it has since been overwritten.
    pub(crate) fn has_values_of(&self, bytes: usize) -> bool {
        self.size.value_bytes_max >= bytes
    }

    /// Returns the total size of the values that were moved to the value log.
    pub(crate) fn separated_bytes(&self) -> u64 {
        self.size.separated
    }

    /// Returns the number of changed keys.
    pub(crate) fn rows(&self) -> usize {
        self.size.rows
    }

    /// Returns a key's new value, `Some(None)` if the key was deleted, and `None` if it did not change.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Stored<'_>>> {
        self.rows.get(key).map(|row| value(row, &self.shared))
    }

    /// Builds the Bloom filter that speeds up lookups of unchanged keys. No changes may follow.
    pub(crate) fn build_filter(&self) {
        self.filter.get_or_init(|| Filter::new(self.size.rows, self.iter().map(|(key, _)| key)));
    }

    /// Returns `false` if the key certainly did not change.
    pub(crate) fn may_contain(&self, hash: KeyHash) -> bool {
        self.filter.get().is_none_or(|filter| filter.may_contain(hash))
    }

    /// Sets a key, or deletes it if `value` is `None`.
    pub(crate) fn set(&mut self, key: &[u8], value: Option<&Bytes>) {
        let Some(large) = value.filter(|value| value.len() >= LARGE_BYTES) else {
            return self.store(key, value.map(|value| Stored::Inline(value)));
        };
        self.row.clear();
        self.row.extend_from_slice(&self.shared.len().to_ne_bytes());
        self.row.push(SHARED);
        self.shared.push(large.clone());
        self.size.bytes += large.len() + size_of::<Bytes>();
        self.size.value_bytes_max = self.size.value_bytes_max.max(large.len());
        self.insert_row(key);
    }

    /// Records that a key's new value equals the value that `origin` had before these changes.
    pub(crate) fn note_copy(&mut self, key: Bytes, origin: Bytes) {
        if let Some(slot) = self.rows.get(&key).and_then(shared_at) {
            self.size.bytes += key.len() + origin.len() + size_of::<(Bytes, Bytes, usize)>();
            self.copies.push((key, origin, slot));
        }
    }

    /// Returns each key whose large value is a copy, with its origin and the value.
    pub(crate) fn copies(&self) -> impl Iterator<Item = (&[u8], &[u8], &[u8])> {
        let all = self.copies.iter().map(|(key, origin, slot)| (&key[..], &origin[..], &self.shared[*slot][..]));
        all.filter(|(.., value)| !value.is_empty())
    }

    /// Like [`Changes::set`], but copies the value, and also accepts a pointer.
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
        self.insert_row(key);
    }

    fn insert_row(&mut self, key: &[u8]) {
        let Changes { rows, shared, size, row, .. } = self;
        rows.change(key, |old| {
            size.count(key, old, row, shared);
            Some(&row[..])
        });
    }

    /// Sets a key to the value that `make` appends to an empty buffer. Nothing changes if `make` returns `false`.
    /// `make` receives the current value, in the form that [`Changes::get`] returns.
    pub(crate) fn update(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<Option<Stored<'_>>>, &mut Vec<u8>) -> bool,
    ) -> bool {
        let Changes { rows, shared, size, row, .. } = self;
        row.clear();
        rows.change(key, |old| {
            if !make(old.map(|old| value(old, shared)), row) {
                return None;
            }
            row.push(PRESENT);
            size.count(key, old, row, shared);
            Some(&row[..])
        })
    }

    /// Returns the changed keys between two bounds, which must be in order.
    pub(crate) fn range<'a>(
        &'a self,
        from: Bound<&'a [u8]>,
        to: Bound<&'a [u8]>,
    ) -> impl DoubleEndedIterator<Item = Changed<'a>> {
        self.rows.range(from, to).map(|(key, row)| (key, value(row, &self.shared)))
    }

    /// Returns all changed keys.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Changed<'_>> {
        self.range(Bound::Unbounded, Bound::Unbounded)
    }
}

/// Returns the value in a row, or `None` if the key was deleted.
fn value<'a>(row: &'a [u8], shared: &'a [Bytes]) -> Option<Stored<'a>> {
    match row.split_last() {
        Some((&PRESENT, value)) => Some(Stored::Inline(value)),
        Some((&POINTER, pointer)) => Pointer::from_bytes(pointer).map(Stored::Pointer),
        _ => shared_at(row).map(|at| Stored::Inline(&shared[at])),
    }
}

/// Returns the index of a row's value in `shared`.
fn shared_at(row: &[u8]) -> Option<usize> {
    row.strip_suffix(&[SHARED])?.try_into().ok().map(usize::from_ne_bytes)
}

impl Size {
    /// Accounts for a row change, and frees the shared value that it overwrites, if any.
    fn count(&mut self, key: &[u8], old: Option<&[u8]>, new: &[u8], shared: &mut [Bytes]) {
        self.bytes -= old.and_then(shared_at).map_or(0, |at| mem::take(&mut shared[at]).len());
        self.rows += usize::from(old.is_none());
        self.value_bytes_max = self.value_bytes_max.max(new.len().saturating_sub(1));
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
        changes.set(b"a", Some(&"1".into()));
        changes.set(b"b", Some(&Bytes::new()));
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
        changes.set(b"a", Some(&vec![1; 100].into()));
        let one = changes.bytes();
        assert!(one > 100);
        changes.set(b"a", Some(&vec![1; 200].into()));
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

    #[test]
    fn large_values_are_shared_until_they_are_replaced() {
        let mut changes = Changes::default();
        let large = Bytes::from(vec![SHARED; LARGE_BYTES]);
        [b"a", b"b", b"a", b"c"].into_iter().for_each(|key| changes.set(key, Some(&large)));
        assert!(changes.iter().all(|(_, value)| value == Some(Stored::Inline(&large))));
        assert!(changes.has_values_of(LARGE_BYTES) && (3 * LARGE_BYTES..4 * LARGE_BYTES).contains(&changes.bytes()));
        changes.set(b"a", None);
        changes.set(b"b", Some(&large.slice(..0)));
        assert!(changes.update(b"c", |old, _| old == Some(Some(Stored::Inline(&large)))));
        assert!(large.is_unique() && changes.bytes() < LARGE_BYTES);
    }
}
