//! Reads at the latest or a pinned revision.

use std::{cell::OnceCell, cmp::Ordering, iter::Peekable, ops::Bound};

use bytes::Bytes;
use coracle_core::LogTime;
use coracle_kv::KeyRange;
use coracle_storage::{Detail, KvStore, Result, ScanRange, ValueStart};

use super::{
    head::{StoredValue, ValueHead},
    layout::{self, RowScan, SCAN_BYTES, SCAN_ROWS},
    past::{
        hidden::{self, Clear},
        pins::Pins,
    },
};
use crate::internal::probes;
use crate::layout::RangeRows;

/// A non-empty page ends once this many bytes have been read from the store.
const WORK_BYTES: usize = 16 << 20;

/// Number of historical values that a step collects even if its budget is spent.
const HISTORY_ROWS_MIN: usize = 256;

/// Number of versions per key after which a scan seeks past the rest.
const VERSIONS_SCANNED_MAX: usize = 8;

/// Number of non-matching history rows after which a scan pauses.
const UNMATCHED_ROWS_MAX: usize = if cfg!(test) { 16 } else { 4096 };

/// Pinned revision, for readers that run while batches are written.
#[derive(Clone, Copy)]
pub(super) struct PinnedRevision<'a> {
    pub(super) revision: u64,
    pub(super) pins: &'a Pins,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PageLimits {
    pub(super) entries: usize,
    pub(super) bytes: usize,
    /// Whether values are returned and counted.
    pub(super) values: bool,
}

/// The state that a read sees. Only the machine's own thread may read the latest state.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(super) kv: &'a dyn KvStore,
    /// The pinned revision, or `None` for the latest state.
    pub(super) pinned: Option<PinnedRevision<'a>>,
    /// Keys with a deadline up to this time count as absent, although they are not deleted yet.
    pub(super) expired_at: Option<LogTime>,
    /// The unfinished range deletes, as of a time before the read began.
    pub(super) hidden: &'a [Clear],
}

impl View<'_> {
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<StoredValue>> {
        self.find(key, true)
    }

    /// Like [`View::get`], but without `values` it reads only the header.
    pub(super) fn find(&self, key: &[u8], values: bool) -> Result<Option<StoredValue>> {
        // Read the current value before the history, for the same reason as `Pager`.
        let row = layout::lookup_key(key);
        let mut current = Ok(None);
        if values {
            current = self.kv.get(&row)?.map(|bytes| StoredValue::decode(&row, bytes)).transpose();
        } else {
            self.kv.inspect(&row, Detail::Start, &mut |start| {
                current = start.map(|start| header(&row, start)).transpose()
            })?;
        }
        match (current?, self.pinned) {
            (current, Some(PinnedRevision { revision, pins }))
                if current
                    .as_ref()
                    .is_none_or(|value| probes::PINNED_KEY_REPLACED.finds(value.head.modified.0 > revision)) =>
            {
                drop(pins.lock_write());
                Ok(past_value(self.kv, key, revision, values)?.filter(|it| !it.head.is_expired(self.expired_at)))
            }
            (current, _) => Ok(current.filter(|value| self.shows(key, value.head))),
        }
    }

    /// Returns whether the value in a data row has neither expired nor been deleted with its range.
    pub(super) fn shows(&self, key: &[u8], head: ValueHead) -> bool {
        let is_later = |deleted| self.pinned.is_some_and(|pinned| deleted > pinned.revision);
        !head.is_expired(self.expired_at) && hidden::deleted_at(self.hidden, key, head).is_none_or(is_later)
    }
}

/// Decodes a row's header, with an empty value.
fn header(row: &[u8], start: ValueStart<'_>) -> Result<StoredValue> {
    Ok(StoredValue { head: ValueHead::decode_start(row, start)?.0, value: Bytes::new() })
}

/// Work that a read may still do before it pauses.
#[derive(Clone, Copy)]
pub(crate) struct Budget {
    pub(super) rows: usize,
    pub(super) bytes: usize,
}

