//! Bugs in the state machine, in the store below it, and in the watches on it.

use std::{
    ops::Bound,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use coracle_core::{Body, Entry, EntryBatch, EntryKind, Index, LogTime, Message, SideMessage};
use coracle_level::{
    Changes, Condition, Expiry, Step, Value,
    machine::wire::{Query, QueryReply, decode_answer, decode_update, encode_query, encode_update},
    store::{ChangeStream, WriteRequest},
};
use coracle_storage::{
    Intercepted, Interceptor, KvBatch, KvOp, KvRoles, KvStore, Page, Result, ScanRange, StateMachine,
};
use futures_core::Stream;

use super::Bug;

/// Returns the changed command, or `None` to keep it. The state machine has not applied any entry of the batch yet.
type Change = Box<dyn Fn(&mut dyn StateMachine, Index, &Bytes) -> Option<Bytes> + Send>;

/// Applies other commands than those in the log.
struct Tampered(Change);

/// Distance between the indexes whose commands `SkipEntry` skips.
const SKIP_EVERY: u64 = 97;

/// Wraps a state machine for bugs that work with any state machine.
pub(crate) fn wrap_machine(machine: Box<dyn StateMachine>, bug: Option<Bug>, node: usize) -> Box<dyn StateMachine> {
    if bug != Some(Bug::SkipEntry) || node != 0 {
        return machine;
    }
    tamper(machine, |_, index, _| index.0.is_multiple_of(SKIP_EVERY).then(Bytes::new))
}

/// Wraps the state machine of the key-value store, which is the `number`th that was opened.
pub(crate) fn wrap_level(machine: Box<dyn StateMachine>, bug: Option<Bug>, number: u64) -> Box<dyn StateMachine> {
    match bug {
        Some(Bug::ConditionCheckedEarly) => tamper(machine, check_early),
        Some(Bug::ExpiryByOwnClock) if number.is_multiple_of(2) => tamper(machine, expire_early),
        _ => machine,
    }
}

/// Wraps a state machine so that `change` can replace each command before it is applied.
pub(crate) fn tamper(
    machine: Box<dyn StateMachine>,
    change: impl Fn(&mut dyn StateMachine, Index, &Bytes) -> Option<Bytes> + Send + 'static,
) -> Box<dyn StateMachine> {
    Box::new(Intercepted::new(machine, Tampered(Box::new(change))))
}

impl Interceptor for Tampered {
    fn apply(&mut self, inner: &mut dyn StateMachine, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        let mut change = |(index, entry): (Index, &Entry)| match entry.kind {
            EntryKind::Command => (self.0)(inner, index, &entry.data).map_or_else(|| entry.clone(), Entry::command),
            EntryKind::Noop | EntryKind::Membership => entry.clone(),
        };
        let change = |run: &EntryBatch| {
            EntryBatch::new(run.first(), run.term(), run.iter().map(&mut change).collect::<Vec<_>>())
        };
        let entries: Vec<EntryBatch> = entries.iter().map(change).collect();
        inner.apply(&entries, replies)
    }
}

/// Replaces the conditions of a transaction by their result before the batch.
fn check_early(machine: &mut dyn StateMachine, _: Index, command: &Bytes) -> Option<Bytes> {
    let (WriteRequest::Transaction(mut transaction), once) = decode_update(command).ok()? else { return None };
    for condition in &mut transaction.conditions {
        let (Condition::Exists(key)
        | Condition::Absent(key)
        | Condition::RevisionIs(key, _)
        | Condition::ValueIs(key, _)) = &*condition
        else {
            return None;
        };
        let query = Query::GetMany { at: None, keys: vec![key.clone()] };
        let answer = decode_answer(&machine.query(&encode_query(&query)).ok()?).ok()?;
        let QueryReply::Values(mut read) = answer else { return None };
        let never = Bytes::from_static(b"a key that is never written");
        *condition =
            if holds(condition, read.value.pop()?) { Condition::Absent(never) } else { Condition::Exists(never) };
    }
    Some(encode_update(&WriteRequest::Transaction(transaction), once))
}

fn holds(condition: &Condition, value: Option<Value>) -> bool {
    match condition {
        Condition::Exists(_) => value.is_some(),
        Condition::RevisionIs(_, revision) => value.is_some_and(|value| value.modified == *revision),
        Condition::ValueIs(_, expected) => value.is_some_and(|value| value.value == *expected),
        _ => value.is_none(),
    }
}

/// Halves the times to live in a transaction.
fn expire_early(_: &mut dyn StateMachine, _: Index, command: &Bytes) -> Option<Bytes> {
    let (WriteRequest::Transaction(mut transaction), once) = decode_update(command).ok()? else { return None };
    for step in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
        if let Step::Put { expiry: Expiry::After(ttl), .. } = step {
            *ttl /= 2;
        }
    }
    Some(encode_update(&WriteRequest::Transaction(transaction), once))
}

