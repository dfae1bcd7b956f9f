//! Rows under a common prefix, and scans over them.

use std::{
    cell::{Cell, RefCell},
    ops::Bound,
    rc::Rc,
    vec,
};

use bytes::Bytes;
use coracle_level::{Expiry, KeyRange, procedure::Effect};

use super::{Db, Packed, Placement, Result, db::ROW_BYTES};

/// Initial and maximum number of rows per scan page.
const PAGE_LENS: (usize, usize) = (8, 1024);
/// Once a procedure has [spent](Db::spent) this much, it gets copies of its rows. A slice keeps its whole page in
/// memory, so a command that picks a few rows from each page would hold all that it has scanned.
const SLICED_COST_MAX: usize = 2 << 20;

/// The evidence that a procedure's rows are unchanged when it commits (C33).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    /// The collection's head, which changes with each of its rows.
    Head,
    /// The ranges that were read, or from cluster format 9 on the marker, which the first change replaces.
    Marker,
    /// The rows themselves. After a scan, only another row can prove that none was added.
    EachRow,
    /// The ranges that were read, at a pinned revision.
    Ranges,
}

/// The state of rows that are not simply stored under their prefix.
#[derive(Debug)]
pub(super) struct Storage {
    /// The elements, as long as they fit into the head.
    pub(super) packed: RefCell<Option<Packed>>,
    /// An unsettled collection's placement, and the position of the tag in its rows' prefix.
    pub(super) placement: Option<(Placement, usize)>,
    /// Whether any row was written rather than deleted, if there was a change.
    pub(super) change: Cell<Option<bool>>,
}

impl Storage {
    pub(super) fn packed(packed: Packed) -> Storage {
        Storage { packed: RefCell::new(Some(packed)), placement: None, change: Cell::new(None) }
    }

    /// `prefix_len` is the length of a prefix that ends with the tag.
    pub(super) fn placed(placement: Placement, prefix_len: usize, change: Option<bool>) -> Storage {
        Storage { packed: RefCell::new(None), placement: Some((placement, prefix_len - 1)), change: Cell::new(change) }
    }
}

/// An ordered map within the store, such as a collection's elements. Its methods take and return key suffixes.
#[derive(Clone, Debug)]
pub(crate) struct Rows {
    pub(super) prefix: Bytes,
    /// Whether the procedure has created the collection, so that the store has none of its rows.
    pub(super) is_new: bool,
    pub(super) proof: Proof,
    /// Shared between clones.
    pub(super) storage: Option<Rc<Storage>>,
}

impl Rows {
    /// Returns internal rows that belong to no collection. Before a scan, read a row that counts them.
    pub(crate) fn internal(prefix: impl Into<Bytes>) -> Rows {
        Rows { prefix: prefix.into(), is_new: false, proof: Proof::EachRow, storage: None }
    }

    /// Returns the rows whose suffixes start with `prefix`. They must not be packed.
    pub(super) fn under(&self, prefix: &[u8]) -> Rows {
        Rows { prefix: self.key(prefix), ..self.clone() }
    }

    fn key(&self, suffix: &[u8]) -> Bytes {
        [&self.prefix[..], suffix].concat().into()
    }

    fn placement(&self) -> Option<&(Placement, usize)> {
        self.storage.as_ref()?.placement.as_ref()
    }

    fn locate(&self, suffix: &[u8]) -> Bytes {
        let key = self.key(suffix);
        self.placement().map_or(key.clone(), |(placement, tag_at)| placement.locate(&key[*tag_at..]))
    }

    /// Calls `access` if the rows are packed.
    pub(super) fn with_packed<T>(&self, access: impl FnOnce(&mut Packed) -> T) -> Option<T> {
        self.storage.as_ref()?.packed.borrow_mut().as_mut().map(access)
    }

    pub(super) fn record_change(&self, is_written: bool) {
        if let Some(Storage { change, .. }) = self.storage.as_deref() {
            change.set(change.get().max(Some(is_written)));
        }
    }

