//! The selected database's keyspace. Every method checks the user's roles.

use std::{ops::Bound, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Error, Expiry, KeyRange,
    internal::within,
    procedure::{CollectionHead, Effect, KeyCount, PACKED, elements_prefix},
};

use super::{
    Block, ClockReading, Collection, Db, Failure, Head, Kind, Result, Rows, Scan,
    clock::{self, RELATIVE_TTL_MAX},
    keys::{self, RESERVED},
    rows::Proof,
};
use crate::{error, internal::probes, resp::Reply};

/// Maximum key length, which leaves room for the longest name in an element's row.
const KEY_BYTES_MAX: usize = 15 << 10;
/// Maximum number of keys that a command waits for. Each needs a watch.
const BLOCKED_KEYS_MAX: usize = 1000;

#[expect(clippy::large_enum_variant, reason = "it lives only on the stack")]
pub(crate) enum Object {
    String(Bytes),
    Collection(Collection),
}

impl Db<'_> {
    pub(crate) fn database(&self) -> u32 {
        self.database
    }

    pub(crate) fn select(&mut self, database: u32) {
        self.database = database;
    }

    /// Maps a client's key to its store key, if the user may access it.
    pub(super) fn locate(&self, name: &Bytes, is_write: bool) -> Result<Bytes> {
        if keys::is_reserved(name) {
            return Err(Reply::refusal(error::RESERVED_KEY).into());
        }
        // Each element repeats the key. The node may have a lower limit, which applies when the procedure commits.
        within("key_bytes_max", KEY_BYTES_MAX, name.len())?;
        let key = keys::stored(self.database, name);
        self.check_access(&key, is_write)?;
        Ok(key)
    }

    /// Returns the stored value: a string, or a collection's head or marker. [`Kind::of`] tells which.
    pub(crate) fn value(&mut self, name: &Bytes) -> Result<Option<Bytes>> {
        self.read_row(&self.locate(name, false)?)
    }

    pub(crate) fn exists(&mut self, name: &Bytes) -> Result<bool> {
        Ok(self.value(name)?.is_some())
    }

    pub(crate) fn object(&mut self, name: &Bytes) -> Result<Option<Object>> {
        let Some(value) = self.value(name)? else { return Ok(None) };
        Ok(Some(match Kind::of(&value) {
            None => Object::String(value),
            Some(kind) => Object::Collection(Collection::load(self, kind, name, &value)?),
        }))
    }

    /// Returns a string, or fails with `WRONGTYPE`.
    pub(crate) fn string(&mut self, name: &Bytes) -> Result<Option<Bytes>> {
        match self.value(name)? {
            Some(value) if Kind::of(&value).is_some() => Err(error::wrong_type().into()),
            value => Ok(value),
        }
    }

    /// Replaces a key of any type with a string.
    pub(crate) fn set_string(&mut self, name: &Bytes, value: impl Into<Bytes>, expiry: Expiry) -> Result<()> {
        let value = value.into();
        if Kind::of(&value).is_some() || CollectionHead::parse(&value).is_some() {
            return Err(Reply::refusal(error::RESERVED_VALUE).into());
        }
        self.replace(self.locate(name, true)?, Effect::Put(value, expiry))
    }

    /// Deletes a key of any type in constant time. Returns whether it existed.
    pub(crate) fn delete(&mut self, name: &Bytes) -> Result<bool> {
        let key = self.locate(name, true)?;
        let exists = self.read_row(&key)?.is_some();
        if exists {
            self.replace(key, Effect::Delete)?;
        }
        Ok(exists)
    }

    /// Deletes a key without reading it, so that concurrent writes to it do not conflict.
    pub(crate) fn erase(&mut self, name: &Bytes) -> Result<()> {
        self.replace(self.locate(name, true)?, Effect::Delete)
    }

    /// Overwrites or deletes whatever a key holds. The store garbage-collects only stored elements, so the procedure
    /// discards its own pending ones.
    pub(super) fn replace(&mut self, key: Bytes, effect: Effect) -> Result<()> {
        if let Some(Effect::Put(value, _)) = self.writes.effect(&key)
            && !value.starts_with(PACKED)
            && let Some(head) = Head::decode(value)
        {
            self.discard(&elements_prefix(&key, head.version));
            if head.is_in_place {
                self.discard(&keys::first_layout_prefix(head.kind, &key));
            }
        }
        self.write_row(key, effect)
    }

    /// Returns a key's expiry, or `None` if the key is absent. Another key with this expiry expires at the same time.
    pub(crate) fn expiry(&mut self, name: &Bytes) -> Result<Option<Expiry>> {
        let key = self.locate(name, false)?;
        Ok(match self.row_expiry(&key)? {
            Some(Expiry::Lease(_)) => {
                Some(Expiry::At(self.settings.source.lease_deadline(&key)?.ok_or_else(Failure::inconsistent)?))
            }
            expiry => expiry,
        })
    }

    /// Changes an existing key's expiry.
    pub(crate) fn set_expiry(&mut self, name: &Bytes, expiry: Expiry) -> Result<()> {
        self.write_row(self.locate(name, true)?, Effect::Expire(expiry))
    }

    /// Returns `None` if a key is absent, `Some(None)` if it never expires, and otherwise its TTL of at least 1 ms.
    pub(crate) fn time_to_live(&mut self, name: &Bytes) -> Result<Option<Option<Duration>>> {
        Ok(match self.expiry(name)? {
            None => None,
            Some(Expiry::After(ttl)) => Some(Some(ttl)),
            Some(Expiry::At(deadline)) => Some(Some(self.time_until(deadline)?)),
            Some(_) => Some(None),
        })
    }

    /// Returns the TTL that remains until a deadline in log time, which is at least 1 ms.
    pub(crate) fn time_until(&self, deadline: Duration) -> Result<Duration> {
        let now = self.probable_time()? + self.settings.source.time_resolution();
        Ok(deadline.saturating_sub(now).max(Duration::from_millis(1)))
    }

    /// Returns the deadline in log time for a TTL that starts now.
    pub(crate) fn deadline_after(&self, ttl: Duration) -> Result<Duration> {
        let (now, reading) = self.current_time()?;
        Ok((now + self.expiry_delay(reading)).saturating_add(ttl))
    }

    /// Returns the expiry for a TTL that starts now.
    pub(crate) fn expiry_after(&self, ttl: Duration) -> Result<Expiry> {
        Ok(if ttl <= RELATIVE_TTL_MAX { Expiry::After(ttl) } else { Expiry::At(self.deadline_after(ttl)?) })
    }

    /// Returns whether a Unix time in milliseconds has passed.
    pub(crate) fn has_passed(&self, end: i64) -> Result<bool> {
        let agreed = self.settings.source.unix_start();
        let log_time = if agreed.is_some() { self.probable_time()? } else { Duration::ZERO };
        Ok(clock::has_passed(end, log_time, agreed))
    }

    /// Returns the deadline in log time for a Unix time in milliseconds.
    pub(crate) fn deadline_at(&self, end: i64) -> Result<Duration> {
        let (now, reading) = self.current_time()?;
        let start = self.settings.clock.safe_log_start(now, reading, self.settings.source.unix_start());
        Ok(Duration::from_millis(end.saturating_sub(start).max(0).unsigned_abs()) + self.expiry_delay(reading))
    }

    /// Returns the time to add to a new deadline, since log time advances in steps. Without a reading, none commits.
    fn expiry_delay(&self, reading: Option<ClockReading>) -> Duration {
        reading.map_or_else(|| self.settings.source.time_resolution(), |reading| reading.resolution)
    }

    /// Returns the current log time for a new deadline. A replica's own estimate can be hours old after a restart.
    fn current_time(&self) -> Result<(Duration, Option<ClockReading>)> {
        let reading = if probes::DEADLINE_FROM_ESTIMATE.is_on() { None } else { (self.settings.read_clock)()? };
        let time = self.probable_time()?.max(reading.map(|reading| reading.log_time).unwrap_or_default());
        self.time.set(Some(time));
        Ok((time, reading))
    }

    /// Scans the keys with a name in `range`, with their [values](Db::value).
    pub(crate) fn keys(&mut self, range: KeyRange, reverse: bool) -> Result<Scan> {
        let rows = Rows { proof: Proof::Ranges, ..Rows::internal(keys::stored(self.database, &Bytes::new())) };
        let range = if self.database == 0 { range } else { rows.range(range) };
        self.settings.user.map_or(Ok(()), |user| user.check_range(&range))?;
        self.changes.has_scan = true;
        if !self.settings.may_scan {
            return Err(Error::Conflict.into());
        }
        Ok(Scan::new(&rows, if self.database == 0 { around_reserved(range) } else { vec![range] }, reverse))
    }

    /// Lets the procedure commit even if the keys that it has scanned have changed.
    pub(crate) fn ignore_scans(&mut self) {
        self.changes.scanned.clear();
    }

    /// Lets the procedure commit only if no key in a range of database 0 has a lease by then.
    pub(crate) fn require_unleased(&mut self, range: KeyRange) {
        self.changes.unleased.extend(around_reserved(range));
    }

    /// Returns the number of keys in the selected database.
    pub(crate) fn key_count(&mut self) -> Result<u64> {
        let mut all = self.keys(KeyRange::all(), false)?.expecting(usize::MAX);
        let Some(KeyCount { mut keys, .. }) = self.settings.source.key_count(self.database)? else {
            return all.skip(self, u64::MAX);
        };
        self.changes.scanned.extend(database_ranges(self.database));
        let is_counted = |key: &Bytes| keys::named(key).is_some_and(|(database, _)| database == self.database);
        let all = KeyRange::all();
        let written = self.writes.range(&all).filter(|(key, _)| is_counted(key));
        for key in written.map(|(key, _)| key.clone()).collect::<Vec<Bytes>>() {
            let is = self.read_row(&key)?.is_some();
            let was = self.read_stored(&key)?.is_some();
            keys = (keys + u64::from(is)).saturating_sub(u64::from(was));
        }
        Ok(keys)
    }

    /// Opens the first listed collection from which a blocking command may take an element.
    pub(crate) fn first_ready(&mut self, kind: Kind, names: &[Bytes]) -> Result<Option<Collection>> {
        for name in names {
            let promised = if self.is_nested { 0 } else { (self.settings.promised)(&self.locate(name, true)?) };
            if let Some(mut collection) = Collection::open(self, kind, name)?
                && (promised == 0 || collection.len(self)? > promised)
            {
                return Ok(Some(collection));
            }
        }
        Ok(None)
    }

    /// Returns the wait condition for a command that blocks until one of these keys holds, or adds to, a collection of
    /// this type.
    pub(crate) fn block(&mut self, kind: Kind, names: &[Bytes], timeout: Option<Duration>) -> Result<Box<Block>> {
        if names.len() > BLOCKED_KEYS_MAX {
            return Err(Reply::refusal(format!(
                "ERR too many keys for a blocking command, maximum {BLOCKED_KEYS_MAX}"
            ))
            .into());
        }
        let mut keys = Vec::with_capacity(names.len());
        for name in names {
            keys.push((self.locate(name, false)?, Head::signature(self.value(name)?.as_ref())));
        }
        keys.sort_unstable();
        keys.dedup();
        Ok(Box::new(Block { kind, keys, timeout, request: None }))
    }
}

/// Returns the store key ranges that make up a database.
pub(crate) fn database_ranges(database: u32) -> Vec<KeyRange> {
    match database {
        0 => around_reserved(KeyRange::all()),
        _ => vec![KeyRange::prefix(keys::stored(database, &Bytes::new()))],
    }
}

/// Splits a range around the reserved prefix.
fn around_reserved(range: KeyRange) -> Vec<KeyRange> {
    let Bound::Excluded(end) = KeyRange::prefix(RESERVED).to else { return vec![range] };
    let mut before = range.clone();
    let mut after = range;
    if !matches!(&before.to, Bound::Included(to) | Bound::Excluded(to) if to[..] < *RESERVED) {
        before.to = Bound::Excluded(Bytes::from_static(RESERVED));
    }
    if !matches!(&after.from, Bound::Included(from) | Bound::Excluded(from) if *from >= end) {
        after.from = Bound::Included(end);
    }
    vec![before, after]
}
