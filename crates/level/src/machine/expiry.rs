//! The time of the log, and the keys and leases that expire with it.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | time | `t` | version byte, time of the last time entry |
//! | expiring key | `e`, deadline, key | version byte |
//!
//! The header of a value has the expiry of its key. The rows of expiring keys and of the keys of leases only find these keys, so snapshots do not contain them.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_core::{Index, LogTime, TIME_RESOLUTION};
use coracle_storage::{KvStore, Page, Result};

use super::{
    LevelMachine,
    batch::Batch,
    commit::Cause,
    head::{EXPIRING, KeyExpiry, ValueHead},
    layout::{self, RowScan, VERSION, after_version, damaged, numbered_key, parse_numbered},
    leases::{self, Leases},
    owners::Actor,
    transaction::{Changes, Failure, Transaction},
};
use crate::{Error, LeaseId, Revision, limits::within};

/// Kind of the row of the time.
pub(super) const TIME: u8 = b't';
/// Kind of the rows of keys with a deadline.
pub(super) const EXPIRING_KEY: u8 = b'e';

/// Maximum number of keys that expire, by a deadline or with a lease.
const EXPIRING_KEYS_MAX: usize = 1_000_000;
/// Maximum number of keys that a lease owns, which bounds the work of revoking it.
const LEASED_KEYS_MAX: usize = 100_000;
/// Maximum number of keys and leases that a time entry deletes. The next time entry continues.
const EXPIRED_MAX: usize = 10_000;

/// Time of the log, and everything that expires with it.
#[derive(Debug)]
pub(super) struct Expiry {
    /// Time of the last time entry.
    time: LogTime,
    /// Moment at which this replica applied the last time entry.
    applied_at: Instant,
    /// Current time according to the replica, for reads only.
    pub(super) current: Option<LogTime>,
    /// Number of keys that expire.
    pub(super) keys: usize,
    /// Deadline of the first key that has one, or an earlier time.
    next_key: Option<LogTime>,
    pub(super) leases: Leases,
}

impl Expiry {
    pub(super) fn load(kv: &dyn KvStore) -> Result<Expiry> {
        let time = kv.get(&[TIME])?.map_or(Ok(LogTime::ZERO), |value| decode_time(&value))?;
        let mut leases = Leases::load(kv)?;
        let (mut keys, mut next_key) = (0, None);
        for row in RowScan::new(kv, layout::all(EXPIRING_KEY)) {
            let deadline = LogTime::from_millis(parse_numbered(&row?.0)?.0);
            next_key = next_key.or(Some(deadline));
            keys += 1;
        }
        for row in RowScan::new(kv, layout::all(leases::LEASED_KEY)) {
            let (row, _) = row?;
            let (id, _) = parse_numbered(&row)?;
            // Nothing has expired at the beginning of the time.
            leases.live(id, LogTime::ZERO).ok_or_else(|| damaged(&row, "its lease is missing"))?;
            leases.count_key(id, true);
            keys += 1;
        }
        Ok(Expiry { time, applied_at: Instant::now(), current: None, keys, next_key, leases })
    }

    /// Returns the time of the last time entry.
    pub(super) fn time(&self) -> LogTime {
        self.time
    }

    /// Returns the deadline for a time to live that begins at the current entry.
    pub(super) fn deadline(&self, ttl: Duration) -> LogTime {
        self.time.after(ttl.saturating_add(TIME_RESOLUTION))
    }

    /// Returns the time that has probably been reached, for reads. An idle group rarely writes time entries.
    pub(super) fn probable_time(&self) -> LogTime {
        let passed = self.current.map_or_else(|| self.applied_at.elapsed(), |current| current.since(self.time));
        let intervals = passed.as_millis() / TIME_RESOLUTION.as_millis();
        self.time.after(TIME_RESOLUTION.saturating_mul(u32::try_from(intervals).unwrap_or(u32::MAX)))
    }

    /// Returns the time at which the first key or lease expires, or an earlier one.
    pub(super) fn next_deadline(&self) -> Option<LogTime> {
        self.next_key.into_iter().chain(self.leases.next_deadline()).min()
    }

