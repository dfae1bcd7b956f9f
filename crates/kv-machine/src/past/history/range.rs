//! Range queries and compare conditions.

use std::{mem, ops::Bound};

use bytes::Bytes;
use coracle_core::ClusterFormat::V0_2_0;
use coracle_kv::{
    KeyRange, LeaseId, Limits, Revision,
    history::{Operand, RangePage, RangeQuery, Record, Relation, SortBy},
    limits::within,
};
use coracle_storage::{Result, ScanRange};

use super::{parse_change, rows_from};
use crate::{
    LevelMachine,
    head::{KeyExpiry, StoredValue, ValueHead},
    layout, leases,
    read::{Budget, PageLimits, Pager, PinnedRevision, View},
    transaction::{Fallible, Transaction},
    updates::{CHECKED_KEYS_MAX, Totals},
};

/// Approximate encoded size per record, excluding its key and value.
const RECORD_BYTES: usize = 52;
/// Maximum number of records per key-ordered page. Together with the byte limit, this makes a page fit in a message.
const RECORDS_MAX: usize = 50_000;
/// Maximum number of leases for which a condition searches their keys instead of its range.
const SEARCHED_LEASES_MAX: usize = 1000;

pub(super) fn record(key: Bytes, mut stored: StoredValue, values: bool) -> Record {
    if !values {
        stored.value = Bytes::new();
    }
    Record { key, lease: lease(stored.head), value: stored.into() }
}

fn lease(head: ValueHead) -> Option<LeaseId> {
    if let KeyExpiry::Lease(id) = head.expiry { Some(LeaseId(id)) } else { None }
}

fn size(record: &Record) -> usize {
    RECORD_BYTES + record.key.len() + record.value.value.len()
}

/// Collects the records that a query returns.
struct Selection {
    query: RangeQuery,
    page: RangePage,
    bytes: usize,
    bytes_max: usize,
}

impl Selection {
    fn new(query: RangeQuery, latest: Revision, bytes_max: usize) -> Selection {
        Selection { query, page: RangePage { latest, ..RangePage::default() }, bytes: 0, bytes_max }
    }

    fn needs_values(&self) -> bool {
        self.query.values || self.query.sort_by == SortBy::Value
    }

    fn is_reversed(&self) -> bool {
        self.query.sort_by == SortBy::Key && self.query.descending
    }

    /// Adds the next key in scan order. Returns whether later keys matter.
    fn add(&mut self, key: Bytes, stored: StoredValue) -> coracle_kv::Result<bool> {
        let is_within = |(min, max), revision| (min..=max).contains(&revision);
        if !is_within(self.query.created, stored.head.created) || !is_within(self.query.modified, stored.head.modified)
        {
            return Ok(true);
        }
        let mut record = record(key, stored, self.needs_values());
        let len = self.page.records.len() as u64;
        let is_sorted = self.query.sort_by == SortBy::Key;
        let bytes = self.bytes + size(&record);
        if is_sorted && (len >= self.query.limit || len > 0 && bytes > self.bytes_max) {
            self.page.more = true;
            return Ok(false);
        }
        if !is_sorted || self.query.has_filters() {
            // A slice would keep its whole storage page in memory.
            record.key = Bytes::copy_from_slice(&record.key);
            record.value.value = Bytes::copy_from_slice(&record.value.value);
        }
        self.page.records.push(record);
        self.bytes = bytes;
        if !is_sorted && (len / 2 > self.query.limit || bytes > 2 * self.bytes_max) {
            self.keep_best()?;
        }
        Ok(true)
    }

    fn keep_best(&mut self) -> coracle_kv::Result<()> {
        let RangePage { records, more, .. } = &mut self.page;
        records.sort_unstable_by(|one, other| self.query.compare(one, other));
        *more |= records.len() as u64 > self.query.limit;
        records.truncate(usize::try_from(self.query.limit).unwrap_or(usize::MAX));
        self.bytes = records.iter().map(size).sum();
        within("answer_bytes_max", self.bytes_max, if records.len() > 1 { self.bytes } else { 0 })
    }

