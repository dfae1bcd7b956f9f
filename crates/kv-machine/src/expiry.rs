//! Log time, and the keys and leases that expire by it.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | time | `t` | version byte, log time as of the last time entry |
//! | expiring key | `e`, deadline, key | version byte |
//! | summary, from format 9 on | `x` | version byte, number of expiring keys, and during a backlog the cost of those added since the last time entry |
//!
//! A value's header holds its key's expiry. The rows for expiring and leased keys are only secondary indexes, so
//! snapshots omit them.
//!
//! From format 9 on, a time entry deletes only a few keys, so that commands never wait long. If more are due, they form
//! a backlog: the leader writes time entries back to back, and due keys read as absent until they are deleted.
//!
//! From format 19 on, light time entries come between the others. They only expire keys, leases and pins, and
//! leave a backlog to the others.
//!
//! The deadlines of keys are in [key time](super::outages), and those of leases in log time.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use coracle_core::{
    ClusterFormat::{self, V0_1_1, V0_1_2, V0_1_3, V0_2_0},
    Entry, Index, LogTime, WallTime,
};
use coracle_kv::{Error, LeaseId, Revision, limits::within};
use coracle_storage::{KvStore, Page, Result, ScanRange, internal::simulator::limit};
use tokio::time::Instant;

use super::{
    LevelMachine,
    batch::Batch,
    commit::Cause,
    format,
    head::{EXPIRING, KeyExpiry, ValueHead},
    layout::{self, FIRST_SCAN_ROWS, VERSION, after_version, damaged, numbered_key, parse_numbered},
    leases::{self, Leases},
    outages::{self, Outages},
    owners,
    transaction::{Changes, Fallible, Transaction},
    unknown_variant,
};
use crate::internal::probes;
use crate::tables::{Row, SnapshotInfo, Table};

/// Row kind for the log time.
pub(super) const TIME: u8 = b't';
/// Row kind for the deadline index.
pub(super) const EXPIRING_KEY: u8 = b'e';
/// Row kind for the [`Summary`].
pub(super) const SUMMARY: u8 = b'x';

/// Maximum number of keys with a deadline or lease, before format 9.
const EXPIRING_KEYS_MAX: usize = 1_000_000;
/// Maximum number of keys per lease, which bounds the cost of revoking it.
const LEASED_KEYS_MAX: usize = 100_000;
/// Maximum number of keys and leases deleted per time entry before format 9. From then on, it applies to each lease's
/// keys.
const EXPIRED_MAX: usize = 10_000;
/// A time entry's budget for keys with a deadline, in short keys, from format 9 on. Leases have a separate budget of
/// the same size.
pub(super) const EXPIRED_STEP: usize = 1000;
/// Key bytes per unit of [cost](Expiry::key_cost). Deleting a key changes up to five rows that contain it.
const KEY_UNIT_BYTES: usize = 128;
/// Size of the values with a deadline after which a time entry stops deleting them, from format 15 on.
const EXPIRED_BYTES: usize = 16 << 20;
/// Maximum extra budget for a time entry to keep up with writes since the previous time entry.
const CATCH_UP_MAX: u64 = 100_000;

/// Counters that cluster format 9 stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    keys: u64,
    /// See [`Expiry::backlog`].
    backlog: Option<u64>,
}

impl Summary {
    /// Returns the summary of a state without a backlog, unless it needs no row.
    pub(super) fn of_keys(keys: usize) -> Option<Summary> {
        (keys > 0).then_some(Summary { keys: keys as u64, backlog: None })
    }

    pub(super) fn row(self) -> (Bytes, Bytes) {
        let mut value = vec![VERSION];
        [self.keys].into_iter().chain(self.backlog).for_each(|number| value.put_u64(number));
        (Bytes::from_static(&[SUMMARY]), value.into())
    }

    pub(super) fn decode(value: &[u8]) -> Result<Summary> {
        let mut rest = after_version(&[SUMMARY], value, 8)?;
        let summary = Summary { keys: rest.get_u64(), backlog: rest.try_get_u64().ok() };
        if rest.is_empty() { Ok(summary) } else { Err(damaged(&[SUMMARY], "trailing bytes after the summary")) }
    }
}