    /// Returns the expiry of a key that a transaction writes. `before` returns the expiry that the key has.
    pub(super) fn key_expiry(
        &self,
        expiry: crate::Expiry,
        before: impl FnOnce() -> Result<KeyExpiry>,
    ) -> std::result::Result<KeyExpiry, Failure> {
        match expiry {
            crate::Expiry::Never => Ok(KeyExpiry::Never),
            crate::Expiry::After(ttl) => Ok(KeyExpiry::At(self.deadline(ttl))),
            crate::Expiry::Lease(lease) => match self.leases.live(lease.0, self.time) {
                Some(_) => Ok(KeyExpiry::Lease(lease.0)),
                None => Err(Error::LeaseExpired(lease).into()),
            },
            crate::Expiry::Keep => Ok(before()?),
            crate::Expiry::At(deadline) => Ok(KeyExpiry::At(LogTime::ZERO.after(deadline))),
        }
    }

    /// Renews a lease for its full time to live. Returns `false` if it has expired or never existed.
    pub(super) fn keep_alive(&mut self, lease: LeaseId, batch: &mut Batch) -> bool {
        let Some(live) = self.leases.live(lease.0, self.time) else { return false };
        let deadline = self.deadline(live.ttl);
        self.leases.renew(lease.0, deadline, batch);
        true
    }

    /// Checks the limits of expiring keys after a transaction.
    pub(super) fn check_room(&self, changes: &Changes, actor: Actor) -> crate::Result<()> {
        let (mut added, mut removed) = (0, 0);
        let mut leased = BTreeMap::<u64, usize>::new();
        for (_, change) in changes.iter() {
            let Some(after) = &change.after else { continue };
            let before = change.before.map_or(KeyExpiry::Never, |head| head.expiry);
            let after = after.as_ref().map_or(KeyExpiry::Never, |(head, _)| head.expiry);
            added += usize::from(after != KeyExpiry::Never);
            removed += usize::from(before != KeyExpiry::Never);
            if let KeyExpiry::Lease(id) = after
                && after != before
            {
                *leased.entry(id).or_default() += 1;
            }
        }
        if added == 0 {
            return Ok(());
        }
        // While admins use their reserve, users can still replace their expiring keys, for example to renew a lock.
        if actor == Actor::Anyone || added > removed {
            let total = (self.keys + added).saturating_sub(removed);
            within("expiring_keys_max", actor.with_reserve(EXPIRING_KEYS_MAX), total)?;
        }
        leased.into_iter().try_for_each(|(id, keys)| {
            let owned = self.leases.live(id, self.time).map_or(0, |lease| lease.keys);
            within("lease_keys_max", LEASED_KEYS_MAX, owned + keys)
        })
    }

    /// Replaces the expiry of a key.
    pub(super) fn set_key(&mut self, key: &[u8], before: KeyExpiry, after: KeyExpiry, batch: &mut Batch) {
        if before == after {
            return;
        }
        for (expiry, is_added) in [(before, false), (after, true)] {
            let Some(row) = index_row(key, expiry) else { continue };
            batch.set(row, is_added.then(|| Bytes::from_static(&[VERSION])));
            self.keys = if is_added { self.keys + 1 } else { self.keys.saturating_sub(1) };
            match expiry {
                KeyExpiry::Lease(id) => self.leases.count_key(id, is_added),
                KeyExpiry::At(deadline) if is_added => {
                    self.next_key = Some(self.next_key.map_or(deadline, |next| next.min(deadline)));
                }
                _ => {}
            }
        }
        if self.keys == 0 {
            // The deadline of a deleted key would keep the leader writing time entries.
            self.next_key = None;
        }
    }

    /// Returns the keys whose deadline has passed, at most `max`. The caller deletes them.
    fn take_due_keys(&mut self, kv: &dyn KvStore, max: usize) -> Result<Vec<Bytes>> {
        let mut keys = Vec::new();
        if self.next_key.take_if(|next| *next <= self.time).is_none() {
            return Ok(keys);
        }
        for row in RowScan::new(kv, layout::all(EXPIRING_KEY)) {
            let (row, _) = row?;
            let (deadline, key) = parse_numbered(&row)?;
            let deadline = LogTime::from_millis(deadline);
            if deadline > self.time || keys.len() == max {
                self.next_key = Some(deadline);
                break;
            }
            keys.push(Bytes::copy_from_slice(key));
        }
        Ok(keys)
    }

    /// Returns the time and the leases as rows of the store.
    pub(super) fn rows(&self) -> impl Iterator<Item = (Bytes, Bytes)> + Send + use<> {
        let time = (self.time > LogTime::ZERO).then(|| time_row(self.time));
        time.into_iter().chain(self.leases.rows())
    }
}

/// Encodes the row of the time.
pub(super) fn time_row(time: LogTime) -> (Bytes, Bytes) {
    (Bytes::from_static(&[TIME]), numbered_key(VERSION, time.as_millis(), &[]))
}