    /// Writes packed elements as rows, which they then stay.
    pub(super) fn unpack(&self, db: &mut Db<'_>) -> Result<()> {
        let Some(packed) = self.storage.as_ref().and_then(|storage| storage.packed.take()) else { return Ok(()) };
        db.changes.created.push(self.prefix.clone());
        let mut rows = packed.rows(|_| true).into_iter();
        rows.try_for_each(|(suffix, value)| db.write_row(self.key(&suffix), Effect::Put(value, Expiry::Never)))
    }

    pub(crate) fn get(&self, db: &mut Db<'_>, suffix: &[u8]) -> Result<Option<Bytes>> {
        if let Some((value, cost)) = self.with_packed(|packed| (packed.get(suffix), packed.cost())) {
            return db.spend(cost).map(|()| value);
        }
        let key = self.locate(suffix);
        db.spend(key.len())?;
        match db.writes.effect(&key) {
            Some(Effect::Put(value, _)) => return Ok(Some(value.clone())),
            Some(Effect::Delete | Effect::Release) => return Ok(None),
            _ if self.is_new => return Ok(None),
            _ if self.proof == Proof::EachRow => return db.read_stored(&key),
            _ if self.proof == Proof::Marker => db.changes.ranges.push(KeyRange::key(&key)),
            _ => {}
        }
        db.fetch(&key)
    }

    pub(crate) fn put(&self, db: &mut Db<'_>, suffix: &[u8], value: impl Into<Bytes>) -> Result<()> {
        let value = value.into();
        self.record_change(true);
        if let Some((true, cost)) = self.with_packed(|packed| (packed.put(suffix, &value), packed.cost())) {
            return db.spend(cost);
        }
        self.unpack(db)?;
        db.write_row(self.locate(suffix), Effect::Put(value, Expiry::Never))
    }

    pub(crate) fn delete(&self, db: &mut Db<'_>, suffix: &[u8]) -> Result<()> {
        self.record_change(false);
        match self.with_packed(|packed| (packed.delete(suffix), packed.cost())) {
            Some(((), cost)) => db.spend(cost),
            None => db.write_row(self.locate(suffix), Effect::Delete),
        }
    }

    /// Starts a scan over a suffix range.
    pub(crate) fn scan(&self, range: impl Into<KeyRange>, reverse: bool) -> Scan {
        let range = range.into();
        if let Some(mut rows) = self.with_packed(|packed| packed.rows(|suffix| range.contains(suffix))) {
            if reverse {
                rows.reverse();
            }
            return Scan::over(rows);
        }
        let Some((placement, tag_at)) = self.placement() else {
            return Scan::new(self, [self.range(range)], reverse);
        };
        // The prefix may continue after the tag.
        let tag = self.prefix[*tag_at];
        let rest = self.prefix.slice(tag_at + 1..);
        let range = if rest.is_empty() { range } else { Rows::internal(rest.clone()).range(range) };
        let stretches = placement.stretches(tag, &range).into_iter();
        let ranges = stretches.map(|stretch| (stretch.keys, stretch.prefix_len + rest.len()));
        Scan::with_prefixes(self, ranges.collect(), reverse)
    }

    /// Converts a suffix range to a store key range.
    pub(super) fn range(&self, KeyRange { from, to }: KeyRange) -> KeyRange {
        KeyRange {
            from: match from {
                Bound::Unbounded => Bound::Included(self.prefix.clone()),
                from => from.map(|suffix| self.key(&suffix)),
            },
            to: match to {
                Bound::Unbounded => KeyRange::prefix(&self.prefix).to,
                to => to.map(|suffix| self.key(&suffix)),
            },
        }
    }
}

