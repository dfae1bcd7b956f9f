//! Buffers writes that have not reached the store, and merges them into reads.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Expiry, KeyRange, Result, Revision,
    procedure::{Effect, KeyCount},
    store::ScanPage,
};

use super::Source;

/// Maximum number of rows to read from the underlying source at once, while skipping rows that the overlay deletes.
const PAGE_LEN_MAX: usize = 4096;

/// The last write to each key, with a tag that names its writer.
#[derive(Debug, Default)]
pub(crate) struct Overlay(BTreeMap<Bytes, (Effect, u64)>);

impl Overlay {
    pub(crate) fn effect(&self, key: &[u8]) -> Option<&Effect> {
        self.0.get(key).map(|(effect, _)| effect)
    }

    /// Merges a write with the previous write to the same key, and returns the previous write.
    pub(crate) fn write(&mut self, key: Bytes, effect: Effect, tag: u64) -> Option<Effect> {
        let previous = self.0.entry(key);
        let std::collections::btree_map::Entry::Occupied(mut previous) = previous else {
            previous.or_insert((effect, tag));
            return None;
        };
        let effect = match (effect, &previous.get().0) {
            (Effect::Put(value, Expiry::Keep), Effect::Put(_, kept) | Effect::Expire(kept)) => {
                Effect::Put(value, *kept)
            }
            (Effect::Put(value, Expiry::Keep), _) => Effect::Put(value, Expiry::Never),
            (Effect::Expire(expiry), Effect::Put(value, _)) => Effect::Put(value.clone(), expiry),
            (effect, _) => effect,
        };
        Some(previous.insert((effect, tag)).0)
    }

    /// Replaces or removes the write to a key, and returns the previous one.
    pub(super) fn replace(&mut self, key: Bytes, effect: Option<Effect>) -> Option<Effect> {
        let previous = match effect {
            Some(effect) => self.0.insert(key, (effect, 0)),
            None => self.0.remove(&key),
        };
        previous.map(|(effect, _)| effect)
    }

    /// Removes a write that has reached the store, unless a later write has replaced it.
    pub(crate) fn retire(&mut self, key: Bytes, tag: u64) {
        if let std::collections::btree_map::Entry::Occupied(entry) = self.0.entry(key)
            && entry.get().1 == tag
        {
            entry.remove();
        }
    }

    /// Returns the writes in a range, in key order.
    pub(super) fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = (&Bytes, &Effect)> {
        let rows = (!range.is_empty()).then(|| self.0.range::<Bytes, _>((range.from.as_ref(), range.to.as_ref())));
        rows.into_iter().flatten().map(|(key, (effect, _))| (key, effect))
    }

    pub(super) fn into_writes(self) -> Vec<(Bytes, Effect)> {
        self.0.into_iter().map(|(key, (effect, _))| (key, effect)).collect()
    }

    /// Returns the first rows in a range, merged with those from the underlying source.
    pub(super) fn page(
        &self,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
        mut below: impl FnMut(&KeyRange, usize) -> Result<ScanPage>,
    ) -> Result<ScanPage> {
        if self.range(range).next().is_none() {
            return below(range, limit);
        }
        let mut rest = range.clone();
        let mut want = limit;
        loop {
            let ScanPage { entries, more } = below(&rest, want)?;
            let mut covered = rest.clone();
            if let Some((last, _)) = entries.last().filter(|_| more) {
                (covered, rest) = rest.split(last, reverse);
            }
            let writes = self.range(&covered);
            let is_end = !more || entries.is_empty();
            let mut entries =
                if reverse { merge(entries, writes.rev(), true, limit) } else { merge(entries, writes, false, limit) };
            if is_end || !entries.is_empty() {
                let more = !is_end || entries.len() > limit;
                entries.truncate(limit);
                return Ok(ScanPage { entries, more });
            }
            want = want.saturating_mul(8).min(PAGE_LEN_MAX);
        }
    }
}

/// Applies writes to rows, both in scan order. Stops once there are more than `limit` rows.
fn merge<'a>(
    rows: Vec<(Bytes, Bytes)>,
    writes: impl Iterator<Item = (&'a Bytes, &'a Effect)>,
    reverse: bool,
    limit: usize,
) -> Vec<(Bytes, Bytes)> {
    let mut merged = Vec::with_capacity(rows.len());
    let mut rows = rows.into_iter().peekable();
    for (key, effect) in writes {
        while let Some(row) = rows.next_if(|(row, _)| if reverse { row > key } else { row < key }) {
            merged.push(row);
        }
        let replaced = rows.next_if(|(row, _)| row == key);
        match effect {
            Effect::Put(value, _) => merged.push((key.clone(), value.clone())),
            Effect::Expire(_) => merged.extend(replaced),
            Effect::Edit(..) => unreachable!("only log entries hold edits"),
            Effect::Delete | Effect::Release => {}
        }
        if merged.len() > limit {
            return merged;
        }
    }
    merged.extend(rows);
    merged
}

