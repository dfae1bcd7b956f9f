//! Reads and checks a whole log when it is opened (C3).

use std::collections::VecDeque;

use coracle_core::{Base, EntryBatch, EntryKind, Index, Membership, Term};
use coracle_storage::{LogShape, RecoveredLog, Result, StorageError};

use super::{
    Metadata,
    record::{self, Outline, State},
    rows,
};
use crate::engine::Engine;

/// Maximum number of damaged entries in a log. With more, opening fails.
const DAMAGED_MAX: u64 = 1 << 16;

/// Reads a log from its start to its end, and checks every entry.
pub(super) fn scan(
    engine: &Engine,
    tree: &sled::Tree,
    place: &str,
    tail_bytes_max: usize,
) -> Result<(Metadata, RecoveredLog)> {
    let base = record::base(engine, tree, place)?;
    let Some(state) = record::state(engine, tree, place)? else {
        if engine.read("read the log", || tree.iter().next().transpose())?.is_some() {
            return Err(StorageError::damaged(place, "the term and vote are missing"));
        }
        let metadata = Metadata { memberships: Some(Vec::new()), ..Metadata::default() };
        return Ok((metadata, RecoveredLog::default()));
    };
    if state.last_index < base.index {
        let what = format!("the log starts after {} but ends at {}", base.index, state.last_index);
        return Err(StorageError::damaged(place, what));
    }
    let mut reader = LogReader::new(&base, place, tail_bytes_max);
    reader.read(engine, tree, state.last_index)?;
    let outline = record::outline(engine, tree, place)?;
    reader.finish(base, &state, outline)
}

/// Consecutive valid entries of one term.
struct ValidRange {
    first: Index,
    last: Index,
    term: Term,
}

struct LogReader<'a> {
    place: &'a str,
    /// The last index that was read.
    last: Index,
    /// The log start, then the valid entries, in order. Entries between two ranges are damaged.
    valid: Vec<ValidRange>,
    memberships: Vec<(Index, Membership)>,
    tail: VecDeque<EntryBatch>,
    tail_bytes: usize,
    tail_bytes_max: usize,
}

