//! Sorted sets: two element rows for each member, and an [index](super::rank_index) that finds ranks in large sets.
//!
//! | Element row | Value |
//! |---|---|
//! | `m`, name | Score |
//! | `s`, score, name | Empty |
//!
//! A large range removal takes only the score rows. Their member rows are stale until the sweeper deletes both.

#[cfg(test)]
mod tests;

use std::ops::{Bound, Range};

use bytes::Bytes;
use coracle_level::collections::{RankingKeys, Score};

use super::{
    Collection, Db, Failure, Kind, Result, Scan,
    collection::NAME_BYTES_MAX,
    db::ROW_BYTES,
    eager_len_max, long_name_row,
    placement::{ELEMENT, Placement},
    rank_index::{self, BUCKET_MAX, Change, Index, SKIP_MAX},
};

pub(crate) const KEYS: RankingKeys<'static> = RankingKeys(b"");
/// Bounds for the rows ordered by name.
pub(crate) const NAMES_START: Bytes = Bytes::from_static(b"m");
const NAMES_END: Bytes = Bytes::from_static(b"n");
/// Bounds for the rows ordered by score.
pub(crate) const SCORES_START: Bytes = Bytes::from_static(b"s");
pub(crate) const SCORES_END: Bytes = Bytes::from_static(b"t");
/// Total size of the names up to which a range removal deletes their rows itself.
const EAGER_BYTES_MAX: usize = 128 << 10;

/// A name and its score.
pub(crate) type Member = (Bytes, Score);

/// A position between names.
#[derive(Clone, Debug)]
pub(crate) enum NameCut {
    Lowest,
    Before(Bytes),
    After(Bytes),
    Highest,
}

/// Consecutive members in score or name order, as a range of element rows.
#[derive(Clone, Debug)]
pub(crate) struct Span(Range<Bytes>);

impl Span {
    pub(crate) const ALL: Span = Span(SCORES_START..SCORES_END);

    pub(crate) fn scores(min: Bound<Score>, max: Bound<Score>) -> Span {
        let row = |bound| match bound {
            Bound::Included(row) | Bound::Excluded(row) => row,
            Bound::Unbounded => SCORES_END,
        };
        let rows = KEYS.entries(min, max);
        Span(row(rows.from)..row(rows.to))
    }

    /// Returns the span from one member to another, in either order.
    fn between(one: &Member, other: &Member) -> Span {
        let mut rows = [one, other].map(|(name, score)| KEYS.entry(*score, &Collection::encode_name(name)));
        rows.sort_unstable();
        Span(rows[0].clone()..successor(&rows[1]))
    }

    pub(crate) fn names(start: NameCut, end: NameCut) -> Span {
        let row = |cut| match cut {
            NameCut::Lowest => NAMES_START,
            NameCut::Before(name) => KEYS.member(&Collection::encode_name(&name)),
            NameCut::After(name) => successor(&KEYS.member(&Collection::encode_name(&name))),
            NameCut::Highest => NAMES_END,
        };
        Span(row(start)..row(end))
    }
}

/// An open sorted set. After a change, only [`SortedSet::score`] and further changes are valid until it is saved.
pub(crate) struct SortedSet {
    collection: Collection,
    /// The number of members when the set was opened.
    len: u64,
    /// The score rows that were added (1) or deleted (-1), which are applied to the index in one batch.
    changes: Vec<Change>,
    /// Whether all members were removed without deleting their rows.
    is_cleared: bool,
}

impl SortedSet {
    pub(crate) fn new(db: &mut Db<'_>, mut collection: Collection) -> Result<SortedSet> {
        Ok(SortedSet { len: collection.len(db)?, collection, changes: Vec::new(), is_cleared: false })
    }

    pub(crate) fn open(db: &mut Db<'_>, key: &Bytes) -> Result<Option<SortedSet>> {
        Collection::open(db, Kind::SortedSet, key)?.map(|collection| SortedSet::new(db, collection)).transpose()
    }

    /// Starts an empty set, as [`Collection::create`] does.
    pub(crate) fn create(db: &mut Db<'_>, key: &Bytes) -> Result<SortedSet> {
        let collection = Collection::create(db, Kind::SortedSet, key)?;
        SortedSet::new(db, collection)
    }