/// The store, with the effects that are still being replicated.
pub(crate) struct Layered<'a> {
    pub(crate) pending: &'a Overlay,
    pub(crate) below: &'a dyn Source,
}

impl Source for Layered<'_> {
    fn get(&self, key: &Bytes) -> Result<Option<(Bytes, Revision)>> {
        let uncommitted = |value| (value, Revision(u64::MAX));
        Ok(match self.pending.effect(key) {
            None => self.below.get(key)?,
            Some(Effect::Edit(..)) => unreachable!("only log entries hold edits"),
            Some(Effect::Put(value, _)) => Some(uncommitted(value.clone())),
            Some(Effect::Expire(_)) => self.below.get(key)?.map(|(value, _)| uncommitted(value)),
            Some(Effect::Delete | Effect::Release) => None,
        })
    }

    fn is_rewritten(&self, key: &Bytes) -> Result<bool> {
        if self.pending.effect(key).is_none() {
            return Ok(false);
        }
        Ok(self.get(key)?.map(|(value, _)| value) == self.below.get(key)?.map(|(value, _)| value))
    }

    fn expiry(&self, key: &Bytes) -> Result<Option<Expiry>> {
        Ok(match self.pending.effect(key) {
            None => self.below.expiry(key)?,
            Some(Effect::Edit(..)) => unreachable!("only log entries hold edits"),
            Some(Effect::Put(_, Expiry::Keep)) => Some(self.below.expiry(key)?.unwrap_or_default()),
            Some(Effect::Put(_, expiry) | Effect::Expire(expiry)) => Some(*expiry),
            Some(Effect::Delete | Effect::Release) => None,
        })
    }

    fn lease_deadline(&self, key: &Bytes) -> Result<Option<Duration>> {
        self.below.lease_deadline(key)
    }

    fn page(&self, range: &KeyRange, reverse: bool, limit: usize) -> Result<ScanPage> {
        self.pending.page(range, reverse, limit, |range, limit| self.below.page(range, reverse, limit))
    }

    /// The store's count may or may not include the pending writes.
    fn key_count(&self, _: u32) -> Result<Option<KeyCount>> {
        Ok(None)
    }

    fn times(&self) -> Result<(Duration, Duration)> {
        self.below.times()
    }

    fn time_resolution(&self) -> Duration {
        self.below.time_resolution()
    }

    fn unix_start(&self) -> super::clock::AgreedStart {
        self.below.unix_start()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use proptest::{collection::btree_map, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn pages_show_the_rows_with_the_writes_applied(
            stored in btree_map(0..40_u8, any::<u8>(), 0..30),
            writes in btree_map(0..40_u8, any::<Option<u8>>(), 0..30),
            reverse: bool,
            limit in 1..6_usize,
        ) {
            let bytes = |byte: u8| Bytes::from(vec![byte]);
            let stored: BTreeMap<_, _> = stored.into_iter().map(|(key, value)| (bytes(key), bytes(value))).collect();
            let mut overlay = Overlay::default();
            let mut expected = stored.clone();
            for (key, value) in writes {
                overlay.write(bytes(key), value.map_or(Effect::Delete, |it| Effect::Put(bytes(it), Expiry::Never)), 0);
                match value {
                    Some(value) => expected.insert(bytes(key), bytes(value)),
                    None => expected.remove(&bytes(key)),
                };
            }
            let ordered = |rows: &BTreeMap<Bytes, Bytes>, range: &KeyRange| {
                let mut rows: Vec<_> = rows.clone().into_iter().filter(|(key, _)| range.contains(key)).collect();
                if reverse {
                    rows.reverse();
                }
                rows
            };
            let below = |range: &KeyRange, limit: usize| {
                let rows = ordered(&stored, range);
                Ok(ScanPage { more: rows.len() > limit, entries: rows.into_iter().take(limit).collect() })
            };
            let mut rest = KeyRange::all();
            let mut found = Vec::new();
            loop {
                let page = overlay.page(&rest, reverse, limit, below).unwrap();
                prop_assert!(page.entries.len() <= limit);
                found.extend(page.entries);
                if !page.more {
                    break;
                }
                *(if reverse { &mut rest.to } else { &mut rest.from }) = Bound::Excluded(found.last().unwrap().0.clone());
            }
            prop_assert_eq!(found, ordered(&expected, &KeyRange::all()));
        }
    }
}
