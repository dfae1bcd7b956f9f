//! Part of a replica's log that is in memory.

use alloc::{collections::VecDeque, vec::Vec};

use crate::{
    Base, ConfigError, DecodeError, Entry, EntryBatch, EntryBatches, EntryKind, FORMAT_MAX, Index, Membership, NodeId,
    NodeRecord, Recovered, Term,
};

/// Number of recent runs that `position` checks one by one.
const RECENT: usize = 8;

/// Terms and memberships of the whole retained log, and its recent entries.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    /// Start of the log.
    pub(crate) base: Base,
    /// First index of each term after the base, in order.
    pub(crate) terms: Vec<(Index, Term)>,
    /// Membership entries after the base, in order.
    pub(crate) memberships: Vec<(Index, Membership)>,
    /// Last known membership, if the first membership entry is damaged and all later ones were truncated. It determines
    /// the peers that are asked for the damaged entry.
    pub(crate) last_membership: Option<Membership>,
    pub(crate) last_index: Index,
    /// Consecutive runs that end at `last_index`. Earlier entries are only on disk.
    pub(crate) tail: VecDeque<EntryBatch>,
    pub(crate) tail_bytes: usize,
    pub(crate) tail_bytes_max: usize,
    /// Highest supported cluster format. Entries that switch to a later one are rejected.
    pub(crate) format_max: u32,
}

impl Log {
    pub(crate) fn new(recovered: &mut Recovered, tail_bytes_max: usize) -> Result<Log, ConfigError> {
        let mut log = Log {
            base: core::mem::take(&mut recovered.base),
            terms: core::mem::take(&mut recovered.terms),
            memberships: core::mem::take(&mut recovered.memberships),
            last_membership: None,
            last_index: recovered.last_index,
            tail: VecDeque::new(),
            tail_bytes: 0,
            tail_bytes_max,
            format_max: FORMAT_MAX,
        };
        for run in core::mem::take(&mut recovered.tail) {
            log.tail_bytes += run.size();
            log.tail.push_back(run);
        }
        log.check()?;
        Ok(log)
    }

