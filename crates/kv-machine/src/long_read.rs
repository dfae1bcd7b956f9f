//! Large reads, which run in steps.
//!
//! The first step is small, and runs on the machine's thread. A read that needs more pins its revision, and continues
//! on any thread while the machine applies entries.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::LogTime;
use coracle_kv::{
    Error, KeyRange, ReadResponse, Revision, ScanPage, UserId, Value, Versioned, history::RangePage, limits::within,
};
use coracle_storage::{
    KvStore, Queried, QueryJob, Result,
    internal::{panics, simulator::limit},
};

use super::{
    LevelMachine,
    owners::Actor,
    past::{
        hidden::Clears,
        history::{EventRead, RangeRead},
        pins::{Pins, SnapshotPin},
    },
    read::{Budget, PageLimits, Pager, PinnedRevision, View},
    transaction::{Fallible, separate},
};
use crate::{
    command::{QueryReply, encode_answer, encode_found},
    internal::probes,
};

/// Budget on the machine's thread, where a read blocks writes.
const FIRST_STEP: Budget = Budget { rows: 256, bytes: 256 << 10 };
/// Budget between cancellation points.
const LATER_STEP: Budget = Budget { rows: 1024, bytes: 1 << 20 };
/// Replaces both budgets under the simulator's small limits.
const SMALL_STEP: Budget = Budget { rows: 6, bytes: 16 << 10 };
/// Maximum number of keys in one count. Clients count larger ranges with a scan, which no single deadline limits.
const COUNTED_KEYS_MAX: usize = 20_000_000;
/// The answer to a read that would show an expired key. Clients retry it until the backlog has been deleted.
pub(super) const AWAIT_EXPIRY: Error = Error::Busy { retry_after: Duration::from_millis(20) };

/// A read with its progress.
pub(super) enum Task {
    Values {
        keys: Vec<Bytes>,
        values: Vec<Option<Value>>,
        bytes: usize,
        bytes_max: usize,
    },
    Contains {
        keys: Vec<Bytes>,
        found: Vec<bool>,
    },
    Page(Pager),
    /// A scan's first page. If more follow, the revision is pinned within the user's share of `holds_max`.
    Open {
        pager: Pager,
        user: UserId,
        actor: coracle_kv::Result<Actor>,
        holds_max: usize,
    },
    Count {
        pager: Pager,
        count: usize,
    },
    /// A range query, and the response that carries its page.
    Range(Box<RangeRead>, fn(RangePage) -> ReadResponse),
    Events(Box<EventRead>),
}

impl Task {
    pub(super) fn count(range: KeyRange) -> Task {
        Task::Count { pager: headers(range), count: 0 }
    }

    fn encode_error(&self, error: Error) -> Bytes {
        match self {
            Task::Open { .. } | Task::Count { .. } | Task::Range(..) | Task::Events(_) => encode_found(&Err(error)),
            Task::Values { .. } | Task::Contains { .. } | Task::Page(_) => encode_answer(&Err(error)),
        }
    }
}

struct LongRead {
    kv: Arc<dyn KvStore>,
    pins: Arc<Pins>,
    /// Revision that the client asked for.
    at: Option<Revision>,
    revision: Revision,
    expired_at: Option<LogTime>,
    hidden: Clears,
    /// Taken before the read leaves the machine's thread.
    pin: Option<SnapshotPin>,
    /// The keys that must be checked before the task runs, and the key time by which none may have expired.
    unchecked: Option<(Pager, LogTime)>,
    task: Task,
}

impl LevelMachine {
    /// Starts a read at `at`, which must be readable.
    pub(super) fn begin_read(&self, at: Option<Revision>, task: Task, cap: usize) -> Fallible<Queried> {
        self.begin_listing(at, None, task, cap)
    }

    /// Like [`LevelMachine::begin_read`]. With `checked`, reads the current revision as the history keeps it, and fails
    /// with [`AWAIT_EXPIRY`] if that range has a due key.
    pub(super) fn begin_listing(
        &self,
        at: Option<Revision>,
        checked: Option<KeyRange>,
        task: Task,
        cap: usize,
    ) -> Fallible<Queried> {
        let revision = at.unwrap_or(Revision(self.applied.0));
        let unchecked = checked.map(headers).zip(self.expiry.expired_at());
        let kv = self.kv.clone();
        let pins = self.past.pins.clone();
        let expired_at = self.view(at).expired_at.filter(|_| unchecked.is_none());
        let hidden = self.past.hidden.clears.clone();
        let mut read = LongRead { kv, pins, at, revision, expired_at, hidden, pin: None, unchecked, task };
        if let Some(answer) = self.with_cap(cap, |kv| read.run(kv, limit(FIRST_STEP, SMALL_STEP)))? {
            return Ok(Queried::Answer(answer));
        }
        let changes = match &read.task {
            Task::Range(range, _) => range.needed_changes(),
            Task::Events(events) => Some(events.needed_changes()),
            _ => None,
        };
        read.pin = Some(self.past.pins.pin_for_read(revision.0).retaining(changes));
        Ok(Queried::Job(Box::new(read)))
    }
}