/// The log time, and everything that expires by it.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// Log time as of the last time entry.
    time: LogTime,
    pub(super) outages: Outages,
    /// Local time at which this replica applied the last time entry, or loaded the state.
    applied_at: Option<Instant>,
    /// The replica's estimate of the current log time, for reads only.
    pub(super) current: Option<LogTime>,
    pub(super) keys: usize,
    /// The earliest deadline and its index row, or a lower bound on them. Scans start here to skip deleted rows.
    next_key: Option<(LogTime, Bytes)>,
    /// A lease whose keys the last time entry only partly deleted, and the last key deleted.
    ending_lease: Option<(u64, Bytes)>,
    /// The cost of the expiring keys added since the last time entry, if that entry left due keys or leases behind. The
    /// next time entry deletes that much more, so clients cannot add keys faster than they are deleted.
    backlog: Option<u64>,
    format: ClusterFormat,
    /// The summary as last written to the store.
    written: Option<Summary>,
    written_outages: Outages,
    pub(super) leases: Leases,
}

impl Expiry {
    /// Returns whether any number of keys may expire, as from format 9 on.
    fn is_unlimited(&self) -> bool {
        self.format >= V0_1_2
    }

    /// Returns the summary, or `None` if the state has no row for it.
    fn summary(&self) -> Option<Summary> {
        let has_row = self.is_unlimited() && (self.keys > 0 || self.backlog.is_some());
        has_row.then_some(Summary { keys: self.keys as u64, backlog: self.backlog })
    }

    pub(super) fn time(&self) -> LogTime {
        self.time
    }

    /// Returns the key time as of the last time entry.
    pub(super) fn key_time(&self) -> LogTime {
        self.outages.key_time(self.time)
    }

    /// Returns a key's deadline for a TTL that starts at the current entry.
    pub(super) fn key_deadline(&self, ttl: Duration) -> LogTime {
        self.outages.key_time(self.deadline(ttl))
    }

    /// Returns a lease's or pin's deadline for a TTL that starts at the current entry.
    pub(super) fn deadline(&self, ttl: Duration) -> LogTime {
        self.time.after(ttl.saturating_add(self.format.time_resolution()))
    }

    /// Estimates the current log time for reads, since an idle group rarely writes time entries.
    pub(super) fn probable_time(&self) -> LogTime {
        let elapsed = || self.applied_at.map(|at| at.elapsed()).unwrap_or_default();
        let passed = self.current.map_or_else(elapsed, |current| current.since(self.time));
        self.time.after(whole_steps(passed, self.format.time_resolution()))
    }

    /// Like [`Expiry::probable_time`], in key time.
    pub(super) fn probable_key_time(&self) -> LogTime {
        self.outages.key_time(self.probable_time())
    }

    /// Returns a lower bound on the log time of the next key or lease expiry.
    pub(super) fn next_deadline(&self) -> Option<LogTime> {
        self.next_key
            .iter()
            .map(|(deadline, _)| self.outages.log_time(*deadline))
            .chain(self.leases.next_deadline())
            .min()
    }

    fn is_any_due(&self) -> bool {
        self.next_deadline().is_some_and(|next| next <= self.time)
    }

    /// Returns whether a light time entry looks for due keys and leases.
    pub(super) fn has_light_work(&self, time: LogTime) -> bool {
        self.backlog.is_none() && self.next_deadline().is_some_and(|next| next <= time)
    }

    /// Returns the key time up to which keys have expired, if some of them may not be deleted yet.
    pub(super) fn expired_at(&self) -> Option<LogTime> {
        self.backlog.map(|_| self.key_time())
    }

    /// Returns whether the next time entry should follow at once. In a congested store, it would make all later
    /// commands wait, so a backlog of keys waits instead, unless new keys are making that entry larger. Leases never
    /// wait, because locks depend on them.
    pub(super) fn is_overdue(&self, kv: &dyn KvStore) -> bool {
        let has_due_lease = self.leases.next_deadline().is_some_and(|next| next <= self.time);
        self.backlog.is_some_and(|added| has_due_lease || added >= EXPIRED_STEP as u64 || !kv.is_congested())
    }

    /// Returns the index range for keys that are due at log time `time`, or `None` if there are certainly none.
    pub(super) fn due_rows(&self, time: LogTime) -> Option<ScanRange> {
        let time = self.outages.key_time(time);
        let (_, first) = self.next_key.as_ref().filter(|(deadline, _)| *deadline <= time)?;
        let end = numbered_key(EXPIRING_KEY, time.as_millis().saturating_add(1), &[]);
        Some(ScanRange { from: Bound::Included(first.clone()), to: Bound::Excluded(end), reverse: false })
    }

