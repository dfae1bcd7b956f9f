//! A state in which damage has made some rows unknown, and the backup of all other rows.
//!
//! Every row that is not marked as unknown equals that of an intact replica at the same index, apart from the
//! exceptions that [`Accuracy`] names.

mod export;
mod footprint;
mod frames;
mod ranges;
mod replay;

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use coracle_core::{Index, LogTime};
use coracle_storage::{KvOp, KvStore, Page, Result, ScanRange};

pub use self::export::Losses;
use self::{
    ranges::{END, Span, Spans, kind, kinds, only, scan_range},
    replay::Replay,
};
use super::{
    expiry,
    head::ValueHead,
    layout::{self, DATA, RowScan, SESSION},
    past::hidden::Hidden,
    tables::Table,
    users::USER,
};

/// Row key for the list of hidden ranges.
const HIDDEN: &[u8] = b"a";

/// The rows that can be trusted, besides the current values and the users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Accuracy {
    /// All that are not unknown.
    Exact,
    /// An entry has read an unknown row, so totals and indexes may be slightly off.
    Approximate,
    /// Entries can no longer be executed. The rows that they may change become unknown, and expired keys remain.
    Stalled,
}

/// The key-value state at one log index, without its damaged rows.
pub struct PartialState {
    /// Unknown rows are absent here, or hold meaningless values.
    kv: Arc<dyn KvStore>,
    applied: Index,
    unknown: Spans,
    /// Unknown rows that a plain write has replaced since. The value is right, but its version and creation revision
    /// have restarted, so no entry may rely on the row.
    rewritten: BTreeSet<Bytes>,
    accuracy: Accuracy,
    /// The latest time entry's time.
    time: Option<LogTime>,
    replay: Replay,
}

impl PartialState {
    /// Takes over `kv`, which will be written to, and has no rows in the `lost` ranges apart from the `known` ones.
    ///
    /// # Errors
    /// Fails if `kv` cannot be read.
    pub fn new(kv: Arc<dyn KvStore>, lost: &[ScanRange], known: &[Bytes]) -> Result<PartialState> {
        let mut unknown = Spans::default();
        lost.iter().for_each(|range| unknown.insert(ranges::span(range)));
        known.iter().for_each(|row| unknown.remove(&only(row)));
        let applied = kv.applied()?.unwrap_or_default();
        let accuracy = Accuracy::Exact;
        Ok(PartialState {
            kv,
            applied,
            unknown,
            rewritten: BTreeSet::new(),
            accuracy,
            time: None,
            replay: Replay::default(),
        })
    }

    /// Returns the index of the last entry that the state accounts for.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns whether no row is unknown.
    pub fn is_complete(&self) -> bool {
        self.unknown.is_empty()
    }

    /// Returns whether a row is unknown.
    pub fn lacks(&self, row: &[u8]) -> bool {
        self.unknown.contains(row)
    }

    /// Returns a row's stored value, which is meaningless if the row is unknown.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn get(&self, row: &[u8]) -> Result<Option<Bytes>> {
        self.kv.get(row)
    }

    /// Supplies an unknown row's value, which the caller has verified. No entry may have been applied yet.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub fn supply(&mut self, row: Bytes, value: Bytes) -> Result<()> {
        self.unknown.remove(&only(&row));
        self.rewritten.remove(&row);
        self.put(vec![(row, value)])
    }

    /// Records that any row may be outdated. No entry is executed on such rows, and the users are not trusted.
    pub fn distrust(&mut self) {
        self.accuracy = Accuracy::Stalled;
        self.forget(kind(USER));
    }

    /// Takes unknown rows from another copy at the same index. No entry may have been applied to this state yet.
    ///
    /// # Errors
    /// Fails if a store cannot be read or written.
    pub fn fill_from(&mut self, other: &PartialState) -> Result<()> {
        assert_eq!(self.applied, other.applied, "only states at the same index are equal");
        let is_stalled = other.accuracy == Accuracy::Stalled;
        if is_stalled && other.lacks(HIDDEN) {
            return Ok(());
        }
        // A stalled state still has rows that this one has reclaimed and no longer hides.
        let hidden = if is_stalled { other.hidden()? } else { Hidden::default() };
        let rewritten = Vec::from_iter(other.rewritten.iter().filter(|row| self.lacks(row)).cloned());
        for span in self.available_in(other).iter().chain(rewritten.iter().map(|row| only(row))) {
            let own = RowScan::new(&*self.kv, scan_range(&span)).map(|row| Ok(KvOp::Delete(row?.0)));
            self.kv.write(own.collect::<Result<_>>()?, self.applied)?;
            for row in RowScan::new(&*other.kv, scan_range(&span)) {
                let (row, value) = row?;
                let head = (row[0] == DATA).then(|| ValueHead::decode(&row, &value)).transpose()?;
                if head.is_none_or(|(head, _)| hidden.deleted_at(layout::user_key(&row), head).is_none()) {
                    self.put(vec![(row, value)])?;
                }
            }
            if !other.lacks(&span.start) {
                self.unknown.remove(&span);
            }
            if is_stalled {
                self.accuracy = Accuracy::Stalled;
            }
        }
        self.rewritten.extend(rewritten);
        self.time = self.time.max(other.time);
        Ok(())
    }

    /// Returns the rows to take from another copy.
    fn available_in(&self, other: &PartialState) -> Spans {
        let mut spans = self.unknown.clone();
        // Each replica groups a session's replies into rows in its own way, so sessions come from a single copy.
        let sessions = kinds(b'q'..SESSION + 1);
        if other.unknown.overlaps(&sessions) {
            spans.remove(&sessions);
        } else if spans.overlaps(&sessions) {
            spans.insert(sessions);
        }
        other.unknown.iter().for_each(|span| spans.remove(&span));
        if other.accuracy > Accuracy::Exact {
            [0..DATA, DATA + 1..USER, USER + 1..END].into_iter().for_each(|others| spans.remove(&kinds(others)));
        }
        spans
    }

    /// Stores rows, together with their entries in the expiry index.
    fn put(&self, mut rows: Page) -> Result<()> {
        let mut index = Page::new();
        expiry::index_rows(&rows, &mut index)?;
        rows.append(&mut index);
        self.kv.write(rows.into_iter().map(|(row, value)| KvOp::Put(row, value)).collect(), self.applied)
    }

    fn forget(&mut self, span: Span) {
        if !span.is_empty() {
            for row in Vec::from_iter(self.rewritten.range(span.clone()).cloned()) {
                self.rewritten.remove(&row);
            }
            self.unknown.insert(span);
        }
    }

    fn hidden(&self) -> Result<Hidden> {
        let mut hidden = Hidden::default();
        hidden.load(&*self.kv).map(|()| hidden)
    }
}
