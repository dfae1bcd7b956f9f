//! Executes procedures, and the transactions of MULTI and EXEC.

use std::{ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Condition, Error, KeyRange, Level, Outcome, ReadAt, Revision, Step, StepResult, Transaction, Value,
    internal::Backoff, store::WriteRequest,
};
use futures_util::{
    FutureExt,
    future::{self, BoxFuture},
};
use tokio::time::{Instant, sleep};

use crate::{
    attempt::Attempt,
    command, cpu, error,
    layout::Kind,
    node::{MESSAGES_MAX, Node},
    resp::{Reply, Request},
    work::{self, Failure, Procedure, Read, Work, Write, Written},
};

/// Maximum time for the attempts at a command.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum size of the replies of a transaction that need no store.
const REPLY_BYTES_MAX: usize = 16 << 20;
/// First and longest pause between attempts. One of several conflicting commands has succeeded, so the next attempt is
/// promising.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(200));

/// Attempts at a command.
struct Attempts {
    deadline: Instant,
    backoff: Backoff,
    is_first: bool,
}

impl Attempts {
    fn new() -> Attempts {
        let (first, longest) = PAUSES;
        Attempts { deadline: Instant::now() + TIME_MAX, backoff: Backoff::new(first, longest), is_first: true }
    }

    /// Waits before the next attempt.
    ///
    /// # Errors
    /// The given error if a further attempt is useless, or if there is no time for one.
    async fn wait(&mut self, error: Error) -> Result<(), Error> {
        let has_no_effect = error.is_retryable() || matches!(error, Error::SnapshotGone(_));
        let pause = self.backoff.next_pause();
        if !has_no_effect || Instant::now() + pause >= self.deadline {
            return Err(error);
        }
        // The first attempt often fails only because it has not pinned a revision.
        if !(self.is_first && error == Error::Conflict) {
            sleep(pause).await;
        }
        self.is_first = false;
        Ok(())
    }
}

/// Reply to a procedure, and the revision that it has read.
type Done = (Reply, Option<Revision>);

/// Runs a procedure until no other write has interfered. Its first read has the consistency `at`.
pub(crate) async fn run(node: &Arc<Node>, at: ReadAt, procedure: &dyn Procedure) -> Done {
    let mut attempts = Attempts::new();
    loop {
        let error = match attempt(node, at, procedure, attempts.is_first).await {
            Ok(done) => return done,
            Err(error) => error,
        };
        if let Err(error) = attempts.wait(error).await {
            return (if procedure.is_read() { error::from_store(&error) } else { node.fail(&error) }, None);
        }
    }
}

async fn attempt(node: &Arc<Node>, at: ReadAt, procedure: &dyn Procedure, is_first: bool) -> Result<Done, Error> {
    let mut attempt = Attempt::new(node.clone(), at);
    if !is_first {
        attempt.pin().await?;
    }
    let reply = match procedure.run(&mut attempt).await {
        Ok(reply) => reply,
        Err(Failure::Command(reply)) => return Ok((reply, attempt.revision())),
        Err(Failure::Store(error)) => return Err(error),
    };
    let revision = attempt.revision();
    if attempt.commit(Vec::new()).await? { Ok((reply, revision)) } else { Err(Error::Conflict) }
}

/// Runs procedures that only read, at the same time. Returns their replies.
///
/// A command must not show an older state than the one before it. If the revisions are not in order, the procedures run
/// again, one after the other.
pub(crate) async fn run_reads(node: &Arc<Node>, at: ReadAt, procedures: &[Box<dyn Procedure>]) -> Vec<Reply> {
    let running: Vec<BoxFuture<'_, Done>> =
        procedures.iter().map(|procedure| run(node, at, &**procedure).boxed()).collect();
    let done = future::join_all(running).await;
    if done.iter().filter_map(|(_, revision)| *revision).is_sorted() {
        return done.into_iter().map(|(reply, _)| reply).collect();
    }
    // The replies may be large.
    drop(done);
    let mut replies = Vec::with_capacity(procedures.len());
    for procedure in procedures {
        replies.push(run(node, at, &**procedure).await.0);
    }
    replies
}

