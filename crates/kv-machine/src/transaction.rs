//! Executes a transaction against the current values.

use bytes::Bytes;
use coracle_core::LogTime;
use coracle_kv::{Error, KeyRange, Revision, StepResult, procedure::Margin};
use coracle_storage::{KvStore, Result, StorageError, ValueStart};
use indexmap::{IndexMap, map::Entry};
use smallvec::SmallVec;

use super::{
    batch::Batch,
    current::Current,
    head::{KeyExpiry, StoredValue, ValueHead},
    layout,
    past::{hidden::ranges, history::Blocks},
};

/// Maximum number of key bytes shown in an error.
const SHOWN_KEY_BYTES: usize = 64;

/// The reason that a transaction had no effect.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The store failed, which stops the replica.
    Storage(StorageError),
    /// The transaction cannot be executed. Every replica returns the same error.
    Rejected(Error),
}

/// The result of an operation that the store can fail or the state machine can reject.
pub(crate) type Fallible<T> = std::result::Result<T, Failure>;

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Failure {
        Failure::Storage(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Rejected(error)
    }
}

/// Separates the two kinds of failure: the outer error is the store's, the inner one the transaction's.
pub(super) fn separate<T>(result: Fallible<T>) -> Result<coracle_kv::Result<T>> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Failure::Rejected(error)) => Ok(Err(error)),
        Err(Failure::Storage(error)) => Err(error),
    }
}

/// A transaction in progress. It buffers its changes until it succeeds.
pub(crate) struct Transaction<'a> {
    values: Current<'a>,
    revision: Revision,
    /// Keys with a deadline up to this time count as absent, although they are not deleted yet.
    expired_at: Option<LogTime>,
    changes: Changes,
}

/// A pending change to one key.
pub(super) struct Change {
    /// The key's value header before the transaction, or `None` if the key did not exist.
    pub(super) before: Option<ValueHead>,
    /// The key's new header and row. The outer `None` means unchanged, and the inner `None` deleted.
    pub(super) after: Option<Option<(ValueHead, Bytes)>>,
    /// Whether to keep the elements even though the key held their head.
    pub(super) is_released: bool,
}

/// Changes by data row key, in first-access order. Most transactions change a single key or ascending keys, which needs
/// no map.
#[derive(Default)]
pub(super) struct Changes {
    /// The first changes, as long as their keys ascend.
    sorted: SmallVec<(Bytes, Change), 1>,
    rest: IndexMap<Bytes, Change>,
    /// The steps that hide a range. Keys that the transaction also accesses one by one are deleted like any other.
    hidings: Vec<Hiding>,
    /// The margin above the quota that the changes may fill.
    pub(super) margin: Margin,
}

/// A step that hides a range.
struct Hiding {
    /// The parts that no earlier step hides.
    ranges: Vec<KeyRange>,
    /// The number of keys that earlier steps have added to them.
    growth: i64,
    /// The step's position in the results.
    result: usize,
}

/// Data rows with their headers from before the transaction.
pub(super) type Rows = Vec<(Bytes, Option<ValueHead>)>;