    /// Returns the client's key.
    pub(crate) fn key(&self) -> &Bytes {
        self.collection.name()
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn score(&self, db: &mut Db<'_>, name: &Bytes) -> Result<Option<Score>> {
        let row = KEYS.member(&Collection::encode_name(name));
        match self.collection.elements().get(db, &row)? {
            Some(value) if !is_stale(db, &self.collection, &row, &value)? => {
                Score::decode(&value).ok_or_else(Failure::inconsistent).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns the number of members that come before a member.
    pub(crate) fn rank(&self, db: &mut Db<'_>, name: &Bytes, score: Score, reverse: bool) -> Result<u64> {
        let row = KEYS.entry(score, &Collection::encode_name(name));
        self.count(db, &Span(if reverse { successor(&row)..SCORES_END } else { SCORES_START..row }))
    }

    pub(crate) fn count(&self, db: &mut Db<'_>, span: &Span) -> Result<u64> {
        match self.plan(db, span, true)? {
            (Some(index), rows) => index.count(db, rows),
            (None, rows) => self.members(rows, false, 128).skip(db, u64::MAX),
        }
    }

    /// Returns the rows to read for a span, and the index if it is wanted and covers them.
    fn plan(&self, db: &mut Db<'_>, span: &Span, wants_index: bool) -> Result<(Option<Index>, Range<Bytes>)> {
        let index = if wants_index && self.len > BUCKET_MAX { Index::open(db, &self.collection)? } else { None };
        let rows =
            if index.is_some() || may_have_stale_rows(&self.collection) { self.by_score(db, span)? } else { None };
        Ok(rows.map_or((None, span.0.clone()), |rows| (index, rows)))
    }

    /// Returns a span's score rows. Name order matches score order only if all scores are equal.
    fn by_score(&self, db: &mut Db<'_>, Span(rows): &Span) -> Result<Option<Range<Bytes>>> {
        if rows.start >= SCORES_START {
            return Ok(Some(rows.clone()));
        }
        let mut score = |reverse| -> Result<Score> {
            Ok(self.members(Span::ALL.0, reverse, 1).next(db)?.ok_or_else(Failure::inconsistent)?.1)
        };
        let min = score(false)?;
        let max = score(true)?;
        let entry = |row: &Bytes| row.strip_prefix(&NAMES_START[..]).map_or(SCORES_END, |name| KEYS.entry(min, name));
        Ok((min == max).then(|| entry(&rows.start)..entry(&rows.end)))
    }

    fn members(&self, rows: Range<Bytes>, reverse: bool, expected: u64) -> Members<'_> {
        let may_be_stale = rows.start < SCORES_START && may_have_stale_rows(&self.collection);
        let expected = usize::try_from(expected).unwrap_or(usize::MAX);
        let scan = self.collection.elements().scan(rows, reverse).expecting(expected);
        Members { collection: &self.collection, scan, may_be_stale }
    }

    /// Scans a span without its first `offset` members. The caller probably needs `expected` members.
    pub(crate) fn scan(
        &self,
        db: &mut Db<'_>,
        span: &Span,
        reverse: bool,
        offset: u64,
        expected: u64,
    ) -> Result<Members<'_>> {
        let (rows, offset) = match self.plan(db, span, offset > SKIP_MAX)? {
            (Some(index), rows) => index.advance(db, rows, reverse, offset)?,
            (None, rows) => (rows, offset),
        };
        // A generous limit says little about the span's size.
        let mut members = self.members(rows, reverse, offset.saturating_add(expected.min(128)).min(self.len));
        members.skip(db, offset)?;
        Ok(members)
    }

    /// Returns the members with these ranks, which count from the highest score if `reverse`.
    pub(crate) fn slice(&self, db: &mut Db<'_>, ranks: Range<u64>, reverse: bool) -> Result<Vec<Member>> {
        let count = ranks.end.min(self.len).saturating_sub(ranks.start);
        let after = self.len.saturating_sub(ranks.end);
        if count == 0 {
            return Ok(Vec::new());
        }
        if ranks.start <= after {
            return self.scan(db, &Span::ALL, reverse, ranks.start, count)?.take(db, count);
        }
        let mut members = self.scan(db, &Span::ALL, !reverse, after, count)?.take(db, count)?;
        members.reverse();
        Ok(members)
    }

    /// Returns the member at each rank. Ranks must be ascending, and may repeat.
    pub(crate) fn select(&self, db: &mut Db<'_>, ranks: &[u64]) -> Result<Vec<Member>> {
        let gap_max = if Index::open(db, &self.collection)?.is_some() { BUCKET_MAX } else { u64::MAX };
        let mut selected = Vec::with_capacity(ranks.len());
        for run in ranks.chunk_by(|rank, next| next - rank <= gap_max) {
            let mut position = run[0];
            let mut members = self.scan(db, &Span::ALL, false, position, run[run.len() - 1] - position + 1)?;
            for same in run.chunk_by(u64::eq) {
                members.skip(db, same[0] - position)?;
                position = same[0] + 1;
                let member = members.next(db)?.ok_or_else(Failure::inconsistent)?;
                db.keep(member.0.len().saturating_mul(same.len()))?;
                selected.extend(same.iter().map(|_| member.clone()));
            }
        }
        Ok(selected)
    }

    /// Adds a member or changes its score. `old` is its current score.
    pub(crate) fn put(&mut self, db: &mut Db<'_>, name: &Bytes, old: Option<Score>, new: Score) -> Result<()> {
        let encoded = Collection::encode_name(name);
        match old {
            Some(old) => self.delete_entry(db, KEYS.entry(old, &encoded))?,
            None => self.collection.add_name(db, name, &encoded)?,
        }
        let elements = self.collection.elements();
        let entry = KEYS.entry(new, &encoded);
        elements.put(db, &KEYS.member(&encoded), new.encode())?;
        elements.put(db, &entry, Bytes::new())?;
        self.changes.push((entry, 1));
        Ok(())
    }

    /// Removes a member that has this score.
    pub(crate) fn remove(&mut self, db: &mut Db<'_>, name: &Bytes, score: Score) -> Result<()> {
        let encoded = Collection::encode_name(name);
        self.collection.remove_name(db, &encoded)?;
        self.collection.elements().delete(db, &KEYS.member(&encoded))?;
        self.delete_entry(db, KEYS.entry(score, &encoded))
    }

    fn delete_entry(&mut self, db: &mut Db<'_>, entry: Bytes) -> Result<()> {
        self.collection.elements().delete(db, &entry)?;
        self.changes.push((entry, -1));
        Ok(())
    }

    /// Removes the members with these ranks, and returns their number.
    pub(crate) fn remove_ranks(&mut self, db: &mut Db<'_>, ranks: Range<u64>) -> Result<u64> {
        if ranks.end.saturating_sub(ranks.start) <= eager_len_max() {
            let members = self.slice(db, ranks, false)?;
            return self.remove_consecutive(db, &members);
        }
        let ends = self.select(db, &[ranks.start, ranks.end - 1])?;
        self.remove_span(db, &Span::between(&ends[0], &ends[1]))
    }

    /// Removes members that are consecutive in either direction, and returns their number.
    pub(crate) fn remove_consecutive(&mut self, db: &mut Db<'_>, members: &[Member]) -> Result<u64> {
        match members {
            [first, .., last] if !are_few(members) => self.remove_span(db, &Span::between(first, last)),
            _ => self.remove_each(db, members),
        }
    }

    fn remove_each(&mut self, db: &mut Db<'_>, members: &[Member]) -> Result<u64> {
        members.iter().try_for_each(|(name, score)| self.remove(db, name, *score)).map(|()| members.len() as u64)
    }

    /// Removes a span's members, and returns their number.
    pub(crate) fn remove_span(&mut self, db: &mut Db<'_>, span: &Span) -> Result<u64> {
        let first = self.scan(db, span, false, 0, 8)?.take(db, eager_len_max() + 1)?;
        if are_few(&first) {
            return self.remove_each(db, &first);
        }
        let count = self.count(db, span)?;
        if count == self.len {
            self.is_cleared = true;
        } else if let Some(rows) = self.by_score(db, span)?
            && self.collection.remove_range(db, ELEMENT, rows.clone())?
        {
            self.collection.grow(-count.cast_signed());
            Index::open(db, &self.collection)?.map_or(Ok(()), |index| index.prune(db, &rows))?;
        } else {
            let members = self.scan(db, span, false, 0, count)?.take(db, u64::MAX)?;
            self.remove_each(db, &members)?;
        }
        Ok(count)
    }

    /// Updates the index, or builds it if the set has outgrown scanning, and [saves](Collection::save) the set.
    pub(crate) fn save(mut self, db: &mut Db<'_>) -> Result<()> {
        if self.is_cleared {
            db.notify(b'g', "del", self.key());
            return db.delete(self.key()).map(drop);
        }
        rank_index::update(db, &mut self.collection, self.changes)?;
        self.collection.save(db)
    }
}

/// A scan over members.
pub(crate) struct Members<'a> {
    collection: &'a Collection,
    scan: Scan,
    may_be_stale: bool,
}

impl Members<'_> {
    fn next_row(&mut self, db: &mut Db<'_>) -> Result<Option<(Bytes, Bytes)>> {
        while let Some((row, value)) = self.scan.next(db)? {
            if !self.may_be_stale || !is_stale(db, self.collection, &row, &value)? {
                return Ok(Some((row, value)));
            }
        }
        Ok(None)
    }

