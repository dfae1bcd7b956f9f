//! Streams: one element row for each entry, and index rows for the [consumer groups](group).
//!
//! An entry's suffix is its ID (u128). Its value holds alternating fields and values, each prefixed with its length
//! (u32).

pub(crate) mod group;
mod id;

use std::ops::RangeInclusive;

use bytes::{Buf, BufMut, Bytes};

pub(crate) use self::{
    group::{Consumer, Group, Pending},
    id::Id,
};
use super::{Collection, Db, Failure, Kind, Result, Scan, db::ROW_BYTES, eager_len_max, placement::ELEMENT};
use crate::cpu;

/// Number of entries that approximate trimming removes at once, which is the size of Redis's nodes.
pub(crate) const BATCH_LEN: u64 = 100;

pub(crate) struct Entry {
    pub(crate) id: Id,
    /// Alternating fields and values.
    pub(crate) words: Vec<Bytes>,
}

/// A stream's metadata, which its head's `extra` holds in this order. Any change to it wakes the blocked clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The ID that a new entry must exceed.
    pub(crate) last_id: Id,
    /// The highest ID that `XDEL` has removed.
    pub(crate) max_deleted_id: Id,
    /// An ID up to which the first batch is known to extend, so that most trims by ID read nothing.
    batch_end: Id,
    pub(crate) entries_added: u64,
    /// The number of changes to groups that their blocked clients had to notice.
    wakeups: u64,
}

