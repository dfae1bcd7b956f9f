//! Neighbouring rows in one block of memory.

use std::ops::Bound;

use super::heads::Heads;

/// Maximum size of a leaf in bytes. A leaf that would become larger is split first.
pub(super) const LEAF_BYTES_MAX: usize = 4096;
/// Minimum size of a leaf in bytes. A smaller leaf is merged with the next one if both fit into one leaf.
const LEAF_BYTES_MIN: usize = LEAF_BYTES_MAX / 4;
/// Number of further rows for which a leaf reserves space at once.
const ROOM_ROWS: usize = 8;

/// A block of neighbouring rows.
#[derive(Debug, Default)]
pub(super) struct Leaf {
    heads: Heads,
    /// Position of each row in `bytes`, in the order of the keys.
    extents: Vec<Extent>,
    /// Key and value of each row, one after the other.
    bytes: Vec<u8>,
}

/// Position of a row. The row starts at the end of the previous one.
#[derive(Clone, Copy, Debug)]
struct Extent {
    key_len: u32,
    end: u32,
}

impl Leaf {
    /// Returns the number of rows.
    pub(super) fn len(&self) -> usize {
        self.extents.len()
    }

    /// Returns the size of all keys and values.
    pub(super) fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns whether the leaf should be merged with a neighbour.
    pub(super) fn is_small(&self) -> bool {
        self.bytes.len() < LEAF_BYTES_MIN
    }

    fn start(&self, at: usize) -> usize {
        start(&self.extents, at)
    }

    /// Returns key and value of a row.
    pub(super) fn row(&self, at: usize) -> (&[u8], &[u8]) {
        row(&self.extents, &self.bytes, at)
    }

