//! Rules for writes to a log, for adapters to check. They need only indexes and terms, not entries.

use coracle_core::{Base, EntryBatch, Index, Term};

use crate::{LogBatch, Result, StorageError};

/// A log's base, last index and terms. An adapter keeps this in memory to reject writes that do not fit, such as those
/// that would leave a gap.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct LogShape {
    base: Index,
    base_term: Term,
    terms: Vec<(Index, Term)>,
    last_index: Index,
}

/// A log's last index and term, which is enough to decide whether an entry batch can be appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    last_index: Index,
    last_term: Term,
}

impl LogEnd {
    /// Returns the end of the log after `run` is appended.
    ///
    /// # Errors
    /// Fails with [`StorageError::Invalid`] if the entry batch does not follow the last entry.
    pub fn after(self, run: &EntryBatch) -> Result<LogEnd> {
        self.after_span(run.first(), run.last(), run.term())
    }

    fn after_span(self, first: Index, last_index: Index, last_term: Term) -> Result<LogEnd> {
        let expected = self.last_index.next();
        if first != expected {
            return Err(invalid(format!("gap in the log: entries start at index {first}, expected {expected}")));
        }
        if last_term < self.last_term {
            let before = self.last_term;
            return Err(invalid(format!(
                "entry {expected} has term {last_term}, lower than the preceding term {before}"
            )));
        }
        Ok(LogEnd { last_index, last_term })
    }
}

impl LogShape {
    /// Creates the shape of an empty log that starts after `base`.
    pub fn new(base: &Base) -> LogShape {
        LogShape { base: base.index, base_term: base.term, terms: Vec::new(), last_index: base.index }
    }

    /// Creates the shape of a log from its recovered parts.
    pub fn recovered(base: &Base, terms: Vec<(Index, Term)>, last_index: Index) -> LogShape {
        LogShape { base: base.index, base_term: base.term, terms, last_index }
    }

    /// Returns the last compacted index.
    pub fn base(&self) -> Index {
        self.base
    }

    /// Returns the index of the last entry, or the last compacted index if the log is empty.
    pub fn last_index(&self) -> Index {
        self.last_index
    }

    /// Returns the term at the last index.
    pub fn last_term(&self) -> Term {
        self.terms.last().map_or(self.base_term, |(_, term)| *term)
    }

    /// Returns the end of the log, which is cheap to copy.
    pub fn end(&self) -> LogEnd {
        LogEnd { last_index: self.last_index, last_term: self.last_term() }
    }

    /// Returns the first index of each term, in ascending order.
    pub fn terms(&self) -> &[(Index, Term)] {
        &self.terms
    }

    /// Returns the log's shape after applying `batch`: truncate, repair, append, then compact. A base beyond the last
    /// index restarts the log, which is allowed only if the batch first truncates all entries.
    ///
    /// # Errors
    /// Fails with [`StorageError::Invalid`] if the batch does not fit this log. The adapter must then write none of it.
    pub fn after(&self, batch: &LogBatch) -> Result<LogShape> {
        let mut next = self.clone();
        let spans = batch.entries.iter().map(|run| (run.first(), run.last(), run.term()));
        let check_repaired = |next: &LogShape| next.check_repaired(&batch.repaired);
        next.update(batch.truncate_from, check_repaired, spans, batch.base.as_ref())?;
        Ok(next)
    }

    /// Updates the shape for an append-only batch, the common case. This is faster than [`after`](LogShape::after)
    /// because it looks only at the end of the log. Returns `false` and changes nothing for any other batch.
    ///
    /// # Errors
    /// Fails with [`StorageError::Invalid`] if the batch does not fit this log. The adapter must then write none of it.
    pub fn append(&mut self, batch: &LogBatch) -> Result<bool> {
        let LogBatch { group: _, truncate_from: None, repaired, entries, hard_state: _, base: None } = batch else {
            return Ok(false);
        };
        if !repaired.is_empty() {
            return Ok(false);
        }
        entries.iter().try_fold(self.end(), LogEnd::after)?;
        for run in entries {
            self.push_span(run.first(), run.last(), run.term())?;
        }
        Ok(true)
    }