    /// Checks that the recovered parts form a log.
    fn check(&self) -> Result<(), ConfigError> {
        let wrong = |what| Err(ConfigError::Recovered { what });
        if self.last_index < self.base.index {
            return wrong("its last index precedes its start");
        }
        let terms_rise = self.terms.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 < pair[1].1);
        let first_term = self.terms.first();
        if !terms_rise
            || first_term.is_some_and(|(index, term)| *index != self.base.index.next() || *term < self.base.term)
            || first_term.is_none() != (self.last_index == self.base.index)
            || self.terms.last().is_some_and(|(index, _)| *index > self.last_index)
        {
            return wrong("its terms are out of order");
        }
        if self.memberships.is_empty() && self.base.membership.is_none() {
            return wrong("it contains no membership");
        }
        let tail_follows = self.tail.iter().zip(self.tail.iter().skip(1)).all(|(a, b)| b.follows(a));
        if !tail_follows || self.tail.back().is_some_and(|run| run.last() != self.last_index) {
            return wrong("its tail does not reach the last index");
        }
        Ok(())
    }

    /// Returns whether `membership` is valid and has a supported cluster format.
    pub(crate) fn accepts(&self, membership: &Membership) -> bool {
        membership.is_valid() && membership.format <= self.format_max
    }

    /// Decodes the memberships in a run.
    fn memberships_of(&self, run: &EntryBatch) -> Result<Vec<(Index, Membership)>, DecodeError> {
        let entries = run.iter().filter(|(_, entry)| entry.kind == EntryKind::Membership);
        let decode = |(index, entry): (Index, &Entry)| {
            let membership = Membership::decode(entry.data.clone())?;
            if membership.format <= self.format_max { Ok((index, membership)) } else { Err(DecodeError::Membership) }
        };
        entries.map(decode).collect()
    }

    pub(crate) fn base(&self) -> &Base {
        &self.base
    }

    pub(crate) fn last_index(&self) -> Index {
        self.last_index
    }

    pub(crate) fn last_term(&self) -> Term {
        self.terms.last().map_or(self.base.term, |(_, term)| *term)
    }

    /// Returns the term of the entry at `index`, which may be the base. Returns `None` if the log does not hold it.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index > self.last_index || index < self.base.index {
            return None;
        }
        if let Some((first, term)) = self.terms.last()
            && *first <= index
        {
            return Some(*term);
        }
        let later = self.terms.partition_point(|(first, _)| *first <= index);
        Some(later.checked_sub(1).map_or(self.base.term, |at| self.terms[at].1))
    }

    /// Returns the last index up to `index` whose term is at most `term`, or the base. A log with `term` at `index` can
    /// match this one up to there at most.
    pub(crate) fn find_conflict_by_term(&self, index: Index, term: Term) -> Index {
        let index = index.min(self.last_index);
        if self.term_at(index).is_none_or(|here| here <= term) {
            return index.max(self.base.index);
        }
        self.last_index_of(term).max(self.base.index)
    }

    /// Returns the last index whose term is at most `term`.
    pub(crate) fn last_index_of(&self, term: Term) -> Index {
        let later = self.terms.partition_point(|(_, t)| *t <= term);
        self.terms.get(later).map_or(self.last_index, |(first, _)| first.prev())
    }

    /// Returns the first index of `run` at which this log has another term, or no entry.
    pub(crate) fn find_conflict(&self, run: &EntryBatch) -> Option<Index> {
        if self.term_at(run.first()) != Some(run.term()) {
            return Some(run.first());
        }
        // Terms never fall, so the conflict begins where the run's term ends in this log.
        let end = self.last_index_of(run.term());
        (end < run.last()).then(|| end.next())
    }

    /// Returns whether `runs` begin at `first`, follow each other, and equal the entries of the log there (C9).
    pub(crate) fn holds(&self, first: Index, runs: &[EntryBatch]) -> bool {
        runs.first().is_some_and(|run| run.first() == first)
            && runs.windows(2).all(|pair| pair[1].follows(&pair[0]))
            && runs.iter().all(|run| self.find_conflict(run).is_none())
    }

    /// Returns the membership in force, and the index of its entry.
    pub(crate) fn membership(&self) -> (Index, &Membership) {
        match self.memberships.last() {
            Some((at, membership)) => (*at, membership),
            None => self.membership_at(self.last_index),
        }
    }

    /// Returns the membership in force at `index`, and the index of its entry.
    pub(crate) fn membership_at(&self, index: Index) -> (Index, &Membership) {
        match self.memberships.iter().rev().find(|(at, _)| *at <= index) {
            Some((at, membership)) => (*at, membership),
            None => match (&self.base.membership, self.memberships.first()) {
                (Some(membership), _) => (self.base.membership_index, membership),
                // There is no membership before the first entry. The first one is the closest answer.
                (None, Some((at, membership))) => (*at, membership),
                (None, None) => match &self.last_membership {
                    Some(membership) => (Index::ZERO, membership),
                    None => unreachable!("a log contains a membership"),
                },
            },
        }
    }

    /// Returns the members at `index` and of all later memberships. A node can appear more than once.
    pub(crate) fn nodes_since(&self, index: Index) -> impl Iterator<Item = &NodeRecord> {
        let later = self.memberships.iter().filter(move |(at, _)| *at > index).map(|(_, membership)| membership);
        core::iter::once(self.membership_at(index).1).chain(later).flat_map(|membership| &membership.nodes)
    }

    /// Returns whether `id` is a voter in any membership that may be in force, given `commit_index`.
    pub(crate) fn may_vote(&self, id: NodeId, commit_index: Index) -> bool {
        let newer = self.memberships.iter().filter(|(at, _)| *at > commit_index);
        self.membership_at(commit_index).1.is_voter(id) || newer.into_iter().any(|(_, it)| it.is_voter(id))
    }

    /// Appends a run after the last entry. Appends nothing if a membership in it is invalid.
    #[inline]
    pub(crate) fn append(&mut self, run: EntryBatch) -> Result<(), DecodeError> {
        assert_eq!(run.first(), self.last_index.next(), "a run begins right after the log");
        assert!(run.term() >= self.last_term(), "terms never fall");
        if run.may_hold_membership() {
            self.append_memberships(&run)?;
        }
        if run.term() > self.last_term() || self.terms.is_empty() {
            self.terms.push((run.first(), run.term()));
        }
        self.last_index = run.last();
        self.tail_bytes += run.size();
        self.tail.push_back(run);
        Ok(())
    }

    #[cold]
    fn append_memberships(&mut self, run: &EntryBatch) -> Result<(), DecodeError> {
        let memberships = self.memberships_of(run)?;
        self.memberships.extend(memberships);
        Ok(())
    }

    /// Records the memberships in entries whose data was missing. Records nothing if one is invalid. Returns whether
    /// there was a new one.
    pub(crate) fn restore_memberships(&mut self, run: &EntryBatch) -> Result<bool, DecodeError> {
        let mut has_new = false;
        for (index, membership) in self.memberships_of(run)? {
            if let Err(at) = self.memberships.binary_search_by_key(&index, |(at, _)| *at) {
                self.memberships.insert(at, (index, membership));
                has_new = true;
            }
        }
        Ok(has_new)
    }

    /// Removes the entry at `from` and all later ones.
    pub(crate) fn truncate(&mut self, from: Index) {
        assert!(from > self.base.index, "compacted entries cannot be truncated");
        while let Some(run) = self.tail.back()
            && run.last() >= from
        {
            let keep = run.slice(run.first(), from.prev());
            self.tail_bytes -= run.size();
            self.tail.pop_back();
            if let Some(keep) = keep {
                self.tail_bytes += keep.size();
                self.tail.push_back(keep);
            }
        }
        self.terms.retain(|(first, _)| *first < from);
        let truncated = self.memberships.extract_if(.., |(at, _)| *at >= from).last();
        if let Some((_, membership)) =
            truncated.filter(|_| self.memberships.is_empty() && self.base.membership.is_none())
        {
            self.last_membership = Some(membership);
        }
        self.last_index = self.last_index.min(from.prev());
    }

    /// Removes all entries up to `index`, which is in the log.
    pub(crate) fn compact(&mut self, index: Index) {
        let Some(term) = self.term_at(index) else { return };
        let (membership_index, membership) = self.membership_at(index);
        self.move_base(Base { index, term, membership_index, membership: Some(membership.clone()) });
    }

    /// Moves the start of the log to `base`, whose entry the log holds. Later entries stay.
    pub(crate) fn move_base(&mut self, base: Base) {
        let index = base.index;
        let term = base.term;
        debug_assert_eq!(self.term_at(index), Some(term), "the log holds the base's entry");
        self.base = base;
        self.memberships.retain(|(at, _)| *at > index);
        let covering = self.terms.partition_point(|(first, _)| *first <= index);
        self.terms.drain(..covering);
        // A term that continues after the base now begins there.
        if self.last_index > index && self.terms.first().is_none_or(|(first, _)| *first > index.next()) {
            self.terms.insert(0, (index.next(), term));
        }
        self.drop_tail(index, 0);
    }

    /// Starts an empty log after `base`.
    pub(crate) fn reset(&mut self, base: Base) {
        self.last_index = base.index;
        self.base = base;
        self.terms.clear();
        self.memberships.clear();
        self.tail.clear();
        self.tail_bytes = 0;
    }

    /// Returns whether the entries in memory exceed their limit.
    #[inline]
    pub(crate) fn is_tail_large(&self) -> bool {
        self.tail_bytes > self.tail_bytes_max
    }

    /// Removes entries up to `limit` from memory, as long as they exceed their limit by more than `extra` bytes. They
    /// have to be on disk.
    #[inline]
    pub(crate) fn evict(&mut self, limit: Index, extra: usize) {
        let bytes_max = self.tail_bytes_max.saturating_add(extra);
        if self.tail_bytes > bytes_max {
            self.drop_tail(limit, bytes_max);
        }
    }

    /// Removes all entries up to `limit` from memory, and frees their space. They have to be on disk.
    pub(crate) fn release(&mut self, limit: Index) {
        self.drop_tail(limit, 0);
        self.tail.shrink_to_fit();
    }

    fn drop_tail(&mut self, limit: Index, bytes_max: usize) {
        while self.tail_bytes > bytes_max
            && let Some(run) = self.tail.front()
            && run.first() <= limit
        {
            let size = run.size();
            if run.last() <= limit {
                self.tail_bytes -= size;
                self.tail.pop_front();
            } else if bytes_max == 0
                && let Some(rest) = run.slice(limit.next(), run.last())
            {
                self.tail_bytes -= size - rest.size();
                self.tail[0] = rest;
            } else {
                break;
            }
        }
    }

    /// Returns the index of the first entry in memory, or the one after the last index if there are none.
    pub(crate) fn tail_first(&self) -> Index {
        self.tail.front().map_or(self.last_index.next(), EntryBatch::first)
    }

    /// Returns the position in memory of the run that holds `from`. Most requests are for the last runs, and checking
    /// those first touches less memory than a binary search.
    fn position(&self, from: Index) -> usize {
        let later = self.tail.iter().rev().take(RECENT).take_while(|run| run.first() > from).count();
        if later < RECENT {
            let at = self.tail.len() - later;
            // The run before the later ones may end before `from`. Then no run holds it.
            return if at > 0 && self.tail[at - 1].last() >= from { at - 1 } else { at };
        }
        self.tail.partition_point(|run| run.last() < from)
    }

    /// Returns the entries from `from` to `to` and their size: at least one entry, and at most `bytes_max` bytes.
    /// Returns `None` if the first entry is not in memory.
    #[inline(always)]
    pub(crate) fn slice(&self, from: Index, to: Index, bytes_max: usize) -> Option<(EntryBatches, usize)> {
        // Most callers need exactly the last run.
        if let Some(run) = self.tail.back()
            && run.first() == from
            && run.last() <= to
            && let size = run.size()
            && size <= bytes_max
        {
            return Some((run.clone().into(), size));
        }
        self.slice_any(from, to, bytes_max)
    }

    #[inline(never)]
    fn slice_any(&self, from: Index, to: Index, bytes_max: usize) -> Option<(EntryBatches, usize)> {
        if from < self.tail_first() {
            return None;
        }
        let mut rest = self.tail.range(self.position(from)..);
        let mut bytes = 0;
        let mut is_full = false;
        let next = || {
            if is_full {
                return None;
            }
            let part = rest.next()?.slice(from, to)?;
            let size = part.size();
            let room = bytes_max - bytes;
            is_full = size > room;
            let (part, size) = if is_full { fitting(&part, room, bytes == 0)? } else { (part, size) };
            bytes += size;
            Some(part)
        };
        let runs = core::iter::from_fn(next).collect();
        Some((runs, bytes))
    }
}

