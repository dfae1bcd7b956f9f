//! Lists: one row per element, at consecutive positions. The head holds the first position and the length, so a push
//! or a pop writes one row besides the head.

use std::{iter, ops::Range};

use bytes::Bytes;
use coracle_kv::{Expiry, KeyRange, internal::index_range};

use super::{Collection, Db, Failure, Kind, Layout, Result, Scan};

/// Maximum size of an in-place change, which must fit in one log entry. A larger change builds a new collection, whose
/// rows can be staged in earlier entries.
const CHANGE_BYTES_MAX: u64 = 3 << 20;
/// Approximate log entry overhead per write, excluding its value.
const WRITE_BYTES: u64 = 10;
/// Changes with at most this many writes stay in place, even if a new collection would need fewer.
const FEW_WRITES: u64 = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Left,
    Right,
}

/// A segment in a rewritten list.
enum Piece {
    /// The elements that had these indexes.
    Kept(Range<u64>),
    New(Bytes),
}

impl Piece {
    fn len(&self) -> u64 {
        match self {
            Piece::Kept(indexes) => indexes.end - indexes.start,
            Piece::New(_) => 1,
        }
    }
}

/// An open list. Changes take effect with [`List::save`].
pub(crate) struct List {
    collection: Collection,
    /// Position of the first element.
    first: i64,
    len: u64,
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
        Ok(List { len: collection.len(db)?, collection, first, expiry: None })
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

    fn position(&self, index: u64) -> i64 {
        self.first.saturating_add_unsigned(index)
    }

    pub(crate) fn get(&self, db: &mut Db<'_>, index: u64) -> Result<Bytes> {
        self.collection.elements().get(db, &suffix(self.position(index)))?.ok_or_else(Failure::inconsistent)
    }

    pub(crate) fn set(&self, db: &mut Db<'_>, index: u64, element: Bytes) -> Result<()> {
        self.collection.elements().put(db, &suffix(self.position(index)), element)
    }

    /// Scans the elements with these indexes, starting at one end. Each row's value is an element.
    pub(crate) fn scan(&self, indexes: Range<u64>, from: End) -> Scan {
        let bound = |index| Bytes::copy_from_slice(&suffix(self.position(index)));
        self.collection.elements().scan(KeyRange::new(bound(indexes.start)..bound(indexes.end)), from == End::Right)
    }

    /// Returns the elements with these indexes, starting at one end.
    pub(crate) fn range(&self, db: &mut Db<'_>, indexes: Range<u64>, from: End) -> Result<Vec<Bytes>> {
        let count = usize::try_from(indexes.end - indexes.start).unwrap_or(usize::MAX);
        let rows = self.scan(indexes, from).take(db, count)?;
        if rows.len() < count {
            return Err(Failure::inconsistent());
        }
        Ok(rows.into_iter().map(|(_, element)| element).collect())
    }

    pub(crate) fn push(&mut self, db: &mut Db<'_>, end: End, element: Bytes) -> Result<()> {
        let index = if end == End::Left { 0 } else { self.len };
        self.resize(self.first.saturating_sub((end == End::Left).into()), self.len + 1);
        self.set(db, index, element)
    }

    /// Removes the element at one end, if there is one.
    pub(crate) fn pop(&mut self, db: &mut Db<'_>, end: End) -> Result<Option<Bytes>> {
        let Some(last) = self.len.checked_sub(1) else { return Ok(None) };
        let index = if end == End::Left { 0 } else { last };
        let element = self.get(db, index)?;
        self.collection.elements().delete(db, &suffix(self.position(index)))?;
        self.resize(self.position((end == End::Left).into()), last);
        Ok(Some(element))
    }

    /// Removes up to `count` elements, and returns them starting at that end.
    pub(crate) fn pop_many(&mut self, db: &mut Db<'_>, end: End, count: u64) -> Result<Vec<Bytes>> {
        let (len, count) = (self.len, count.min(self.len));
        let (taken, kept) = if end == End::Left { (0..count, count..len) } else { (len - count..len, 0..len - count) };
        let elements = self.range(db, taken, end)?;
        self.trim(db, kept)?;
        Ok(elements)
    }

    /// Keeps only the elements with these indexes.
    pub(crate) fn trim(&mut self, db: &mut Db<'_>, kept: Range<u64>) -> Result<()> {
        self.rewrite(db, &[Piece::Kept(kept)])
    }

    /// Inserts an element so that it has this index.
    pub(crate) fn insert(&mut self, db: &mut Db<'_>, index: u64, element: Bytes) -> Result<()> {
        self.rewrite(db, &[Piece::Kept(0..index), Piece::New(element), Piece::Kept(index..self.len)])
    }