impl<'a> Transaction<'a> {
    pub(super) fn new(values: Current<'a>, revision: Revision, expired_at: Option<LogTime>) -> Transaction<'a> {
        Transaction { values, revision, expired_at, changes: Changes::default() }
    }

    /// Returns whether the steps so far have changed a key.
    pub(super) fn has_changes(&self) -> bool {
        let is_change = |(_, it): (_, &Change)| it.after.as_ref().is_some_and(|to| to.is_some() || it.before.is_some());
        let first = self.changes.iter().position(is_change);
        self.values.meter.add_comparisons(first.unwrap_or(self.changes.len()));
        first.is_some() || !self.changes.hidings.is_empty()
    }

    /// Returns whether the steps so far may have changed a key in a range.
    pub(super) fn has_changes_in(&self, range: &KeyRange) -> bool {
        self.changes_in(range).next().is_some() || self.hidden().any(|hidden| ranges::overlap(hidden, range))
    }

    fn changes_in(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Change)> {
        self.values.meter.add_comparisons(self.changes.len());
        self.changes.iter().filter(|(row, change)| change.after.is_some() && range.contains(layout::user_key(row)))
    }

    /// Returns whether the steps so far have written or deleted a row.
    pub(super) fn is_changed(&self, row: &[u8]) -> bool {
        self.changes.get(row).is_some_and(|change| change.after.is_some())
    }

    /// Returns the ranges that the steps so far hide.
    pub(super) fn hidden(&self) -> impl Iterator<Item = &KeyRange> {
        self.changes.hidden()
    }

    /// Checks that the entry has not read too much.
    pub(super) fn check_reads(&self) -> coracle_kv::Result<()> {
        self.values.meter.check()
    }

    pub(super) fn changes(&self) -> &Changes {
        &self.changes
    }

    pub(super) fn into_changes(self) -> Changes {
        self.changes
    }

    pub(super) fn set_margin(&mut self, margin: Margin) {
        self.changes.margin = margin;
    }

    pub(super) fn discard(&mut self) {
        self.changes = Changes::default();
    }

    pub(super) fn put(&mut self, key: &[u8], value: &[u8], expiry: KeyExpiry) -> Result<()> {
        let revision = self.revision;
        self.change(layout::data_key(key))?.put(value, revision, expiry);
        Ok(())
    }

    /// Like [`Transaction::put`], but does not read the header again that [`Transaction::get`] has just returned.
    pub(super) fn overwrite(&mut self, key: &[u8], old: ValueHead, value: &[u8], expiry: KeyExpiry) -> Result<()> {
        self.changes.entry(layout::data_key(key), |_| Ok(Some(old)))?.put(value, self.revision, expiry);
        Ok(())
    }

    /// Deletes a key. Returns whether it existed.
    pub(super) fn delete(&mut self, key: &[u8]) -> Result<bool> {
        let change = self.change(layout::data_key(key))?;
        let existed = change.present().is_some();
        change.after = Some(None);
        Ok(existed)
    }

    /// Deletes a key without garbage-collecting its collection's elements.
    pub(super) fn release(&mut self, key: &[u8]) -> Result<()> {
        let change = self.change(layout::data_key(key))?;
        (change.after, change.is_released) = (Some(None), true);
        Ok(())
    }

    /// Makes room for changes to this many keys in ascending order.
    pub(super) fn reserve(&mut self, keys: usize) {
        self.changes.sorted.reserve(keys);
    }

    /// Adds to an integer, and returns the sum. The key keeps its expiry.
    pub(super) fn increment(&mut self, key: &[u8], by: i64) -> Fallible<i64> {
        let revision = self.revision;
        let (change, old) = self.counter(layout::data_key(key))?;
        let Some(sum) = old.and_then(|old| old.checked_add(by)) else {
            return Err(Error::NotAnInteger { key: display_key(key) }.into());
        };
        let expiry = change.present().map_or(KeyExpiry::Never, |head| head.expiry);
        change.put(sum.to_string().as_bytes(), revision, expiry);
        Ok(sum)
    }

    /// Returns a key's expiry after the steps so far.
    pub(super) fn expiry(&mut self, key: &[u8]) -> Result<KeyExpiry> {
        let change = self.change(layout::data_key(key))?;
        Ok(change.present().map_or(KeyExpiry::Never, |head| head.expiry))
    }

    /// Returns a key's value after the steps so far.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<StoredValue>> {
        let row = layout::data_key(key);
        if let Some(after) = self.changes.get(&row).and_then(|change| change.after.as_ref()) {
            let stored =
                |(head, bytes): &(ValueHead, Bytes)| StoredValue { head: *head, value: bytes.slice(head.len()..) };
            self.values.meter.add(after.as_ref().map_or(0, |(head, _)| head.value_len));
            return Ok(after.as_ref().map(stored));
        }
        if self.changes.hides(&row) {
            return Ok(None);
        }
        Ok(self.values.get(&row)?.filter(|value| !value.head.is_expired(self.expired_at)))
    }

    /// Deletes rows, and returns their number.
    pub(super) fn delete_rows(&mut self, rows: Rows) -> Result<usize> {
        let removed = rows.len();
        rows.into_iter().try_for_each(|(row, before)| self.changes.delete(row, before))?;
        Ok(removed)
    }

    /// Deletes a range without reading it. [`Transaction::count_hidden`] sets the result at position `result`.
    pub(super) fn hide(&mut self, range: &KeyRange, result: usize) {
        let ranges: Vec<KeyRange> = self.visible_pieces(range, false).collect();
        self.values.meter.add_comparisons(self.changes.len());
        let (Changes { sorted, rest, .. }, mut growth) = (&mut self.changes, 0);
        for (row, change) in sorted.iter_mut().map(|(row, change)| (&*row, change)).chain(rest) {
            let key = layout::user_key(row);
            if range.contains(key) {
                let is_counted = change.before.is_some() && ranges.iter().any(|piece| piece.contains(key));
                growth += i64::from(change.present().is_some()) - i64::from(is_counted);
                change.after = Some(None);
            }
        }
        self.changes.hidings.push(Hiding { ranges, growth, result });
    }