    /// Resolves the expiry for a key that a transaction writes. `before` returns the key's current expiry.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn key_expiry(
        &self,
        expiry: coracle_kv::Expiry,
        before: impl FnOnce() -> Result<KeyExpiry>,
    ) -> Fallible<KeyExpiry> {
        match expiry {
            coracle_kv::Expiry::Never => Ok(KeyExpiry::Never),
            coracle_kv::Expiry::After(ttl) => Ok(KeyExpiry::At(self.key_deadline(ttl))),
            coracle_kv::Expiry::Lease(lease) => match self.leases.live(lease.0, self.time) {
                Some(_) => Ok(KeyExpiry::Lease(lease.0)),
                None => Err(Error::LeaseExpired(lease).into()),
            },
            coracle_kv::Expiry::Keep => Ok(before()?),
            coracle_kv::Expiry::At(deadline) => Ok(KeyExpiry::At(LogTime::ZERO.after(deadline))),
            _ => unknown_variant(),
        }
    }

    /// Renews a lease for its full TTL. Returns `false` if it has expired or never existed.
    pub(super) fn keep_alive(&mut self, lease: LeaseId, batch: &mut Batch) -> bool {
        let Some(live) = self.leases.live(lease.0, self.time) else { return false };
        let deadline = self.deadline(live.ttl);
        self.leases.renew(lease.0, deadline, batch);
        true
    }

    /// Checks a transaction's changes against the limits on expiring keys.
    pub(super) fn check_room(&self, changes: &Changes) -> coracle_kv::Result<()> {
        let mut added = 0;
        let mut removed = 0;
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
        if !self.is_unlimited() {
            let total = self.keys.saturating_add(added).saturating_sub(removed);
            within("expiring_keys_max", EXPIRING_KEYS_MAX, total)?;
        }
        leased.into_iter().try_for_each(|(id, keys)| {
            let owned = self.leases.live(id, self.time).map_or(0, |lease| lease.keys);
            within("lease_keys_max", LEASED_KEYS_MAX, owned + keys)
        })
    }

    /// Returns a key's cost against a time entry's budget.
    fn key_cost(&self, key: &[u8]) -> usize {
        if self.format >= V0_1_3 { (key.len() / KEY_UNIT_BYTES).max(1) } else { 1 }
    }

    /// Replaces a key's expiry.
    pub(super) fn set_key(&mut self, key: &[u8], before: KeyExpiry, after: KeyExpiry, batch: &mut Batch) {
        if before == after {
            return;
        }
        if before == KeyExpiry::Never {
            self.backlog = self.backlog.map(|added| CATCH_UP_MAX.min(added.saturating_add(self.key_cost(key) as u64)));
        }
        for (expiry, is_added) in [(before, false), (after, true)] {
            let Some(row) = index_row(key, expiry) else { continue };
            self.keys = if is_added { self.keys.saturating_add(1) } else { self.keys.saturating_sub(1) };
            match expiry {
                KeyExpiry::Lease(id) => self.leases.count_key(id, is_added, batch),
                KeyExpiry::At(deadline) if is_added && self.next_key.as_ref().is_none_or(|(_, next)| row < *next) => {
                    self.next_key = Some((deadline, row.clone()));
                }
                _ => {}
            }
            batch.set(row, is_added.then(|| Bytes::from_static(&[VERSION])));
        }
        if self.keys == 0 {
            // A deleted key's deadline would keep the leader writing time entries.
            self.next_key = None;
        }
    }

    /// Returns the index rows for due keys, until their cost uses up `room`. The caller deletes the keys.
    fn take_due_rows(&mut self, kv: &dyn KvStore, mut room: usize) -> Result<Vec<Bytes>> {
        let mut due = Vec::new();
        let now = self.key_time();
        let Some((_, first)) = self.next_key.take_if(|(next, _)| *next <= now) else { return Ok(due) };
        let rows = ScanRange { from: Bound::Included(first), ..layout::all(EXPIRING_KEY) };
        layout::visit(kv, rows, FIRST_SCAN_ROWS, |row, _| {
            let (deadline, key) = parse_numbered(row)?;
            if deadline > now.as_millis() || room == 0 {
                probes::EXPIRY_BACKLOG.reach_if(deadline <= now.as_millis());
                self.next_key = Some(position(row)?);
                return Ok(false);
            }
            room = room.saturating_sub(self.key_cost(key));
            due.push(Bytes::copy_from_slice(row));
            Ok(true)
        })?;
        Ok(due)
    }

    /// Adds expired leases' keys to `keys`, until their cost uses up `room`. Returns the leases that have no keys left.
    fn take_due_leases(&mut self, kv: &dyn KvStore, mut room: usize, keys: &mut Vec<Bytes>) -> Result<Vec<u64>> {
        let mut ended = Vec::new();
        for (id, owned) in self.leases.expired(self.time) {
            if room == 0 {
                break;
            }
            // A lease's keys should disappear together, so only very large leases are split.
            let max = if self.is_unlimited() { EXPIRED_MAX } else { room };
            // No key can be attached to an expired lease, so none can precede the keys already deleted.
            let first = self.ending_lease.take().filter(|(ending, _)| *ending == id).unwrap_or_default().1;
            let mut cost = 0;
            for key in leases::keys_from(kv, id, &first).take(max.min(owned)) {
                let key = key?;
                cost += self.key_cost(&key);
                keys.push(key);
            }
            if owned <= max {
                ended.push(id);
            } else {
                self.ending_lease = keys.last().map(|last| (id, last.clone()));
            }
            room = room.saturating_sub(cost.max(1));
        }
        Ok(ended)
    }
}