impl Budget {
    pub(super) fn spend(&mut self, rows: usize, bytes: usize) {
        (self.rows, self.bytes) = (self.rows.saturating_sub(rows), self.bytes.saturating_sub(bytes));
    }

    pub(super) fn is_spent(self) -> bool {
        self.rows == 0 || self.bytes == 0
    }
}

/// Reads one page in ascending order without a budget. Returns its entries, and whether more follow.
pub(super) fn page(view: View<'_>, range: &KeyRange, limits: PageLimits) -> Result<(Vec<(Bytes, StoredValue)>, bool)> {
    let mut pager = Pager::new(range.clone(), false, limits);
    loop {
        if let Some(more) = pager.advance(view, Budget { rows: usize::MAX, bytes: usize::MAX })? {
            return Ok((pager.take_entries(), more));
        }
    }
}

/// Reads a page in steps, at a pinned revision or from the latest state.
///
/// A read at a pinned revision may run while the machine writes batches. The result is still correct, because it first
/// reads some current values, and then the history for exactly the same keys:
///
/// - A value replaced before the first read has a history row from the same batch, which the second read finds.
/// - A value replaced between the reads was found by the first read. If both find it, they find the same value.
///
/// In the opposite order, a value that moves to the history between the reads would be lost.
pub(super) struct Pager {
    /// The unread key range.
    rest: KeyRange,
    reverse: bool,
    out: Collector,
    /// Number of bytes read from the store for the entries in `out`.
    work: usize,
}

impl Pager {
    pub(super) fn new(range: KeyRange, reverse: bool, limits: PageLimits) -> Pager {
        Pager {
            rest: range,
            reverse,
            out: Collector { limits, entries: Vec::new(), bytes: 0, is_full: false },
            work: 0,
        }
    }

    /// Reads until the budget is spent. Once the page is complete, returns whether more entries may follow it.
    pub(super) fn advance(&mut self, view: View<'_>, mut budget: Budget) -> Result<Option<bool>> {
        while !self.rest.is_empty() {
            if budget.is_spent() {
                return Ok(None);
            }
            self.read_rows(view, &mut budget)?;
            if self.out.is_full || (self.work >= WORK_BYTES && !self.out.entries.is_empty()) {
                return Ok(Some(true));
            }
        }
        Ok(Some(false))
    }

    /// Removes and returns the entries so far.
    pub(super) fn take_entries(&mut self) -> Vec<(Bytes, StoredValue)> {
        (self.work, self.out.bytes) = (0, 0);
        std::mem::take(&mut self.out.entries)
    }

    /// Reads the next current values, and the history for the same keys.
    fn read_rows(&mut self, view: View<'_>, budget: &mut Budget) -> Result<()> {
        let PageLimits { entries, values, .. } = self.out.limits;
        // Read one extra row to learn whether more entries follow.
        let want = (entries - self.out.entries.len()).saturating_add(1).min(SCAN_ROWS).min(budget.rows);
        let rows = self.rest.data(self.reverse);
        let (current, bytes) = layout::scan_rows(view.kv, &rows, want, SCAN_BYTES.min(budget.bytes), values)?;
        self.work += bytes;
        budget.spend(current.len(), bytes);
        // Stores may count bytes differently and return short pages, so only an empty page ends the scan.
        let (covered, left) = match current.last() {
            Some((row, _)) => self.rest.split(&row.slice(1..), self.reverse),
            None => (self.rest.clone(), KeyRange::NONE),
        };
        let current = current.into_iter().map(|(row, bytes)| {
            let value = StoredValue::decode(&row, bytes)?;
            Ok((row.slice(1..), value))
        });
        let current = current.filter(|row| !matches!(row, Ok((key, value)) if !view.shows(key, value.head)));
        let paused_at = match view.pinned {
            None => self.out.extend(current).map(|()| None)?,
            Some(pinned) => self.merge(view, pinned, &covered, current, budget)?,
        };
        self.rest = paused_at.map_or(left, |last| self.rest.split(&last, self.reverse).1);
        Ok(())
    }