    /// Sets the results for the steps that hide a range. All earlier entries must be in the store.
    pub(super) fn count_hidden(&self, blocks: &Blocks, results: &mut [StepResult]) -> Result<()> {
        for Hiding { ranges, growth, result } in &self.changes.hidings {
            let stored = ranges.iter().map(|range| self.values.count(range, blocks)).sum::<Result<u64>>()?;
            results[*result] = StepResult::Removed(stored.saturating_add_signed(*growth));
        }
        Ok(())
    }

    /// Returns the parts of a range that the steps so far do not hide, in scan order.
    fn visible_pieces(&self, range: &KeyRange, reverse: bool) -> impl Iterator<Item = KeyRange> + use<> {
        let pieces = ranges::pieces(range, self.hidden(), reverse);
        pieces.into_iter().filter(|(_, is_hidden)| !is_hidden).map(|(piece, _)| piece)
    }

    /// Returns at most `limit` rows from a range, in ascending or descending order. All earlier entries must be in the
    /// store.
    pub(super) fn rows(&self, range: &KeyRange, limit: usize, reverse: bool) -> Result<Rows> {
        Ok(self.with_written(self.stored_rows((range, reverse), limit, usize::MAX)?, (range, reverse), limit))
    }

    /// Like [`Transaction::rows`], but without the rows that the steps so far have written. It also stops once the
    /// meter has passed `bytes_end`.
    pub(super) fn stored_rows(
        &self,
        (range, reverse): (&KeyRange, bool),
        limit: usize,
        bytes_end: usize,
    ) -> Result<Rows> {
        let mut rows = Rows::new();
        for piece in self.visible_pieces(range, reverse).filter(|_| limit > 0) {
            let is_complete = self.values.visit((&piece, reverse), limit, false, |row, head, _| {
                if !self.is_changed(row) {
                    rows.push((Bytes::copy_from_slice(row), Some(head)));
                }
                rows.len() < limit && self.values.meter.used() <= bytes_end
            })?;
            if !is_complete {
                break;
            }
        }
        Ok(rows)
    }

    /// Adds the rows that the steps so far have written to those from [`Transaction::stored_rows`].
    pub(super) fn with_written(&self, mut rows: Rows, (range, reverse): (&KeyRange, bool), limit: usize) -> Rows {
        // A transaction may create thousands of collections without elements.
        if range.is_empty() {
            return rows;
        }
        let stored = rows.len();
        let written = self.changes_in(range).filter(|(_, it)| it.present().is_some());
        rows.extend(written.map(|(row, change)| (row.clone(), change.before)));
        if rows.len() > stored {
            self.values.meter.add_written(rows.len() - stored);
            rows.sort_unstable_by(|(a, _), (b, _)| if reverse { b.cmp(a) } else { a.cmp(b) });
            rows.truncate(limit);
        }
        rows
    }

    /// Returns a row's pending change and its integer value after the steps so far. The integer is `None` if the value
    /// does not parse.
    fn counter(&mut self, row: Bytes) -> Result<(&mut Change, Option<i64>)> {
        let values = self.values;
        let is_hidden = self.changes.hides(&row);
        let mut before = None;
        let change = self.changes.entry(row, |row| {
            values.inspect(row, true, |found| {
                before = found.map_or(Some(0), |(_, value)| parse_integer(value));
                found.map(|(head, _)| head)
            })
        })?;
        change.delete_if_gone(is_hidden, self.expired_at);
        let now = match &change.after {
            Some(after) => after.as_ref().map_or(Some(0), |(head, bytes)| parse_integer(&bytes[head.len()..])),
            None => before,
        };
        Ok((change, now))
    }

    fn change(&mut self, row: Bytes) -> Result<&mut Change> {
        let values = self.values;
        let is_hidden = self.changes.hides(&row);
        let change = self.changes.entry(row, |row| values.head(row))?;
        change.delete_if_gone(is_hidden, self.expired_at);
        Ok(change)
    }
}

/// Calls `inspect` with a row's current value, taken from `batch` if it is there and from the store otherwise. Without
/// `values`, the store reads only its start.
pub(super) fn current<T>(
    kv: &dyn KvStore,
    batch: &Batch,
    row: &[u8],
    values: bool,
    inspect: impl FnOnce(Option<ValueStart<'_>>) -> T,
) -> Result<T> {
    if let Some(bytes) = batch.row(row) {
        return Ok(inspect(bytes.as_deref().map(ValueStart::whole)));
    }
    let mut inspect = Some(inspect);
    let mut result = None;
    let mut see = |start: Option<ValueStart<'_>>| {
        if let Some(inspect) = inspect.take() {
            result = Some(inspect(start));
        }
    };
    kv.inspect(row, layout::detail(values), &mut see)?;
    result.ok_or_else(|| StorageError::Invalid("the store did not pass a value to `inspect`".to_owned()))
}

