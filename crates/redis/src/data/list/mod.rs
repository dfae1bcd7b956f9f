//! Lists: one row per element, in the order of their [positions](position).
//!
//! The head's `extra` holds the first position (i64). As long as the positions are consecutive, an index converts to a
//! position by addition. The first change in the middle leaves a gap or a fraction. From then on, `extra` also holds
//! the last position, both are only bounds, and a large list has a [rank index](super::rank_index).

pub(crate) mod position;

use std::{iter, mem, ops::Range};

use bytes::Bytes;
use coracle_level::{Expiry, KeyRange, internal::index_range};

pub(crate) use self::position::suffix;
use super::{
    Collection, Db, Failure, Kind, Result, Scan, eager_len_max,
    placement::ELEMENT,
    rank_index::{self, Change, Index, SKIP_MAX},
};

/// The suffixes of all elements.
pub(crate) const ROWS: Range<Bytes> = Bytes::new()..Bytes::from_static(&[0xff; 8]);
/// A change with fewer writes than the first number stays in place, even if a new collection would need fewer. One with
/// more than the second would not fit in a log entry.
const WRITES: (u64, u64) = (1000, 200_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Left,
    Right,
}

/// A segment in a rewritten list.
pub(super) enum Piece {
    /// The elements that had these indexes.
    Kept(Range<u64>),
    New(Bytes),
}

impl Piece {
    pub(super) fn len(&self) -> u64 {
        match self {
            Piece::Kept(indexes) => indexes.end - indexes.start,
            Piece::New(_) => 1,
        }
    }
}

/// An open list. Changes take effect with [`List::save`]. After a push or a pop, only further pushes and pops are valid
/// until then.
pub(crate) struct List {
    pub(super) collection: Collection,
    first: i64,
    /// The last position, if the list has gaps.
    last: Option<i64>,
    len: u64,
    /// The rows that the rank index does not count yet.
    changes: Vec<Change>,
    /// The key's expiry, if a new collection has replaced the one that was opened.
    expiry: Option<Expiry>,
}

impl List {
    /// Opens a list. Fails with `WRONGTYPE` if the key has another type.
    pub(crate) fn open(db: &mut Db<'_>, name: &Bytes) -> Result<Option<List>> {
        Collection::open(db, Kind::List, name)?.map(|collection| List::new(db, collection)).transpose()
    }

    pub(crate) fn open_or_create(db: &mut Db<'_>, name: &Bytes) -> Result<List> {
        List::open(db, name)?.map_or_else(|| List::create(db, name), Ok)
    }

    /// Starts an empty list, as [`Collection::create`] does.
    pub(crate) fn create(db: &mut Db<'_>, name: &Bytes) -> Result<List> {
        let collection = Collection::create(db, Kind::List, name)?;
        List::new(db, collection)
    }

    pub(crate) fn new(db: &mut Db<'_>, mut collection: Collection) -> Result<List> {
        let first = first_position(collection.extra());
        let last = last_position(collection.extra());
        Ok(List { len: collection.len(db)?, collection, first, last, changes: Vec::new(), expiry: None })
    }

