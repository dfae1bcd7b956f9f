//! Answers to queries and lookups.

use std::{iter, mem, time::Duration};

use bytes::Bytes;
use coracle_core::LogTime;
use coracle_storage::Result;

use super::{
    LevelMachine, format,
    head::{KeyExpiry, ValueHead},
    layout, leases,
    read::{self, PageLimits, PinnedRevision},
    transaction::{Failure, separate},
};
use crate::{
    Error, Found, KeyRange, LeaseId, LeaseStatus, Lookup, Query, QueryReply, Read, Revision, ScanPage, ScanSpec,
    UserId, Value,
    command::{self, decode_query, encode_answer},
    limits::within,
};

/// Maximum number of keys that a lookup counts, because the replica applies no entries meanwhile.
const COUNTED_KEYS_MAX: usize = 1_000_000;

type Answer<T> = std::result::Result<T, Failure>;

impl LevelMachine {
    /// Answers a query for the newest value of one key. This copies only the value, and needs one allocation.
    pub(super) fn get(&mut self, key: &[u8]) -> Result<Bytes> {
        if let Err(error) = self.options.limits.check_key_lengths(iter::once(key.len())) {
            return Ok(encode_answer(&Err(error)));
        }
        let mut row = mem::take(&mut self.row);
        layout::write_data_key(key, &mut row);
        let revision = Revision(self.applied.0);
        let mut answer = Ok(Bytes::new());
        let read = self.kv.inspect(&row, &mut |bytes| {
            let found = bytes.map(|bytes| ValueHead::decode(&row, bytes)).transpose();
            answer = found
                .map(|found| command::encode_get_answer(found.map(|(head, value)| (value, head.numbers())), revision));
        });
        self.row = row;
        read.and(answer)
    }

    /// Answers an encoded query or lookup.
    pub(super) fn answer(&self, query: &[u8]) -> Result<Bytes> {
        if let Some(receiver) = self.backups.take(query) {
            // An error means that the caller has given up.
            let _ = receiver.send(self.backup());
            return Ok(Bytes::new());
        }
        let (user, query) = command::split_user(query);
        let user = user.unwrap_or(UserId::PROGRAM);
        if command::is_update(query) {
            let found = command::decode_lookup(query).map_err(Failure::from);
            let found = found.and_then(|(at, lookup)| self.look_up(user, at, lookup));
            return Ok(command::encode_found(&separate(found)?));
        }
        let answer = decode_query(query).map_err(Failure::from).and_then(|query| self.answer_query(user, query));
        Ok(encode_answer(&separate(answer)?))
    }

    fn answer_query(&self, user: UserId, query: Query) -> Answer<QueryReply> {
        Ok(match query {
            Query::GetMany { at, keys } => QueryReply::Values(self.values(at, &keys)?),
            Query::ContainsMany { at, keys } => {
                self.options.limits.check_keys(&keys)?;
                let revision = self.read_revision(at)?;
                let contains = |key: &Bytes| Ok(read::get(&*self.kv, at, key)?.is_some());
                let value = keys.iter().map(contains).collect::<Result<_>>()?;
                QueryReply::Contained(Read { value, revision })
            }
            Query::Page { at, scan } => QueryReply::Page(self.page(at, scan)?),
            Query::Hold => {
                self.hold(user, self.applied.0)?;
                QueryReply::Held(Revision(self.applied.0))
            }
            Query::Release(revision) => {
                self.pins.unpin_for_client(revision.0, user);
                QueryReply::Released
            }
        })
    }

    /// Pins a revision on this replica for a user. Such pins are not replicated, so their quotas apply in every cluster format.
    fn hold(&self, user: UserId, revision: u64) -> crate::Result<()> {
        self.pins.pin_for_client(revision, user, self.users.actor(user)?, self.options.holds_max)
    }

    /// Returns the revision that a read at `at` shows, or `SnapshotGone` if that revision is not pinned.
    fn read_revision(&self, at: Option<Revision>) -> crate::Result<Revision> {
        match at {
            None => Ok(Revision(self.applied.0)),
            Some(revision) if self.pins.is_readable(revision.0) => Ok(revision),
            Some(revision) => Err(Error::SnapshotGone(revision)),
        }
    }

