//! Chooses the form of a procedure's writes, so that one entry can hold them (C33).
//!
//! | Limit | Methods |
//! |---|---|
//! | Entry size | Edit packed collections in place, or else unpack them, so that their rows can be staged |
//! | Stored bytes that an entry replaces | Trim by range, or else write the remaining elements as a new collection |
//! | Quota | Delete some dead rows at once, and omit a list's rank index and the hints for derived events |
//!
//! The store's refusal of the last two is final, because the session keeps it. They are therefore checked in advance.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use coracle_level::{
    Expiry, KeyRange,
    internal::simulator::limit,
    procedure::{CollectionHead, Effect, Margin, PACKED, READ_BYTES_MAX, claim_row, elements_prefix, split_versioned},
};

use super::{
    Collection, Db, Failure, Head, Kind, Object, Placement, Result, db::ROW_BYTES, keys, packed, rank_index::Index,
    relocation::STEP_BYTES,
};

/// Total size of the packed heads up to which a procedure saves the work of comparing their elements.
const UNEDITED_BYTES_MAX: usize = 64 << 10;
/// Size up to which a packed head takes no more of an entry than a staged collection's head and guard.
const UNSTAGED_BYTES_MAX: usize = 256;
/// Total size of the elements up to which a procedure's trims delete their rows themselves.
const TRIMMED_BYTES_MAX: usize = 16 << 20;
/// Room that the entries in flight may take before this procedure's entry is applied.
const IN_FLIGHT_BYTES: usize = 8 << 20;
/// Number of attempts to free enough. Deleting dead rows changes the head too, which may then need more.
const FREEING_ROUNDS: usize = 4;

