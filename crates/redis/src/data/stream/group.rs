//! Consumer groups, their consumers and their pending entries.
//!
//! | Index row | Value |
//! |---|---|
//! | `g`, group | Last delivered ID, entries read (u64, all ones if unknown), pending entries (u64), consumers (u64) |
//! | `c`, group, consumer | Time last seen (i64), pending entries (u64), time last active (i64) if it differs |
//! | `p`, group, ID | Delivery time (i64), delivery count (u64), consumer |
//! | `q`, group, consumer, ID | Empty |
//!
//! A name that is not last in its row key is prefixed with its length and a colon. Times are Unix milliseconds.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::{Buf, Bytes};
use coracle_level::{KeyRange, procedure::Margin};

use super::{Id, Stream, next};
use crate::{
    data::{Db, Failure, Result, Rows, Scan, eager_len_max, keys::with_len, placement::INDEX},
    error,
};

/// Maximum length of a group or consumer name. A row key holds both.
const NAME_BYTES_MAX: usize = 16 << 10;
/// Room below which consumers must not grow, so that they can still read their pending entries.
const ROOM_BYTES_MIN: u64 = 4 << 10;

/// The state stored in a group's row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct State {
    /// The ID after which entries are new to the group.
    pub(crate) last_id: Id,
    /// The number of entries that were ever added up to `last_id`, if it is known.
    pub(crate) entries_read: Option<u64>,
    pub(crate) pending: u64,
    pub(crate) consumers: u64,
}