    fn finish(&mut self, count: u64) -> coracle_kv::Result<RangePage> {
        if self.query.sort_by != SortBy::Key {
            self.keep_best()?;
        }
        if !self.query.values {
            self.page.records.iter_mut().for_each(|record| record.value.value = Bytes::new());
        }
        Ok(RangePage { count: if self.query.count { count } else { 0 }, ..mem::take(&mut self.page) })
    }
}

/// A range query outside a transaction, which runs in steps.
pub(crate) struct RangeRead {
    selection: Selection,
    /// `None` once all records are selected.
    pager: Option<Pager>,
    count: u64,
    counting: Counting,
}

/// The remaining work for a count.
enum Counting {
    Done,
    /// These keys are not included yet.
    Scan(Pager),
    /// These changes are included, but came after the revision.
    Undo(ScanRange),
}

impl RangeRead {
    /// Returns the oldest revision whose changes the read needs.
    pub(crate) fn needed_changes(&self) -> Option<u64> {
        self.selection.query.revision.filter(|_| matches!(self.counting, Counting::Undo(_))).map(|revision| revision.0)
    }

    /// Reads until the budget is spent. Returns the page once it is complete.
    pub(crate) fn advance(&mut self, view: View<'_>, budget: Budget) -> Fallible<Option<RangePage>> {
        let selection = &mut self.selection;
        if let Some(key) = selection.query.range.single_key().cloned() {
            let found = view.find(&key, selection.needs_values())?;
            let count = u64::from(found.is_some());
            found.map(|stored| selection.add(key, stored)).transpose()?;
            return Ok(Some(selection.finish(count)?));
        }
        if let Some(pager) = &mut self.pager {
            let more = pager.advance(view, budget)?;
            let is_plain = is_plain(&selection.query);
            // The pager applies the limit only while it keeps its entries.
            if is_plain && more.is_none() {
                return Ok(None);
            }
            let mut continues = !is_plain && more != Some(false);
            for (key, stored) in pager.take_entries() {
                if !selection.add(key, stored)? {
                    continues = false;
                    break;
                }
            }
            if continues {
                return Ok(None);
            }
            selection.page.more |= is_plain && more == Some(true);
            self.pager = None;
            if is_plain && !selection.page.more {
                (self.count, self.counting) = (selection.page.records.len() as u64, Counting::Done);
            }
        }
        let is_counted = self.count_more(view, budget)?;
        Ok(is_counted.then(|| self.selection.finish(self.count)).transpose()?)
    }

    fn count_more(&mut self, view: View<'_>, budget: Budget) -> Result<bool> {
        match &mut self.counting {
            Counting::Done => Ok(true),
            Counting::Scan(pager) => {
                let more = pager.advance(view, budget)?;
                self.count += pager.take_entries().len() as u64;
                Ok(more == Some(false))
            }
            Counting::Undo(rows) => {
                let page = layout::scan(view.kv, rows, budget.rows, budget.bytes)?;
                for (row, value) in &page {
                    let (_, kind, key) = parse_change(row, value)?;
                    if self.selection.query.range.contains(key) {
                        // The changes can be undone in any order, although the count may go negative in between.
                        self.count = self.count.wrapping_add_signed(-kind.growth());
                    }
                }
                Ok(page.last().map(|(last, _)| rows.from = Bound::Excluded(last.clone())).is_none())
            }
        }
    }
}

/// Returns whether a query returns the first keys that a scan finds.
fn is_plain(query: &RangeQuery) -> bool {
    query.sort_by == SortBy::Key && !query.has_filters()
}

fn keys_of(range: &KeyRange) -> Pager {
    Pager::new(range.clone(), false, PageLimits { entries: usize::MAX, bytes: usize::MAX, values: false })
}