impl Db<'_> {
    /// Returns whether a collection may be saved as a packed head of this size.
    pub(super) fn may_pack(&self, key: &Bytes, bytes: usize, is_created: bool) -> bool {
        let is_edited = || self.settings.has_edits && !is_created && self.stored_packed(key).is_some();
        bytes <= self.settings.value_bytes_max
            && (!self.settings.is_oversized || bytes <= UNSTAGED_BYTES_MAX || is_edited())
    }

    fn stored_packed(&self, key: &Bytes) -> Option<&Bytes> {
        self.seen.get(key)?.value.as_ref().filter(|value| value.starts_with(PACKED))
    }

    /// Returns the edits that replace the writes to packed heads.
    pub(super) fn edits(&self) -> BTreeMap<Bytes, Effect> {
        let heads = self.seen.keys().filter_map(|key| match self.writes.effect(key)? {
            Effect::Put(new, expiry) => Some((key, self.stored_packed(key)?, new, *expiry)),
            _ => None,
        });
        if !self.settings.has_edits
            || heads.clone().map(|(_, _, new, _)| new.len()).sum::<usize>() <= limit(UNEDITED_BYTES_MAX, 64)
        {
            return BTreeMap::new();
        }
        let small = heads.filter(|(_, _, new, _)| new.len() <= u16::MAX.into());
        small
            .filter_map(|(key, old, new, expiry)| Some((key.clone(), Effect::Edit(packed::splices(old, new)?, expiry))))
            .collect()
    }

    /// Counts elements that a trim removes. Returns whether they should be removed as a range, however few they are.
    pub(super) fn exceeds_trim_limit(&mut self, bytes: usize) -> bool {
        self.trimmed_bytes += bytes;
        self.trimmed_bytes > TRIMMED_BYTES_MAX
    }

    /// Changes a finished procedure's writes where the store would refuse them. Clients see the same data.
    pub(crate) fn fit(&mut self) -> Result<()> {
        if !self.settings.has_third_layout {
            return Ok(());
        }
        if !self.settings.has_events && self.changes.events.len() > 1 {
            // Subscribers merge an entry's hints anyway.
            let mut hints = HashSet::new();
            self.changes.events.retain(|hint| hints.insert((hint.name, hint.database, hint.key.clone())));
        }
        let events = self.changes.events.len();
        self.fit_read_limit()?;
        let has_room = self.fit_quota()?;
        self.changes.events.truncate(if has_room || self.settings.has_events { events } else { 0 });
        Ok(())
    }

    /// Returns the stored rows that the writes replace or delete, with the lengths of their values.
    fn replaced_rows(&self) -> Result<Vec<(Bytes, usize)>> {
        let created = HashSet::<_>::from_iter(self.changes.created.iter().filter_map(|it| split_versioned(it)));
        let all = KeyRange::all();
        let mut replaced = Vec::new();
        for (row, effect) in self.writes.range(&all) {
            if !matches!(effect, Effect::Expire(_)) && split_versioned(row).is_none_or(|it| !created.contains(&it)) {
                replaced.extend(self.settings.source.get(row)?.map(|(value, _)| (row.clone(), value.len())));
            }
        }
        Ok(replaced)
    }

    fn open_stored(&mut self, key: &Bytes) -> Result<Collection> {
        let (database, name) = keys::named(key).ok_or_else(Failure::inconsistent)?;
        self.select(database);
        match self.object(&name)? {
            Some(Object::Collection(collection)) => Ok(collection),
            _ => Err(Failure::inconsistent()),
        }
    }

    /// Leaves the rows of the heaviest collections to garbage collection, until the entry replaces little enough.
    fn fit_read_limit(&mut self) -> Result<()> {
        // Commands read the elements that they replace, and an entry counts a value at most three times.
        if self.spent() < READ_BYTES_MAX / 3 {
            return Ok(());
        }
        let copies = if self.settings.has_history { 2 } else { 1 };
        let replaced = self.replaced_rows()?;
        let mut total: usize = self.seen.values().flat_map(|seen| &seen.value).map(Bytes::len).sum();
        let mut weights = BTreeMap::new();
        for (row, len) in &replaced {
            total += copies * len;
            if let Some(owner) = split_versioned(row) {
                *weights.entry(owner).or_insert(0) += copies * len;
            }
        }
        if total - weights.values().sum::<usize>() > READ_BYTES_MAX {
            // No copy would make the entry fit.
            return Ok(());
        }
        let mut weights = Vec::from_iter(weights);
        weights.sort_by_key(|(_, weight)| *weight);
        // The rows for events and messages are added later.
        while total + STEP_BYTES > READ_BYTES_MAX
            && let Some(((key, version), weight)) = weights.pop()
        {
            self.abandon_rows(Bytes::copy_from_slice(key), version)?;
            total -= weight;
        }
        Ok(())
    }

    /// Drops the writes under a key and version. If their collection still exists, it is copied to a new version.
    fn abandon_rows(&mut self, key: Bytes, version: u64) -> Result<()> {
        let claim = self.read_row(&claim_row(&key, version))?;
        let claimant = claim.as_deref().and_then(CollectionHead::parse);
        let current = claimant.map_or_else(|| key.clone(), |claim| Bytes::copy_from_slice(claim.body));
        if self.read_row(&current)?.as_deref().and_then(CollectionHead::parse).is_some_and(|it| it.version == version) {
            let mut old = self.open_stored(&current)?;
            let expiry = self.expiry(old.name())?.filter(|expiry| *expiry != Expiry::Never);
            let new = Collection::create(self, old.kind(), old.name())?;
            old.copy_to(self, new)?;
            expiry.map_or(Ok(()), |expiry| self.set_expiry(old.name(), expiry))?;
        }
        self.discard(&elements_prefix(&key, version));
        if self.writes.effect(&key) == Some(&Effect::Release) {
            self.write_row(key, Effect::Delete)?;
        }
        Ok(())
    }

    fn put_bytes(&self) -> usize {
        let bytes = |(key, effect): (&Bytes, &Effect)| match effect {
            Effect::Put(value, _) => key.len() + value.len(),
            _ => 0,
        };
        self.writes.range(&KeyRange::all()).map(bytes).sum()
    }

    /// Returns the number of bytes by which the writes, and `extra` further bytes, grow the data.
    fn growth(&self, extra: usize) -> Result<usize> {
        let freed = self.replaced_rows()?.iter().map(|(row, len)| row.len() + len).sum();
        Ok((self.put_bytes() + extra).saturating_sub(freed))
    }

    /// Returns the keys of the changed collections with rows whose heads pass a test.
    fn written_heads(&self, test: impl Fn(&Bytes, &Head) -> bool) -> Vec<Bytes> {
        let passes = |(key, effect): &(&Bytes, &Effect)| match effect {
            Effect::Put(value, _) if !value.starts_with(PACKED) && keys::named(key).is_some() => {
                Head::decode(value).is_some_and(|head| test(key, &head))
            }
            _ => false,
        };
        self.writes.range(&KeyRange::all()).filter(passes).map(|(key, _)| key.clone()).collect()
    }

    /// Keeps bookkeeping from turning a removal into growth on a full store (C30). Returns whether the events fit too.
    fn fit_quota(&mut self) -> Result<bool> {
        let room = usize::try_from((self.settings.room)(self.changes.margin)).unwrap_or(usize::MAX);
        let events = self.changes.events.iter().map(|event| event.key.len());
        let messages = self.changes.messages.iter().map(|message| message.channel.len() + message.payload.len());
        let extra: usize = events.chain(messages).map(|bytes| ROW_BYTES + bytes).sum();
        if self.put_bytes() + extra + IN_FLIGHT_BYTES <= room {
            return Ok(true);
        }
        self.free_dead_rows(room, extra)?;
        if self.put_bytes() + extra <= room || self.growth(extra)? <= room {
            return Ok(true);
        }
        let lists = self.written_heads(|_, head| head.kind == Kind::List && head.has_index);
        // Only removals may drop the index.
        if self.changes.margin == Margin::Full && !lists.is_empty() && self.growth(0)? > room {
            for key in lists {
                let list = self.open_stored(&key)?;
                Index::open(self, &list)?.map_or(Ok(()), |index| index.remove(self))?;
            }
        }
        Ok(false)
    }

    /// Deletes enough dead rows to offset the procedure's growth.
    fn free_dead_rows(&mut self, room: usize, extra: usize) -> Result<()> {
        for round in 0..FREEING_ROUNDS {
            let keys = self.written_heads(|key, head| Placement::of(key, head).is_some_and(|it| it.has_dead_rows()));
            let growth = if keys.is_empty() { 0 } else { self.growth(extra)? };
            // The room may be gone when the entry is applied, so the first round offsets a small growth in any case.
            if growth <= if round == 0 { 0 } else { room } {
                break;
            }
            let mut owed = growth.min(growth.saturating_sub(room) + STEP_BYTES) + ROW_BYTES;
            for key in keys {
                let mut collection = self.open_stored(&key)?;
                owed = collection.free(self, owed)?;
                collection.save(self)?;
                if owed == 0 {
                    break;
                }
            }
        }
        Ok(())
    }
}
