//! Parts of a map, each for a range of keys.

use std::ops::{Bound, Index, IndexMut};

use smallvec::SmallVec;

use super::heads::Heads;

/// Lowest key of a part. Up to 24 bytes are stored inline, so that comparing keys needs no other memory.
pub(super) type FirstKey = SmallVec<u8, 24>;

/// Parts in the order of their keys. There is at least one.
/// A key belongs to the last part that starts at or before it, or else to the first part.
#[derive(Debug)]
pub(super) struct Parts<T> {
    /// Heads of the first keys, from the second part on. The first part's key is never compared.
    heads: Heads,
    parts: Vec<(FirstKey, T)>,
}

impl<T> Parts<T> {
    /// Creates a list with one part for all keys.
    pub(super) fn new(part: T) -> Parts<T> {
        Parts::from_vec(vec![(FirstKey::new(), part)])
    }

    fn from_vec(parts: Vec<(FirstKey, T)>) -> Parts<T> {
        Parts { heads: Heads::new(parts.len() - 1, |at| &parts[at + 1].0), parts }
    }

    pub(super) fn len(&self) -> usize {
        self.parts.len()
    }

    /// Returns the position of the part that a key belongs to.
    pub(super) fn find(&self, key: &[u8]) -> usize {
        self.heads.find(key, |at| &self.parts[at + 1].0).map_or_else(|at| at, |at| at + 1)
    }

    /// Returns the parts that may have keys between two bounds, which must be in order.
    pub(super) fn between(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> impl DoubleEndedIterator<Item = &T> {
        let find = |bound, unbounded| match bound {
            Bound::Included(key) | Bound::Excluded(key) => self.find(key),
            Bound::Unbounded => unbounded,
        };
        self.parts[find(from, 0)..=find(to, self.len() - 1)].iter().map(|(_, part)| part)
    }

    /// Inserts a part anywhere after the first one.
    pub(super) fn insert(&mut self, at: usize, first_key: FirstKey, part: T) {
        self.parts.insert(at, (first_key, part));
        self.heads.insert(at - 1, |at| &self.parts[at + 1].0);
    }

    /// Changes the lowest key of any part but the first one. The parts must stay in order.
    pub(super) fn set_first_key(&mut self, at: usize, key: &[u8]) {
        self.parts[at].0 = key.into();
        self.heads.remove(at - 1);
        self.heads.insert(at - 1, |at| &self.parts[at + 1].0);
    }

    /// Removes any part but the first one.
    pub(super) fn remove(&mut self, at: usize) -> T {
        self.heads.remove(at - 1);
        self.parts.remove(at).1
    }

    /// Removes the parts from `at` on, and returns them with their lowest key. Neither list may become empty.
    pub(super) fn split_off(&mut self, at: usize) -> (FirstKey, Parts<T>) {
        let after = self.parts.split_off(at);
        self.parts.shrink_to_fit();
        *self = Parts::from_vec(std::mem::take(&mut self.parts));
        (after[0].0.clone(), Parts::from_vec(after))
    }
}

impl<T> Index<usize> for Parts<T> {
    type Output = T;

    fn index(&self, at: usize) -> &T {
        &self.parts[at].1
    }
}

impl<T> IndexMut<usize> for Parts<T> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        &mut self.parts[at].1
    }
}