impl Table for Expiry {
    const MIRRORED_KINDS: &[u8] = &[TIME, SUMMARY, leases::LEASE, leases::LEASE_OWNER];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        let time = kv.get(&[TIME])?.map_or(Ok(LogTime::ZERO), |value| decode_time(&value))?;
        let format = format::load(kv)?.0;
        let outages = kv.get(outages::ROW)?.map(|value| Outages::decode(&value)).transpose()?.unwrap_or_default();
        let is_unlimited = format >= V0_1_2;
        let written = kv.get(&[SUMMARY])?.map(|value| Summary::decode(&value)).transpose()?;
        if written.is_some() && !is_unlimited {
            return Err(damaged(&[SUMMARY], "it needs cluster format 9"));
        }
        let mut leases = Leases::load(kv, is_unlimited)?;
        let keys = match written {
            Some(summary) => usize::try_from(summary.keys).unwrap_or(usize::MAX),
            None if is_unlimited => 0,
            None => count_keys(kv, &mut leases)?,
        };
        let first = layout::scan(kv, &layout::all(EXPIRING_KEY), 1, 1)?;
        *self = Expiry {
            time,
            outages,
            applied_at: Some(Instant::now()),
            current: None,
            keys,
            next_key: first.first().map(|(row, _)| position(row)).transpose()?,
            ending_lease: None,
            backlog: written.and_then(|summary| summary.backlog),
            format,
            written,
            written_outages: outages,
            leases,
        };
        Ok(())
    }

    fn write(&mut self, batch: &mut Batch) {
        let summary = self.summary();
        if std::mem::replace(&mut self.written, summary) != summary {
            batch.set_table(|| (Bytes::from_static(&[SUMMARY]), summary.map(|summary| summary.row().1)));
        }
        if std::mem::replace(&mut self.written_outages, self.outages) != self.outages {
            batch.set_table(|| (Bytes::from_static(outages::ROW), self.outages.row().map(|(_, value)| value)));
        }
    }

    fn set_format(&mut self, format: ClusterFormat, batch: &mut Batch) {
        if std::mem::replace(&mut self.format, format) < V0_1_2 && self.is_unlimited() {
            self.leases.store_keys(batch);
        }
    }

    fn next_work(&self, _: LogTime, _: ClusterFormat) -> Option<LogTime> {
        self.next_deadline()
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        let time = (self.time > LogTime::ZERO).then(|| time_row(self.time));
        time.into_iter().chain(self.outages.row()).chain(self.summary().map(Summary::row)).chain(self.leases.rows())
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [TIME] => decode_time(value).map(|_| true)?,
            outages::ROW => snapshot.since(V0_2_0, row, Outages::decode(value).map(|_| true)?)?,
            [SUMMARY] => snapshot.since(V0_1_2, row, Summary::decode(value).map(|_| true)?)?,
            // From format 9 on, a client may choose any ID.
            [leases::LEASE, ..] => leases::parse(row, value)?.0 <= snapshot.revision || snapshot.format >= V0_1_2,
            [leases::LEASE_OWNER, ..] => snapshot.since(V0_1_2, row, owners::parse(row, value).map(|_| true)?)?,
            _ => return Ok(None),
        }))
    }
}