    /// Merges current values with the history for the same keys, and collects the values visible at the pinned
    /// revision. Returns the last key if the budget ran out, which a cleared range's history can cause.
    fn merge(
        &mut self,
        view: View<'_>,
        pinned: PinnedRevision<'_>,
        covered: &KeyRange,
        current: impl Iterator<Item = Result<(Bytes, StoredValue)>>,
        budget: &mut Budget,
    ) -> Result<Option<Bytes>> {
        probes::PINNED_PAGE.widen();
        // The first read may have seen a partial batch. A store guarantees that the whole batch is visible only once it
        // is written, so wait for that.
        drop(pinned.pins.lock_write());
        let span = pinned.pins.history();
        let covered = if span.is_some_and(|(_, last)| last <= pinned.revision) { &KeyRange::NONE } else { covered };
        let kv = view.kv;
        let reverse = self.reverse;
        let paused_at = &OnceCell::new();
        let history = PastValues {
            kv,
            range: covered.clone(),
            reverse,
            values: self.out.limits.values,
            revision: pinned.revision,
            rows: history_rows(kv, covered, reverse),
            run: (Bytes::new(), Some(0)),
            paused_at,
        };
        let mut history = history.filter(|row| !is_expired(row, view)).peekable();
        let is_later = |value: &StoredValue| probes::PINNED_ROW_REPLACED.finds(value.head.modified.0 > pinned.revision);
        let mut current = current.filter(|row| !matches!(row, Ok((_, value)) if is_later(value))).peekable();
        let mut historical = 0;
        while !self.out.is_full {
            let source = next_source(&mut current, &mut history, reverse);
            if let Some(last) = paused_at.get() {
                let is_after = |key: &Bytes| if reverse { key < last } else { key > last };
                if current.peek().is_none_or(|row| row.as_ref().is_ok_and(|(key, _)| is_after(key))) {
                    budget.spend(UNMATCHED_ROWS_MAX, 0);
                    return Ok(Some(last.clone()));
                }
            }
            match source {
                None => break,
                Some(Ordering::Less) => self.out.extend(current.next())?,
                Some(Ordering::Greater) => {
                    self.out.extend(history.next())?;
                    budget.spend(1, 0);
                    historical += 1;
                    // Pausing at the first row would discard the current values that were just read.
                    if budget.rows == 0 && historical >= HISTORY_ROWS_MIN {
                        return Ok(self.out.entries.last().map(|(key, _)| key.clone()));
                    }
                }
                Some(Ordering::Equal) => {
                    history.next();
                }
            }
        }
        Ok(None)
    }
}

fn is_expired(row: &Result<(Bytes, StoredValue)>, view: View<'_>) -> bool {
    matches!(row, Ok((_, value)) if value.head.is_expired(view.expired_at))
}

/// Compares the next current row with the next history row, in scan order. An error comes first.
fn next_source<C, H>(current: &mut Peekable<C>, history: &mut Peekable<H>, reverse: bool) -> Option<Ordering>
where
    C: Iterator<Item = Result<(Bytes, StoredValue)>>,
    H: Iterator<Item = Result<(Bytes, StoredValue)>>,
{
    Some(match (current.peek(), history.peek()) {
        (None, None) => return None,
        (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
        (_, Some(Err(_))) | (None, Some(_)) => Ordering::Greater,
        (Some(Ok((current, _))), Some(Ok((history, _)))) if reverse => history.cmp(current),
        (Some(Ok((current, _))), Some(Ok((history, _)))) => current.cmp(history),
    })
}

/// The old versions visible at a revision, in order, at most one per key.
struct PastValues<'a> {
    kv: &'a dyn KvStore,
    range: KeyRange,
    reverse: bool,
    values: bool,
    revision: u64,
    /// Most rows belong to other revisions, so this reads only their headers.
    rows: RowScan<'a>,
    /// The last row's key, and its row count so far. The count is `None` once its value is found.
    run: (Bytes, Option<usize>),
    /// The last key that was examined, if the iterator has ended early.
    paused_at: &'a OnceCell<Bytes>,
}