/// Returns the conditions that hold until somebody changes one of the keys, for WATCH.
pub(crate) async fn watch(db: &Level, keys: Vec<Bytes>) -> Result<Vec<Condition>, Error> {
    let read = db.kv().get_many(ReadAt::Linearizable, keys.clone()).await?;
    let mut conditions = Vec::new();
    for (key, value) in keys.into_iter().zip(read.value) {
        let Some(Value { value, modified, .. }) = value else {
            conditions.push(Condition::Unchanged(KeyRange::key(&key), read.revision));
            continue;
        };
        // A change of an element does not change the key of the collection.
        let elements = Kind::of(&value).map(|kind| kind.elements(&key));
        conditions.extend(elements.map(|elements| Condition::Unchanged(elements, read.revision)));
        // A slice would keep the whole input buffer in memory.
        conditions.push(Condition::RevisionIs(Bytes::copy_from_slice(&key), modified));
    }
    Ok(conditions)
}

/// Returns whether a watched key has certainly changed, after the conditions of the watches did not hold.
///
/// The store remembers only the last deletions. After more of them, the condition for an absent key does not hold
/// either, although nobody has written the key. A client would conclude that its own earlier attempt was successful.
async fn is_change_certain(db: &Level, watched: &[Condition]) -> Result<bool, Error> {
    let absent = |condition: &Condition| match condition {
        Condition::Unchanged(KeyRange { from: Bound::Included(key), to: Bound::Included(to) }, revision) => {
            (key == to).then(|| (*revision, key.clone()))
        }
        _ => None,
    };
    let absent: Vec<(Revision, Bytes)> = watched.iter().filter_map(absent).collect();
    let Some((first, key)) = absent.iter().min().cloned() else { return Ok(true) };
    let keys = absent.into_iter().map(|(_, key)| key).collect();
    if db.kv().contains_many(ReadAt::Linearizable, keys).await?.value.contains(&true) {
        return Ok(true);
    }
    // A range without keys is unchanged, unless the store has forgotten deletions since the first watch.
    let nothing = KeyRange { from: Bound::Excluded(key.clone()), to: Bound::Excluded(key) };
    hold(db, vec![Condition::Unchanged(nothing, first)]).await
}

/// Returns whether conditions hold.
async fn hold(db: &Level, conditions: Vec<Condition>) -> Result<bool, Error> {
    Ok(read_in_log(db, Transaction { conditions, ..Transaction::default() }).await?.held)
}

/// Executes a transaction that changes nothing. It needs no session, which a read-only user could not open.
async fn read_in_log(db: &Level, transaction: Transaction) -> Result<Outcome, Error> {
    work::outcome(db.kv().update(WriteRequest::Transaction(transaction), None).await.map_err(error::without_effect)?)
}

/// Executes the requests of a transaction. Without `watched` conditions, a transaction that only reads has the
/// consistency `at`.
pub(crate) async fn execute(node: &Arc<Node>, at: ReadAt, requests: &[Request], watched: &[Condition]) -> Reply {
    let is_message = |request: &&Request| request.first().is_some_and(|name| name.eq_ignore_ascii_case(b"publish"));
    if requests.iter().filter(is_message).count() > MESSAGES_MAX {
        return Reply::error(format!("ERR too many PUBLISH commands in a transaction, maximum {MESSAGES_MAX}"));
    }
    if let Err(error) = node.admit(at).await {
        return node.fail(&error);
    }
    let mut attempts = Attempts::new();
    loop {
        let mut works = Vec::with_capacity(requests.len());
        let mut reply_bytes = 0;
        for request in requests {
            cpu::spend(command::cost(request)).await;
            let work = command::work(node, request.clone());
            reply_bytes += if let Work::Reply(reply) = &work { reply.bytes() } else { 0 };
            if reply_bytes > REPLY_BYTES_MAX {
                return Reply::error("ERR transaction replies too large");
            }
            works.push(work);
        }
        let executed = match combine(works) {
            Some(combined) => match combined.execute(node, at, watched).await {
                // Redis executes the other commands, too.
                Err(Error::NotAnInteger { .. }) => attempt_all(node, requests, watched).await,
                executed => executed,
            },
            None => attempt_all(node, requests, watched).await,
        };
        let error = match executed {
            Ok(Some(replies)) => return Reply::Array(replies),
            Ok(None) => {
                return match is_change_certain(&node.db, watched).await {
                    Ok(true) => Reply::NullArray,
                    Ok(false) => Reply::error(error::FORGOTTEN_DELETIONS),
                    Err(error) => node.fail(&error),
                };
            }
            Err(error) => error,
        };
        if let Err(error) = attempts.wait(error).await {
            return node.fail(&error);
        }
    }
}

