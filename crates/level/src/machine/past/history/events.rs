//! Reads of past changes.

use std::slice;

use bytes::Bytes;
use coracle_core::ClusterFormat::V0_1_3;
use coracle_storage::Result;

use super::{Kind, changes, parse_change, range::record};
use crate::{
    api::{
        Change, Condition, Error, Revision,
        history::{Event, EventPage, EventQuery, Position, Record},
    },
    machine::{
        LevelMachine,
        collections::is_client_key,
        head::StoredValue,
        layout::{self, FIRST_SCAN_ROWS, damaged},
        read::{Budget, PinnedRevision, View},
        transaction::{Failure, Fallible},
    },
};

/// Budget for one page. Writes are blocked while it is read.
const PAGE: Budget = Budget { rows: if cfg!(test) { 8 } else { 2048 }, bytes: 1 << 20 };
/// Budget for one page's change rows, including those outside the range, which cost little.
const SCANNED: Budget = Budget { rows: if cfg!(test) { 16 } else { 16_384 }, bytes: 2 << 20 };

/// A change whose values have not been read yet.
type Found = (Position, Kind, Bytes);

impl LevelMachine {
    pub(crate) fn events(&self, query: &EventQuery) -> Fallible<EventPage> {
        let (current, from) = (Revision(self.applied.0), query.from);
        let (next, latest) = (Position::after(current).max(from), self.past.history.latest(current.0));
        let mut page = EventPage { events: Vec::new(), next, more: false, latest };
        let after = Revision(from.revision.0.saturating_sub(1));
        let Some((floor, mut last)) = self.past.history.span() else {
            if let Some(last) = self.unchanged_in_tail(&query.range, after.0)? {
                return Ok(EventPage { next: Position::after(Revision(last)), more: true, ..page });
            }
            // Deleting a Redis collection's elements leaves no trace except the head's new revision.
            let is_tracked = query.range.start().is_none_or(is_client_key);
            let unchanged = Condition::Unchanged(query.range.clone(), after);
            self.meter.start(self.format >= V0_1_3);
            return match self.check_conditions(slice::from_ref(&unchanged)) {
                Ok((is_unchanged, _)) if is_unchanged && is_tracked || after >= current => Ok(page),
                Err(failure @ Failure::Storage(_)) => Err(failure),
                _ => Err(Error::Compacted { after, oldest: Revision(self.past.changes.oldest()) }.into()),
            };
        };
        if from.revision.0 < floor {
            return Err(Error::Compacted { after, oldest: Revision(floor - 1) }.into());
        }
        // Nothing may suggest that the reader has passed a revision whose changes are not all recorded yet.
        if let Some(revision) = self.past.hidden.first_overlap(from.revision.0, &query.range) {
            last = revision - 1;
            (page.next, page.latest) = (Position::after(Revision(last)).max(from), Revision(last));
        }
        let (found, mut rest) = self.find_changes(query, last)?;
        let mut room = PAGE.bytes;
        for (position, kind, key) in found {
            let (event, bytes) = self.event(query, position.revision, kind, key)?;
            if bytes > room && !page.events.is_empty() {
                rest = Some(position);
                break;
            }
            room = room.saturating_sub(bytes);
            page.events.push(event);
        }
        (page.next, page.more) = (rest.unwrap_or(page.next), rest.is_some());
        Ok(page)
    }

    /// Returns the next changes in the query's range up to revision `last`, and the next position if more follow.
    fn find_changes(&self, query: &EventQuery, last: u64) -> Result<(Vec<Found>, Option<Position>)> {
        let (mut found, mut rest, mut budget) = (Vec::new(), None, SCANNED);
        layout::visit(&*self.kv, changes(query.from, last), FIRST_SCAN_ROWS, |row, value| {
            let (position, kind, key) = parse_change(row, value)?;
            if budget.is_spent() || found.len() == PAGE.rows {
                rest = Some(position);
            } else if kind != Kind::Collected && query.range.contains(key) {
                found.push((position, kind, Bytes::copy_from_slice(key)));
            }
            budget.spend(1, key.len());
            Ok(rest.is_none())
        })?;
        Ok((found, rest))
    }

    /// Returns an event, and the number of bytes that it took to read.
    fn event(&self, query: &EventQuery, revision: Revision, kind: Kind, key: Bytes) -> Result<(Event, usize)> {
        let replaced = || layout::history_key(&key, revision.0);
        let missing = || damaged(&replaced(), "a value in the history is missing");
        let previous = match (query.previous && kind != Kind::Created).then(replaced) {
            Some(row) => Some(StoredValue::decode(&row, self.kv.get(&row)?.ok_or_else(missing)?)?),
            None => None,
        };
        let mut bytes = 2 * key.len() + previous.as_ref().map_or(0, |previous| previous.value.len());
        let previous = previous.map(|value| record(key.clone(), value, true));
        let (change, lease) = match kind {
            Kind::Created | Kind::Updated => {
                let pinned = Some(PinnedRevision { revision: revision.0, pins: &self.past.pins });
                // No clear can have hidden a value at the revision that wrote it.
                let view = View { kv: &*self.kv, pinned, expired_at: None, hidden: &[] };
                let value = view.find(&key, query.values)?.ok_or_else(missing)?;
                bytes += value.head.value_len;
                let Record { key, value, lease } = record(key, value, true);
                (Change::Put { key, value }, lease)
            }
            Kind::Expired => (Change::Expired { key }, None),
            Kind::Deleted | Kind::Collected => (Change::Deleted { key }, None),
        };
        Ok((Event { revision, change, lease, previous }, bytes))
    }
}