fn history_rows<'a>(kv: &'a dyn KvStore, range: &KeyRange, reverse: bool) -> RowScan<'a> {
    RowScan::new(kv, range.history(reverse)).with_values(false)
}

impl PastValues<'_> {
    fn find(&mut self) -> Result<Option<(Bytes, StoredValue)>> {
        let mut unmatched = 0;
        while let Some((row, bytes)) = self.rows.next().transpose()? {
            let (key, replaced) = layout::parse_history(&row)?;
            if unmatched >= UNMATCHED_ROWS_MAX && self.run.0 != key {
                self.paused_at.get_or_init(|| self.run.0.clone());
                return Ok(None);
            }
            unmatched += 1;
            let seen = if self.run.0 == key { self.run.1 } else { Some(0) };
            let mut found = StoredValue::decode(&row, bytes).map(Some)?;
            if seen.is_none_or(|seen| seen >= VERSIONS_SCANNED_MAX) && self.rows.buffered() == 0 {
                self.range = self.range.split(&key, self.reverse).1;
                (self.rows, self.run) = (history_rows(self.kv, &self.range, self.reverse), (key.clone(), None));
                found = if seen.is_some() { past_value(self.kv, &key, self.revision, self.values)? } else { None };
            } else {
                found.take_if(|value| value.head.modified.0 > self.revision || replaced <= self.revision);
                self.run = (key.clone(), seen.filter(|_| found.is_none()).map(|seen| seen + 1));
                if found.is_some() && self.values {
                    found = self.kv.get(&row)?.map(|bytes| StoredValue::decode(&row, bytes)).transpose()?;
                }
            }
            if let Some(value) = found {
                return Ok(Some((key, value)));
            }
        }
        Ok(None)
    }
}

impl Iterator for PastValues<'_> {
    type Item = Result<(Bytes, StoredValue)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.find().transpose()
    }
}

/// Returns a key's value at a revision, if a later revision has replaced it.
fn past_value(kv: &dyn KvStore, key: &[u8], revision: u64, values: bool) -> Result<Option<StoredValue>> {
    // It can only be in the first row that was replaced after the revision.
    let one = KeyRange { from: Bound::Unbounded, to: Bound::Included(Bytes::copy_from_slice(key)) };
    let from = Bound::Included(layout::history_key(key, revision + 1));
    let rows = ScanRange { from, ..one.history(false) };
    let mut found = None;
    if values {
        found = layout::scan(kv, &rows, 1, SCAN_BYTES)?.pop().map(|(row, bytes)| StoredValue::decode(&row, bytes));
    } else {
        kv.visit(&rows, Detail::Start, 1, SCAN_BYTES, &mut |row, start| found = Some(header(row, start)))?;
    }
    Ok(found.transpose()?.filter(|value| value.head.modified.0 <= revision))
}

/// Collects entries until the page is full.
struct Collector {
    limits: PageLimits,
    entries: Vec<(Bytes, StoredValue)>,
    bytes: usize,
    /// Whether an entry did not fit.
    is_full: bool,
}

impl Collector {
    fn extend(&mut self, rows: impl IntoIterator<Item = Result<(Bytes, StoredValue)>>) -> Result<()> {
        for row in rows {
            let (key, mut value) = row?;
            if !self.limits.values {
                value.value = Bytes::new();
            }
            let bytes = key.len() + value.value.len();
            let fits = self.entries.is_empty() || self.bytes + bytes <= self.limits.bytes;
            if self.entries.len() >= self.limits.entries || !fits {
                self.is_full = true;
                return Ok(());
            }
            self.bytes += bytes;
            self.entries.push((key, value));
        }
        Ok(())
    }
}
