//! A set that forgets its oldest members.

use std::{collections::HashSet, hash::Hash};

/// Remembers at least `len` members, and at most twice as many.
pub(super) struct Recent<T> {
    generations: [HashSet<T>; 2],
    len: usize,
}

impl<T: Eq + Hash> Recent<T> {
    pub(super) fn new(len: usize) -> Recent<T> {
        Recent { generations: Default::default(), len }
    }

    pub(super) fn insert(&mut self, member: T) {
        if self.generations[0].len() >= self.len {
            self.generations.swap(0, 1);
            self.generations[0].clear();
        }
        self.generations[0].insert(member);
    }

    pub(super) fn contains(&self, member: &T) -> bool {
        self.generations.iter().any(|members| members.contains(member))
    }
}