    /// Replays a previously written batch: truncate, append, then compact. Only the first index, last index and term of
    /// each entry batch are needed.
    ///
    /// # Errors
    /// Fails with [`StorageError::Invalid`] if the batch could not have been applied to this log. The shape must not be
    /// used afterwards.
    pub fn replay(
        &mut self,
        truncate_from: Option<Index>,
        spans: impl Iterator<Item = (Index, Index, Term)> + Clone,
        base: Option<&Base>,
    ) -> Result<()> {
        self.update(truncate_from, |_| Ok(()), spans, base)
    }

    fn update(
        &mut self,
        truncate_from: Option<Index>,
        check_truncated: impl FnOnce(&LogShape) -> Result<()>,
        spans: impl Iterator<Item = (Index, Index, Term)> + Clone,
        base: Option<&Base>,
    ) -> Result<()> {
        if let Some(from) = truncate_from {
            self.truncate(from)?;
        }
        check_truncated(self)?;
        if let Some(base) = base {
            self.restart_beyond_end(base, spans.clone().next().map(|(first, ..)| first))?;
        }
        for (first, last, term) in spans {
            self.push_span(first, last, term)?;
        }
        if let Some(base) = base {
            self.compact(base);
        }
        Ok(())
    }

    /// Appends an entry batch.
    ///
    /// # Errors
    /// Fails with [`StorageError::Invalid`] if the entry batch does not follow the last entry.
    pub fn push(&mut self, run: &EntryBatch) -> Result<()> {
        self.push_span(run.first(), run.last(), run.term())
    }

    fn push_span(&mut self, first: Index, last: Index, term: Term) -> Result<()> {
        self.end().after_span(first, last, term)?;
        let before = self.last_term();
        if self.terms.is_empty() || term > before {
            self.terms.push((first, term));
        }
        self.last_index = last;
        Ok(())
    }

    /// Returns the term of the entry at `index`, or `None` if the log has no such entry.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index <= self.base || index > self.last_index {
            return None;
        }
        let later = self.terms.partition_point(|(first, _)| *first <= index);
        later.checked_sub(1).map(|at| self.terms[at].1)
    }

    /// Checks that repaired entries are in order, and that the log has an entry of the same term at each index.
    fn check_repaired(&self, repaired: &[EntryBatch]) -> Result<()> {
        let is_sorted = repaired.windows(2).all(|pair| pair[0].last() < pair[1].first());
        let is_held =
            |run: &EntryBatch| [run.first(), run.last()].iter().all(|index| self.term_at(*index) == Some(run.term()));
        match repaired.iter().find(|run| !is_held(run)) {
            Some(batch) => {
                let first = batch.first();
                let last = batch.last();
                let term = batch.term();
                Err(invalid(format!(
                    "cannot repair entries {first} to {last}: the log does not have them in term {term}"
                )))
            }
            None if !is_sorted => Err(invalid("repaired entries are not in ascending order".to_owned())),
            None => Ok(()),
        }
    }

    fn truncate(&mut self, from: Index) -> Result<()> {
        if from <= self.base {
            return Err(invalid(format!(
                "cannot truncate from index {from}: the log is compacted up to {}",
                self.base
            )));
        }
        if from <= self.last_index {
            self.last_index = from.prev();
            self.terms.retain(|(first, _)| *first < from);
        }
        Ok(())
    }

    /// Restarts the log at `base` if that lies after the last index and the batch does not append the entries up to it.
    fn restart_beyond_end(&mut self, base: &Base, first: Option<Index>) -> Result<()> {
        if base.index < self.base {
            return Err(invalid(format!(
                "cannot move the log base back to index {}: the log is compacted up to {}",
                base.index, self.base
            )));
        }
        let continues = first == Some(self.last_index.next());
        if base.index <= self.last_index || continues {
            return Ok(());
        }
        if self.last_index != self.base {
            let last = self.last_index;
            return Err(invalid(format!(
                "cannot move the log base to index {}: the log ends at {last} and was not truncated",
                base.index
            )));
        }
        *self = LogShape::new(base);
        Ok(())
    }

    fn compact(&mut self, base: &Base) {
        let first = base.index.next();
        let started = self.terms.partition_point(|(index, _)| *index <= first);
        // The first retained entry is now the first of its term.
        self.terms.drain(..started.saturating_sub(1));
        if let Some((index, _)) = self.terms.first_mut() {
            *index = (*index).max(first);
        }
        if base.index >= self.last_index {
            self.terms.clear();
            self.last_index = base.index;
        }
        self.base = base.index;
        self.base_term = base.term;
    }
}

