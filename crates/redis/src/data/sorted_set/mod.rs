//! Sorted sets: two element rows for each member, and an [index](index) that finds ranks in large sets.
//!
//! | Element row | Value |
//! |---|---|
//! | `m`, name | Score |
//! | `s`, score, name | Empty |

pub(crate) mod index;
#[cfg(test)]
mod tests;

use std::ops::{Bound, Range};

use bytes::Bytes;
use coracle_kv::collections::{RankingKeys, Score};

use self::index::{BUCKET_MAX, Index};
use super::{Collection, Db, Failure, Kind, Result, Scan, collection::NAME_BYTES_MAX, db::ROW_BYTES};

pub(crate) const KEYS: RankingKeys<'static> = RankingKeys(b"");
/// Bounds for the rows ordered by name.
pub(crate) const NAMES_START: Bytes = Bytes::from_static(b"m");
const NAMES_END: Bytes = Bytes::from_static(b"n");
/// Bounds for the rows ordered by score.
pub(crate) const SCORES_START: Bytes = Bytes::from_static(b"s");
pub(crate) const SCORES_END: Bytes = Bytes::from_static(b"t");
/// Up to this many rows, skipping is cheaper than an index lookup.
const SKIP_MAX: u64 = BUCKET_MAX / 2;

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
    changes: Vec<(Bytes, i64)>,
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
        let value = self.collection.elements().get(db, &KEYS.member(&Collection::encode_name(name)))?;
        value.map(|value| Score::decode(&value).ok_or_else(Failure::inconsistent)).transpose()
    }

    /// Returns the number of members that come before a member.
    pub(crate) fn rank(&self, db: &mut Db<'_>, name: &Bytes, score: Score, reverse: bool) -> Result<u64> {
        let row = KEYS.entry(score, &Collection::encode_name(name));
        self.count(db, &Span(if reverse { successor(&row)..SCORES_END } else { SCORES_START..row }))
    }

    pub(crate) fn count(&self, db: &mut Db<'_>, span: &Span) -> Result<u64> {
        match self.indexed(db, span)? {
            Some((index, rows)) => index.count(db, rows),
            None => self.collection.elements().scan(span.0.clone(), false).expecting(128).skip(db, u64::MAX),
        }
    }

    /// Returns the index and a span's score rows, unless the span has to be scanned. Name order matches the index only
    /// if all scores are equal.
    fn indexed(&self, db: &mut Db<'_>, Span(rows): &Span) -> Result<Option<(Index, Range<Bytes>)>> {
        let index = if self.len > BUCKET_MAX { Index::open(db, &self.collection)? } else { None };
        let Some(index) = index else { return Ok(None) };
        if rows.start >= SCORES_START {
            return Ok(Some((index, rows.clone())));
        }
        let mut score = |reverse| -> Result<Score> {
            let member = self.scan(db, &Span::ALL, reverse, 0, 1)?.next(db)?;
            Ok(member.ok_or_else(Failure::inconsistent)?.1)
        };
        let (min, max) = (score(false)?, score(true)?);
        let entry = |row: &Bytes| row.strip_prefix(&NAMES_START[..]).map_or(SCORES_END, |name| KEYS.entry(min, name));
        Ok((min == max).then(|| (index, entry(&rows.start)..entry(&rows.end))))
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
        let indexed = if offset > SKIP_MAX { self.indexed(db, span)? } else { None };
        let (rows, offset) = match indexed {
            Some((index, rows)) => index.advance(db, rows, reverse, offset)?,
            None => (span.0.clone(), offset),
        };
        // A generous limit says little about the span's size.
        let expected = offset.saturating_add(expected.min(128)).min(self.len);
        let expected = usize::try_from(expected).unwrap_or(usize::MAX);
        let mut scan = self.collection.elements().scan(rows, reverse).expecting(expected);
        scan.skip(db, offset)?;
        Ok(Members { collection: &self.collection, scan })
    }

    /// Returns the members with these ranks, which count from the highest score if `reverse`.
    pub(crate) fn slice(&self, db: &mut Db<'_>, ranks: Range<u64>, reverse: bool) -> Result<Vec<Member>> {
        let (count, after) = (ranks.end.min(self.len).saturating_sub(ranks.start), self.len.saturating_sub(ranks.end));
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
                members.scan.skip(db, same[0] - position)?;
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
        let (elements, entry) = (self.collection.elements(), KEYS.entry(new, &encoded));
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

    /// Removes all members in constant time.
    pub(crate) fn clear(&mut self) {
        self.is_cleared = true;
    }

    /// Updates the index, or builds it if the set has outgrown scanning, and [saves](Collection::save) the set.
    pub(crate) fn save(mut self, db: &mut Db<'_>) -> Result<()> {
        if self.is_cleared {
            db.notify(b'g', "del", self.key());
            return db.delete(self.key()).map(drop);
        }
        let len = self.collection.len(db)?;
        match Index::open(db, &self.collection)? {
            Some(index) if len > 0 => index.update(db, self.changes)?,
            None if len > BUCKET_MAX => Index::build(db, &mut self.collection, len)?,
            _ => {}
        }
        self.collection.save(db)
    }
}

/// A scan over members.
pub(crate) struct Members<'a> {
    collection: &'a Collection,
    scan: Scan,
}

impl Members<'_> {
    pub(crate) fn next(&mut self, db: &mut Db<'_>) -> Result<Option<Member>> {
        let Some((row, value)) = self.scan.next(db)? else { return Ok(None) };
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

/// Returns the lowest possible row after a row.
fn successor(row: &[u8]) -> Bytes {
    [row, &[0]].concat().into()
}
