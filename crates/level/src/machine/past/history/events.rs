//! Reads of past changes.

use std::slice;

use bytes::Bytes;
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
        layout::{self, RowScan, damaged},
        read::{Budget, PinnedRevision, View},
        transaction::{Failure, Fallible},
    },
};

/// Budget for one page. Writes are blocked while it is read.
const PAGE: Budget = Budget { rows: if cfg!(test) { 8 } else { 2048 }, bytes: 1 << 20 };

impl LevelMachine {
    pub(crate) fn events(&self, query: &EventQuery) -> Fallible<EventPage> {
        let (current, from) = (Revision(self.applied.0), query.from);
        let (next, latest) = (Position::after(current).max(from), self.past.history.latest(current.0));
        let mut page = EventPage { events: Vec::new(), next, more: false, latest };
        let after = Revision(from.revision.0.saturating_sub(1));
        let Some((floor, last)) = self.past.history.span() else {
            if let Some(last) = self.unchanged_in_tail(&query.range, after.0)? {
                return Ok(EventPage { next: Position::after(Revision(last)), more: true, ..page });
            }
            // Deleting a Redis collection's elements leaves no trace except the head's new revision.
            let is_tracked = query.range.start().is_none_or(is_client_key);
            let unchanged = Condition::Unchanged(query.range.clone(), after);
            return match self.check_conditions(slice::from_ref(&unchanged)) {
                Ok((is_unchanged, _)) if is_unchanged && is_tracked || after >= current => Ok(page),
                Err(failure @ Failure::Storage(_)) => Err(failure),
                _ => Err(Error::Compacted { after, oldest: Revision(self.past.changes.oldest()) }.into()),
            };
        };
        if from.revision.0 < floor {
            return Err(Error::Compacted { after, oldest: Revision(floor - 1) }.into());
        }
        let mut budget = PAGE;
        for row in RowScan::new(&*self.kv, changes(from, last)) {
            let (row, value) = row?;
            let (position, kind, key) = parse_change(&row, &value)?;
            let is_wanted = kind != Kind::Collected && query.range.contains(key);
            let mut event =
                is_wanted.then(|| self.event(query, position.revision, kind, value.slice_ref(key))).transpose()?;
            let bytes = event.as_ref().map_or(0, size);
            if budget.is_spent() || bytes > budget.bytes && !page.events.is_empty() {
                (page.next, page.more) = (position, true);
                break;
            }
            budget.spend(1, bytes);
            if let Some(Event { change: Change::Put { value, .. }, .. }) = event.as_mut().filter(|_| !query.values) {
                value.value = Bytes::new();
            }
            page.events.extend(event);
        }
        Ok(page)
    }

    fn event(&self, query: &EventQuery, revision: Revision, kind: Kind, key: Bytes) -> Result<Event> {
        let replaced = layout::history_key(&key, revision.0);
        let missing = || damaged(&replaced, "a value in the history is missing");
        let previous = match query.previous && kind != Kind::Created {
            true => Some(StoredValue::decode(&replaced, self.kv.get(&replaced)?.ok_or_else(missing)?)?),
            false => None,
        };
        let previous = previous.map(|value| record(key.clone(), value, true));
        let (change, lease) = match kind {
            Kind::Created | Kind::Updated => {
                let pinned = Some(PinnedRevision { revision: revision.0, pins: &self.past.pins });
                let value = View { kv: &*self.kv, pinned, expired_at: None }.get(&key)?.ok_or_else(missing)?;
                let Record { key, value, lease } = record(key, value, true);
                (Change::Put { key, value }, lease)
            }
            Kind::Expired => (Change::Expired { key }, None),
            Kind::Deleted | Kind::Collected => (Change::Deleted { key }, None),
        };
        Ok(Event { revision, change, lease, previous })
    }
}

fn size(event: &Event) -> usize {
    let value = if let Change::Put { value, .. } = &event.change { value.value.len() } else { 0 };
    2 * event.change.key().len() + value + event.previous.as_ref().map_or(0, |record| record.value.value.len())
}
