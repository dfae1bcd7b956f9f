//! Hashes: one row per field, and deadlines for the fields that expire.
//!
//! | Row | Value |
//! |---|---|
//! | Index row `f`, field | The field's deadline |
//! | Index row `t`, deadline, field | Empty |
//! | The head's `extra` | The earliest deadline, or empty |
//! | [`TIMERS`], store key | Empty |
//! | [`ALARMS`], store key | Empty. The row expires at the earliest deadline. |
//!
//! A deadline is a log time in milliseconds (u64). A field is gone once log time has reached its deadline (C27),
//! although its rows stay until the sweeper purges them.

use std::time::Duration;

use bytes::Bytes;
use coracle_level::{Expiry, KeyRange, procedure::Effect};

use super::{Collection, Db, Head, Kind, Result, Scan, db::ROW_BYTES, keys};

/// Prefix for the rows that let a new leader find hashes whose alarms it missed.
pub(crate) const TIMERS: &[u8] = b"!redis!td";
/// Prefix for the rows whose expiry makes an idle log record the time, and wakes the sweeper.
pub(crate) const ALARMS: &[u8] = b"!redis!ta";
/// Prefix for the index rows that map each field to its deadline.
pub(crate) const BY_FIELD: &[u8] = b"f";
/// Prefix for the index rows that are ordered by deadline.
pub(crate) const BY_DEADLINE: &[u8] = b"t";
/// Maximum number of fields purged per procedure, and total size of their names.
const PURGED_MAX: (usize, usize) = (1000, 256 << 10);
/// Maximum total size of their values, which the entry reads and copies into the history.
const PURGED_VALUE_BYTES_MAX: usize = 4 << 20;

/// An open hash. Changes take effect with [`Hash::save`].
pub(crate) struct Hash {
    collection: Collection,
    /// The earliest deadline when the hash was opened.
    earliest: Option<Duration>,
    /// The log's time, if it has reached that deadline.
    due_until: Option<Duration>,
    has_changed_deadlines: bool,
    /// Whether the hash has deadlines but no alarm, because the alarm has expired or `coracle load` could not write it.
    lacks_alarm: bool,
}

impl Hash {
    /// Opens a hash. Fails with `WRONGTYPE` if the key has another type.
    pub(crate) fn open(db: &mut Db<'_>, name: &Bytes) -> Result<Option<Hash>> {
        Collection::open(db, Kind::Hash, name)?.map(|collection| Hash::new(db, collection)).transpose()
    }

    pub(crate) fn open_or_create(db: &mut Db<'_>, name: &Bytes) -> Result<Hash> {
        let collection = Collection::open_or_create(db, Kind::Hash, name)?;
        Hash::new(db, collection)
    }

    pub(crate) fn new(db: &mut Db<'_>, collection: Collection) -> Result<Hash> {
        let earliest = decode_deadline(collection.extra());
        let mut due_until = None;
        let mut lacks_alarm = false;
        if let Some(earliest) = earliest {
            // If the alarm expires before the procedure commits, it runs again and cannot revive the field.
            let alarm = [ALARMS, &keys::stored(db.database(), collection.name())].concat();
            lacks_alarm = db.read_row(&alarm.into())?.is_none();
            due_until = Some(db.log_time()?).filter(|now| *now >= earliest);
        }
        Ok(Hash { collection, earliest, due_until, has_changed_deadlines: false, lacks_alarm })
    }

    /// Returns the collection, whose rows include the fields that are due.
    pub(crate) fn collection(&self) -> &Collection {
        &self.collection
    }

    /// Returns whether some fields have expired, but have not been purged yet.
    pub(crate) fn has_due_fields(&self) -> bool {
        self.due_until.is_some()
    }

    pub(crate) fn len(&mut self, db: &mut Db<'_>) -> Result<u64> {
        let due = self.scan_due().map_or(Ok(0), |mut due| due.skip(db, u64::MAX))?;
        Ok(self.collection.len(db)?.saturating_sub(due))
    }

    pub(crate) fn get(&self, db: &mut Db<'_>, field: &Bytes) -> Result<Option<Bytes>> {
        let encoded = Collection::encode_name(field);
        if self.is_due(db, &encoded)? { Ok(None) } else { self.collection.elements().get(db, &encoded) }
    }

