//! An ordered map of bytes that stores neighbouring rows in one block of memory.
//!
//! A block is called a leaf. A row takes its own bytes and a few more, and a scan reads memory in order. The standard
//! library's map, which allocates each value separately, needs more memory for small rows. Leaves are in groups, so
//! that inserting a leaf moves few others. The list of groups is short, so that inserting a group is cheap, too.

mod heads;
pub(crate) mod kv;
mod leaf;
mod parts;
#[cfg(test)]
mod tests;

use std::ops::Bound;

use self::{heads::compare, leaf::Leaf, parts::Parts};

/// Maximum number of leaves in a group. A larger group is split.
const GROUP_LEAVES_MAX: usize = 128;

/// An ordered map of byte strings.
#[derive(Debug)]
pub struct Rows {
    /// There is at least one group, and no group is empty.
    groups: Parts<Parts<Leaf>>,
}

impl Default for Rows {
    fn default() -> Rows {
        Rows { groups: Parts::new(Parts::new(Leaf::default())) }
    }
}

impl Rows {
    /// Maximum combined size of a key and its value, in bytes.
    pub const ROW_BYTES_MAX: usize = 1 << 30;

    /// Returns the value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let leaves = &self.groups[self.groups.find(key)];
        let leaf = &leaves[leaves.find(key)];
        leaf.find(key).ok().map(|at| leaf.row(at).1)
    }

    /// Returns the rows between two bounds, which must be in order.
    pub fn range<'a>(
        &'a self,
        from: Bound<&'a [u8]>,
        to: Bound<&'a [u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'a [u8], &'a [u8])> {
        let leaves = self.groups.between(from, to).flat_map(move |leaves| leaves.between(from, to));
        leaves.flat_map(move |leaf| leaf.range(from, to))
    }

    /// Sets a key to a value.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.change(key, |_| Some(value));
    }

    /// Sets a key to the value that `make` computes from the current value. Returns `false` and changes nothing if
    /// `make` returns `None`.
    pub fn change<'a>(&mut self, key: &[u8], make: impl FnOnce(Option<&[u8]>) -> Option<&'a [u8]>) -> bool {
        let group = self.groups.find(key);
        let leaves = &mut self.groups[group];
        let leaf_at = leaves.find(key);
        let leaf = &mut leaves[leaf_at];
        let found = leaf.find(key);
        let Some(value) = make(found.ok().map(|at| leaf.row(at).1)) else { return false };
        let at = match found {
            Ok(at) if leaf.set(at, value) => return true,
            Ok(at) => {
                leaf.remove(at);
                at
            }
            Err(at) => at,
        };
        self.insert((group, leaf_at, at), key, value);
        true
    }

    /// Like [`put`](Rows::put), but skips the search if the key sorts after all others, as it does when loading a
    /// snapshot.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let group = self.groups.len() - 1;
        let leaves = &mut self.groups[group];
        let leaf_at = leaves.len() - 1;
        let leaf = &mut leaves[leaf_at];
        match leaf.len() {
            at if at > 0 && compare(leaf.row(at - 1).0, key).is_lt() => {
                leaf.make_room(key.len() + value.len());
                self.insert((group, leaf_at, at), key, value);
            }
            _ => self.put(key, value),
        }
    }

    /// Inserts a row at the given position: group, leaf in the group, and row in the leaf.
    fn insert(&mut self, (group, leaf_at, at): (usize, usize, usize), key: &[u8], value: &[u8]) {
        let leaves = &mut self.groups[group];
        let bytes = key.len() + value.len();
        let is_after_last = at == leaves[leaf_at].len() && !leaves[leaf_at].has_room(bytes);
        if is_after_last && leaf_at + 1 < leaves.len() && leaves[leaf_at + 1].has_room(bytes) {
            // Without this, each of many keys in descending order would get its own leaf.
            leaves[leaf_at + 1].insert_row(0, key, value);
            leaves.set_first_key(leaf_at + 1, key);
            return;
        }
        if let Some(after) = leaves[leaf_at].insert(at, key, value) {
            leaves.insert(leaf_at + 1, after.row(0).0.into(), after);
            self.split(group);
        }
    }

    /// Splits a group in half if it is too large.
    fn split(&mut self, group: usize) {
        let leaves = &mut self.groups[group];
        if leaves.len() >= GROUP_LEAVES_MAX {
            let (first_key, after) = leaves.split_off(GROUP_LEAVES_MAX / 2);
            self.groups.insert(group + 1, first_key, after);
        }
    }

    /// Deletes a key. A missing key is not an error.
    pub fn remove(&mut self, key: &[u8]) {
        let group = self.groups.find(key);
        let leaves = &mut self.groups[group];
        let leaf_at = leaves.find(key);
        let leaf = &mut leaves[leaf_at];
        let Ok(at) = leaf.find(key) else { return };
        leaf.remove(at);
        if leaf.is_small() {
            self.merge(group, leaf_at);
            if leaf_at > 0 {
                // The previous leaf may be small, too, but did not fit together with this one before.
                self.merge(group, leaf_at - 1);
            }
        }
    }

    /// Merges the next leaf into a small one if both fit. An empty leaf at the end of its group is removed, unless it
    /// is the first leaf of the map.
    fn merge(&mut self, group: usize, leaf_at: usize) {
        let leaves = &mut self.groups[group];
        let is_empty = leaves[leaf_at].len() == 0;
        let is_last = leaf_at + 1 == leaves.len();
        if !is_last && leaves[leaf_at].has_room(leaves[leaf_at + 1].bytes_len()) {
            let next = leaves.remove(leaf_at + 1);
            leaves[leaf_at].append(&next);
        } else if is_last && is_empty && leaf_at > 0 {
            leaves.remove(leaf_at);
        } else if is_last && is_empty && group > 0 {
            self.groups.remove(group);
        }
    }
}