/// Returns the part of `run` from its beginning that fits into `bytes_max`, and its size. It has at least one entry if
/// `at_least_one`.
fn fitting(run: &EntryBatch, bytes_max: usize, at_least_one: bool) -> Option<(EntryBatch, usize)> {
    let mut bytes = 0;
    let mut count = 0;
    for entry in run.entries() {
        if bytes + entry.size() > bytes_max && !(at_least_one && count == 0) {
            break;
        }
        bytes += entry.size();
        count += 1;
    }
    let last = Index(run.first().0 + count).prev();
    run.slice(run.first(), last).filter(|_| count > 0).map(|part| (part, bytes))
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::{Membership, NodeId};

    /// The log has the entries 1 to 9 of 10 bytes each, in runs of three.
    #[test]
    fn slice_returns_what_fits_and_at_least_one_entry() {
        let mut recovered = Recovered::founded(Membership::of_voters([NodeId(1)]));
        (recovered.terms, recovered.tail, recovered.last_index) = (vec![(Index(1), Term(1))], vec![], Index(9));
        for first in [1, 4, 7] {
            recovered.tail.push(EntryBatch::new(Index(first), Term(1), vec![Entry::command("c"); 3]));
        }
        let mut log = Log::new(&mut recovered, usize::MAX).unwrap();
        for (from, to, bytes_max, expected) in [
            (1, 9, usize::MAX, vec![(1, 3), (4, 6), (7, 9)]),
            (7, 9, 30, vec![(7, 9)]),
            (7, 9, 29, vec![(7, 8)]),
            (2, 8, 60, vec![(2, 3), (4, 6), (7, 7)]),
            (2, 8, 55, vec![(2, 3), (4, 6)]),
            (2, 8, 20, vec![(2, 3)]),
            (5, 9, 0, vec![(5, 5)]),
            (10, 9, usize::MAX, vec![]),
        ] {
            let (runs, bytes) = log.slice(Index(from), Index(to), bytes_max).unwrap();
            let found: Vec<_> = runs.iter().map(|run| (run.first().0, run.last().0)).collect();
            assert_eq!(found, expected, "{from} to {to}, at most {bytes_max} bytes");
            assert_eq!(bytes, runs.iter().map(EntryBatch::size).sum::<usize>());
        }
        log.drop_tail(Index(3), 0);
        assert!(log.slice(Index(3), Index(9), usize::MAX).is_none(), "the entry is only on disk");
    }
}