    /// Returns the position of a key, or `Err` with the position where it would be inserted.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        self.heads.find(key, |at| self.row(at).0)
    }

    pub(super) fn range(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> {
        let from = match from {
            Bound::Included(key) => self.find(key).unwrap_or_else(|at| at),
            Bound::Excluded(key) => self.find(key).map_or_else(|at| at, |at| at + 1),
            Bound::Unbounded => 0,
        };
        let to = match to {
            Bound::Included(key) => self.find(key).map_or_else(|at| at, |at| at + 1),
            Bound::Excluded(key) => self.find(key).unwrap_or_else(|at| at),
            Bound::Unbounded => self.extents.len(),
        };
        (from..to).map(|at| self.row(at))
    }

    /// Replaces a value. Returns `false` and changes nothing if the new one does not fit into the leaf.
    pub(super) fn set(&mut self, at: usize, value: &[u8]) -> bool {
        let start = self.start(at) + self.extents[at].key_len as usize;
        let old = self.extents[at].end as usize - start;
        if value.len() > old && self.extents.len() > 1 && self.bytes.len() - old + value.len() > LEAF_BYTES_MAX {
            return false;
        }
        if value.len() != old {
            self.resize(at, start, value.len());
        }
        self.bytes[start..start + value.len()].copy_from_slice(value);
        true
    }

    /// Reserves memory for `bytes` and for further rows, up to the maximum size of a leaf.
    pub(super) fn make_room(&mut self, bytes: usize) {
        let needed = self.bytes.len() + bytes;
        if needed <= LEAF_BYTES_MAX && self.bytes.capacity() < needed {
            self.bytes.reserve_exact((2 * needed).min(LEAF_BYTES_MAX) - self.bytes.len());
        }
    }

    /// Returns whether a further row of `bytes` bytes fits.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.extents.is_empty() || self.bytes.len() + bytes <= LEAF_BYTES_MAX
    }

    /// Inserts a row. If it does not fit, splits the leaf and returns the second part.
    pub(super) fn insert(&mut self, at: usize, key: &[u8], value: &[u8]) -> Option<Leaf> {
        if self.has_room(key.len() + value.len()) {
            self.insert_row(at, key, value);
            return None;
        }
        // If rows are inserted in ascending order, all leaves but the last one are full.
        let middle = if at == self.extents.len() { at } else { self.middle() };
        let mut after = self.split_off(middle);
        let bytes = key.len() + value.len();
        let fits_only_after = at == middle && !self.has_room(bytes) && after.has_room(bytes);
        if at > middle || fits_only_after {
            after.insert_row(at - middle, key, value);
        } else {
            self.insert_row(at, key, value);
        }
        Some(after)
    }

    /// Inserts a row into a leaf that has room for it.
    pub(super) fn insert_row(&mut self, at: usize, key: &[u8], value: &[u8]) {
        let start = self.start(at);
        if self.extents.len() == self.extents.capacity() {
            self.extents.reserve_exact(ROOM_ROWS);
        }
        self.extents.insert(at, Extent { key_len: key.len() as u32, end: start as u32 });
        self.resize(at, start, key.len() + value.len());
        let (to_key, rest) = self.bytes[start..].split_at_mut(key.len());
        to_key.copy_from_slice(key);
        rest[..value.len()].copy_from_slice(value);
        self.heads.insert(at, |at| row(&self.extents, &self.bytes, at).0);
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.resize(at, self.start(at), 0);
        self.extents.remove(at);
        self.heads.remove(at);
        if self.extents.capacity() / 2 > self.extents.len() + ROOM_ROWS {
            self.extents.shrink_to(self.extents.len() + ROOM_ROWS);
        }
    }

    /// Changes the size of a row so that it ends `len` bytes after `from`, and moves the rows after it.
    fn resize(&mut self, at: usize, from: usize, len: usize) {
        let old_end = self.extents[at].end as usize;
        let end = from + len;
        let old_len = self.bytes.len();
        if end > old_end {
            let new_len = old_len + end - old_end;
            if new_len > self.bytes.capacity() {
                self.bytes.reserve_exact(block(new_len) - old_len);
            }
            self.bytes.resize(new_len, 0);
        }
        self.bytes.copy_within(old_end..old_len, end);
        self.bytes.truncate(old_len + end - old_end);
        if self.bytes.capacity() / 2 > self.bytes.len() {
            self.bytes.shrink_to(block(self.bytes.len()));
        }
        for extent in &mut self.extents[at..] {
            extent.end = (extent.end as usize + end - old_end) as u32;
        }
    }

    /// Returns the position of the row that starts near the middle of the bytes. If the leaf has two rows or more,
    /// neither part is empty.
    fn middle(&self) -> usize {
        let rows = self.extents.len();
        let half = self.bytes.len() / 2;
        self.extents.partition_point(|extent| extent.end as usize <= half).clamp(rows.min(2) - 1, rows - 1)
    }

    /// Removes and returns the rows from `at` on. The memory of both parts then fits their size.
    fn split_off(&mut self, at: usize) -> Leaf {
        let start = self.start(at);
        let mut after = Leaf::default();
        if at < self.extents.len() {
            after.extend(&self.extents[at..], start, &self.bytes[start..]);
            let mut before = Leaf::default();
            before.extend(&self.extents[..at], 0, &self.bytes[..start]);
            *self = before;
        }
        after
    }

    /// Appends all rows of the next leaf.
    pub(super) fn append(&mut self, next: &Leaf) {
        self.extend(&next.extents, 0, &next.bytes);
    }

    /// Appends rows from another leaf. `bytes` holds their keys and values, and `start` is its offset in that leaf.
    fn extend(&mut self, extents: &[Extent], start: usize, bytes: &[u8]) {
        let from = self.bytes.len();
        self.extents.reserve_exact(extents.len() + ROOM_ROWS / 2);
        self.extents.extend(
            extents.iter().map(|extent| Extent { end: (extent.end as usize - start + from) as u32, ..*extent }),
        );
        self.bytes.reserve_exact(block(from + bytes.len()) - from);
        self.bytes.extend_from_slice(bytes);
        self.heads = Heads::new(self.len(), |at| self.row(at).0);
    }

    /// Panics if the leaf is too large, or reserves too much memory.
    #[cfg(test)]
    pub(super) fn check_size(&self) {
        let bytes = self.bytes.len();
        let reserved = self.bytes.capacity();
        let largest = (0..self.len()).map(|at| self.row(at)).map(|(key, value)| key.len() + value.len()).max();
        assert!(
            bytes <= LEAF_BYTES_MAX + 4 * largest.unwrap_or(0),
            "a leaf has {bytes} bytes, its largest row {largest:?}"
        );
        assert!(reserved <= 2 * bytes.max(LEAF_BYTES_MAX / 4), "a leaf reserves {reserved} bytes for {bytes}");
    }
}

/// Returns the offset of a row.
fn start(extents: &[Extent], at: usize) -> usize {
    if at == 0 { 0 } else { extents[at - 1].end as usize }
}

/// Returns key and value of a row.
fn row<'a>(extents: &[Extent], bytes: &'a [u8], at: usize) -> (&'a [u8], &'a [u8]) {
    let Extent { key_len, end } = extents[at];
    bytes[start(extents, at)..end as usize].split_at(key_len as usize)
}

/// Returns the capacity to reserve for `bytes`. Allocators have four sizes for each power of two.
fn block(bytes: usize) -> usize {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).max(16))
}