/// Decodes the value of the time's row.
pub(super) fn decode_time(value: &[u8]) -> Result<LogTime> {
    let millis = after_version(&[TIME], value, 8)?.try_into().map(u64::from_be_bytes);
    millis.map(LogTime::from_millis).map_err(|_| damaged(&[TIME], "bytes follow the time"))
}

/// Returns the key of the row that finds a key with this expiry.
fn index_row(key: &[u8], expiry: KeyExpiry) -> Option<Bytes> {
    match expiry {
        KeyExpiry::Never => None,
        KeyExpiry::At(deadline) => Some(numbered_key(EXPIRING_KEY, deadline.as_millis(), key)),
        KeyExpiry::Lease(id) => Some(leases::leased_key(id, key)),
    }
}

/// Adds the rows that find the expiring keys among the rows of a snapshot.
pub(super) fn index_rows(rows: &Page, index: &mut Page) -> Result<()> {
    for (row, bytes) in rows {
        if row.first() == Some(&layout::DATA) && bytes.first() == Some(&EXPIRING) {
            let (head, _) = ValueHead::decode(row, bytes)?;
            let found_by = index_row(layout::user_key(row), head.expiry);
            index.extend(found_by.map(|key| (key, Bytes::from_static(&[VERSION]))));
        }
    }
    Ok(())
}

impl LevelMachine {
    /// Applies the time entry at `index`: deletes the keys, leases and pins that have expired.
    pub(super) fn apply_time(&mut self, index: u64, time: LogTime) -> Result<()> {
        self.expiry.time = self.expiry.time.max(time);
        self.expiry.applied_at = Instant::now();
        let time = self.expiry.time;
        let is_any_due = self.expiry.next_deadline().is_some_and(|next| next <= time);
        if is_any_due || self.is_counting_size() {
            // The rows of expiring keys are read from the store, which therefore needs all changes of earlier entries.
            self.write_pending()?;
        }
        // The pins end first, because they need no history of the keys that expire now.
        self.pins.end_expired(time, &mut self.batch);
        if is_any_due {
            self.expire(index)?;
        }
        self.count_size(super::size::TIME_STEP)?;
        self.write_time(index, time)
    }

    fn expire(&mut self, index: u64) -> Result<()> {
        let time = self.expiry.time;
        let mut keys = self.expiry.take_due_keys(&*self.kv, EXPIRED_MAX)?;
        let mut room = EXPIRED_MAX - keys.len();
        let mut ended = Vec::new();
        for (id, owned) in self.expiry.leases.expired(time) {
            if room == 0 {
                break;
            }
            for key in leases::keys(&*self.kv, id).take(room) {
                keys.push(key?);
            }
            if owned <= room {
                ended.push(id);
            }
            room = room.saturating_sub(owned.max(1));
        }
        self.delete_expired(index, &keys)?;
        ended.into_iter().for_each(|id| self.expiry.leases.remove(id, &mut self.batch));
        Ok(())
    }

    /// Revokes a lease. Returns the number of keys that were deleted with it.
    pub(super) fn revoke(&mut self, index: u64, lease: LeaseId) -> Result<usize> {
        if self.expiry.leases.live(lease.0, self.expiry.time).is_none() {
            return Ok(0);
        }
        let keys = leases::keys(&*self.kv, lease.0).collect::<Result<Vec<Bytes>>>()?;
        self.delete_expired(index, &keys)?;
        self.expiry.leases.remove(lease.0, &mut self.batch);
        Ok(keys.len())
    }

    fn delete_expired(&mut self, index: u64, keys: &[Bytes]) -> Result<()> {
        let mut transaction = Transaction::new(&*self.kv, &self.batch, Revision(index));
        for key in keys {
            transaction.delete(key)?;
        }
        let changes = transaction.into_changes();
        self.commit(index, changes, Cause::Expiry).map(drop)
    }

    /// Writes the row of the time. Without other changes, it goes directly to the store, so that the puts after it can do so, too.
    fn write_time(&mut self, index: u64, time: LogTime) -> Result<()> {
        if !self.batch.keeps_tables() {
            return Ok(());
        }
        let (row, value) = time_row(time);
        let mut make = |_: Option<&[u8]>, out: &mut Vec<u8>| {
            out.extend_from_slice(&value);
            true
        };
        let is_first = self.batch.is_empty() && !self.sessions.is_dirty();
        if !is_first || !self.kv.update(&row, Index(index), &mut make)? {
            self.batch.set(row, Some(value));
        }
        Ok(())
    }
}