/// A scan, which reads ahead in growing pages. It may miss writes that the procedure makes after it has started.
pub(crate) struct Scan {
    proof: Proof,
    is_new: bool,
    /// The remaining ranges with their prefix lengths, in reverse order.
    ranges: Vec<(KeyRange, usize)>,
    reverse: bool,
    page: vec::IntoIter<(Bytes, Bytes)>,
    /// The prefix length in the current page.
    prefix_len: usize,
    page_len: usize,
}

impl Scan {
    /// Scans store key ranges, which must be in ascending order.
    pub(super) fn new(rows: &Rows, ranges: impl IntoIterator<Item = KeyRange>, reverse: bool) -> Scan {
        Scan::with_prefixes(rows, ranges.into_iter().map(|range| (range, rows.prefix.len())).collect(), reverse)
    }

    fn with_prefixes(rows: &Rows, mut ranges: Vec<(KeyRange, usize)>, reverse: bool) -> Scan {
        if !reverse {
            ranges.reverse();
        }
        Scan { proof: rows.proof, is_new: rows.is_new, ranges, reverse, ..Scan::over(Vec::new()) }
    }

    /// Returns a scan that yields these suffixes and values.
    pub(super) fn over(rows: Vec<(Bytes, Bytes)>) -> Scan {
        let page = rows.into_iter();
        let ranges = Vec::new();
        let page_len = PAGE_LENS.0;
        Scan { proof: Proof::Head, is_new: true, ranges, reverse: false, page, prefix_len: 0, page_len }
    }

    /// Sets the number of rows that the caller will probably need.
    pub(crate) fn expecting(self, rows: usize) -> Scan {
        Scan { page_len: rows.clamp(1, PAGE_LENS.1), ..self }
    }

    /// Returns the next suffix and its value.
    pub(crate) fn next(&mut self, db: &mut Db<'_>) -> Result<Option<(Bytes, Bytes)>> {
        loop {
            if let Some((mut key, mut value)) = self.page.next() {
                if db.spent() > SLICED_COST_MAX {
                    key = Bytes::copy_from_slice(&key);
                    // A scan over keys looks at their values only for the type.
                    if self.proof != Proof::Ranges {
                        value = Bytes::copy_from_slice(&value);
                    }
                }
                if self.proof == Proof::EachRow && db.writes.effect(&key).is_none() {
                    db.depend_on(&key, Some(value.clone()))?;
                }
                return Ok(Some((key.slice(self.prefix_len..), value)));
            }
            let Some((mut range, prefix_len)) = self.ranges.pop() else { return Ok(None) };
            if range.is_empty() {
                continue;
            }
            let page = db.page(&range, self.reverse, self.page_len, self.is_new)?;
            if let Some((last, _)) = page.entries.last().filter(|_| page.more) {
                let mut rest = range.clone();
                let last = Bytes::copy_from_slice(last);
                *(if self.reverse { &mut rest.to } else { &mut rest.from }) = Bound::Excluded(last.clone());
                *(if self.reverse { &mut range.from } else { &mut range.to }) = Bound::Included(last);
                self.ranges.push((rest, prefix_len));
            }
            match self.proof {
                Proof::Marker if !self.is_new => db.changes.ranges.push(range),
                Proof::Ranges => db.changes.scanned.push(range),
                _ => {}
            }
            self.prefix_len = prefix_len;
            (self.page, self.page_len) = (page.entries.into_iter(), PAGE_LENS.1.min(4 * self.page_len));
        }
    }

    /// Returns the next `limit` rows, or all that remain, and counts them as [kept](Db::keep).
    pub(crate) fn take(&mut self, db: &mut Db<'_>, limit: usize) -> Result<Vec<(Bytes, Bytes)>> {
        let mut rows = Vec::new();
        while rows.len() < limit {
            // A generous limit says little about the range's size.
            self.page_len = (limit - rows.len()).min(self.page_len.max(128));
            let Some((suffix, value)) = self.next(db)? else { break };
            db.keep(ROW_BYTES + self.prefix_len + suffix.len() + value.len())?;
            rows.push((suffix, value));
        }
        Ok(rows)
    }

