//! List of runs.

use alloc::vec::Vec;
use core::{
    fmt,
    hash::{Hash, Hasher},
    ops::Deref,
    slice,
};

use crate::EntryBatch;

/// An immutable list of entry batches. Clones share the same list.
// Every message and write contains a list, so it is kept as small as a single batch. In the common case of one batch,
// the list is that batch; `EntryBatch::list` wraps several in one.
#[derive(Clone)]
pub struct EntryBatches(Option<EntryBatch>);

impl EntryBatches {
    /// Creates an empty list.
    pub const fn new() -> EntryBatches {
        EntryBatches(None)
    }
}

impl Default for EntryBatches {
    fn default() -> EntryBatches {
        EntryBatches::new()
    }
}

impl Deref for EntryBatches {
    type Target = [EntryBatch];

    #[inline]
    fn deref(&self) -> &[EntryBatch] {
        match &self.0 {
            None => &[],
            Some(run) => run.listed().unwrap_or(slice::from_ref(run)),
        }
    }
}

impl From<EntryBatch> for EntryBatches {
    #[inline]
    fn from(run: EntryBatch) -> EntryBatches {
        EntryBatches(Some(run))
    }
}

impl From<Vec<EntryBatch>> for EntryBatches {
    fn from(mut runs: Vec<EntryBatch>) -> EntryBatches {
        EntryBatches(if runs.len() > 1 { Some(EntryBatch::list(runs)) } else { runs.pop() })
    }
}

impl FromIterator<EntryBatch> for EntryBatches {
    fn from_iter<I: IntoIterator<Item = EntryBatch>>(runs: I) -> EntryBatches {
        let mut runs = runs.into_iter();
        let Some(first) = runs.next() else { return EntryBatches::new() };
        match runs.next() {
            Some(second) => EntryBatches(Some(EntryBatch::list([first, second].into_iter().chain(runs).collect()))),
            None => EntryBatches(Some(first)),
        }
    }
}

/// An owning iterator over a list of entry batches.
pub struct IntoRuns(Remaining);

enum Remaining {
    One(Option<EntryBatch>),
    /// List that may be shared, and the position of the next run.
    Many(EntryBatches, usize),
}

impl Iterator for IntoRuns {
    type Item = EntryBatch;

    #[inline]
    fn next(&mut self) -> Option<EntryBatch> {
        match &mut self.0 {
            Remaining::One(run) => run.take(),
            Remaining::Many(runs, next) => {
                *next += 1;
                runs.get(*next - 1).cloned()
            }
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = match &self.0 {
            Remaining::One(run) => usize::from(run.is_some()),
            Remaining::Many(runs, next) => runs.len().saturating_sub(*next),
        };
        (left, Some(left))
    }
}

impl IntoIterator for EntryBatches {
    type Item = EntryBatch;
    type IntoIter = IntoRuns;

    #[inline]
    fn into_iter(self) -> IntoRuns {
        let is_list = self.0.as_ref().is_some_and(|run| run.listed().is_some());
        IntoRuns(if is_list { Remaining::Many(self, 0) } else { Remaining::One(self.0) })
    }
}

impl<'a> IntoIterator for &'a EntryBatches {
    type Item = &'a EntryBatch;
    type IntoIter = slice::Iter<'a, EntryBatch>;

    fn into_iter(self) -> slice::Iter<'a, EntryBatch> {
        self.iter()
    }
}

impl PartialEq for EntryBatches {
    fn eq(&self, other: &EntryBatches) -> bool {
        **self == **other
    }
}

impl Eq for EntryBatches {}

impl PartialEq<Vec<EntryBatch>> for EntryBatches {
    fn eq(&self, other: &Vec<EntryBatch>) -> bool {
        **self == **other
    }
}

impl Hash for EntryBatches {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Debug for EntryBatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, RandomState};

    use super::*;
    use crate::{Entry, Index, Term};

    fn runs(count: u64) -> Vec<EntryBatch> {
        (1..=count).map(|index| EntryBatch::new(Index(index), Term(1), [Entry::noop()])).collect()
    }

    #[test]
    fn lists_are_equal_whichever_way_they_are_built() {
        let hasher = RandomState::new();
        for count in 0..7 {
            let expected = runs(count);
            let collected = runs(count).into_iter().collect::<EntryBatches>();
            assert_eq!(collected, expected);
            assert_eq!(collected, EntryBatches::from(expected.clone()));
            assert_eq!(hasher.hash_one(&collected), hasher.hash_one(EntryBatches::from(expected.clone())));
            assert_eq!(alloc::format!("{collected:?}"), alloc::format!("{expected:?}"));
            assert_eq!(collected.clone().into_iter().size_hint(), (expected.len(), Some(expected.len())));
            assert_eq!(collected.into_iter().collect::<Vec<_>>(), expected);
        }
        assert_ne!(EntryBatches::from(runs(1)), runs(2).into_iter().skip(1).collect::<EntryBatches>());
    }
}