    /// Returns the next field from a scan over the [element rows](Collection::elements), with its value. The name is
    /// still [encoded](Collection::decode_name).
    pub(crate) fn next(&self, db: &mut Db<'_>, scan: &mut Scan) -> Result<Option<(Bytes, Bytes)>> {
        while let Some((encoded, value)) = scan.next(db)? {
            if !self.is_due(db, &encoded)? {
                return Ok(Some((encoded, value)));
            }
        }
        Ok(None)
    }

    /// Returns all fields with their values.
    pub(crate) fn all(&self, db: &mut Db<'_>) -> Result<Vec<(Bytes, Bytes)>> {
        let mut scan = self.collection.scan();
        let mut fields = Vec::new();
        while let Some((encoded, value)) = self.next(db, &mut scan)? {
            db.keep(ROW_BYTES + self.collection.elements().prefix.len() + encoded.len() + value.len())?;
            fields.push((self.collection.decode_name(db, encoded)?, value));
        }
        Ok(fields)
    }

    /// Sets a field and removes its deadline. Returns whether the field is new.
    pub(crate) fn set(&mut self, db: &mut Db<'_>, field: &Bytes, value: Bytes) -> Result<bool> {
        let is_new = self.update(db, field, value)?;
        if !is_new {
            self.set_deadline(db, field, None)?;
        }
        Ok(is_new)
    }

    /// Sets a field and keeps its deadline. Returns whether the field is new.
    pub(crate) fn update(&mut self, db: &mut Db<'_>, field: &Bytes, value: Bytes) -> Result<bool> {
        let encoded = Collection::encode_name(field);
        if self.is_due(db, &encoded)? {
            self.remove_rows(db, &encoded)?;
            db.notify(b'h', "hexpired", self.collection.name());
        }
        let is_new = self.collection.elements().get(db, &encoded)?.is_none();
        if is_new {
            self.collection.add_name(db, field, &encoded)?;
        }
        self.collection.elements().put(db, &encoded, value)?;
        Ok(is_new)
    }

    /// Removes a field, and returns its value.
    pub(crate) fn remove(&mut self, db: &mut Db<'_>, field: &Bytes) -> Result<Option<Bytes>> {
        let value = self.get(db, field)?;
        if value.is_some() {
            self.remove_rows(db, &Collection::encode_name(field))?;
        }
        Ok(value)
    }

    fn remove_rows(&mut self, db: &mut Db<'_>, encoded: &[u8]) -> Result<()> {
        self.replace_deadline(db, encoded, None)?;
        self.collection.elements().delete(db, encoded)?;
        self.collection.remove_name(db, encoded)
    }

    /// Returns an existing field's deadline.
    pub(crate) fn deadline(&self, db: &mut Db<'_>, field: &Bytes) -> Result<Option<Duration>> {
        self.stored_deadline(db, &Collection::encode_name(field))
    }

    /// Sets or removes an existing field's deadline. Returns the previous deadline.
    pub(crate) fn set_deadline(
        &mut self,
        db: &mut Db<'_>,
        field: &Bytes,
        deadline: Option<Duration>,
    ) -> Result<Option<Duration>> {
        self.replace_deadline(db, &Collection::encode_name(field), deadline)
    }

    fn stored_deadline(&self, db: &mut Db<'_>, encoded: &[u8]) -> Result<Option<Duration>> {
        if self.earliest.is_none() && !self.has_changed_deadlines {
            return Ok(None);
        }
        Ok(self.collection.index().get(db, &[BY_FIELD, encoded].concat())?.and_then(|it| decode_deadline(&it)))
    }

    fn replace_deadline(&mut self, db: &mut Db<'_>, encoded: &[u8], new: Option<Duration>) -> Result<Option<Duration>> {
        let old = self.stored_deadline(db, encoded)?;
        if old == new {
            return Ok(old);
        }
        let index = self.collection.index_mut();
        self.has_changed_deadlines = true;
        let by_deadline = |deadline| [BY_DEADLINE, &encode_deadline(deadline), encoded].concat();
        if let Some(old) = old {
            index.delete(db, &by_deadline(old))?;
        }
        let by_field = [BY_FIELD, encoded].concat();
        match new {
            Some(new) => {
                index.put(db, &by_deadline(new), Bytes::new())?;
                index.put(db, &by_field, encode_deadline(new).to_vec())?;
            }
            None => index.delete(db, &by_field)?,
        }
        Ok(old)
    }