    /// Skips rows until one has this value, but at most `limit`. Returns their number, and that row's suffix.
    pub(crate) fn find(&mut self, db: &mut Db<'_>, wanted: &[u8], limit: u64) -> Result<(u64, Option<Bytes>)> {
        let mut skipped = 0;
        while skipped < limit
            && let Some((suffix, value)) = self.next(db)?
        {
            if value == wanted {
                return Ok((skipped, Some(suffix)));
            }
            let others = self.page.as_slice().iter().take_while(|(_, value)| value != wanted).count() as u64;
            skipped += 1 + self.skip(db, others.min(limit - skipped - 1))?;
        }
        Ok((skipped, None))
    }

    /// Skips up to `limit` rows, and returns their number.
    pub(crate) fn skip(&mut self, db: &mut Db<'_>, limit: u64) -> Result<u64> {
        let mut skipped = 0;
        while skipped < limit && self.next(db)?.is_some() {
            let more = usize::try_from(limit - skipped - 1).unwrap_or(usize::MAX);
            let more = if self.proof == Proof::EachRow { 0 } else { more };
            skipped += 1 + self.page.by_ref().take(more).count() as u64;
        }
        Ok(skipped)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use coracle_level::{Revision, procedure::KeyCount, store::ScanPage};

    use super::*;
    use crate::data::{Clock, Settings, Source};

    const ROWS: u32 = 100_000;

    /// Numbered rows. Each page is one buffer, which holds a clone of this.
    #[derive(Clone, Default)]
    struct Numbers(Arc<()>);

    struct Buffer(Vec<u8>, #[expect(dead_code, reason = "counts the buffers")] Numbers);

    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    impl Source for Numbers {
        fn page(&self, range: &KeyRange, _: bool, limit: usize) -> coracle_level::Result<ScanPage> {
            let first = match &range.from {
                Bound::Excluded(last) => u32::from_be_bytes(last[..].try_into().unwrap()) + 1,
                _ => 0,
            };
            let numbers = first..ROWS.min(first + limit as u32);
            let buffer = Bytes::from_owner(Buffer(numbers.clone().flat_map(u32::to_be_bytes).collect(), self.clone()));
            let entries = buffer.chunks(4).map(|key| (buffer.slice_ref(key), buffer.slice_ref(key))).collect();
            Ok(ScanPage { entries, more: numbers.end < ROWS })
        }

        fn get(&self, _: &Bytes) -> coracle_level::Result<Option<(Bytes, Revision)>> {
            Ok(None)
        }

        fn expiry(&self, _: &Bytes) -> coracle_level::Result<Option<Expiry>> {
            Ok(None)
        }

        fn lease_deadline(&self, _: &Bytes) -> coracle_level::Result<Option<Duration>> {
            Ok(None)
        }

        fn key_count(&self, _: u32) -> coracle_level::Result<Option<KeyCount>> {
            Ok(None)
        }

        fn times(&self) -> coracle_level::Result<(Duration, Duration)> {
            Ok(Default::default())
        }
    }

    #[test]
    fn c34_long_scan_that_picks_a_few_rows_keeps_few_pages_in_memory() {
        let source = Numbers::default();
        let clock = Clock::default();
        let db = &mut Db::new(Settings::new(&source, &clock), 0);
        let mut picked = Vec::new();
        for proof in [Proof::Ranges, Proof::Head] {
            let mut scan = Rows { proof, ..Rows::internal("") }.scan(KeyRange::all(), false);
            let rows = std::iter::from_fn(|| scan.next(db).unwrap()).step_by(1000);
            picked.extend(rows.map(|(key, value)| if proof == Proof::Head { value } else { key }));
        }
        assert_eq!((picked.len(), &picked[199][..]), (200, &99_000_u32.to_be_bytes()[..]));
        assert!(Arc::strong_count(&source.0) < 10, "{} pages", Arc::strong_count(&source.0));
    }
}