    fn values(&self, at: Option<Revision>, keys: &[Bytes]) -> Answer<Read<Vec<Option<Value>>>> {
        let limits = &self.options.limits;
        limits.check_keys(keys)?;
        let revision = self.read_revision(at)?;
        let mut values: Vec<Option<Value>> = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for key in keys {
            let value = read::get(&*self.kv, at, key)?;
            bytes += value.as_ref().map_or(0, |value| value.value.len());
            // The first value is returned whatever its size, so that every value can be read.
            if !values.is_empty() {
                within("answer_bytes_max", limits.answer_bytes_max, bytes)?;
            }
            values.push(value.map(Into::into));
        }
        Ok(Read { value: values, revision })
    }

    fn page(&self, at: Option<Revision>, scan: ScanSpec) -> Answer<Read<ScanPage>> {
        let revision = self.read_revision(at)?;
        let ScanSpec { from, to, reverse, limit, values } = scan;
        let limits = PageLimits {
            entries: self.options.limits.page_entries_max.min(limit as usize),
            bytes: self.options.limits.page_bytes_max,
            values,
        };
        let rows = read::page(&*self.kv, self.pinned(at), &KeyRange { from, to }, reverse, limits)?;
        let entries = rows.entries.into_iter().map(|(key, value)| (key, value.value)).collect();
        Ok(Read { value: ScanPage { entries, more: rows.more }, revision })
    }

    fn pinned(&self, at: Option<Revision>) -> Option<PinnedRevision<'_>> {
        at.map(|revision| PinnedRevision { revision: revision.0, pins: &self.pins })
    }

    fn look_up(&self, user: UserId, at: Option<Revision>, lookup: Lookup) -> Answer<Read<Found>> {
        if self.format < format::UPDATES {
            return Err(command::unsupported().into());
        }
        let revision = self.read_revision(at)?;
        let value = match lookup {
            Lookup::Count(range) => Found::Count(self.count(at, range)?),
            Lookup::TimesToLive(keys) => {
                Found::TimesToLive(self.times_to_live(at, &keys, self.expiry.probable_time())?)
            }
            Lookup::Deadlines(keys) => Found::Deadlines {
                now: self.expiry.probable_time().since(LogTime::ZERO),
                keys: self.times_to_live(at, &keys, LogTime::ZERO)?,
            },
            Lookup::Lease(lease) => Found::Lease(self.lease(lease)?),
            Lookup::Open { scan, hold: _ } => {
                let page = self.page(at, scan)?;
                if page.value.more {
                    self.hold(user, revision.0)?;
                }
                Found::Opened(page.value)
            }
        };
        Ok(Read { value, revision })
    }

    fn count(&self, at: Option<Revision>, range: KeyRange) -> Answer<u64> {
        let limits = PageLimits { entries: 4096, bytes: usize::MAX, values: false };
        let (mut count, mut rest) = (0, range);
        loop {
            let page = read::page(&*self.kv, self.pinned(at), &rest, false, limits)?;
            count += page.entries.len();
            within("counted_keys_max", COUNTED_KEYS_MAX, count)?;
            match page.entries.last() {
                Some((last, _)) if page.more => rest = rest.split(last, false).1,
                _ => return Ok(count as u64),
            }
        }
    }

    /// Returns the time from `since` until each key expires.
    fn times_to_live(
        &self,
        at: Option<Revision>,
        keys: &[Bytes],
        since: LogTime,
    ) -> Answer<Vec<Option<Option<Duration>>>> {
        self.options.limits.check_keys(keys)?;
        let deadline = |expiry| match expiry {
            KeyExpiry::Never => None,
            KeyExpiry::At(deadline) => Some(deadline),
            // A key of an earlier revision may have had a lease that has ended since.
            KeyExpiry::Lease(id) => {
                Some(self.expiry.leases.live(id, LogTime::ZERO).map_or(LogTime::ZERO, |lease| lease.deadline))
            }
        };
        let remaining = |key: &Bytes| {
            let value = read::get(&*self.kv, at, key)?;
            Ok(value.map(|value| deadline(value.head.expiry).map(|deadline| deadline.since(since))))
        };
        Ok(keys.iter().map(remaining).collect::<Result<_>>()?)
    }

    fn lease(&self, lease: LeaseId) -> Answer<Option<LeaseStatus>> {
        let Some(live) = self.expiry.leases.live(lease.0, self.expiry.time()) else { return Ok(None) };
        let remaining = live.deadline.since(self.expiry.probable_time());
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for key in leases::keys(&*self.kv, lease.0) {
            let key = key?;
            bytes += key.len();
            within("answer_bytes_max", self.options.limits.answer_bytes_max, bytes)?;
            keys.push(key);
        }
        Ok(Some(LeaseStatus { ttl: live.ttl, remaining, keys }))
    }
}
