//! Reads of past changes.
//!
//! Changes are stored by revision, and their values by key. A read therefore works in rounds: it lists the next
//! changes, and loads their values in key order, with one scan for all versions of a key. Sizes are unknown in advance,
//! so the rounds start small, and grow while the page has room.

use std::{mem, ops::Bound, slice};

use bytes::Bytes;
use coracle_core::ClusterFormat::V0_1_3;
use coracle_kv::{
    Change, Condition, Error, KeyRange, Revision,
    history::{Event, EventPage, EventQuery, Position, Record},
};
use coracle_storage::{KvStore, Result, ScanRange};

use super::{Kind, changes, parse_change, range::record};
use crate::{
    LevelMachine,
    collections::is_client_key,
    head::StoredValue,
    layout::{self, FIRST_SCAN_ROWS, RangeRows, RowScan, damaged},
    past::pins::Pins,
    read::{Budget, PinnedRevision, View},
    transaction::{Failure, Fallible},
};

/// Default size of a page.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// Maximum size of a page that a reader asks for.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// Size of an event in memory, besides its keys and values.
const EVENT_BYTES: usize = if cfg!(test) { PAGE_BYTES / 9 } else { 256 };
/// Number of change rows that are as cheap to list as one value is to load.
const LISTED_PER_LOAD: usize = if cfg!(test) { 2 } else { 8 };
/// Factor by which a round may multiply the page's events.
const GROWTH: usize = if cfg!(test) { 4 } else { 16 };
/// Number of rounds that may overflow the page, each of which wastes most of its work.
const OVERFLOWS_MAX: usize = 2;
/// Maximum number of one key's changes that are loaded without a pause.
const RUN_MAX: usize = if cfg!(test) { 4 } else { 256 };

/// A change whose values have not been loaded yet.
struct Listed {
    key: Bytes,
    position: Position,
    kind: Kind,
    /// Its place among the round's changes.
    slot: usize,
}

#[derive(Default)]
struct Round {
    /// In revision order until the list is complete, and then in key order.
    changes: Vec<Listed>,
    /// Number of those that are loaded.
    loaded: usize,
    /// The loaded events with their sizes, in revision order. It is empty until the list is complete.
    slots: Vec<(Position, Option<(Event, usize)>)>,
    bytes: usize,
}

/// A read of one page of events, which runs in steps.
pub(crate) struct EventRead {
    query: EventQuery,
    /// The last revision to read.
    last: u64,
    /// The first change that is not listed, or `None` if there are no more.
    unlisted: Option<Position>,
    /// The remaining budget for listing changes, including those outside the range.
    listable: Budget,
    /// Number of changes that the round should list.
    wanted: usize,
    round: Round,
    overflows: usize,
    page: EventPage,
    bytes: usize,
    bytes_max: usize,
}

impl LevelMachine {
    pub(crate) fn event_read(&self, query: EventQuery, bytes_max: usize) -> Fallible<EventRead> {
        let current = Revision(self.applied.0);
        let from = query.from;
        let next = Position::after(current).max(from);
        let latest = self.past.history.latest(current.0);
        let mut page = EventPage { events: Vec::new(), next, more: false, latest };
        let after = Revision(from.revision.0.saturating_sub(1));
        let Some((floor, mut last)) = self.past.history.span() else {
            let page = self.page_without_history(&query.range, after, page)?;
            return Ok(EventRead { unlisted: None, ..EventRead::new(query, 0, page, 0) });
        };
        if from.revision.0 < floor {
            return Err(Error::Compacted { after, oldest: Revision(floor - 1) }.into());
        }
        // Nothing may suggest that the reader has passed a revision whose changes are not all recorded yet.
        if let Some(revision) = self.past.hidden.first_overlap(from.revision.0, &query.range) {
            last = revision - 1;
            (page.next, page.latest) = (Position::after(Revision(last)).max(from), Revision(last));
        }
        Ok(EventRead::new(query, last, page, bytes_max.clamp(PAGE_BYTES, PAGE_BYTES_MAX)))
    }

    /// Returns an empty page if a range is known not to have changed after a revision.
    fn page_without_history(&self, range: &KeyRange, after: Revision, page: EventPage) -> Fallible<EventPage> {
        if let Some(last) = self.unchanged_in_tail(range, after.0)? {
            return Ok(EventPage { next: Position::after(Revision(last)), more: true, ..page });
        }
        // Deleting a Redis collection's elements leaves no trace except the head's new revision.
        let is_tracked = range.start().is_none_or(is_client_key);
        let unchanged = Condition::Unchanged(range.clone(), after);
        self.meter.start(self.format >= V0_1_3);
        match self.check_conditions(slice::from_ref(&unchanged)) {
            Ok((is_unchanged, _)) if is_unchanged && is_tracked || after.0 >= self.applied.0 => Ok(page),
            Err(failure @ Failure::Storage(_)) => Err(failure),
            _ => Err(Error::Compacted { after, oldest: Revision(self.past.changes.oldest()) }.into()),
        }
    }
}