    fn skip(&mut self, db: &mut Db<'_>, limit: u64) -> Result<u64> {
        if !self.may_be_stale {
            return self.scan.skip(db, limit);
        }
        let mut skipped = 0;
        while skipped < limit && self.next_row(db)?.is_some() {
            skipped += 1;
        }
        Ok(skipped)
    }

    pub(crate) fn next(&mut self, db: &mut Db<'_>) -> Result<Option<Member>> {
        let Some((row, value)) = self.next_row(db)? else { return Ok(None) };
        let member = match row.strip_prefix(&NAMES_START[..]) {
            Some(name) => Score::decode(&value).map(|score| (row.slice_ref(name), score)),
            None => KEYS.parse_entry(&row),
        };
        let (name, score) = member.ok_or_else(Failure::inconsistent)?;
        Ok(Some((self.collection.decode_name(db, name)?, score)))
    }

    /// Returns the next `limit` members, or all that remain, and counts them as [kept](Db::keep).
    pub(crate) fn take(&mut self, db: &mut Db<'_>, limit: u64) -> Result<Vec<Member>> {
        let mut members = Vec::new();
        while (members.len() as u64) < limit
            && let Some(member) = self.next(db)?
        {
            // A longer name is already counted.
            db.keep(ROW_BYTES + self.collection.name().len() + member.0.len().min(NAME_BYTES_MAX))?;
            members.push(member);
        }
        Ok(members)
    }
}