impl LevelMachine {
    /// Prepares a query at a readable revision, or at the latest state.
    pub(crate) fn range_read(&self, query: RangeQuery) -> Result<RangeRead> {
        let range = query.range.clone();
        let latest = self.past.history.latest(self.applied.0);
        let mut count = 0;
        let mut counting = Counting::Done;
        if query.count && range.single_key().is_none() {
            let revision = query.revision.unwrap_or(latest).0;
            let span = self.past.history.span().filter(|(floor, _)| *floor <= revision);
            // The blocks include expired and hidden keys until they are deleted.
            let span = span.filter(|_| self.view(query.revision).expired_at.is_none());
            let span = span.filter(|_| self.past.hidden.first_overlap(0, &range).is_none());
            match span.map(|_| self.past.blocks.count(&*self.kv, &range)).transpose()?.flatten() {
                Some(now) if revision >= latest.0 => count = now,
                Some(now) => (count, counting) = (now, Counting::Undo(rows_from(revision + 1, latest.0))),
                None => counting = Counting::Scan(keys_of(&range)),
            }
        }
        let selection = Selection::new(query, latest, self.options.limits.answer_bytes_max);
        let limits = match usize::try_from(selection.query.limit).unwrap_or(usize::MAX) {
            limit if is_plain(&selection.query) => (limit.min(RECORDS_MAX), selection.bytes_max),
            _ => (usize::MAX, usize::MAX),
        };
        let limits = PageLimits { entries: limits.0, bytes: limits.1, values: selection.needs_values() };
        let pager = Some(Pager::new(range, selection.is_reversed(), limits));
        Ok(RangeRead { selection, pager, count, counting })
    }

    /// Runs a query within the entry at `index`. Unless it reads one current key, all earlier entries must be in the
    /// store.
    pub(crate) fn range_step(
        &self,
        index: u64,
        transaction: &Transaction<'_>,
        query: &RangeQuery,
        totals: &mut Totals,
    ) -> Fallible<RangePage> {
        query.revision.map_or(Ok(()), |revision| self.past.history.check(revision, index - 1))?;
        let latest = if transaction.has_changes() { Revision(index) } else { self.past.history.latest(index - 1) };
        let mut selection = Selection::new(query.clone(), latest, Limits::CEILING.answer_bytes_max);
        let pinned = query.revision.map(|revision| PinnedRevision { revision: revision.0, pins: &self.past.pins });
        let view = View { pinned, expired_at: None, ..self.view(None) };
        let mut keys = self.keys_for_step(transaction, view, &query.range, totals)?;
        if selection.is_reversed() {
            keys.reverse();
        }
        let mut count = 0;
        let mut is_selecting = true;
        let expired_at = self.expiry.expired_at();
        for (key, head) in keys {
            let values = is_selecting && selection.needs_values();
            let found = match head {
                _ if !is_selecting && expired_at.is_none() => {
                    count += 1;
                    continue;
                }
                Some(head) if !values => {
                    (!head.is_expired(expired_at)).then(|| StoredValue { head, value: Bytes::new() })
                }
                _ if pinned.is_some() => view.find(&key, values)?.inspect(|it| self.meter.add(it.head.value_len)),
                _ => transaction.get(&key)?,
            };
            self.meter.check()?;
            if let Some(stored) = found {
                count += 1;
                is_selecting = is_selecting && selection.add(key, stored)?;
            }
        }
        let page = selection.finish(count)?;
        // A transaction cannot resume a truncated page.
        let is_cut = page.more && (page.records.len() as u64) < query.limit;
        totals.add_returned(if is_cut { selection.bytes_max + 1 } else { page.records.iter().map(size).sum() })?;
        Ok(page)
    }

