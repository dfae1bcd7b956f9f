//! Answers queries and lookups.

use std::{mem, time::Duration};

use bytes::Bytes;
use coracle_core::{ClusterFormat::V0_1_1, LogTime};
use coracle_kv::{
    Error, KeyRange, LeaseId, LeaseStatus, ReadRequest, ReadResponse, Revision, ScanSpec, UserId, Versioned,
    history::{RangePage, RangeQuery},
    limits::within,
};
use coracle_storage::{Detail, Queried, Result, ValueStart};
use coracle_tables::session::ReplyExpiry;

use super::{
    LevelMachine,
    head::{KeyExpiry, ValueHead},
    layout, leases,
    long_read::{AWAIT_EXPIRY, Task},
    past::history::EVENT_PAGE_BYTES,
    read::{PageLimits, Pager, PinnedRevision, View},
    transaction::{Failure, Fallible, separate},
    unknown_variant,
};
use crate::command::{self, Query, QueryReply, ValueRef, decode_query, encode_answer};

impl LevelMachine {
    /// Fast path for single-key reads at the latest revision. It copies only the value, and allocates once.
    pub(super) fn get(&mut self, key: &[u8], cap: usize) -> Result<Bytes> {
        if let Err(error) = self.options.limits.check_read(&[key]) {
            return Ok(encode_answer(&Err(error)));
        }
        let mut row = mem::take(&mut self.row);
        layout::write_data_key(key, &mut row);
        let revision = Revision(self.applied.0);
        let mut answer = Ok(Bytes::new());
        let view = self.view(None);
        let mut encode = |value: Option<ValueStart<'_>>| {
            let found = value.map(|value| ValueHead::decode(&row, value.bytes)).transpose();
            let found = found.map(|found| found.filter(|(head, _)| view.shows(key, *head)));
            answer = found.map(|found| {
                let value = found.map(|(ValueHead { created, modified, version, .. }, value)| ValueRef {
                    value,
                    created,
                    modified,
                    version,
                });
                command::encode_value(value, revision)
            });
        };
        let read = self.with_cap(cap, |kv| kv.inspect(&row, Detail::Value, &mut encode));
        self.row = row;
        separate(read)?.map_or_else(|error| Ok(encode_answer(&Err(error))), |()| answer)
    }

    /// Answers an encoded query or lookup, or starts a long read.
    pub(super) fn answer(&self, query: &[u8], cap: usize) -> Result<Queried> {
        if let Some(receiver) = self.backups.take(query) {
            // An error means that the caller has given up.
            let _ = receiver.send(self.backup());
            return Ok(Queried::Answer(Bytes::new()));
        }
        if let Some(expiry) = ReplyExpiry::decode(query) {
            return Ok(Queried::Answer(self.sessions.preview_expiry(expiry)));
        }
        let (user, query) = command::split_user(query);
        let user = user.unwrap_or(UserId::PROGRAM);
        if command::is_update(query) {
            let found = command::decode_lookup(query).map_err(Failure::from);
            let found = found.and_then(|(at, lookup)| self.look_up(user, at, lookup, cap));
            return Ok(separate(found)?.unwrap_or_else(|error| Queried::Answer(command::encode_found(&Err(error)))));
        }
        let answer = decode_query(query).map_err(Failure::from).and_then(|query| self.answer_query(user, query, cap));
        Ok(separate(answer)?.unwrap_or_else(|error| Queried::Answer(encode_answer(&Err(error)))))
    }

    fn answer_query(&self, user: UserId, query: Query, cap: usize) -> Fallible<Queried> {
        let limits = &self.options.limits;
        let reply = |reply| Ok(Queried::Answer(encode_answer(&Ok(reply))));
        let (at, task) = match query {
            Query::GetMany { at, keys } => {
                limits.check_keys(&keys)?;
                let values = Vec::with_capacity(keys.len());
                (at, Task::Values { keys, values, bytes: 0, bytes_max: limits.answer_bytes_max })
            }
            Query::ContainsMany { at, keys } => {
                limits.check_keys(&keys)?;
                (at, Task::Contains { keys, found: Vec::new() })
            }
            Query::Page { at, scan } => (at, Task::Page(self.pager(scan))),
            Query::Hold if self.keeps_due_keys() => return Err(AWAIT_EXPIRY.into()),
            Query::Hold | Query::HoldForProcedure => {
                // Such pins are not replicated, so their quotas apply in every cluster format.
                let actor = self.users.actor(user)?;
                let max = self.options.holds_max;
                self.past.pins.pin_for_read(self.applied.0).hold(user, actor, max, self.expiry.expired_at())?;
                return reply(QueryReply::Held(Revision(self.applied.0)));
            }
            Query::Release(revision) => {
                self.past.pins.unpin_for_client(revision.0, user);
                return reply(QueryReply::Released);
            }
        };
        self.read_revision(at)?;
        self.begin_read(at, task, cap)
    }

    /// Returns the revision that a read at `at` sees, or `SnapshotGone` if it is neither pinned nor in the history.
    fn read_revision(&self, at: Option<Revision>) -> coracle_kv::Result<Revision> {
        let Some(revision) = at else { return Ok(Revision(self.applied.0)) };
        let is_retained = |(floor, _): (u64, u64)| (floor..=self.applied.0).contains(&revision.0);
        let is_readable = self.past.pins.is_readable(revision.0) || self.past.history.span().is_some_and(is_retained);
        if is_readable { Ok(revision) } else { Err(Error::SnapshotGone(revision)) }
    }

    /// Returns the state that a read at `at` sees.
    pub(super) fn view(&self, at: Option<Revision>) -> View<'_> {
        let pinned = at.map(|revision| PinnedRevision { revision: revision.0, pins: &self.past.pins });
        let expired_at =
            at.map_or_else(|| self.expiry.expired_at(), |revision| self.past.pins.omitted_until(revision.0));
        View { kv: &*self.kv, pinned, expired_at, hidden: &self.past.hidden.clears }
    }

    /// Returns whether the current revision has due keys that are visible in the history or at a replicated pin. A
    /// listing or a snapshot cannot omit them then, because it may be resumed or repeated at that revision (C41).
    fn keeps_due_keys(&self) -> bool {
        self.expiry.expired_at().is_some()
            && (self.past.history.is_enabled() || self.past.pins.is_replicated(self.applied.0))
    }

    fn pager(&self, scan: ScanSpec) -> Pager {
        let ScanSpec { from, to, reverse, limit, values } = scan;
        let limits = PageLimits {
            entries: self.options.limits.page_entries_max.min(limit as usize),
            bytes: self.options.limits.page_bytes_max,
            values,
        };
        Pager::new(KeyRange { from, to }, reverse, limits)
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn look_up(&self, user: UserId, at: Option<Revision>, lookup: ReadRequest, cap: usize) -> Fallible<Queried> {
        if self.format < V0_1_1 {
            return Err(command::unsupported().into());
        }
        let revision = self.read_revision(at)?;
        let read_events =
            |query, bytes_max| self.begin_read(at, Task::Events(Box::new(self.event_read(query, bytes_max)?)), cap);
        let value = match lookup {
            ReadRequest::Count(range) if self.past.history.is_enabled() => {
                let query = RangeQuery { revision: at, limit: 0, values: false, count: true, ..RangeQuery::new(range) };
                let answer = |page: RangePage| ReadResponse::Count(page.count);
                return self.begin_read(at, Task::Range(Box::new(self.range_read(query)?), answer), cap);
            }
            ReadRequest::Count(range) => return self.begin_read(at, Task::count(range), cap),
            ReadRequest::Range(mut query) => {
                query.revision.map_or(Ok(()), |revision| self.past.history.check(revision, self.applied.0))?;
                let at = query.revision.or(at);
                let checked = (at.is_none() && self.keeps_due_keys()).then(|| query.range.clone());
                query.revision = at.or(checked.as_ref().map(|_| revision));
                let task = Task::Range(Box::new(self.range_read(*query)?), ReadResponse::Range);
                return self.begin_listing(at, checked, task, cap);
            }
            ReadRequest::Events(query) => return read_events(query, EVENT_PAGE_BYTES),
            ReadRequest::ManyEvents { query, bytes_max } => return read_events(query, bytes_max as usize),
            ReadRequest::History => ReadResponse::History(self.past.history.status()),
            ReadRequest::Leases { from, limit } => {
                let leases = self.expiry.leases.live_from(from.0, self.expiry.time());
                let status = |(id, lease): (u64, &leases::Lease)| {
                    let remaining = lease.deadline.since(self.expiry.probable_time());
                    (LeaseId(id), LeaseStatus { ttl: lease.ttl, remaining, keys: Vec::new() })
                };
                ReadResponse::Leases(
                    leases.take(self.options.limits.page_entries_max.min(limit as usize)).map(status).collect(),
                )
            }
            ReadRequest::TimesToLive(keys) => {
                ReadResponse::TimesToLive(self.times_to_live(at, &keys, self.expiry.probable_key_time())?)
            }
            ReadRequest::Deadlines(keys) => ReadResponse::Deadlines {
                now: self.expiry.probable_key_time().since(LogTime::ZERO),
                keys: self.times_to_live(at, &keys, LogTime::ZERO)?,
            },
            ReadRequest::Lease(lease) => ReadResponse::Lease(self.lease(lease, cap)?),
            ReadRequest::Open { scan, hold: _ } => {
                let range = || KeyRange { from: scan.from.clone(), to: scan.to.clone() };
                let checked = (at.is_none() && self.keeps_due_keys()).then(range);
                let pager = self.pager(scan);
                let actor = self.users.actor(user);
                let holds_max = self.options.holds_max;
                return self.begin_listing(at, checked, Task::Open { pager, user, actor, holds_max }, cap);
            }
            _ => unknown_variant(),
        };
        Ok(Queried::Answer(command::encode_found(&Ok(Versioned { value, revision }))))
    }

    /// Returns the time from the key time `since` until each key expires.
    fn times_to_live(
        &self,
        at: Option<Revision>,
        keys: &[Bytes],
        since: LogTime,
    ) -> Fallible<Vec<Option<Option<Duration>>>> {
        self.options.limits.check_keys(keys)?;
        let deadline = |expiry| match expiry {
            KeyExpiry::Never => None,
            KeyExpiry::At(deadline) => Some(deadline),
            // At an earlier revision, a key may reference a lease that has since expired.
            KeyExpiry::Lease(id) => Some(
                self.expiry
                    .leases
                    .live(id, LogTime::ZERO)
                    .map_or(LogTime::ZERO, |lease| self.expiry.outages.key_time(lease.deadline)),
            ),
        };
        let view = self.view(at);
        let remaining = |key: &Bytes| {
            let value = view.find(key, false)?;
            Ok(value.map(|value| deadline(value.head.expiry).map(|deadline| deadline.since(since))))
        };
        Ok(keys.iter().map(remaining).collect::<Result<_>>()?)
    }

    fn lease(&self, lease: LeaseId, cap: usize) -> Fallible<Option<LeaseStatus>> {
        let Some(live) = self.expiry.leases.live(lease.0, self.expiry.time()) else { return Ok(None) };
        let remaining = live.deadline.since(self.expiry.probable_time());
        let mut keys = Vec::new();
        let mut bytes = 0;
        for key in leases::keys(&*self.kv, lease.0) {
            let key = key?;
            if self.past.hidden.hides(&key) {
                continue;
            }
            bytes += key.len();
            within("answer_bytes_max", self.options.limits.answer_bytes_max, bytes)?;
            if bytes > cap {
                return Err(command::cap_exceeded(cap, self.options.limits.answer_bytes_max).into());
            }
            keys.push(key);
        }
        Ok(Some(LeaseStatus { ttl: live.ttl, remaining, keys }))
    }
}