impl<'a> LogReader<'a> {
    fn new(base: &Base, place: &'a str, tail_bytes_max: usize) -> LogReader<'a> {
        let base = ValidRange { first: base.index, last: base.index, term: base.term };
        LogReader {
            place,
            last: base.last,
            valid: vec![base],
            memberships: Vec::new(),
            tail: VecDeque::new(),
            tail_bytes: 0,
            tail_bytes_max,
        }
    }

    fn damaged<T>(&self, what: String) -> Result<T> {
        Err(StorageError::damaged(self.place, what))
    }

    /// Reads the valid entries up to `last`.
    fn read(&mut self, engine: &Engine, tree: &sled::Tree, last: Index) -> Result<()> {
        // Skip the rows before the log start, because a compaction may have deleted only some of them.
        let first = rows::block_start(engine, tree, self.last.next())?.unwrap_or_default();
        let mut blocks = rows::Blocks::new(engine, tree, first);
        while let Some((first, block)) = blocks.next()? {
            for run in rows::valid_entries(first, block) {
                self.add_run(&run)?;
            }
        }
        if self.last > last {
            return self.damaged(format!("the log contains entry {}, but should end at {last}", self.last));
        }
        self.skip_to(last.next());
        Ok(())
    }

    /// Continues at `next`. If entries were skipped, they are damaged, and the tail begins after them.
    fn skip_to(&mut self, next: Index) {
        if next > self.last.next() {
            self.tail.clear();
            self.tail_bytes = 0;
        }
    }

    /// Adds the entries of a run that were not read yet.
    fn add_run(&mut self, run: &EntryBatch) -> Result<()> {
        let Some(run) = run.slice(self.last.next(), Index::MAX) else { return Ok(()) };
        self.skip_to(run.first());
        for (index, entry) in run.iter().filter(|(_, entry)| entry.kind == EntryKind::Membership) {
            let Ok(membership) = Membership::decode(entry.data.clone()) else {
                return self.damaged(format!("cannot decode the membership at index {index}"));
            };
            self.memberships.push((index, membership));
        }
        let is_first = self.valid.len() == 1;
        match self.valid.last_mut() {
            Some(before) if before.term > run.term() => {
                return self.damaged(format!("entry {} has a lower term than its predecessor", run.first()));
            }
            Some(before) if !is_first && before.term == run.term() && before.last.next() == run.first() => {
                before.last = run.last();
            }
            _ => self.valid.push(ValidRange { first: run.first(), last: run.last(), term: run.term() }),
        }
        self.last = run.last();
        self.add_to_tail(run);
        Ok(())
    }

    fn add_to_tail(&mut self, run: EntryBatch) {
        self.tail_bytes += run.size();
        self.tail.push_back(run);
        while self.tail_bytes > self.tail_bytes_max {
            let Some(oldest) = self.tail.pop_front() else { break };
            self.tail_bytes -= oldest.size();
        }
    }

    fn finish(self, base: Base, state: &State, outline: Option<Outline>) -> Result<(Metadata, RecoveredLog)> {
        let gaps = self.gaps(state.last_index);
        let count: u64 = gaps.iter().map(|(first, last)| last.0 - first.0 + 1).sum();
        if count > DAMAGED_MAX {
            return self.damaged(format!("too many damaged or missing entries: {count}, maximum {DAMAGED_MAX}"));
        }
        let damaged: Vec<Index> = gaps.iter().flat_map(|(first, last)| (first.0..=last.0).map(Index)).collect();
        let is_whole = damaged.is_empty();
        let terms = match &outline {
            Some(outline) if !is_whole => self.terms_of_outline(&base, &outline.terms, state.last_index)?,
            _ => self.terms_of_entries(&base, &gaps)?,
        };
        // Without damage, the entries themselves show all memberships.
        let met = || self.memberships.iter().map(|(index, _)| *index).collect();
        let memberships: Option<Vec<Index>> =
            if is_whole { Some(met()) } else { outline.and_then(|it| it.memberships) };
        let is_among = |known: &Vec<Index>| damaged.iter().any(|index| known.binary_search(index).is_ok());
        let is_membership_damaged = !is_whole && memberships.as_ref().is_none_or(is_among);
        let metadata = Metadata {
            hard_state: state.hard_state,
            shape: LogShape::recovered(&base, terms.clone(), state.last_index),
            memberships,
            generation: state.generation,
            is_purged: false,
        };
        let recovered = RecoveredLog {
            hard_state: state.hard_state,
            base,
            terms,
            memberships: self.memberships,
            last_index: state.last_index,
            tail: self.tail.into(),
            damaged,
            is_membership_damaged,
        };
        Ok((metadata, recovered))
    }

    /// Returns the first and last index of each range of damaged or missing entries.
    fn gaps(&self, last_index: Index) -> Vec<(Index, Index)> {
        let ends = self.valid.iter().skip(1).map(|range| range.first).chain([last_index.next()]);
        let between = self.valid.iter().zip(ends).map(|(range, next)| (range.last.next(), next.prev()));
        between.filter(|(first, last)| first <= last).collect()
    }

    /// Returns the terms in the outline, after comparing them with the valid entries.
    fn terms_of_outline(&self, base: &Base, terms: &[(Index, Term)], last_index: Index) -> Result<Vec<(Index, Term)>> {
        let first = base.index.next();
        let reached = terms.partition_point(|(index, _)| *index <= first).saturating_sub(1);
        let terms: Vec<(Index, Term)> =
            terms[reached..].iter().map(|(index, term)| ((*index).max(first), *term)).collect();
        let shape = LogShape::recovered(base, terms.clone(), last_index);
        let agrees = |index: Index, term: Term| shape.term_at(index) == Some(term);
        let other = self.valid.iter().skip(1).find(|it| !agrees(it.first, it.term) || !agrees(it.last, it.term));
        match other {
            Some(range) => {
                let found = range.term;
                let expected = shape.term_at(range.first).unwrap_or_default();
                self.damaged(format!("entry {} has term {found}, but the outline has term {expected}", range.first))
            }
            None if shape.term_at(first).is_none() => {
                self.damaged(format!("the outline has no term for index {first}"))
            }
            None => Ok(terms),
        }
    }

    /// Returns the valid entries' terms. Damaged entries between two entries from the same term also have that term.
    fn terms_of_entries(&self, base: &Base, gaps: &[(Index, Index)]) -> Result<Vec<(Index, Term)>> {
        for (first, last) in gaps {
            let before = self.valid.iter().rev().find(|range| range.last < *first).map(|range| range.term);
            let after = self.valid.iter().find(|range| range.first > *last).map(|range| range.term);
            if after.is_none() || before != after {
                return self.damaged(format!("entries {first} to {last} are damaged, and their term is unknown"));
            }
        }
        let mut terms: Vec<(Index, Term)> = Vec::new();
        for range in &self.valid[1..] {
            if terms.last().is_none_or(|(_, term)| *term != range.term) {
                terms.push((range.first, range.term));
            }
        }
        // Damaged entries right after the log start have the same term as the entries around them.
        if let Some((first, _)) = terms.first_mut() {
            *first = base.index.next();
        }
        Ok(terms)
    }
}