    /// Returns the keys that a range step may select, with the current headers that the scan has already read.
    fn keys_for_step(
        &self,
        transaction: &Transaction<'_>,
        view: View<'_>,
        range: &KeyRange,
        totals: &mut Totals,
    ) -> Fallible<Vec<(Bytes, Option<ValueHead>)>> {
        let room = totals.check_room() + 1;
        let keys = match (range.single_key(), view.pinned) {
            _ if range.is_empty() => Vec::new(),
            (Some(key), _) => vec![(key.clone(), None)],
            (None, None) => {
                let rows = transaction.rows(range, room, false)?.into_iter();
                rows.map(|(row, head)| (row.slice(1..), head.filter(|_| !transaction.is_changed(&row)))).collect()
            }
            (None, Some(_)) => {
                totals.add_past_range()?;
                totals.add_checked(transaction.rows(range, room, false)?.len())?;
                self.values().meter_skipped(range, transaction.hidden())?;
                self.meter.check()?;
                let mut pager = keys_of(range);
                let mut keys = Vec::new();
                let mut more = None;
                while more != Some(false) && keys.len() < room {
                    more = pager.advance(view, Budget { rows: room, bytes: usize::MAX })?;
                    keys.extend(pager.take_entries().into_iter().map(|(key, _)| (key, None)));
                }
                keys
            }
        };
        totals.add_checked(keys.len().min(room))?;
        Ok(keys)
    }

    /// Evaluates a compare condition, and adds the keys that it reads in a range to `checked`. Unless it reads one key,
    /// all earlier entries must be in the store.
    pub(crate) fn compare_keys(
        &self,
        (range, relation, operand): (&KeyRange, Relation, &Operand),
        checked: &mut usize,
    ) -> Fallible<bool> {
        let holds = |found: Option<(ValueHead, &[u8])>| {
            let [created, modified, version] = found.map_or([0; 3], |(head, _)| head.numbers());
            relation.holds(match (operand, found) {
                (Operand::Version(other), _) => version.cmp(other),
                (Operand::Created(other), _) => created.cmp(&other.0),
                (Operand::Modified(other), _) => modified.cmp(&other.0),
                (Operand::Lease(other), _) => found.and_then(|(head, _)| lease(head)).unwrap_or(LeaseId(0)).cmp(other),
                (Operand::Value(other), Some((_, value))) => value.cmp(other),
                (Operand::Value(_), None) => return false,
            })
        };
        let values = matches!(operand, Operand::Value(_));
        if let Some(key) = range.single_key() {
            return Ok(self.current(key, values, holds)?);
        }
        if self.format >= V0_2_0
            && matches!((relation, operand), (Relation::Equal, Operand::Lease(LeaseId(0))))
            && self.expiry.leases.len() <= SEARCHED_LEASES_MAX
        {
            return self.is_unleased(range, checked);
        }
        let mut all_hold = None;
        self.values().visit((range, false), 1, values, |_, head, value| {
            *checked += 1;
            if !head.is_expired(self.expiry.expired_at()) {
                all_hold = Some(holds(Some((head, value))));
            }
            all_hold != Some(false) && *checked <= CHECKED_KEYS_MAX
        })?;
        within("checked_keys_max", CHECKED_KEYS_MAX, *checked)?;
        Ok(all_hold.unwrap_or_else(|| holds(None)))
    }

    /// Returns whether no key in a range has a lease. It reads only the index of leased keys, so the range may have any
    /// size.
    fn is_unleased(&self, range: &KeyRange, checked: &mut usize) -> Fallible<bool> {
        let mut until_end = range.clone();
        let first = match mem::replace(&mut until_end.from, Bound::Unbounded) {
            Bound::Included(first) | Bound::Excluded(first) => first,
            Bound::Unbounded => Bytes::new(),
        };
        for id in self.expiry.leases.with_keys() {
            *checked += 1;
            for key in leases::keys_from(&*self.kv, id, &first) {
                let key = key?;
                if !until_end.contains(&key) {
                    break;
                }
                if range.contains(&key) && !self.past.hidden.hides(&key) {
                    return Ok(false);
                }
                *checked += 1;
                self.meter.add(key.len());
                self.meter.check()?;
                within("checked_keys_max", CHECKED_KEYS_MAX, *checked)?;
            }
        }
        within("checked_keys_max", CHECKED_KEYS_MAX, *checked)?;
        Ok(true)
    }
}
