//! Rows under a common prefix, and scans over them.

use std::{ops::Bound, vec};

use bytes::Bytes;
use coracle_kv::{Expiry, KeyRange, procedure::Effect};

use super::{Db, Result, db::ROW_BYTES};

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

/// An ordered map within the store, such as a collection's elements. Its methods take and return key suffixes.
#[derive(Clone, Debug)]
pub(crate) struct Rows {
    pub(super) prefix: Bytes,
    /// Whether the procedure has created the collection, so that the store has none of its rows.
    pub(super) is_new: bool,
    pub(super) proof: Proof,
}

impl Rows {
    /// Returns internal rows that belong to no collection. Before a scan, read a row that counts them.
    pub(crate) fn internal(prefix: impl Into<Bytes>) -> Rows {
        Rows { prefix: prefix.into(), is_new: false, proof: Proof::EachRow }
    }

    fn key(&self, suffix: &[u8]) -> Bytes {
        [&self.prefix[..], suffix].concat().into()
    }

    pub(crate) fn get(&self, db: &mut Db<'_>, suffix: &[u8]) -> Result<Option<Bytes>> {
        let key = self.key(suffix);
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
        db.write_row(self.key(suffix), Effect::Put(value.into(), Expiry::Never))
    }

    pub(crate) fn delete(&self, db: &mut Db<'_>, suffix: &[u8]) -> Result<()> {
        db.write_row(self.key(suffix), Effect::Delete)
    }

    /// Starts a scan over a suffix range.
    pub(crate) fn scan(&self, range: impl Into<KeyRange>, reverse: bool) -> Scan {
        Scan::new(self.clone(), vec![self.range(range.into())], reverse)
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
    rows: Rows,
    /// The remaining ranges, in reverse order.
    ranges: Vec<KeyRange>,
    reverse: bool,
    page: vec::IntoIter<(Bytes, Bytes)>,
    page_len: usize,
}

impl Scan {
    pub(super) fn new(rows: Rows, ranges: Vec<KeyRange>, reverse: bool) -> Scan {
        Scan { rows, ranges, reverse, page: Vec::new().into_iter(), page_len: PAGE_LENS.0 }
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
                    if self.rows.proof != Proof::Ranges {
                        value = Bytes::copy_from_slice(&value);
                    }
                }
                if self.rows.proof == Proof::EachRow && db.writes.effect(&key).is_none() {
                    db.depend_on(&key, Some(value.clone()))?;
                }
                return Ok(Some((key.slice(self.rows.prefix.len()..), value)));
            }
            let Some(mut range) = self.ranges.pop() else { return Ok(None) };
            if range.is_empty() {
                continue;
            }
            let page = db.page(&range, self.reverse, self.page_len, self.rows.is_new)?;
            if let Some((last, _)) = page.entries.last().filter(|_| page.more) {
                let (mut rest, last) = (range.clone(), Bytes::copy_from_slice(last));
                *(if self.reverse { &mut rest.to } else { &mut rest.from }) = Bound::Excluded(last.clone());
                *(if self.reverse { &mut range.from } else { &mut range.to }) = Bound::Included(last);
                self.ranges.push(rest);
            }
            match self.rows.proof {
                Proof::Marker if !self.rows.is_new => db.changes.ranges.push(range),
                Proof::Ranges => db.changes.scanned.push(range),
                _ => {}
            }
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
            db.keep(ROW_BYTES + self.rows.prefix.len() + suffix.len() + value.len())?;
            rows.push((suffix, value));
        }
        Ok(rows)
    }

    /// Skips up to `limit` rows, and returns their number.
    pub(crate) fn skip(&mut self, db: &mut Db<'_>, limit: u64) -> Result<u64> {
        let mut skipped = 0;
        while skipped < limit && self.next(db)?.is_some() {
            skipped += 1;
        }
        Ok(skipped)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use coracle_kv::{Revision, procedure::KeyCount, store::ScanPage};

    use super::*;
    use crate::data::{Clock, Layout, Settings, Source};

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
        fn page(&self, range: &KeyRange, _: bool, limit: usize) -> coracle_kv::Result<ScanPage> {
            let first = match &range.from {
                Bound::Excluded(last) => u32::from_be_bytes(last[..].try_into().unwrap()) + 1,
                _ => 0,
            };
            let numbers = first..ROWS.min(first + limit as u32);
            let buffer = Bytes::from_owner(Buffer(numbers.clone().flat_map(u32::to_be_bytes).collect(), self.clone()));
            let entries = buffer.chunks(4).map(|key| (buffer.slice_ref(key), buffer.slice_ref(key))).collect();
            Ok(ScanPage { entries, more: numbers.end < ROWS })
        }

        fn get(&self, _: &Bytes) -> coracle_kv::Result<Option<(Bytes, Revision)>> {
            Ok(None)
        }

        fn expiry(&self, _: &Bytes) -> coracle_kv::Result<Option<Expiry>> {
            Ok(None)
        }

        fn lease_deadline(&self, _: &Bytes) -> coracle_kv::Result<Option<Duration>> {
            Ok(None)
        }

        fn key_count(&self, _: u32) -> coracle_kv::Result<Option<KeyCount>> {
            Ok(None)
        }

        fn times(&self) -> coracle_kv::Result<(Duration, Duration)> {
            Ok(Default::default())
        }
    }

    #[test]
    fn c34_long_scan_that_picks_a_few_rows_keeps_few_pages_in_memory() {
        let (source, clock) = (Numbers::default(), Clock::default());
        let db = &mut Db::new(Settings::new(&source, &clock, Layout::Versioned), 0);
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