impl Meta {
    pub(crate) fn decode(mut extra: Bytes) -> Option<Meta> {
        Some(Meta {
            last_id: Id::read(&mut extra)?,
            max_deleted_id: Id::read(&mut extra)?,
            batch_end: Id::read(&mut extra)?,
            entries_added: extra.try_get_u64().ok()?,
            wakeups: extra.try_get_u64().ok()?,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut extra = Vec::with_capacity(64);
        [self.last_id, self.max_deleted_id, self.batch_end].iter().for_each(|id| extra.put_slice(&id.encode()));
        extra.put_u64(self.entries_added);
        extra.put_u64(self.wakeups);
        extra
    }
}

/// The entries that trimming keeps.
#[derive(Clone, Copy)]
pub(crate) enum Retention {
    MaxLen(u64),
    MinId(Id),
}

/// An open stream. Every change to it or its groups takes effect with [`Stream::save`].
pub(crate) struct Stream {
    collection: Collection,
    len: u64,
    pub(crate) meta: Meta,
}

impl Stream {
    pub(crate) fn open(db: &mut Db<'_>, key: &Bytes) -> Result<Option<Stream>> {
        let Some(mut collection) = Collection::open(db, Kind::Stream, key)? else { return Ok(None) };
        let meta = Meta::decode(collection.extra().clone()).ok_or_else(Failure::inconsistent)?;
        Ok(Some(Stream { len: collection.len(db)?, collection, meta }))
    }

    pub(crate) fn create(db: &mut Db<'_>, key: &Bytes) -> Result<Stream> {
        Ok(Stream { collection: Collection::create(db, Kind::Stream, key)?, len: 0, meta: Meta::default() })
    }

    /// Returns the client's key.
    pub(crate) fn key(&self) -> &Bytes {
        self.collection.name()
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    fn grow(&mut self, entries: i64) {
        self.len = self.len.saturating_add_signed(entries);
        self.collection.grow(entries);
    }

    pub(crate) fn entry(&self, db: &mut Db<'_>, id: Id) -> Result<Option<Entry>> {
        self.collection.elements().get(db, &id.encode())?.map(|value| entry(db, id, value)).transpose()
    }

    pub(crate) fn contains(&self, db: &mut Db<'_>, id: Id) -> Result<bool> {
        Ok(self.collection.elements().get(db, &id.encode())?.is_some())
    }

    /// Returns up to `limit` entries from a range.
    pub(crate) fn range(
        &self,
        db: &mut Db<'_>,
        ids: RangeInclusive<Id>,
        reverse: bool,
        limit: u64,
    ) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        // Fast path: readers that have caught up poll constantly.
        if *ids.start() > self.meta.last_id {
            return Ok(entries);
        }
        let mut scan = self.scan(ids, reverse, limit.min(self.len));
        while (entries.len() as u64) < limit
            && let Some((id, value)) = next(db, &mut scan)?
        {
            entries.push(entry(db, id, value)?);
        }
        Ok(entries)
    }

    fn scan(&self, ids: RangeInclusive<Id>, reverse: bool, expected: u64) -> Scan {
        let rows = ids.start().encode()..=ids.end().encode();
        self.collection.elements().scan(rows, reverse).expecting(expected.min(BATCH_LEN) as usize)
    }

    /// Returns the first or the last entry's ID, or [`Id::MIN`] if the stream is empty.
    pub(crate) fn end_id(&self, db: &mut Db<'_>, is_last: bool) -> Result<Id> {
        Ok(next(db, &mut self.scan(Id::MIN..=Id::MAX, is_last, 1))?.map_or(Id::MIN, |(id, _)| id))
    }

    /// Adds an entry whose ID is higher than all earlier IDs.
    pub(crate) fn append(&mut self, db: &mut Db<'_>, id: Id, words: &[Bytes]) -> Result<()> {
        self.collection.elements().put(db, &id.encode(), encode_words(words))?;
        (self.meta.last_id, self.meta.entries_added) = (id, self.meta.entries_added.saturating_add(1));
        self.grow(1);
        Ok(())
    }

    /// Deletes an entry. Returns whether it existed.
    pub(crate) fn delete(&mut self, db: &mut Db<'_>, id: Id) -> Result<bool> {
        let exists = self.contains(db, id)?;
        if exists {
            self.remove(db, id)?;
            self.meta.max_deleted_id = self.meta.max_deleted_id.max(id);
        }
        Ok(exists)
    }

    /// Removes an existing entry as a trim does, without recording a gap.
    pub(crate) fn remove(&mut self, db: &mut Db<'_>, id: Id) -> Result<()> {
        self.grow(-1);
        self.collection.elements().delete(db, &id.encode())
    }

    /// Sets the ID that a new entry must exceed. No entry may have a higher ID.
    pub(crate) fn set_last_id(&mut self, id: Id) {
        (self.meta.last_id, self.meta.batch_end) = (id, Id::MIN);
    }

    /// Removes the oldest entries, and returns their number. With a `batch_limit`, it removes only whole batches, and
    /// no more entries than that. The stream's last batch may be short.
    pub(crate) fn trim(&mut self, db: &mut Db<'_>, retention: Retention, batch_limit: Option<u64>) -> Result<u64> {
        let (step, limit) = batch_limit.map_or((1, u64::MAX), |limit| (BATCH_LEN, limit));
        let (max_len, min_id, expected) = match retention {
            Retention::MaxLen(max_len) => (max_len, None, self.len.saturating_sub(max_len)),
            Retention::MinId(min_id) if batch_limit.is_some() && min_id <= self.meta.batch_end => return Ok(0),
            Retention::MinId(min_id) => (0, Some(min_id), step),
        };
        // The entries that stay are quicker to count.
        if batch_limit.is_none() && min_id.is_none() && expected > max_len.max(eager_len_max()) {
            let mut scan = self.scan(Id::MIN..=Id::MAX, true, max_len + 1);
            scan.skip(db, max_len)?;
            let (last, _) = next(db, &mut scan)?.ok_or_else(Failure::inconsistent)?;
            if self.remove_until(db, last, expected)? {
                return Ok(expected);
            }
        }
        let mut scan = self.scan(Id::MIN..=Id::MAX, false, expected);
        let mut ids = Vec::new();
        let mut is_heavy = false;
        loop {
            let removed = ids.len();
            let rest = self.len - ids.len() as u64;
            let len = step.min(rest);
            if len == 0 || rest - len < max_len || removed as u64 + len > limit {
                break;
            }
            db.keep(len as usize * size_of::<Id>())?;
            let mut batch_bytes = 0;
            for _ in 0..len {
                let (id, value) = next(db, &mut scan)?.ok_or_else(Failure::inconsistent)?;
                ids.push(id);
                batch_bytes += value.len();
            }
            if let Some(end) = ids.last().filter(|end| min_id.is_some_and(|min_id| **end >= min_id)) {
                self.meta.batch_end = *end;
                ids.truncate(removed);
                break;
            }
            is_heavy = db.exceeds_trim_limit(batch_bytes);
        }
        let count = ids.len() as u64;
        if count <= eager_len_max() && !is_heavy || !self.remove_until(db, ids[ids.len() - 1], count)? {
            ids.into_iter().try_for_each(|id| self.remove(db, id))?;
        }
        Ok(count)
    }

    /// Removes the first `count` entries, which end at `last`, as a [range](Collection::remove_range).
    fn remove_until(&mut self, db: &mut Db<'_>, last: Id, count: u64) -> Result<bool> {
        let is_removed = self.collection.remove_range(db, ELEMENT, ..=last.encode())?;
        self.grow(if is_removed { -count.cast_signed() } else { 0 });
        Ok(is_removed)
    }

    /// Wakes the blocked clients once the stream is saved.
    pub(crate) fn wake_clients(&mut self) {
        self.meta.wakeups = self.meta.wakeups.wrapping_add(1);
    }

    pub(crate) fn save(mut self, db: &mut Db<'_>) -> Result<()> {
        self.collection.set_extra(self.meta.encode());
        self.collection.save(db)
    }

    /// Returns the first ID in a range that has an entry.
    pub(crate) fn first_id(&self, db: &mut Db<'_>, ids: RangeInclusive<Id>) -> Result<Option<Id>> {
        Ok(next(db, &mut self.scan(ids, false, 1))?.map(|(id, _)| id))
    }
}

/// Returns the next row from a scan whose suffixes are IDs.
fn next(db: &mut Db<'_>, scan: &mut Scan) -> Result<Option<(Id, Bytes)>> {
    let Some((mut suffix, value)) = scan.next(db)? else { return Ok(None) };
    Ok(Some((Id::read(&mut suffix).ok_or_else(Failure::inconsistent)?, value)))
}

/// Decodes an entry, and counts it as [kept](Db::keep).
fn entry(db: &mut Db<'_>, id: Id, value: Bytes) -> Result<Entry> {
    db.keep(2 * ROW_BYTES + value.len())?;
    let words = decode_words(value).ok_or_else(Failure::inconsistent)?;
    db.keep(words.len() * size_of::<Bytes>())?;
    db.spend(words.len() * cpu::ITEM)?;
    Ok(Entry { id, words })
}

fn encode_words(words: &[Bytes]) -> Vec<u8> {
    let mut value = Vec::with_capacity(words.iter().map(|word| 4 + word.len()).sum());
    for word in words {
        // Requests are far smaller than 4 GiB.
        value.put_u32(word.len() as u32);
        value.put_slice(word);
    }
    value
}

fn decode_words(mut value: Bytes) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    while !value.is_empty() {
        let len = usize::try_from(value.try_get_u32().ok()?).ok().filter(|len| *len <= value.len())?;
        words.push(value.split_to(len));
    }
    Some(words)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_bytes_decode_to_rows_that_survive_encoding(
            bytes in vec(prop_oneof![6 => Just(0_u8), 1 => 0..4_u8, 1 => any::<u8>()], 0..80),
        ) {
            let value = Bytes::from(bytes);
            let encoded = [
                decode_words(value.clone()).map(|words| encode_words(&words)),
                Meta::decode(value.clone()).map(|meta| meta.encode()),
                group::State::decode(value.clone()).map(|state| state.encode()),
                Consumer::decode(value.clone()).map(|consumer| consumer.encode()),
                Pending::decode(Id::MIN, value.clone()).map(|pending| pending.encode()),
            ];
            prop_assert!(encoded.iter().flatten().all(|encoded| value.starts_with(encoded)));
        }

        #[test]
        fn ids_survive_printing(word in "[0-9+* -]{0,42}") {
            if let Some(id) = Id::parse(word.as_bytes(), 0) {
                prop_assert_eq!(Id::parse(id.to_string().as_bytes(), 1), Some(id));
            }
        }
    }
}