    fn is_due(&self, db: &mut Db<'_>, encoded: &[u8]) -> Result<bool> {
        let Some(now) = self.due_until else { return Ok(false) };
        Ok(self.stored_deadline(db, encoded)?.is_some_and(|deadline| deadline <= now))
    }

    /// Scans the [`BY_DEADLINE`] rows for expired fields, if there are any.
    fn scan_due(&self) -> Option<Scan> {
        let end = [BY_DEADLINE, &encode_deadline(self.due_until? + Duration::from_millis(1))].concat();
        Some(self.collection.index().scan(KeyRange::new(Bytes::from_static(BY_DEADLINE)..end.into()), false))
    }

    /// Stores the hash, as [`Collection::save`] does.
    pub(crate) fn save(mut self, db: &mut Db<'_>) -> Result<()> {
        if self.has_changed_deadlines || self.lacks_alarm {
            let first = self.collection.index().scan(KeyRange::prefix(BY_DEADLINE), false).expecting(1).next(db)?;
            let earliest = first.and_then(|(row, _)| decode_deadline(&row[BY_DEADLINE.len()..]));
            if earliest != self.earliest || self.lacks_alarm {
                self.collection.set_extra(earliest.map_or_else(Vec::new, |it| encode_deadline(it).to_vec()));
                set_timer(db, self.collection.name(), earliest)?;
            }
        }
        self.collection.save(db)
    }
}

/// Starts the timer for a hash that has been copied to this key in the selected database. Does nothing for other types.
pub(crate) fn after_copy(db: &mut Db<'_>, name: &Bytes) -> Result<()> {
    let head = db.read_row(&keys::stored(db.database(), name))?.as_ref().and_then(Head::decode);
    let earliest = head.filter(|head| head.kind == Kind::Hash).and_then(|head| decode_deadline(&head.extra));
    earliest.map_or(Ok(()), |earliest| set_timer(db, name, Some(earliest)))
}

/// Removes a batch of expired fields, and renews or removes the timer. Returns whether more are due.
pub(crate) fn purge(db: &mut Db<'_>, collection: Collection) -> Result<bool> {
    let name = collection.name().clone();
    let mut hash = Hash::new(db, collection)?;
    let Some(mut due) = hash.scan_due() else { return set_timer(db, &name, hash.earliest).map(|()| false) };
    let mut fields = 0;
    let mut bytes = 0;
    let mut value_bytes = 0;
    while fields < PURGED_MAX.0
        && value_bytes < PURGED_VALUE_BYTES_MAX
        && bytes < PURGED_MAX.1
        && let Some((row, _)) = due.next(db)?
    {
        let encoded = row.get(BY_DEADLINE.len() + size_of::<u64>()..).unwrap_or_default();
        if hash.is_due(db, encoded)?
            && let Some(value) = hash.collection.elements().get(db, encoded)?
        {
            value_bytes += value.len();
            hash.remove_rows(db, encoded)?;
        } else {
            // Only raw writes can leave such a row, but it would keep the sweeper busy forever.
            hash.collection.index().delete(db, &row)?;
        }
        (fields, bytes) = (fields + 1, bytes + row.len());
    }
    let has_more = due.next(db)?.is_some();
    db.notify(b'h', "hexpired", &name);
    hash.has_changed_deadlines = true;
    hash.save(db)?;
    Ok(has_more)
}

/// Removes the timer for a store key that holds no hash.
pub(crate) fn stop_timer(db: &mut Db<'_>, key: &[u8]) -> Result<()> {
    [TIMERS, ALARMS].into_iter().try_for_each(|prefix| db.write_row([prefix, key].concat().into(), Effect::Delete))
}

fn set_timer(db: &mut Db<'_>, name: &Bytes, deadline: Option<Duration>) -> Result<()> {
    let key = keys::stored(db.database(), name);
    let Some(deadline) = deadline else { return stop_timer(db, &key) };
    [(TIMERS, Expiry::Never), (ALARMS, Expiry::At(deadline))].into_iter().try_for_each(|(prefix, expiry)| {
        db.write_row([prefix, &key].concat().into(), Effect::Put(Bytes::new(), expiry))
    })
}

pub(crate) fn encode_deadline(deadline: Duration) -> [u8; 8] {
    u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX).to_be_bytes()
}

/// Decodes the deadline at the start of `bytes`.
pub(crate) fn decode_deadline(bytes: &[u8]) -> Option<Duration> {
    bytes.first_chunk().map(|millis| Duration::from_millis(u64::from_be_bytes(*millis)))
}