impl Changes {
    /// Returns a row's pending change. On first access, `before` supplies the row's header.
    fn entry(&mut self, row: Bytes, before: impl FnOnce(&Bytes) -> Result<Option<ValueHead>>) -> Result<&mut Change> {
        let Changes { sorted, rest, .. } = self;
        let unchanged = |row: &Bytes| before(row).map(|before| Change { before, after: None, is_released: false });
        let len = sorted.len();
        if rest.is_empty() && sorted.last().is_none_or(|(last, _)| *last < row) {
            let change = unchanged(&row)?;
            sorted.push((row, change));
            return Ok(&mut sorted[len].1);
        }
        if let Ok(at) = sorted.binary_search_by(|(key, _)| key.cmp(&row)) {
            return Ok(&mut sorted[at].1);
        }
        match rest.entry(row) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let change = unchanged(entry.key())?;
                Ok(entry.insert(change))
            }
        }
    }

    /// Deletes a row whose header before the transaction is known.
    pub(super) fn delete(&mut self, row: Bytes, before: Option<ValueHead>) -> Result<()> {
        self.entry(row, |_| Ok(before))?.after = Some(None);
        Ok(())
    }

    pub(super) fn hidden(&self) -> impl Iterator<Item = &KeyRange> {
        self.hidings.iter().flat_map(|hiding| &hiding.ranges)
    }

    fn hides(&self, row: &[u8]) -> bool {
        self.hidden().any(|range| range.contains(layout::user_key(row)))
    }

    fn len(&self) -> usize {
        self.sorted.len() + self.rest.len()
    }

    fn get(&self, row: &[u8]) -> Option<&Change> {
        match self.sorted.binary_search_by(|(key, _)| key[..].cmp(row)) {
            Ok(at) => Some(&self.sorted[at].1),
            Err(_) if self.rest.is_empty() => None,
            Err(_) => self.rest.get(row),
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, &Change)> {
        self.sorted.iter().map(|(row, change)| (row, change)).chain(&self.rest)
    }
}

impl IntoIterator for Changes {
    type Item = (Bytes, Change);
    type IntoIter = std::iter::Chain<smallvec::IntoIter<(Bytes, Change), 1>, indexmap::map::IntoIter<Bytes, Change>>;

    fn into_iter(self) -> Self::IntoIter {
        self.sorted.into_iter().chain(self.rest)
    }
}

impl Change {
    /// Returns the key's value header after the steps so far.
    fn present(&self) -> Option<ValueHead> {
        match &self.after {
            Some(after) => after.as_ref().map(|(head, _)| *head),
            None => self.before,
        }
    }

    /// Deletes a key that has expired or that an earlier step hides, so that a write to it starts from an absent key.
    fn delete_if_gone(&mut self, is_hidden: bool, expired_at: Option<LogTime>) {
        if self.after.is_none() && self.before.is_some_and(|head| is_hidden || head.is_expired(expired_at)) {
            self.after = Some(None);
        }
    }

    fn put(&mut self, value: &[u8], revision: Revision, expiry: KeyExpiry) {
        let head = ValueHead::after(self.present(), revision, expiry, value);
        self.after = Some(Some((head, head.encode(value))));
    }
}

/// Parses a 64-bit decimal integer as strictly as Redis: no leading zeros, plus sign or spaces.
pub(super) fn parse_integer(value: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(value).ok()?;
    let number: i64 = text.parse().ok()?;
    if number.to_string() == text { Some(number) } else { None }
}

/// Returns a key as escaped, truncated text.
fn display_key(key: &[u8]) -> String {
    let head = key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii();
    let more = if key.len() > SHOWN_KEY_BYTES { "..." } else { "" };
    format!("{head}{more}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_accepted() {
        for number in [0, 1, -1, 10, i64::MAX, i64::MIN] {
            assert_eq!(parse_integer(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "-", "+1", "01", "-0", "-01", " 1", "1 ", "1.0", "0x1", "9223372036854775808", "\u{0661}"] {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn long_keys_are_cut_in_errors() {
        assert_eq!(display_key(b"a\0"), "a\\x00");
        assert_eq!(display_key(&[b'k'; 65]), format!("{}...", "k".repeat(64)));
    }
}