    /// Removes the elements with these indexes, which must be ascending.
    pub(crate) fn remove(&mut self, db: &mut Db<'_>, indexes: &[u64]) -> Result<()> {
        let starts = iter::once(0).chain(indexes.iter().map(|index| index + 1));
        let runs = starts.zip(indexes.iter().copied().chain([self.len])).map(|(start, end)| start..end);
        let pieces: Vec<Piece> = runs.filter(|run| !run.is_empty()).map(Piece::Kept).collect();
        self.rewrite(db, &pieces)
    }

    /// Replaces the contents. The longest run of kept elements stays where it is, and the others move next to it.
    fn rewrite(&mut self, db: &mut Db<'_>, pieces: &[Piece]) -> Result<()> {
        let runs = pieces.iter().enumerate().filter_map(|(at, piece)| match piece {
            Piece::Kept(run) => Some((at, run.clone())),
            Piece::New(_) => None,
        });
        let (before, fixed, after) = match runs.max_by_key(|(_, run)| run.end - run.start) {
            Some((at, run)) => (&pieces[..at], run, &pieces[at + 1..]),
            None => (&[][..], 0..0, pieces),
        };
        let [left, right] = [before, after].map(|pieces| pieces.iter().map(Piece::len).sum::<u64>());
        let len = left + (fixed.end - fixed.start) + right;
        let writes = left + right + self.len.saturating_sub(len);
        // In the first layout, a new collection would have the same rows.
        let can_rebuild = db.settings().layout == Layout::Versioned;
        let (mut moved, mut bytes) = (Vec::new(), writes.saturating_mul(WRITE_BYTES));
        if can_rebuild && (bytes > CHANGE_BYTES_MAX || writes > len.max(FEW_WRITES)) {
            return self.rebuild(db, pieces);
        }
        for piece in before.iter().chain(after) {
            let is_complete = self.read(db, piece, |db, element| {
                bytes += element.len() as u64;
                db.keep(size_of::<Bytes>() + element.len())?;
                moved.push(element);
                Ok(!can_rebuild || bytes <= CHANGE_BYTES_MAX)
            })?;
            if !is_complete {
                return self.rebuild(db, pieces);
            }
        }
        let old = self.first..self.position(self.len);
        self.resize(self.position(fixed.start).saturating_sub_unsigned(left), len);
        for (index, element) in (0..left).chain(len - right..len).zip(moved) {
            self.set(db, index, element)?;
        }
        let mut vacated = (old.start..self.first).chain(self.position(len)..old.end);
        vacated.try_for_each(|position| self.collection.elements().delete(db, &suffix(position)))
    }

    /// Copies the pieces to a new collection. The store garbage-collects the old collection in the background.
    fn rebuild(&mut self, db: &mut Db<'_>, pieces: &[Piece]) -> Result<()> {
        let mut list = List { expiry: db.expiry(self.name())?, ..List::create(db, self.name())? };
        for piece in pieces {
            self.read(db, piece, |db, element| list.push(db, End::Right, element).map(|()| true))?;
        }
        *self = list;
        Ok(())
    }

    /// Passes a piece's elements to `visit` until it returns `false`. Returns `false` if it stopped early.
    fn read(
        &self,
        db: &mut Db<'_>,
        piece: &Piece,
        mut visit: impl FnMut(&mut Db<'_>, Bytes) -> Result<bool>,
    ) -> Result<bool> {
        let mut scan = match piece {
            Piece::New(element) => return visit(db, element.clone()),
            Piece::Kept(run) => self.scan(run.clone(), End::Left).expecting(usize::MAX),
        };
        for _ in 0..piece.len() {
            let (_, element) = scan.next(db)?.ok_or_else(Failure::inconsistent)?;
            if !visit(db, element)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn resize(&mut self, first: i64, len: u64) {
        self.collection.grow(len.cast_signed() - self.len.cast_signed());
        (self.first, self.len) = (first, len);
    }

    /// Stores the list, as [`Collection::save`] does.
    pub(crate) fn save(mut self, db: &mut Db<'_>) -> Result<()> {
        let expiry = self.expiry.filter(|expiry| *expiry != Expiry::Never && self.len > 0);
        let expiry = expiry.map(|expiry| (self.name().clone(), expiry));
        self.collection.set_extra(self.first.to_be_bytes().to_vec());
        self.collection.save(db)?;
        expiry.map_or(Ok(()), |(name, expiry)| db.set_expiry(&name, expiry))
    }
}

/// Returns the first element's position, given a list's [`extra`](Collection::extra).
pub(crate) fn first_position(extra: &[u8]) -> i64 {
    extra.first_chunk().map_or(0, |first| i64::from_be_bytes(*first))
}

/// Returns the row suffix for a position. Suffixes sort in position order.
pub(crate) fn suffix(position: i64) -> [u8; 8] {
    (position ^ i64::MIN).to_be_bytes()
}