/// Commands that need no reads before their writes, as one transaction of the store.
struct Combined {
    steps: Vec<Step>,
    parts: Vec<Part>,
    /// Whether no command writes.
    is_read: bool,
}

/// Command with the number of its steps.
enum Part {
    Reply(Reply),
    Read(usize, Box<dyn FnOnce(Vec<Option<Bytes>>) -> Reply + Send>),
    Write(usize, Box<dyn FnOnce(Written) -> Reply + Send>),
}

/// Combines commands. Returns `None` if one of them has to read first.
fn combine(works: Vec<Work>) -> Option<Combined> {
    let mut combined = Combined { steps: Vec::new(), parts: Vec::new(), is_read: true };
    for work in works {
        let (part, steps) = match work {
            Work::Reply(reply) => (Part::Reply(reply), Vec::new()),
            Work::Read(Read { keys, reply }) => {
                (Part::Read(keys.len(), reply), keys.into_iter().map(Step::Get).collect())
            }
            Work::Write(Write { change, reply, .. }) => {
                let Transaction { conditions, then, .. } = change.into_transaction();
                if !conditions.is_empty() {
                    return None;
                }
                combined.is_read = false;
                (Part::Write(then.len(), reply), then)
            }
            Work::Procedure(_) | Work::Blocking(_) => return None,
        };
        combined.parts.push(part);
        combined.steps.extend(steps);
    }
    Some(combined)
}

impl Combined {
    /// Executes the commands. Returns `None` if a watched key has changed.
    async fn execute(self, node: &Node, at: ReadAt, watched: &[Condition]) -> Result<Option<Vec<Reply>>, Error> {
        let Combined { steps, parts, is_read } = self;
        let mut revision = Revision::default();
        let results = if is_read && watched.is_empty() {
            let keys = steps.into_iter().filter_map(|step| if let Step::Get(key) = step { Some(key) } else { None });
            let read = node.db.kv().get_many(at, keys.collect()).await?;
            read.value.into_iter().map(StepResult::Value).collect()
        } else {
            let transaction = Transaction { conditions: watched.to_vec(), then: steps, otherwise: Vec::new() };
            let outcome =
                if is_read { read_in_log(&node.db, transaction).await? } else { node.write(transaction).await? };
            if !outcome.held {
                return Ok(None);
            }
            revision = outcome.revision;
            outcome.results
        };
        let mut results = results.into_iter();
        let reply = |part| match part {
            Part::Reply(reply) => reply,
            Part::Read(count, reply) => reply(results.by_ref().take(count).map(value).collect()),
            Part::Write(count, reply) => {
                let results = results.by_ref().take(count).collect();
                reply(Written { held: true, results, revision })
            }
        };
        Ok(Some(parts.into_iter().map(reply).collect()))
    }
}

/// Returns the value that a step has read.
pub(crate) fn value(result: StepResult) -> Option<Bytes> {
    match result {
        StepResult::Value(value) => value.map(|value| value.value),
        _ => None,
    }
}

/// Executes commands one after the other in an attempt, and commits it. Returns `None` if a watched key has changed.
async fn attempt_all(
    node: &Arc<Node>,
    requests: &[Request],
    watched: &[Condition],
) -> Result<Option<Vec<Reply>>, Error> {
    let mut attempt = Attempt::new(node.clone(), ReadAt::Linearizable);
    attempt.pin().await?;
    let mut replies = Vec::with_capacity(requests.len());
    for request in requests {
        replies.push(attempt.call(request.clone()).await?);
    }
    if attempt.commit(watched.to_vec()).await? {
        return Ok(Some(replies));
    }
    let is_unchanged = watched.is_empty() || hold(&node.db, watched.to_vec()).await?;
    if is_unchanged { Err(Error::Conflict) } else { Ok(None) }
}

/// Does the work of a command within an attempt.
pub(crate) async fn perform(attempt: &mut Attempt, work: Work) -> Result<Reply, Failure> {
    match work {
        Work::Reply(reply) => Ok(reply),
        Work::Read(Read { keys, reply }) => Ok(reply(attempt.values(&keys).await?)),
        Work::Write(Write { change, reply, diagnosis }) => {
            match (attempt.write(change.into_transaction()).await, diagnosis) {
                (Err(Error::NotAnInteger { .. }), Some(diagnosis)) => diagnosis.run(attempt).await,
                (written, _) => Ok(reply(written?)),
            }
        }
        Work::Procedure(procedure) => procedure.run(attempt).await,
        Work::Blocking(command) => command.run(attempt).await,
    }
}