fn invalid(what: String) -> StorageError {
    StorageError::Invalid(what)
}

/// Collects the entries for a log read, up to a byte limit but always at least one. The caller stops at the end of the
/// requested range.
#[derive(Debug)]
pub struct Bounded {
    left: usize,
    taken: Vec<EntryBatch>,
    full: bool,
}

impl Bounded {
    /// Creates a collector for at most `bytes_max` bytes of entries.
    pub fn new(bytes_max: usize) -> Bounded {
        Bounded { left: bytes_max, taken: Vec::new(), full: false }
    }

    /// Adds the entries of `run` that fit. Returns whether there is room for more.
    pub fn take(&mut self, run: &EntryBatch) -> bool {
        let mut count = 0;
        for entry in run.entries() {
            let is_first = count == 0 && self.taken.is_empty();
            if self.full || (entry.size() > self.left && !is_first) {
                self.full = true;
                break;
            }
            self.left = self.left.saturating_sub(entry.size());
            count += 1;
        }
        if count > 0 {
            self.taken.extend(run.slice(run.first(), run.first().plus(count - 1)));
        }
        !self.full
    }

    /// Returns whether there are no entries yet.
    pub fn is_empty(&self) -> bool {
        self.taken.is_empty()
    }

    /// Returns the collected entries.
    pub fn into_runs(self) -> Vec<EntryBatch> {
        self.taken
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Entry, GroupId};

    use super::*;

    fn run(first: u64, term: u64, count: usize) -> EntryBatch {
        EntryBatch::new(Index(first), Term(term), vec![Entry::command("abc"); count])
    }

    fn batch(entries: Vec<EntryBatch>) -> LogBatch {
        LogBatch::append(GroupId(1), entries)
    }

    fn base(index: u64, term: u64) -> Base {
        Base { index: Index(index), term: Term(term), ..Base::default() }
    }

    #[test]
    fn compaction_keeps_term_of_first_entry() {
        let shape = LogShape::default().after(&batch(vec![run(1, 1, 3), run(4, 2, 3)])).unwrap();
        for (index, expected) in [
            (1, vec![(Index(2), Term(1)), (Index(4), Term(2))]),
            (3, vec![(Index(4), Term(2))]),
            (4, vec![(Index(5), Term(2))]),
            (6, vec![]),
        ] {
            let compaction = LogBatch { base: Some(base(index, 1)), ..batch(vec![]) };
            let after = shape.after(&compaction).unwrap();
            assert_eq!(after.terms(), expected, "compacted up to {index}");
            assert_eq!((after.base(), after.last_index()), (Index(index), Index(6)));
        }
    }

    #[test]
    fn append_with_lower_term_is_rejected() {
        let shape = LogShape::default().after(&batch(vec![run(1, 3, 1)])).unwrap();
        assert!(matches!(shape.after(&batch(vec![run(2, 2, 1)])), Err(StorageError::Invalid(_))));
        let truncation = LogBatch { truncate_from: Some(Index(1)), ..batch(vec![run(1, 2, 1)]) };
        assert_eq!(shape.after(&truncation).unwrap().last_term(), Term(2));
    }