impl EventRead {
    fn new(query: EventQuery, last: u64, page: EventPage, bytes_max: usize) -> EventRead {
        let listable = Budget { rows: LISTED_PER_LOAD * (bytes_max / EVENT_BYTES), bytes: 2 * bytes_max };
        let unlisted = Some(query.from);
        let round = Round::default();
        EventRead { query, last, unlisted, listable, wanted: 1, round, overflows: 0, page, bytes: 0, bytes_max }
    }

    /// Returns the oldest revision whose changes the read needs.
    pub(crate) fn needed_changes(&self) -> u64 {
        self.query.from.revision.0
    }

    /// Reads until the budget is spent. Returns the page once it is complete.
    pub(crate) fn advance(&mut self, kv: &dyn KvStore, pins: &Pins, mut budget: Budget) -> Result<Option<EventPage>> {
        while !budget.is_spent() {
            if self.round.slots.is_empty() && !self.list(kv, &mut budget)? {
                return Ok(None);
            }
            if self.round.loaded < self.round.changes.len() && !self.is_overfull() {
                self.load_run(kv, pins, &mut budget)?;
            } else if !self.finish_round() {
                let next = self.unlisted.unwrap_or(self.page.next);
                let more = self.unlisted.is_some() || self.page.more;
                return Ok(Some(EventPage { events: mem::take(&mut self.page.events), next, more, ..self.page }));
            }
        }
        Ok(None)
    }

    fn is_overfull(&self) -> bool {
        self.bytes + self.round.bytes > self.bytes_max
    }

    /// Lists the round's next changes. Returns whether the list is complete.
    fn list(&mut self, kv: &dyn KvStore, budget: &mut Budget) -> Result<bool> {
        let listed = &mut self.round.changes;
        let mut is_complete = true;
        if let Some(from) = self.unlisted.take() {
            layout::visit(
                kv,
                changes(from, self.last),
                FIRST_SCAN_ROWS.max(self.wanted - listed.len()),
                |row, value| {
                    let (position, kind, key) = parse_change(row, value)?;
                    let is_full = listed.len() == self.wanted || self.listable.is_spent();
                    if is_full || budget.is_spent() {
                        (self.unlisted, is_complete) = (Some(position), is_full);
                        return Ok(false);
                    }
                    if kind != Kind::Collected && self.query.range.contains(key) {
                        listed.push(Listed { key: Bytes::copy_from_slice(key), position, kind, slot: listed.len() });
                    }
                    self.listable.spend(1, key.len());
                    budget.spend(usize::from(self.listable.rows.is_multiple_of(LISTED_PER_LOAD)), key.len());
                    Ok(true)
                },
            )?;
        }
        if is_complete {
            self.round.slots = listed.iter().map(|change| (change.position, None)).collect();
            listed.sort_unstable_by(|one, other| (&one.key, one.slot).cmp(&(&other.key, other.slot)));
        }
        Ok(is_complete)
    }