    pub(crate) fn name(&self) -> &Bytes {
        self.collection.name()
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Resolves a client's inclusive range, in which -1 is the last element.
    pub(crate) fn indexes(&self, first: i64, last: i64) -> Range<u64> {
        let Range { start, end } = index_range(self.len.cast_signed(), first, last);
        start.unsigned_abs()..end.unsigned_abs()
    }

    /// Resolves a client's index. Returns `None` if it is out of range.
    pub(crate) fn index(&self, index: i64) -> Option<u64> {
        let index = if index < 0 { self.len.checked_add_signed(index)? } else { index.unsigned_abs() };
        (index < self.len).then_some(index)
    }

    /// Returns an index's position in a list without gaps.
    pub(super) fn position(&self, index: u64) -> i64 {
        self.first.saturating_add_unsigned(index)
    }

    /// Returns the position after the last element.
    fn end(&self) -> i64 {
        self.last.map_or(self.position(self.len), |last| last.saturating_add(1))
    }

    /// Returns an element's row suffix and value.
    fn row(&self, db: &mut Db<'_>, index: u64) -> Result<(Bytes, Bytes)> {
        let row = if self.last.is_some() {
            let from = if index < self.len / 2 { End::Left } else { End::Right };
            self.scan(db, index..index + 1, from)?.expecting(1).next(db)?
        } else {
            let row = bound(self.position(index));
            self.collection.elements().get(db, &row)?.map(|element| (row, element))
        };
        row.ok_or_else(Failure::inconsistent)
    }

    fn suffix(&self, db: &mut Db<'_>, index: u64) -> Result<Bytes> {
        if self.last.is_some() { Ok(self.row(db, index)?.0) } else { Ok(bound(self.position(index))) }
    }

    pub(crate) fn get(&self, db: &mut Db<'_>, index: u64) -> Result<Bytes> {
        Ok(self.row(db, index)?.1)
    }

    pub(crate) fn set(&self, db: &mut Db<'_>, index: u64, element: Bytes) -> Result<()> {
        let row = self.suffix(db, index)?;
        // Reading the old element tells the procedure how much its entry replaces.
        self.collection.elements().get(db, &row)?;
        self.collection.elements().put(db, &row, element)
    }

    /// Scans the elements with these indexes, starting at one end. The scan may continue beyond them.
    pub(crate) fn scan(&self, db: &mut Db<'_>, indexes: Range<u64>, from: End) -> Result<Scan> {
        let elements = self.collection.elements();
        let reverse = from == End::Right;
        if self.last.is_none() {
            return Ok(elements.scan(bound(self.position(indexes.start))..bound(self.position(indexes.end)), reverse));
        }
        let offset = if reverse { self.len - indexes.end } else { indexes.start };
        let index = if offset > SKIP_MAX { Index::open(db, &self.collection)? } else { None };
        let (rows, offset) = match index {
            Some(index) => index.advance(db, ROWS, reverse, offset)?,
            // The bounds keep the scan away from the rows that were popped.
            None => (bound(self.first)..bound(self.end()), offset),
        };
        let expected = offset + (indexes.end - indexes.start).min(8);
        let mut scan = elements.scan(rows, reverse).expecting(usize::try_from(expected).unwrap_or(usize::MAX));
        scan.skip(db, offset)?;
        Ok(scan)
    }

    /// Returns the elements with these indexes, starting at one end.
    pub(crate) fn range(&self, db: &mut Db<'_>, indexes: Range<u64>, from: End) -> Result<Vec<Bytes>> {
        let count = usize::try_from(indexes.end - indexes.start).unwrap_or(usize::MAX);
        let rows = self.scan(db, indexes, from)?.take(db, count)?;
        if rows.len() < count {
            return Err(Failure::inconsistent());
        }
        Ok(rows.into_iter().map(|(_, element)| element).collect())
    }

    pub(crate) fn push(&mut self, db: &mut Db<'_>, end: End, element: Bytes) -> Result<()> {
        let position = if end == End::Left { self.first.saturating_sub(1) } else { self.end() };
        (self.first, self.last) = (self.first.min(position), self.last.map(|last| last.max(position)));
        self.put_row(db, &suffix(position), element)
    }

    fn put_row(&mut self, db: &mut Db<'_>, row: &[u8], element: Bytes) -> Result<()> {
        self.resize(self.first, self.len + 1);
        self.changes.extend(self.last.map(|_| (Bytes::copy_from_slice(row), 1)));
        self.collection.elements().put(db, row, element)
    }

    fn delete_row(&mut self, db: &mut Db<'_>, row: Bytes) -> Result<()> {
        self.resize(self.first, self.len - 1);
        self.collection.elements().delete(db, &row)?;
        self.changes.extend(self.last.map(|_| (row, -1)));
        Ok(())
    }

    pub(super) fn resize(&mut self, first: i64, len: u64) {
        self.collection.grow(len.cast_signed() - self.len.cast_signed());
        (self.first, self.len) = (first, len);
    }

    /// Moves a bound, after the elements at one end were removed up to and including this row.
    fn narrow(&mut self, end: End, row: &[u8]) -> Result<()> {
        let position = position::number(row, 0).ok_or_else(Failure::inconsistent)?;
        match (end, &mut self.last) {
            (End::Left, None) => self.first = position.saturating_add(1),
            (End::Left, Some(_)) => self.first = position,
            (End::Right, Some(last)) => *last = position,
            (End::Right, None) => {}
        }
        Ok(())
    }

    /// Removes the element at one end, if there is one.
    pub(crate) fn pop(&mut self, db: &mut Db<'_>, end: End) -> Result<Option<Bytes>> {
        let Some(last) = self.len.checked_sub(1) else { return Ok(None) };
        let (row, element) = self.row(db, if end == End::Left { 0 } else { last })?;
        self.narrow(end, &row)?;
        self.delete_row(db, row)?;
        Ok(Some(element))
    }

    /// Removes up to `count` elements, and returns them starting at that end.
    pub(crate) fn pop_many(&mut self, db: &mut Db<'_>, end: End, count: u64) -> Result<Vec<Bytes>> {
        let len = self.len;
        let count = count.min(self.len);
        let (taken, kept) = if end == End::Left { (0..count, count..len) } else { (len - count..len, 0..len - count) };
        let elements = self.range(db, taken, end)?;
        self.trim(db, kept)?;
        Ok(elements)
    }

    /// Keeps only the elements with these indexes.
    pub(crate) fn trim(&mut self, db: &mut Db<'_>, kept: Range<u64>) -> Result<()> {
        if kept.is_empty() && self.len > eager_len_max() {
            return self.rebuild(db, &[]);
        }
        // Removing the right end leaves the indexes as they are.
        for (end, count) in [(End::Right, self.len - kept.end), (End::Left, kept.start)] {
            if count > 0 && !self.remove_end(db, end, count, kept.end - kept.start)? {
                return self.rebuild(db, &[Piece::Kept(kept)]);
            }
        }
        Ok(())
    }

    /// Returns `false`, and removes nothing, if it is better to write a new list with the `kept` elements.
    fn remove_end(&mut self, db: &mut Db<'_>, end: End, count: u64, kept: u64) -> Result<bool> {
        let rest = self.len - count;
        let removed = if end == End::Left { 0..count } else { rest..self.len };
        let innermost = self.suffix(db, if end == End::Left { count - 1 } else { rest })?;
        let rows = match end {
            End::Left => bound(self.first)..[&innermost[..], &[0]].concat().into(),
            End::Right => innermost.clone()..bound(self.end()),
        };
        let is_large = count > eager_len_max() || self.is_heavy(db, rows.clone(), count)?;
        if is_large && self.collection.remove_range(db, ELEMENT, KeyRange::new(rows.clone()))? {
            self.resize(self.first, rest);
            Index::open(db, &self.collection)?.map_or(Ok(()), |index| index.prune(db, &rows))?;
        } else if List::should_rebuild(count, kept) {
            return Ok(false);
        } else if self.last.is_some() {
            let mut scan = self.scan(db, removed, end)?;
            for _ in 0..count {
                let (row, _) = scan.next(db)?.ok_or_else(Failure::inconsistent)?;
                self.delete_row(db, row)?;
            }
            self.update_index(db)?;
        } else {
            removed.into_iter().try_for_each(|index| self.delete_row(db, bound(self.position(index))))?;
        }
        self.narrow(end, &innermost).map(|()| true)
    }

    /// Returns whether the `count` rows in a range hold too many bytes to be deleted one by one.
    fn is_heavy(&self, db: &mut Db<'_>, rows: Range<Bytes>, count: u64) -> Result<bool> {
        if !db.settings().has_third_layout || self.collection.is_packed() {
            return Ok(false);
        }
        let mut scan = self.collection.elements().scan(rows, false).expecting(count as usize);
        for _ in 0..count {
            let (_, element) = scan.next(db)?.ok_or_else(Failure::inconsistent)?;
            if db.exceeds_trim_limit(element.len()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lets the list have gaps from now on. Returns `false` if the cluster format does not permit that.
    fn allow_gaps(&mut self, db: &mut Db<'_>) -> Result<bool> {
        if self.last.is_none() && db.settings().has_third_layout && !self.collection.has_marker {
            self.last = Some(self.end().saturating_sub(1));
            Index::cover_run(db, &mut self.collection, self.first, self.len)?;
        }
        Ok(self.last.is_some())
    }

    /// Inserts an element so that it has this index.
    pub(crate) fn insert(&mut self, db: &mut Db<'_>, index: u64, element: Bytes) -> Result<()> {
        if index == 0 || index == self.len {
            return self.push(db, if index == 0 { End::Left } else { End::Right }, element);
        }
        let pieces = [Piece::Kept(0..index), Piece::New(element.clone()), Piece::Kept(index..self.len)];
        let low = self.suffix(db, index - 1)?;
        let high = self.suffix(db, index)?;
        match position::between(&low, &high) {
            Some(row) if self.allow_gaps(db)? => self.put_row(db, &row, element),
            Some(_) => self.shift(db, &pieces),
            None => self.rebuild(db, &pieces),
        }
    }

    /// Removes elements, given their indexes in ascending order and their row suffixes.
    pub(crate) fn remove(&mut self, db: &mut Db<'_>, rows: Vec<(u64, Bytes)>) -> Result<()> {
        let starts = iter::once(0).chain(rows.iter().map(|(index, _)| index + 1));
        let runs = starts.zip(rows.iter().map(|(index, _)| *index).chain([self.len])).map(|(start, end)| start..end);
        let pieces: Vec<Piece> = runs.filter(|run| !run.is_empty()).map(Piece::Kept).collect();
        match &pieces[..] {
            [] => self.trim(db, 0..0),
            [Piece::Kept(run)] => self.trim(db, run.clone()),
            _ if List::should_rebuild(rows.len() as u64, self.len - rows.len() as u64) => self.rebuild(db, &pieces),
            _ if self.allow_gaps(db)? => rows.into_iter().try_for_each(|(_, row)| self.delete_row(db, row)),
            _ => self.shift(db, &pieces),
        }
    }

    /// Returns whether a change is better made by writing a new list with `len` elements, whose rows can be staged in
    /// earlier entries.
    pub(super) fn should_rebuild(writes: u64, len: u64) -> bool {
        writes > len.clamp(WRITES.0, WRITES.1)
    }

    /// Copies the pieces to a new collection. The store garbage-collects the old collection in the background.
    pub(super) fn rebuild(&mut self, db: &mut Db<'_>, pieces: &[Piece]) -> Result<()> {
        let mut list = List { expiry: db.expiry(self.name())?, ..List::create(db, self.name())? };
        let mut cursor: Option<(Scan, u64)> = None;
        for piece in pieces {
            let run = match piece {
                Piece::Kept(run) => run,
                Piece::New(element) => {
                    list.push(db, End::Right, element.clone())?;
                    continue;
                }
            };
            let (mut scan, next) = match cursor.take() {
                Some(cursor) => cursor,
                None => (self.scan(db, run.start..self.len, End::Left)?, run.start),
            };
            scan.skip(db, run.start - next)?;
            for _ in run.clone() {
                let (_, element) = scan.next(db)?.ok_or_else(Failure::inconsistent)?;
                list.push(db, End::Right, element)?;
            }
            cursor = Some((scan, run.end));
        }
        *self = list;
        Ok(())
    }

    fn update_index(&mut self, db: &mut Db<'_>) -> Result<()> {
        rank_index::update(db, &mut self.collection, mem::take(&mut self.changes))
    }

    /// Stores the list, as [`Collection::save`] does.
    pub(crate) fn save(mut self, db: &mut Db<'_>) -> Result<()> {
        if !self.changes.is_empty() {
            self.update_index(db)?;
        }
        let expiry = self.expiry.filter(|expiry| *expiry != Expiry::Never && self.len > 0);
        let expiry = expiry.map(|expiry| (self.name().clone(), expiry));
        self.collection.set_extra(encode_bounds(self.first, self.last));
        self.collection.save(db)?;
        expiry.map_or(Ok(()), |(name, expiry)| db.set_expiry(&name, expiry))
    }
}

fn bound(position: i64) -> Bytes {
    Bytes::copy_from_slice(&suffix(position))
}

/// Returns a list's [`extra`](Collection::extra).
pub(crate) fn encode_bounds(first: i64, last: Option<i64>) -> Vec<u8> {
    iter::once(first).chain(last).flat_map(i64::to_be_bytes).collect()
}

/// Returns the first position, given a list's [`extra`](Collection::extra).
pub(crate) fn first_position(extra: &[u8]) -> i64 {
    extra.first_chunk().map_or(0, |first| i64::from_be_bytes(*first))
}

/// Returns the last position if the list has gaps, given its [`extra`](Collection::extra).
pub(crate) fn last_position(extra: &[u8]) -> Option<i64> {
    Some(i64::from_be_bytes(*extra.get(8..)?.first_chunk()?))
}