    #[test]
    fn append_equals_general_update() {
        let before = LogShape::default().after(&batch(vec![run(1, 3, 2)])).unwrap();
        for entries in [vec![], vec![run(3, 3, 1)], vec![run(3, 3, 2), run(5, 4, 1), run(6, 4, 1)]] {
            let mut shape = before.clone();
            let batch = batch(entries);
            assert!(shape.append(&batch).unwrap());
            assert_eq!(shape, before.after(&batch).unwrap());
        }
        let mut shape = before.clone();
        for wrong in [vec![run(4, 3, 1)], vec![run(3, 2, 1)], vec![run(3, 3, 1), run(5, 3, 1)]] {
            assert!(matches!(shape.append(&batch(wrong)), Err(StorageError::Invalid(_))));
            assert_eq!(shape, before);
        }
        for other in [
            LogBatch { truncate_from: Some(Index(2)), ..batch(vec![run(2, 3, 1)]) },
            LogBatch { base: Some(base(1, 3)), ..batch(vec![run(3, 3, 1)]) },
            LogBatch { repaired: vec![run(1, 3, 1)].into(), ..batch(vec![run(3, 3, 1)]) },
        ] {
            assert!(!shape.append(&other).unwrap());
            assert_eq!(shape, before);
        }
    }

    #[test]
    fn log_start_beyond_end_needs_truncation() {
        let shape = LogShape::default().after(&batch(vec![run(1, 1, 5)])).unwrap();
        let beyond = LogBatch { base: Some(base(9, 4)), ..batch(vec![]) };
        assert!(shape.after(&beyond).is_err());
        let truncation = LogBatch { truncate_from: Some(Index(1)), ..beyond };
        let after = shape.after(&truncation).unwrap();
        assert_eq!((after.base(), after.last_index(), after.last_term()), (Index(9), Index(9), Term(4)));
        assert_eq!(after.after(&batch(vec![run(10, 4, 1)])).unwrap().terms(), [(Index(10), Term(4))]);
    }

    #[test]
    fn c19_repair_of_absent_entries_is_invalid() {
        let shape = LogShape::default().after(&batch(vec![run(1, 1, 3), run(4, 2, 3)])).unwrap();
        let shape = shape.after(&LogBatch { base: Some(base(1, 1)), ..batch(vec![]) }).unwrap();
        let repair = |repaired, truncate_from| LogBatch { repaired, truncate_from, ..batch(vec![]) };
        for valid in [vec![run(2, 1, 2)], vec![run(2, 1, 1), run(3, 1, 1), run(4, 2, 3)]] {
            assert_eq!(shape.after(&repair(valid.into(), None)).unwrap(), shape);
        }
        let truncated = Some(Index(4));
        for (wrong, truncate_from) in [
            (vec![run(1, 1, 1)], None),
            (vec![run(3, 1, 2)], None),
            (vec![run(4, 1, 1)], None),
            (vec![run(7, 2, 1)], None),
            (vec![run(3, 1, 1), run(2, 1, 1)], None),
            (vec![run(3, 1, 1), run(3, 1, 1)], None),
            (vec![run(4, 2, 1)], truncated),
        ] {
            let refused = shape.after(&repair(wrong.clone().into(), truncate_from));
            assert!(matches!(refused, Err(StorageError::Invalid(_))), "{wrong:?}");
        }
    }

    #[test]
    fn bounded_read_has_one_entry_or_all_that_fit() {
        let size = Entry::command("abc").size();
        for (bytes_max, expected) in [(0, 1), (size, 1), (2 * size, 2), (4 * size - 1, 3), (100 * size, 6)] {
            let mut bounded = Bounded::new(bytes_max);
            for part in [run(1, 1, 3), run(4, 2, 3)] {
                bounded.take(&part);
            }
            let taken: usize = bounded.into_runs().iter().map(EntryBatch::len).sum();
            assert_eq!(taken, expected, "{bytes_max} bytes");
        }
    }
}
