//! Hidden rows in snapshots.
//!
//! The tables count a hidden row until it is reclaimed, so a snapshot must contain exactly the rows that were hidden
//! at its revision. It lists them under `a`, the revision of their clear and their key, so that nothing that reads a
//! backup mistakes them for keys.
//!
//! While a snapshot is being read, reclamation saves each row under the same name, preceded by its position (u32) in
//! the clear's changes. The position tells whether it was reclaimed before or after the snapshot began. A large
//! value gets a row of its own, which the store can share with the original, so that deleting it takes no disk space.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use coracle_kv::{KeyRange, history::Position};
use coracle_storage::{KvStore, Page, Result, ScanRange};

use super::{Clears, HIDDEN, Hidden, deleted_at};
use crate::{
    batch::{Batch, SHARED_BYTES_MIN},
    head::ValueHead,
    internal::probes,
    layout::{self, RangeRows, SCAN_BYTES, SCAN_ROWS, damaged, numbered_key, parse_numbered},
    past::pins::Pins,
};

/// Added to the revision in the name of a saved large value. No revision is this high.
const LARGE_VALUE: u64 = 1 << 63;

/// This replica's saved rows.
#[derive(Debug, Default)]
pub(crate) struct Saved {
    /// Shared with each [`HiddenRows`].
    readers: Arc<()>,
    has_rows: bool,
    /// Whether rows were added since the last trim, which the store may not have yet.
    has_new_rows: bool,
}

impl Saved {
    pub(super) fn load(kv: &dyn KvStore) -> Result<Saved> {
        Ok(Saved { has_rows: !layout::scan(kv, &all_saved(), 1, 1)?.is_empty(), ..Saved::default() })
    }

    /// Saves a data row that is about to be reclaimed, if a snapshot is being read.
    pub(super) fn add(&mut self, position: Position, row: &Bytes, bytes: &Bytes, batch: &mut Batch) {
        if !probes::HIDDEN_ROW_IN_SNAPSHOT.finds(Arc::strong_count(&self.readers) > 1) {
            return;
        }
        let key = layout::user_key(row);
        let mut value = position.index.to_be_bytes().to_vec();
        if bytes.len() >= SHARED_BYTES_MIN {
            batch.set_copy(large_value_row(position.revision.0, key), row, bytes.clone());
        } else {
            value.extend_from_slice(bytes);
        }
        batch.set(numbered_key(HIDDEN, position.revision.0, key), Some(value.into()));
        (self.has_rows, self.has_new_rows) = (true, true);
    }

    /// Deletes up to `limit` rows, unless a snapshot may still need them.
    pub(crate) fn trim(&mut self, kv: &dyn KvStore, mut limit: usize, batch: &mut Batch) -> Result<()> {
        if !self.has_rows || Arc::strong_count(&self.readers) > 1 {
            return Ok(());
        }
        layout::visit_keys(kv, all_saved(), limit, |row| {
            batch.set(Bytes::copy_from_slice(row), None);
            limit -= 1;
            limit > 0
        })?;
        self.has_rows = std::mem::take(&mut self.has_new_rows) || limit == 0;
        Ok(())
    }
}

fn all_saved() -> ScanRange {
    ScanRange { from: Bound::Excluded(Bytes::from_static(&[HIDDEN])), ..layout::all(HIDDEN) }
}

fn large_value_row(revision: u64, key: &[u8]) -> Bytes {
    numbered_key(HIDDEN, revision | LARGE_VALUE, key)
}

/// Decodes a saved row's value into its position and the original value, which is empty if it has its own row.
fn parse_saved(row: &[u8], value: &Bytes) -> Result<(u32, Bytes)> {
    let position = value.first_chunk().ok_or_else(|| damaged(row, "it is truncated"))?;
    Ok((u32::from_be_bytes(*position), value.slice(4..)))
}

/// Returns the first rows of a page of saved ones, with the original values of those reclaimed at position `first` or
/// later. The batches that wrote them must be complete.
fn read_saved(kv: &dyn KvStore, page: Page, first: u32) -> Result<Vec<(Bytes, Option<Bytes>)>> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    for (row, value) in page {
        let value = match parse_saved(&row, &value)? {
            (position, _) if position < first => None,
            (_, value) if value.is_empty() => {
                let (revision, key) = parse_numbered(&row)?;
                Some(kv.get(&large_value_row(revision, key))?.ok_or_else(|| damaged(&row, "its value is missing"))?)
            }
            (_, value) => Some(value),
        };
        bytes += value.as_ref().map_or(0, Bytes::len);
        rows.push((row, value));
        if bytes >= SCAN_BYTES {
            break;
        }
    }
    Ok(rows)
}