/// Rounds down to a multiple of the time resolution, so that a new key reports its full TTL.
pub(super) fn whole_steps(passed: Duration, resolution: Duration) -> Duration {
    let millis = passed.as_millis() - passed.as_millis() % resolution.as_millis();
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// Counts the expiring keys in total and for each lease. Only formats that limit their number need this.
fn count_keys(kv: &dyn KvStore, leases: &mut Leases) -> Result<usize> {
    let mut keys = 0;
    let mut unused = Batch::new(false);
    layout::visit(kv, layout::all(EXPIRING_KEY), usize::MAX, |_, _| {
        keys += 1;
        Ok(true)
    })?;
    layout::visit(kv, layout::all(leases::LEASED_KEY), usize::MAX, |row, _| {
        let (id, _) = parse_numbered(row)?;
        // No lease has expired at time zero, so this finds any lease.
        leases.live(id, LogTime::ZERO).ok_or_else(|| damaged(row, "its lease is missing"))?;
        leases.count_key(id, true, &mut unused);
        keys += 1;
        Ok(true)
    })?;
    Ok(keys)
}

/// Returns the deadline from an index row, and a copy of its key.
fn position(row: &[u8]) -> Result<(LogTime, Bytes)> {
    Ok((LogTime::from_millis(parse_numbered(row)?.0), Bytes::copy_from_slice(row)))
}

pub(super) fn time_row(time: LogTime) -> (Bytes, Bytes) {
    (Bytes::from_static(&[TIME]), numbered_key(VERSION, time.as_millis(), &[]))
}

pub(super) fn decode_time(value: &[u8]) -> Result<LogTime> {
    let millis = after_version(&[TIME], value, 8)?.try_into().map(u64::from_be_bytes);
    millis.map(LogTime::from_millis).map_err(|_| damaged(&[TIME], "trailing bytes after the time"))
}

/// Returns the index row key for a key with this expiry.
fn index_row(key: &[u8], expiry: KeyExpiry) -> Option<Bytes> {
    match expiry {
        KeyExpiry::Never => None,
        KeyExpiry::At(deadline) => Some(numbered_key(EXPIRING_KEY, deadline.as_millis(), key)),
        KeyExpiry::Lease(id) => Some(leases::leased_key(id, key)),
    }
}

/// Rebuilds the expiry index rows from a snapshot's rows.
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
    /// Applies a no-op entry, which is a time entry, a date entry or the first entry of a term.
    pub(super) fn apply_noop(&mut self, index: u64, entry: &Entry) -> Result<()> {
        // Older versions ignore the time, so it counts only where the format allows it.
        match entry.log_time().filter(|_| self.format >= V0_1_1) {
            Some(time) if entry.is_light_time() => return self.apply_light_time(index, time),
            Some(time) => return self.apply_time(index, time, entry.wall_time().filter(|_| self.format >= V0_2_0)),
            None if entry.as_date().is_some() => return Ok(()),
            None => self.expiry.outages.interrupt(),
        }
        self.expiry.write(&mut self.batch);
        Ok(())
    }

    /// Prepares for a command. If no dated entry precedes it in its term, the outage before that term is not counted.
    pub(super) fn end_outage(&mut self) {
        if self.expiry.outages.is_interrupted() {
            self.expiry.outages.forget_origin();
            self.expiry.write(&mut self.batch);
        }
    }

    /// Applies the time entry at `index`: deletes expired keys, leases and pins, and collects garbage and hidden rows.
    fn apply_time(&mut self, index: u64, time: LogTime, wall: Option<WallTime>) -> Result<()> {
        let time = self.advance_time(time);
        self.expiry.outages.advance(time, wall);
        let is_any_due = self.expiry.is_any_due();
        if is_any_due || self.is_counting() || !self.garbage.is_empty() || !self.past.hidden.is_empty() {
            // The expiry index is read from the store, so all earlier entries must be written first.
            self.write_pending()?;
        }
        // Expire the pins first, so that they do not retain old versions for the keys that expire now.
        self.past.pins.end_expired(time, &mut self.batch);
        // The collections that expire now are not in the store's queue yet, so they wait for the next time entry.
        let queued = self.garbage.end();
        if is_any_due {
            self.expire(index)?;
        }
        self.collect_garbage(index, queued)?;
        self.count_size(super::size::TIME_STEP)?;
        self.count_keys(super::size::TIME_STEP)?;
        self.reclaim()?;
        if self.format >= V0_1_3 {
            self.past.expire_history(index, time, &mut self.batch);
        }
        self.note_backlog();
        self.write_time(index, time)
    }

    /// Applies the light time entry at `index`.
    fn apply_light_time(&mut self, index: u64, time: LogTime) -> Result<()> {
        let time = self.advance_time(time);
        let has_work = self.expiry.has_light_work(time);
        if has_work {
            self.write_pending()?;
        }
        self.past.pins.end_expired(time, &mut self.batch);
        if has_work {
            self.expire(index)?;
            self.note_backlog();
        }
        self.write_time(index, time)
    }

    /// Begins a time entry, and returns the new log time.
    fn advance_time(&mut self, time: LogTime) -> LogTime {
        self.expiry.time = self.expiry.time.max(time);
        self.expiry.applied_at = Some(Instant::now());
        self.meter.start(false);
        self.expiry.time
    }

    fn note_backlog(&mut self) {
        // After `expire`, the next deadline is exact if it has passed, so all replicas agree.
        let is_behind = self.expiry.is_unlimited() && self.expiry.is_any_due();
        self.expiry.backlog = is_behind.then_some(0);
        self.expiry.write(&mut self.batch);
    }

    fn expire(&mut self, index: u64) -> Result<()> {
        let expiry = &mut self.expiry;
        let catch_up = expiry.backlog.unwrap_or(0).min(CATCH_UP_MAX) as usize;
        let max = if expiry.is_unlimited() { limit(EXPIRED_STEP, 1) + catch_up } else { EXPIRED_MAX };
        let due = expiry.take_due_rows(&*self.kv, max)?;
        let mut leased = Vec::new();
        // A separate budget keeps leases, and the locks attached to them, from waiting behind a key backlog.
        let room = if expiry.is_unlimited() { EXPIRED_STEP } else { EXPIRED_MAX - due.len() };
        let ended = expiry.take_due_leases(&*self.kv, room, &mut leased)?;
        let mut transaction = Transaction::new(self.values(), Revision(index), None);
        let mut left = None;
        let mut cost = 0;
        for row in &due {
            if self.format >= V0_1_3 && cost > catch_up && self.meter.used() >= EXPIRED_BYTES {
                left = Some(position(row)?);
                break;
            }
            let (_, key) = parse_numbered(row)?;
            cost += self.expiry.key_cost(key);
            transaction.delete(key)?;
        }
        let changes = delete_keys(transaction, &leased)?;
        self.expiry.next_key = left.or(self.expiry.next_key.take());
        self.commit(index, changes, Cause::Expiry)?;
        ended.into_iter().for_each(|id| self.expiry.leases.remove(id, &mut self.batch));
        Ok(())
    }

    /// Revokes a lease. Returns the number of keys that were deleted with it.
    pub(super) fn revoke(&mut self, index: u64, lease: LeaseId) -> Result<usize> {
        if self.expiry.leases.live(lease.0, self.expiry.time).is_none() {
            return Ok(0);
        }
        let keys = leases::keys(&*self.kv, lease.0).collect::<Result<Vec<Bytes>>>()?;
        let visible = keys.iter().filter(|key| !self.past.hidden.hides(key)).count();
        let changes = delete_keys(Transaction::new(self.values(), Revision(index), None), &keys)?;
        self.commit(index, changes, Cause::Expiry)?;
        self.expiry.leases.remove(lease.0, &mut self.batch);
        Ok(visible)
    }

    /// Writes the time row. If nothing else is pending, it goes straight to the store, so that later puts can too.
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

fn delete_keys(mut transaction: Transaction<'_>, keys: &[Bytes]) -> Result<Changes> {
    keys.iter().try_for_each(|key| transaction.delete(key).map(drop))?;
    Ok(transaction.into_changes())
}