    /// Loads the next key's changes, until the page overflows.
    fn load_run(&mut self, kv: &dyn KvStore, pins: &Pins, budget: &mut Budget) -> Result<()> {
        let Round { changes, loaded, slots, bytes } = &mut self.round;
        let rest = &changes[*loaded..];
        let run = &rest[..rest.iter().take(RUN_MAX).take_while(|change| change.key == rest[0].key).count()];
        let mut versions = Versions::new(kv, pins, &self.query, run);
        for change in run {
            let (event, size) = versions.event(change)?;
            slots[change.slot].1 = Some((event, EVENT_BYTES + size));
            (*loaded, *bytes) = (*loaded + 1, *bytes + EVENT_BYTES + size);
            budget.spend(1, size.max(versions.rows.as_mut().map_or(0, RowScan::take_read_bytes)));
            if self.bytes + *bytes > self.bytes_max || budget.bytes == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Moves the round's events to the page, as far as they are loaded and fit. Returns whether another round follows.
    fn finish_round(&mut self) -> bool {
        let (Round { slots, loaded, bytes, .. }, events) = (mem::take(&mut self.round), &mut self.page.events);
        for (position, slot) in slots {
            // The first event is returned regardless of its size, so that every change is readable.
            let Some((event, size)) = slot.filter(|it| events.is_empty() || self.bytes + it.1 <= self.bytes_max) else {
                (self.unlisted, self.overflows) = (Some(position), self.overflows + 1);
                break;
            };
            events.push(event);
            self.bytes += size;
        }
        // The margin allows for somewhat larger events than this round's.
        let room = self.bytes_max.saturating_sub(self.bytes) / 8 * 7;
        self.wanted = (room / (bytes / loaded.max(1)).max(1)).min(GROWTH * events.len());
        let may_continue = self.unlisted.is_some() && !self.listable.is_spent() && self.overflows < OVERFLOWS_MAX;
        may_continue && self.wanted > events.len() / 4
    }
}

/// One key's values, which must be asked for in revision order.
struct Versions<'a> {
    kv: &'a dyn KvStore,
    pins: &'a Pins,
    query: &'a EventQuery,
    /// The replaced values, or `None` if a single lookup is enough.
    rows: Option<RowScan<'a>>,
    /// The last of those rows: the revision that replaced it, and its value.
    row: Option<(u64, StoredValue)>,
}

impl<'a> Versions<'a> {
    fn new(kv: &'a dyn KvStore, pins: &'a Pins, query: &'a EventQuery, run: &[Listed]) -> Versions<'a> {
        let Listed { key, position, kind, .. } = &run[0];
        let needs_previous = query.previous && *kind != Kind::Created;
        let rows = (needs_previous || run.len() > 1).then(|| {
            let from = Bound::Included(layout::history_key(key, position.revision.0 + u64::from(!needs_previous)));
            let rows = RowScan::new(kv, ScanRange { from, ..KeyRange::key(key.clone()).history(false) });
            // A further row would stay in memory with these, although nothing counts it.
            let puts = run.iter().filter(|change| matches!(change.kind, Kind::Created | Kind::Updated)).count();
            rows.expecting(puts + usize::from(needs_previous)).with_values(query.values || query.previous)
        });
        Versions { kv, pins, query, rows, row: None }
    }

    /// Returns the first value that was replaced at a revision or later, with the revision that replaced it.
    fn replaced_from(&mut self, revision: u64) -> Result<Option<(u64, StoredValue)>> {
        while self.row.as_ref().is_none_or(|(replaced, _)| *replaced < revision) {
            let Some((row, bytes)) = self.rows.as_mut().and_then(Iterator::next).transpose()? else { return Ok(None) };
            self.row = Some((layout::replaced_at(&row)?, StoredValue::decode(&row, bytes)?));
        }
        Ok(self.row.clone())
    }

    /// Returns an event, and the number of bytes that it took to read.
    fn event(&mut self, change: &Listed) -> Result<(Event, usize)> {
        let key = change.key.clone();
        let revision = change.position.revision;
        let missing = || damaged(&layout::history_key(&change.key, revision.0), "a value in the history is missing");
        let previous = match self.query.previous && change.kind != Kind::Created {
            true => Some(self.replaced_from(revision.0)?.filter(|it| it.0 == revision.0).ok_or_else(missing)?.1),
            false => None,
        };
        let mut bytes = 2 * key.len() + previous.as_ref().map_or(0, |previous| previous.value.len());
        let previous = previous.map(|value| record(key.clone(), value, true));
        let (change, lease) = match change.kind {
            Kind::Created | Kind::Updated => {
                let value = self.written_at(&key, revision)?.ok_or_else(missing)?;
                bytes += value.head.value_len;
                let Record { key, value, lease } = record(key, value, self.query.values);
                (Change::Put { key, value }, lease)
            }
            Kind::Expired => (Change::Expired { key }, None),
            Kind::Deleted | Kind::Collected => (Change::Deleted { key }, None),
        };
        Ok((Event { revision, change, lease, previous }, bytes))
    }

    fn written_at(&mut self, key: &[u8], revision: Revision) -> Result<Option<StoredValue>> {
        if let Some((_, value)) = self.replaced_from(revision.0 + 1)?.filter(|it| it.1.head.modified == revision) {
            return Ok(Some(value));
        }
        // The value is current, or has been replaced since the scan.
        let pinned = Some(PinnedRevision { revision: revision.0, pins: self.pins });
        // No clear can have hidden a value at the revision that wrote it.
        View { kv: self.kv, pinned, expired_at: None, hidden: &[] }.find(key, self.query.values)
    }
}