impl LongRead {
    fn run(&mut self, kv: &dyn KvStore, budget: Budget) -> Result<Option<Bytes>> {
        Ok(separate(self.advance(kv, budget))?.unwrap_or_else(|error| Some(self.task.encode_error(error))))
    }

    /// Reads until the budget is spent. Returns the encoded answer once it is complete.
    fn advance(&mut self, kv: &dyn KvStore, mut budget: Budget) -> Fallible<Option<Bytes>> {
        let revision = self.revision;
        let is_pinned = self.at.is_some() || self.pin.is_some();
        let pinned = is_pinned.then_some(PinnedRevision { revision: revision.0, pins: &self.pins });
        let view = View { kv, pinned, expired_at: self.expired_at, hidden: &self.hidden };
        if !check_expiry(&mut self.unchecked, view, budget)? {
            return Ok(None);
        }
        let reply = |reply| Some(encode_answer(&Ok(reply)));
        let found = |value| Some(encode_found(&Ok(Versioned { value, revision })));
        Ok(match &mut self.task {
            Task::Values { keys, values, bytes, bytes_max } => {
                for key in &keys[values.len()..] {
                    if budget.is_spent() {
                        return Ok(None);
                    }
                    let value = view.get(key)?;
                    let len = value.as_ref().map_or(0, |value| value.value.len());
                    budget.spend(1, len);
                    *bytes += len;
                    // The first value is returned regardless of size, so that every value is readable.
                    if !values.is_empty() {
                        within("answer_bytes_max", *bytes_max, *bytes)?;
                    }
                    values.push(value.map(Into::into));
                }
                reply(QueryReply::Values(Versioned { value: std::mem::take(values), revision }))
            }
            Task::Contains { keys, found } => {
                for key in &keys[found.len()..] {
                    if budget.is_spent() {
                        return Ok(None);
                    }
                    let value = view.find(key, false)?;
                    budget.spend(1, value.as_ref().map_or(0, |value| value.head.value_len));
                    found.push(value.is_some());
                }
                reply(QueryReply::Contained(Versioned { value: std::mem::take(found), revision }))
            }
            Task::Page(pager) => {
                scan_page(pager, view, budget)?.and_then(|value| reply(QueryReply::Page(Versioned { value, revision })))
            }
            Task::Open { pager, user, actor, holds_max } => {
                let Some(page) = scan_page(pager, view, budget)? else { return Ok(None) };
                if page.more {
                    let pin = self.pin.get_or_insert_with(|| self.pins.pin_for_read(revision.0));
                    pin.hold(*user, actor.clone()?, *holds_max, self.expired_at)?;
                }
                found(ReadResponse::Opened(page))
            }
            Task::Range(read, respond) => read.advance(view, budget)?.and_then(|page| found(respond(page))),
            Task::Events(read) => {
                read.advance(view.kv, &self.pins, budget)?.and_then(|page| found(ReadResponse::Events(page)))
            }
            Task::Count { pager, count } => {
                let more = pager.advance(view, budget)?;
                *count += pager.take_entries().len();
                within("counted_keys_max", COUNTED_KEYS_MAX, *count)?;
                if more == Some(false) { found(ReadResponse::Count(*count as u64)) } else { None }
            }
        })
    }
}

impl QueryJob for LongRead {
    fn step(&mut self) -> Result<Option<Bytes>> {
        probes::LONG_READ_STEP.widen();
        let answer = panics::redact(|| self.run(&*self.kv.clone(), limit(LATER_STEP, SMALL_STEP)));
        if !probes::READ_STATE_REPLACED.finds(!self.pin.as_ref().is_some_and(SnapshotPin::is_valid)) {
            return answer;
        }
        // The step may have read a store that was being replaced, so even a storage error is meaningless.
        let replaced = || Error::Unavailable("the node installed a snapshot during the read".to_owned());
        // The new state has its own history.
        let lost = self.at.filter(|_| !matches!(self.task, Task::Range(..) | Task::Events(_)));
        Ok(Some(self.task.encode_error(lost.map_or_else(replaced, Error::SnapshotGone))))
    }
}

fn headers(range: KeyRange) -> Pager {
    Pager::new(range, false, PageLimits { entries: usize::MAX, bytes: usize::MAX, values: false })
}

/// Checks keys until the budget is spent, and fails if one has expired. Returns whether all have been checked.
fn check_expiry(unchecked: &mut Option<(Pager, LogTime)>, view: View<'_>, budget: Budget) -> Fallible<bool> {
    let Some((pager, time)) = unchecked else { return Ok(true) };
    let more = pager.advance(view, budget)?;
    if pager.take_entries().iter().any(|(_, value)| value.head.is_expired(Some(*time))) {
        return Err(AWAIT_EXPIRY.into());
    }
    if more == Some(false) {
        *unchecked = None;
    }
    Ok(unchecked.is_none())
}

fn scan_page(pager: &mut Pager, view: View<'_>, budget: Budget) -> Result<Option<ScanPage>> {
    Ok(pager.advance(view, budget)?.map(|more| {
        let entries = pager.take_entries().into_iter().map(|(key, value)| (key, value.value)).collect();
        ScanPage { entries, more }
    }))
}
