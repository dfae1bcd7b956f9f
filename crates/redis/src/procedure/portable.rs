//! Runs procedures optimistically through the ordinary store API, on stores without a replica in this process.
//!
//! A procedure reads a pinned revision, commits on condition that nothing it has read has changed, and otherwise
//! retries with backoff.

use std::{cell::LazyCell, future::poll_fn, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Condition, Error, KeyRange, Level, ReadAt, Result, Revision, Step, Transaction,
    internal::Backoff,
    procedure::Effect,
    store::{KvExt, WriteRequest, WriteResponse},
};
use tokio::time::{Instant, sleep};

use super::{Caller, Invocation, Outcome, flush, invocation::Execution, threads};
use crate::{
    blocker::Blocker,
    command::{
        self,
        direct::{self, Write, Written},
    },
    data::{Changes, ClockReading, RemoteSource, Settings},
    error, pubsub,
};

/// Total time allowed for all attempts at a procedure.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Initial and maximum backoff between attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(200));

pub(super) async fn run(caller: &Arc<Caller>, invocation: Invocation) -> Result<Outcome> {
    let invocation = Arc::new(invocation);
    let deadline = Instant::now() + TIME_MAX;
    let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
    loop {
        let error = match attempt(caller, &invocation).await {
            Err(error) if error.is_retryable() || matches!(error, Error::SnapshotGone(_)) => error,
            outcome => return outcome,
        };
        let pause = backoff.next_pause();
        if Instant::now() + pause >= deadline {
            return Err(error);
        }
        sleep(pause).await;
    }
}

async fn attempt(caller: &Arc<Caller>, invocation: &Arc<Invocation>) -> Result<Outcome> {
    if let ([request], false) = (&invocation.requests[..], invocation.is_transaction)
        && let Ok(spec) = command::find_accepted(request)
        && let Some(write) = caller.with_context(invocation.database, |it| direct::blind_increment(spec, request, it))
        && let Some(outcome) = write_blindly(caller, invocation, write).await?
    {
        return Ok(outcome);
    }
    let shared = (caller.clone(), invocation.clone());
    let run = move |at: Option<Revision>, reserve: threads::Reserve<'_>| {
        let (caller, invocation) = &shared;
        let revision = at.unwrap_or_default();
        let blocker = Blocker::new();
        let state = caller.procedures.state();
        let source = RemoteSource { kv: &**caller.db.kv(), at: ReadAt::Revision(revision), blocker: &blocker, state };
        let services = &caller.procedures.services;
        let settings = Settings::new(&source, &services.clock);
        let is_read_only = !caller.access.is_writer();
        let reading = LazyCell::new(|| blocker.block_on(ClockReading::take(&*caller.procedures.kv, state)));
        let read_clock = || if is_read_only { Ok(None) } else { (*reading).clone().map(Some) };
        let flush_refusal = &|| {
            blocker.block_on(async { flush::refusal(&caller.procedures.kv, &(services.survey_etcd)().await).await })
        };
        let settings = Settings { is_read_only, reserve, read_clock: &read_clock, flush_refusal, ..settings };
        (invocation.execute(services, Settings { is_portable: true, ..settings }), revision)
    };
    let ((Execution { outcome, mut changes, .. }, revision), _memory) = threads::run(caller, false, true, run).await?;
    if invocation.roles.is_some() {
        // The user may not write these rows in a transaction, so the receivers derive the events from the changes.
        changes.writes.retain(|(key, _)| !key.starts_with(pubsub::EVENTS));
    }
    let outcome = outcome?;
    let watched = invocation.watches();
    if matches!(outcome, Outcome::Aborted { .. }) || changes.writes.is_empty() && watched.is_empty() {
        return Ok(outcome);
    }
    if !changes.writes.is_empty() {
        let transaction = transaction(changes, watched.clone(), revision);
        let committed =
            coracle_level::Outcome::try_from(caller.writer.update(WriteRequest::Transaction(transaction)).await?)?;
        if committed.held {
            if matches!(outcome, Outcome::Replies { has_messages: true, .. }) {
                caller.procedures.services.hub.record(committed.revision);
            }
            return Ok(outcome);
        }
        if watched.is_empty() || hold(&caller.db, watched).await? {
            return Err(Error::Conflict);
        }
    } else if hold(&caller.db, watched).await? {
        return Ok(outcome);
    }
    Ok(Outcome::Aborted { is_certain: false })
}

/// Returns `None` if the command has failed, and must run as a procedure to find the right error.
async fn write_blindly(caller: &Caller, invocation: &Invocation, write: Write) -> Result<Option<Outcome>> {
    let mut pipeline = caller.writer.pipeline();
    let mut answers = Vec::new();
    pipeline.push(0, write.call);
    poll_fn(|cx| pipeline.poll_answers(cx, &mut answers)).await;
    let written = match answers.pop().map(|(_, answer)| answer) {
        Some(Err(Error::NotAnInteger { .. })) | None => return Ok(None),
        Some(answer) => Written::try_from(answer?)?,
    };
    Ok(Some(invocation.outcome(&(write.reply)(written))))
}

fn transaction(changes: Changes, mut conditions: Vec<Condition>, revision: Revision) -> Transaction {
    let Changes { expected, ranges, scanned, unleased, writes, .. } = changes;
    let read = expected.iter().map(|expected| KeyRange::key(&expected.key)).chain(ranges).chain(scanned);
    conditions.extend(read.map(|range| Condition::Unchanged(range, revision)));
    conditions.extend(unleased.into_iter().map(flush::has_no_lease));
    Transaction { conditions, then: writes.into_iter().map(step).collect(), otherwise: Vec::new() }
}

pub(super) fn step((key, effect): (Bytes, Effect)) -> Step {
    match effect {
        Effect::Put(value, expiry) => Step::Put { key, value, expiry },
        Effect::Expire(expiry) => Step::Expire { key, expiry },
        Effect::Edit(..) => unreachable!("only log entries hold edits"),
        Effect::Delete | Effect::Release => Step::Delete(key),
    }
}

/// Returns whether conditions hold. This needs no session, which a read-only user could not open.
pub(crate) async fn hold(db: &Level, conditions: Vec<Condition>) -> Result<bool> {
    let check = WriteRequest::Transaction(Transaction { conditions, ..Transaction::default() });
    match db.kv().update(check, None).await.map_err(error::without_effect)? {
        WriteResponse::Transaction(outcome) => Ok(outcome.held),
        _ => Err(Error::Protocol("unexpected response type".to_owned())),
    }
}
