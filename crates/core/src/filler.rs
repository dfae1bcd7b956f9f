//! Fillers: no-op entries that reserve an index for each further command in the entry that follows them (C7).

use alloc::vec::Vec;
use core::mem;

use bytes::Bytes;

use crate::{Entry, EntryBatch, EntryBatches, EntryKind, Index};

/// A filler's data.
const FILLER: &[u8] = &[4];

impl Entry {
    /// Creates a filler. A run of `k` commands at index `i` follows `k - 1` fillers, and owns their indexes.
    #[inline]
    pub const fn filler() -> Entry {
        Entry { kind: EntryKind::Noop, data: Bytes::from_static(FILLER) }
    }

    /// Returns whether this is a [filler](Entry::filler).
    #[inline]
    pub fn is_filler(&self) -> bool {
        self.kind == EntryKind::Noop && self.data[..] == *FILLER
    }
}

/// Holds fillers back from a state machine until another entry follows them. A state whose last entry is a filler
/// would claim the indexes of commands that it lacks.
#[derive(Clone, Debug, Default)]
pub struct FillerGate {
    held: Vec<EntryBatch>,
}

impl FillerGate {
    /// Takes the next entries, and returns those that may be applied.
    #[inline]
    pub fn pass(&mut self, entries: EntryBatches) -> EntryBatches {
        let ends_with_filler = entries.last().and_then(|batch| batch.entries().last()).is_some_and(Entry::is_filler);
        if self.held.is_empty() && !ends_with_filler { entries } else { self.split(&entries) }
    }

    /// Returns the number of held fillers if they directly follow `index`, and otherwise 0.
    pub(crate) fn held_after(&self, index: Index) -> u64 {
        let is_next = self.held.first().is_some_and(|batch| batch.first() == index.next());
        self.held.last().filter(|_| is_next).map_or(0, |last| last.last().0 - index.0)
    }

    #[cold]
    fn split(&mut self, entries: &[EntryBatch]) -> EntryBatches {
        let mut all = mem::take(&mut self.held);
        all.extend_from_slice(entries);
        let last = all.iter().rev().find_map(|batch| {
            let place = batch.entries().iter().rposition(|entry| !entry.is_filler())?;
            Some(batch.first().plus(place as u64))
        });
        let Some(last) = last else {
            self.held = all;
            return EntryBatches::new();
        };
        self.held = all.iter().filter_map(|batch| batch.slice(last.next(), batch.last())).collect();
        all.iter().filter_map(|batch| batch.slice(batch.first(), last)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Term;

    /// Passes entries from `first` on, in which `.` is a filler. Returns the indexes that come out.
    fn pass(gate: &mut FillerGate, first: u64, entries: &str) -> Vec<u64> {
        let entries = entries.chars().map(|kind| if kind == '.' { Entry::filler() } else { Entry::noop() });
        let passed = gate.pass(EntryBatch::new(Index(first), Term(1), entries).into());
        passed.iter().flat_map(EntryBatch::iter).map(|(index, _)| index.0).collect()
    }

    #[test]
    fn c7_fillers_wait_for_the_entry_that_follows_them() {
        let mut gate = FillerGate::default();
        assert_eq!(pass(&mut gate, 1, "..x"), [1, 2, 3]);
        assert_eq!(pass(&mut gate, 4, "x.."), [4]);
        assert!(pass(&mut gate, 7, ".").is_empty());
        assert_eq!([3, 4].map(|applied| gate.held_after(Index(applied))), [0, 3]);
        assert_eq!(pass(&mut gate, 8, ".x."), [5, 6, 7, 8, 9]);
        assert_eq!(pass(&mut gate, 11, "x"), [10, 11]);
    }

    #[test]
    fn filler_is_no_other_kind_of_no_op() {
        let filler = Entry::filler();
        assert!(filler.log_time().is_none() && filler.as_date().is_none() && filler != Entry::noop());
        assert!(!Entry::command(filler.data).is_filler());
    }
}