/// Reads the rows that were hidden when it was created.
#[derive(Clone)]
pub(crate) struct HiddenRows {
    pub(crate) clears: Clears,
    /// The unread ranges with their clears' positions in `clears`, last first.
    rest: Vec<(usize, KeyRange)>,
    _reader: Option<Arc<()>>,
}

impl Hidden {
    /// Returns a reader for the current state, which must be in the store.
    pub(crate) fn snapshot(&self) -> HiddenRows {
        let clears = self.clears.iter().enumerate();
        let rest = clears.flat_map(|(at, clear)| clear.ranges.iter().map(move |range| (at, range.clone())));
        let reader = (!self.is_empty()).then(|| self.saved.readers.clone());
        HiddenRows { clears: self.clears.clone(), rest: rest.rev().collect(), _reader: reader }
    }
}

impl HiddenRows {
    /// Returns the next rows, or `None` at the end. Like a read at a pinned revision, it reads the data rows first.
    pub(crate) fn next_page(&mut self, kv: &dyn KvStore, pins: &Pins) -> Result<Option<Page>> {
        let Some((at, range)) = self.rest.pop() else { return Ok(None) };
        let clear = &self.clears[at];
        let name = |key: &[u8]| numbered_key(HIDDEN, clear.revision, key);
        let stored = layout::scan(kv, &range.data(false), SCAN_ROWS, SCAN_BYTES)?;
        probes::HIDDEN_PAGE.widen();
        drop(pins.lock_write());
        let bound =
            |bound: &Bound<Bytes>, or| if *bound == Bound::Unbounded { or } else { bound.as_ref().map(|it| name(it)) };
        let all = KeyRange::prefix(name(&[]));
        let saved = ScanRange { from: bound(&range.from, all.from), to: bound(&range.to, all.to), reverse: false };
        let saved = layout::scan(kv, &saved, SCAN_ROWS, SCAN_BYTES)?;
        drop(pins.lock_write());
        let saved = read_saved(kv, saved, clear.changes)?;

        // Both pages are complete up to the lower of their last keys.
        let ends = [stored.last().map(|(row, _)| row.slice(1..)), saved.last().map(|(row, _)| row.slice(9..))];
        let Some(last) = ends.into_iter().flatten().min() else { return Ok(Some(Page::new())) };
        let mut rows = BTreeMap::new();
        for (row, bytes) in stored.iter().take_while(|(row, _)| row[1..] <= last[..]) {
            let (key, (head, _)) = (layout::user_key(row), ValueHead::decode(row, bytes)?);
            if deleted_at(&self.clears, key, head) == Some(clear.revision) {
                rows.insert(name(key), bytes.clone());
            }
        }
        let saved = saved.into_iter().take_while(|(row, _)| row[9..] <= last[..]);
        rows.extend(saved.filter_map(|(row, value)| Some((row, value?))));
        self.rest.push((at, range.split(&last, false).1));
        Ok(Some(rows.into_iter().collect()))
    }

    /// Returns whether a change was recorded after the snapshot began.
    pub(crate) fn is_later(&self, Position { revision, index }: Position) -> bool {
        self.clears.iter().any(|clear| clear.revision == revision.0 && index >= clear.changes)
    }

    /// Returns whether the value that revision `replaced` deleted was still hidden when the snapshot began. The batch
    /// with its history row must be complete.
    pub(crate) fn contains(&self, kv: &dyn KvStore, key: &[u8], replaced: u64) -> Result<bool> {
        let Some(clear) = self.clears.iter().find(|clear| clear.revision == replaced) else { return Ok(false) };
        let row = numbered_key(HIDDEN, replaced, key);
        let saved = kv.get(&row)?.map(|value| parse_saved(&row, &value)).transpose()?;
        Ok(saved.is_some_and(|(position, _)| position >= clear.changes))
    }
}

/// Turns a snapshot's hidden rows back into data rows.
pub(crate) fn restore(rows: &mut Page) -> Result<()> {
    for (row, _) in rows.iter_mut().filter(|(row, _)| matches!(row[..], [HIDDEN, _, ..])) {
        *row = layout::data_key(parse_numbered(row)?.1);
    }
    Ok(())
}