fn are_few(members: &[Member]) -> bool {
    members.len() as u64 <= eager_len_max()
        && members.iter().map(|(name, _)| name.len().min(NAME_BYTES_MAX)).sum::<usize>() <= EAGER_BYTES_MAX
}

fn may_have_stale_rows(set: &Collection) -> bool {
    set.kind() == Kind::SortedSet && set.placement().is_some_and(Placement::has_dead_rows)
}

/// Returns the score row for a member row.
pub(crate) fn score_row(row: &[u8], value: &[u8]) -> Option<Bytes> {
    Some(KEYS.entry(Score::decode(value)?, row.strip_prefix(&NAMES_START[..])?))
}

/// Returns whether an element row of any collection is a stale member row.
pub(crate) fn is_stale(db: &mut Db<'_>, set: &Collection, row: &[u8], value: &[u8]) -> Result<bool> {
    let Some(entry) = may_have_stale_rows(set).then(|| score_row(row, value)).flatten() else { return Ok(false) };
    let may_be_dead = set.placement().is_some_and(|placement| placement.may_be_dead(ELEMENT, &entry));
    Ok(may_be_dead && set.elements().get(db, &entry)?.is_none())
}

/// Deletes the member row for a dead score row, unless the member has been added again.
pub(super) fn forget(db: &mut Db<'_>, set: &Collection, entry: &Bytes) -> Result<()> {
    let Some((name, score)) = KEYS.parse_entry(entry).filter(|_| entry.starts_with(&SCORES_START)) else {
        return Ok(());
    };
    let elements = set.elements();
    let row = KEYS.member(&name);
    let has_score = elements.get(db, &row)?.is_some_and(|value| Score::decode(&value) == Some(score));
    if has_score && elements.get(db, entry)?.is_none() {
        elements.delete(db, &row)?;
        long_name_row(&name).map_or(Ok(()), |row| set.index().delete(db, &row))?;
    }
    Ok(())
}

/// Returns the lowest possible row after a row.
fn successor(row: &[u8]) -> Bytes {
    [row, &[0]].concat().into()
}