/// Stream that loses the first changes.
struct LossyWatch {
    stream: ChangeStream,
    has_lost: bool,
}

/// Wraps a watch for bugs between a replica and its watcher.
pub(crate) fn wrap_watch(stream: ChangeStream, bug: Option<Bug>) -> ChangeStream {
    match bug {
        Some(Bug::WatchLosesChanges) => Box::pin(LossyWatch { stream, has_lost: false }),
        Some(Bug::ProgressOvertakesChanges) => Box::pin(EarlyProgress { stream, delayed: None }),
        _ => stream,
    }
}

/// Stream that precedes changes with a progress notification for their revision.
struct EarlyProgress {
    stream: ChangeStream,
    delayed: Option<Changes>,
}

impl Stream for EarlyProgress {
    type Item = coracle_level::Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(changes) = self.delayed.take() {
            return Poll::Ready(Some(Ok(changes)));
        }
        self.stream.as_mut().poll_next(context).map_ok(|changes| {
            let progress = Changes { revision: changes.revision, changes: Vec::new() };
            self.delayed = Some(changes);
            progress
        })
    }
}

impl Stream for LossyWatch {
    type Item = coracle_level::Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = self.stream.as_mut().poll_next(context);
        match &next {
            Poll::Ready(Some(Ok(changes))) if !self.has_lost && !changes.changes.is_empty() => {
                self.has_lost = true;
                self.stream.as_mut().poll_next(context)
            }
            _ => next,
        }
    }
}

/// First bytes of the rows in which the level state machine keeps its sessions.
const SESSION_ROWS: &[u8] = b"sr";
/// First byte of the rows of its pins.
const PIN_ROWS: &[u8] = b"p";
/// First byte of the rows of the changes in its history.
const CHANGE_ROWS: &[u8] = b"j";

/// Store with a bug.
struct Faulty {
    kv: Arc<dyn KvStore>,
    bug: Bug,
}

/// Wraps a store for bugs below the state machine.
pub(crate) fn wrap_store(kv: Arc<dyn KvStore>, bug: Option<Bug>) -> Arc<dyn KvStore> {
    match bug {
        Some(
            bug @ (Bug::ApplyTwice | Bug::SessionsNotInSnapshot | Bug::PinsNotInSnapshot | Bug::CompactionGoesTooFar),
        ) => Arc::new(Faulty { kv, bug }),
        _ => kv,
    }
}

impl KvStore for Faulty {
    fn applied(&self) -> Result<Option<Index>> {
        self.kv.applied()
    }

    fn write(&self, mut batch: KvBatch, applied: Index) -> Result<()> {
        let deleted = |op: &KvOp| match op {
            KvOp::Delete(row) if row.starts_with(CHANGE_ROWS) => Some(row.clone()),
            _ => None,
        };
        if self.bug == Bug::CompactionGoesTooFar
            && let Some(last) = batch.iter().filter_map(deleted).max()
        {
            let later = ScanRange { from: Bound::Excluded(last), to: Bound::Unbounded, reverse: false };
            let next = self.kv.scan(&later, 1, usize::MAX)?.into_iter().filter(|(row, _)| row.starts_with(CHANGE_ROWS));
            batch.extend(next.map(|(row, _)| KvOp::Delete(row)));
        }
        if self.bug == Bug::ApplyTwice
            && let Some(before) = self.kv.applied()?
        {
            self.kv.write(batch, before)?;
            return self.kv.write(Vec::new(), applied);
        }
        self.kv.write(batch, applied)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.kv.get(key)
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.kv.scan(range, count_max, bytes_max)
    }

    fn flush(&self) -> Result<Index> {
        self.kv.flush()
    }

    fn replace_begin(&self) -> Result<()> {
        self.kv.replace_begin()
    }

    fn replace_add(&self, mut page: Page) -> Result<()> {
        let lost = match self.bug {
            Bug::SessionsNotInSnapshot => SESSION_ROWS,
            Bug::PinsNotInSnapshot => PIN_ROWS,
            _ => &[],
        };
        page.retain(|(key, _)| !key.first().is_some_and(|kind| lost.contains(kind)));
        self.kv.replace_add(page)
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.kv.replace_end(applied)
    }

    fn roles(&self) -> KvRoles<'_> {
        self.kv.roles()
    }
}

/// Changes or drops a message, if the bug affects it.
pub(crate) fn wrap_message(mut message: Message, bug: Option<Bug>) -> Option<Message> {
    if let Body::Side(SideMessage::ClockReading(reading)) = &mut message.body {
        match bug {
            Some(Bug::ClockReadingsLost) => return None,
            Some(Bug::ClockReadingsAhead) => reading.time = LogTime::from_millis(reading.time.as_millis() + 1000),
            _ => {}
        }
    }
    Some(message)
}