impl State {
    pub(crate) fn decode(mut value: Bytes) -> Option<State> {
        Some(State {
            last_id: Id::read(&mut value)?,
            entries_read: Some(value.try_get_u64().ok()?).filter(|read| *read != u64::MAX),
            pending: value.try_get_u64().ok()?,
            consumers: value.try_get_u64().ok()?,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let counts = [self.entries_read.unwrap_or(u64::MAX), self.pending, self.consumers].map(u64::to_be_bytes);
        [&self.last_id.encode(), counts.as_flattened()].concat()
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Consumer {
    pub(crate) seen_at: i64,
    /// The time at which the consumer last received or claimed an entry, or -1 if it never has.
    pub(crate) active_at: i64,
    pub(crate) pending: u64,
}

impl Consumer {
    pub(crate) fn decode(mut value: Bytes) -> Option<Consumer> {
        let seen_at = value.try_get_i64().ok()?;
        let pending = value.try_get_u64().ok()?;
        Some(Consumer { seen_at, active_at: value.try_get_i64().unwrap_or(seen_at), pending })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let fields = [self.seen_at.to_be_bytes(), self.pending.to_be_bytes(), self.active_at.to_be_bytes()];
        fields[..if self.active_at == self.seen_at { 2 } else { 3 }].concat()
    }
}

/// An entry that was delivered but not acknowledged.
pub(crate) struct Pending {
    pub(crate) id: Id,
    pub(crate) consumer: Bytes,
    pub(crate) delivered_at: i64,
    pub(crate) deliveries: u64,
}

impl Pending {
    /// Returns the milliseconds since the last delivery, which may have been timestamped by another node's clock.
    pub(crate) fn idle(&self, now: i64) -> i64 {
        now.saturating_sub(self.delivered_at).max(0)
    }

    pub(crate) fn decode(id: Id, mut value: Bytes) -> Option<Pending> {
        let delivered_at = value.try_get_i64().ok()?;
        let deliveries = value.try_get_u64().ok()?;
        Some(Pending { id, consumer: value, delivered_at, deliveries })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [&self.delivered_at.to_be_bytes(), &self.deliveries.to_be_bytes(), &self.consumer[..]].concat()
    }
}

/// An open consumer group. Its counts and consumers are written by [`Group::save`].
pub(crate) struct Group {
    index: Rows,
    pub(crate) name: Bytes,
    pub(crate) state: State,
    /// The state in the group's row.
    stored: Option<State>,
    /// The consumers that have changed.
    changed: BTreeMap<Bytes, Consumer>,
}

impl Stream {
    pub(crate) fn group(&self, db: &mut Db<'_>, name: &Bytes) -> Result<Option<Group>> {
        error::check_size("group name", name.len(), NAME_BYTES_MAX)?;
        let value = self.collection.index().get(db, &group_row(name))?;
        value.map(|value| self.decode_group(name.clone(), value)).transpose()
    }

    /// Returns all groups, sorted by name.
    pub(crate) fn groups(&self, db: &mut Db<'_>) -> Result<Vec<Group>> {
        let rows = self.collection.index().under(b"g").scan(.., false).take(db, usize::MAX)?;
        rows.into_iter().map(|(name, value)| self.decode_group(name, value)).collect()
    }

    fn decode_group(&self, name: Bytes, value: Bytes) -> Result<Group> {
        let state = State::decode(value).ok_or_else(Failure::inconsistent)?;
        Ok(Group { index: self.collection.index(), name, state, stored: Some(state), changed: BTreeMap::new() })
    }

    /// Creates a group, which must not exist yet.
    pub(crate) fn create_group(&mut self, name: &Bytes) -> Group {
        let index = self.collection.index_mut();
        let state = State { last_id: Id::MIN, entries_read: None, pending: 0, consumers: 0 };
        Group { index, name: name.clone(), state, stored: None, changed: BTreeMap::new() }
    }
}

impl Group {
    /// Returns the group's rows of one type.
    fn rows(&self, letter: u8) -> Rows {
        self.index.under(&with_len(vec![letter], &self.name))
    }

    /// Returns the rows that list a consumer's pending IDs.
    fn owned_rows(&self, consumer: &[u8]) -> Rows {
        self.rows(b'q').under(&with_len(Vec::new(), consumer))
    }

    /// Moves past the stream's next `count` entries, which end at `last_id`.
    pub(crate) fn advance(&mut self, db: &mut Db<'_>, stream: &Stream, count: u64, last_id: Id) -> Result<()> {
        self.state.entries_read = match last_id == stream.meta.last_id {
            true => Some(stream.meta.entries_added),
            false => self.position(stream, stream.end_id(db, false)?).map(|read| read.saturating_add(count)),
        };
        self.state.last_id = last_id;
        Ok(())
    }

    /// Returns how many of the entries that were ever added precede the group's next entry, unless deletions have made
    /// that unknown. `first` is the stream's first ID.
    fn position(&self, stream: &Stream, first: Id) -> Option<u64> {
        let State { last_id, entries_read, .. } = self.state;
        let removed = stream.meta.entries_added.saturating_sub(stream.len());
        if stream.meta.max_deleted_id > last_id.max(first) {
            None
        } else if last_id < first {
            // The stored count lacks the entries that were removed unread.
            Some(removed)
        } else {
            entries_read.or((last_id == first).then(|| removed.saturating_add(1)))
        }
    }

    /// Returns the number of entries that the group has yet to read, unless deletions have made it unknown.
    pub(crate) fn lag(&self, db: &mut Db<'_>, stream: &Stream) -> Result<Option<u64>> {
        let last_id = self.state.last_id;
        if last_id.next().map_or(Ok(None), |next| stream.first_id(db, next..=Id::MAX))?.is_none() {
            return Ok(Some(0));
        }
        let first = stream.end_id(db, false)?;
        if last_id < first {
            return Ok(Some(stream.len()));
        }
        Ok(self.position(stream, first).map(|read| stream.meta.entries_added.saturating_sub(read)))
    }

    pub(crate) fn consumer(&self, db: &mut Db<'_>, name: &Bytes) -> Result<Option<Consumer>> {
        error::check_size("consumer name", name.len(), NAME_BYTES_MAX)?;
        if let Some(consumer) = self.changed.get(name) {
            return Ok(Some(*consumer));
        }
        self.rows(b'c')
            .get(db, name)?
            .map(|value| Consumer::decode(value).ok_or_else(Failure::inconsistent))
            .transpose()
    }

    /// Returns all saved consumers, sorted by name.
    pub(crate) fn consumers(&self, db: &mut Db<'_>) -> Result<Vec<(Bytes, Consumer)>> {
        let rows = self.rows(b'c').scan(.., false).take(db, usize::MAX)?.into_iter();
        rows.map(|(name, value)| Ok((name, Consumer::decode(value).ok_or_else(Failure::inconsistent)?))).collect()
    }

    /// Records that a consumer was seen. A new consumer is created, with its keyspace event.
    pub(crate) fn see(&mut self, db: &mut Db<'_>, stream: &Stream, name: &Bytes, now: i64) -> Result<()> {
        let known = self.consumer(db, name)?;
        if known.is_none() {
            self.state.consumers += 1;
            db.notify(b't', "xgroup-createconsumer", stream.key());
        }
        let known = known.unwrap_or(Consumer { seen_at: now, active_at: -1, pending: 0 });
        // Older formats have one time for both (C26), and so does a store without room for a second.
        let has_both = db.settings().has_third_layout && (db.settings().room)(Margin::Full) >= ROOM_BYTES_MIN;
        let active_at = if has_both { known.active_at } else { now };
        self.changed.insert(name.clone(), Consumer { seen_at: now, active_at, ..known });
        Ok(())
    }

    /// Records that a consumer, which was just [seen](Group::see), has received or claimed an entry.
    pub(crate) fn set_active(&mut self, name: &Bytes, at: i64) {
        self.changed.get_mut(name).into_iter().for_each(|consumer| consumer.active_at = at);
    }

    /// Removes an existing consumer, and its pending entries.
    pub(crate) fn remove_consumer(&mut self, db: &mut Db<'_>, name: &Bytes) -> Result<()> {
        let by_id = self.rows(b'p');
        let owned = self.owned_rows(name);
        let mut scan = owned.scan(.., false);
        while let Some((id, _)) = scan.next(db)? {
            by_id.delete(db, &id)?;
            owned.delete(db, &id)?;
            self.state.pending = self.state.pending.saturating_sub(1);
        }
        self.state.consumers = self.state.consumers.saturating_sub(1);
        self.rows(b'c').delete(db, name)
    }

    pub(crate) fn pending(&self, db: &mut Db<'_>, id: Id) -> Result<Option<Pending>> {
        let value = self.rows(b'p').get(db, &id.encode())?;
        value.map(|value| Pending::decode(id, value).ok_or_else(Failure::inconsistent)).transpose()
    }

    /// Scans the pending entries in a range: a consumer's, or all. The caller probably needs `expected` entries.
    pub(crate) fn scan_pending(
        &self,
        consumer: Option<&Bytes>,
        ids: RangeInclusive<Id>,
        reverse: bool,
        expected: u64,
    ) -> PendingScan {
        let rows = consumer.map_or_else(|| self.rows(b'p'), |name| self.owned_rows(name));
        let scan = rows.scan(ids.start().encode()..=ids.end().encode(), reverse).expecting(expected.min(128) as usize);
        PendingScan { scan, details: consumer.map(|_| self.rows(b'p')) }
    }

    /// Stores a pending entry, whose consumer must exist. `owner` is its previous consumer.
    pub(crate) fn assign(&mut self, db: &mut Db<'_>, pending: &Pending, owner: Option<&Bytes>) -> Result<()> {
        if owner != Some(&pending.consumer) {
            if let Some(owner) = owner {
                self.disown(db, owner, pending.id)?;
            }
            self.owned_rows(&pending.consumer).put(db, &pending.id.encode(), Bytes::new())?;
            self.count(db, &pending.consumer, 1)?;
        }
        self.rows(b'p').put(db, &pending.id.encode(), pending.encode())
    }

    /// Removes a pending entry.
    pub(crate) fn acknowledge(&mut self, db: &mut Db<'_>, pending: &Pending) -> Result<()> {
        self.disown(db, &pending.consumer, pending.id)?;
        self.rows(b'p').delete(db, &pending.id.encode())
    }

    fn disown(&mut self, db: &mut Db<'_>, consumer: &Bytes, id: Id) -> Result<()> {
        self.owned_rows(consumer).delete(db, &id.encode())?;
        self.count(db, consumer, -1)
    }

    /// Changes the number of pending entries for a consumer and the group.
    fn count(&mut self, db: &mut Db<'_>, name: &Bytes, change: i64) -> Result<()> {
        let mut consumer = self.consumer(db, name)?.ok_or_else(Failure::inconsistent)?;
        consumer.pending = consumer.pending.saturating_add_signed(change);
        self.state.pending = self.state.pending.saturating_add_signed(change);
        self.changed.insert(name.clone(), consumer);
        Ok(())
    }

    /// Saves the group and its stream if the state or any consumer has changed.
    pub(crate) fn save(self, db: &mut Db<'_>, stream: Stream) -> Result<()> {
        if self.write(db)? { stream.save(db) } else { Ok(()) }
    }

    /// Writes the group's changes. Returns whether there were any, in which case the stream must be saved.
    pub(crate) fn write(self, db: &mut Db<'_>) -> Result<bool> {
        if self.stored != Some(self.state) {
            self.index.put(db, &group_row(&self.name), self.state.encode())?;
        } else if self.changed.is_empty() {
            return Ok(false);
        }
        let rows = self.rows(b'c');
        self.changed.iter().try_for_each(|(name, consumer)| rows.put(db, name, consumer.encode()))?;
        Ok(true)
    }

    /// Moves the group's cursor. [`Group::save`] then writes even if nothing has changed, because only a write carries
    /// a keyspace event.
    pub(crate) fn set_position(&mut self, last_id: Id, entries_read: Option<u64>) {
        (self.state.last_id, self.state.entries_read, self.stored) = (last_id, entries_read, None);
    }

    /// Deletes all the group's rows, and saves its stream.
    pub(crate) fn destroy(self, db: &mut Db<'_>, mut stream: Stream) -> Result<()> {
        let is_large = self.state.pending.max(self.state.consumers) > eager_len_max();
        for prefix in b"cpq".map(|letter| with_len(vec![letter], &self.name)) {
            if is_large && stream.collection.remove_range(db, INDEX, KeyRange::prefix(&prefix))? {
                continue;
            }
            let rows = self.index.under(&prefix);
            let mut scan = rows.scan(.., false);
            while let Some((suffix, _)) = scan.next(db)? {
                rows.delete(db, &suffix)?;
            }
        }
        self.index.delete(db, &group_row(&self.name))?;
        stream.wake_clients();
        stream.save(db)
    }
}

/// A scan over pending entries. The entries that it has returned may be changed meanwhile.
pub(crate) struct PendingScan {
    scan: Scan,
    /// The rows with the entries, if the scan finds only their IDs.
    details: Option<Rows>,
}

impl PendingScan {
    pub(crate) fn next(&mut self, db: &mut Db<'_>) -> Result<Option<Pending>> {
        let Some((id, value)) = next(db, &mut self.scan)? else { return Ok(None) };
        let value = self.details.as_ref().map_or(Ok(Some(value)), |rows| rows.get(db, &id.encode()))?;
        value.and_then(|value| Pending::decode(id, value)).ok_or_else(Failure::inconsistent).map(Some)
    }
}

fn group_row(name: &[u8]) -> Vec<u8> {
    [b"g", name].concat()
}
