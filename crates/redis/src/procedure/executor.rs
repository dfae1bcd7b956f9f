//! Runs procedures serially on a dedicated thread, and proposes their effects.
//!
//! Each procedure sees the [effects of its predecessors](super::speculation) before they commit, so a group of them
//! shares one sync. Its entry is conditional on its read set (C33). If an entry fails, the executor drains the entries
//! in flight, and reruns the failed procedures in order.
//!
//! No condition can describe a scan of uncommitted keys. A procedure that scans therefore waits until nothing is in
//! flight, and reads a pinned revision. One that takes long starts again [on another thread](super::long).
//!
//! ```text
//! ┌────────┐ ── job arrives ──────▶ ┌─────────┐ ── job would take a promised element ─▶ ┌──────────┐
//! │ parked │                        │ running │                                         │ yielding │
//! └────────┘ ◀─ queue is empty ──── └─────────┘ ◀─ promise is gone, or 250 ms pass ──── └──────────┘
//!     │                               │     ▲
//!     │          entry fails, job is  │     │  nothing is in flight: discard the
//!     │ entry    postponed, or the    │     │  speculation, and requeue the
//!     │ fails    speculation is full  ▼     │  rejected jobs
//!     │                             ┌──────────┐
//!     └───────────────────────────▶ │ draining │
//!                                   └──────────┘
//! ```
//!
//! A running executor submits its entries after 1 ms, or before it parks. While it yields, only blocking commands run.
//! While it drains, no job runs.

use std::{
    collections::{BTreeMap, HashSet},
    io, mem,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_level::{
    Condition, Error, Result, Revision,
    procedure::{Effect, Effects, Expected, PACKED},
    store::{Call, KvPipeline, WriteRequest, WriteResponse},
};

use super::{
    Outcome,
    backlog::Backlog,
    flush,
    invocation::Execution,
    job::{Job, Origin},
    link::{Event, ExecutorHandle, Link},
    long::{self, Finished, LongProcedures},
    message::{self, Message, TicketKey},
    outbox::{as_unavailable, is_final, is_refusal},
    recent::Recent,
    runner::{Runner, as_retryable},
    speculation::Speculation,
    throttled::Throttled,
    tickets::Tickets,
    turns::{PROMISE_TIME, Turns},
    waiting::Waiting,
};
use crate::{
    command,
    data::{Changes, keys::RESERVED},
    internal::probes,
};

/// Stack size for the executor thread, which also runs Lua.
const STACK_BYTES: usize = 16 << 20;
/// Time after which a group of entries is submitted, even if more procedures are queued.
const GROUP_TIME: Duration = Duration::from_millis(1);
/// A job's cost for each byte that it writes, which later entries wait for. That assumes a log of 100 MB/s.
const NANOS_PER_BYTE: u64 = 10;
/// Interval at which the executor drops abandoned jobs.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum attempts per procedure. After that, the client's node backs off and resends it.
const ATTEMPTS_MAX: u32 = 32;
/// Maximum attempts on a follower, once it can forward the procedure. A busy leader's executor wins every conflict.
const FOLLOWER_ATTEMPTS_MAX: u32 = 4;
/// Maximum size of a reply embedded in its entry, for local and remote clients respectively.
const INLINE_BYTES_MAX: (usize, usize) = (200, 16 << 10);
/// Minimum number of completed procedures to remember.
const COMPLETED_KEPT: usize = 4096;
/// Minimum number of departed clients to remember.
const DEPARTED_KEPT: usize = 100_000;
/// The pipeline number for signals, whose answers are ignored.
const UNANSWERED: u64 = 0;
const DAMAGED: &str = "a collection is damaged; run `coracle verify`";

/// A job whose entry is in flight.
struct Proposal {
    job: Job,
    attempt: u64,
}

/// A procedure's outcome and effects, ready to be proposed.
struct Draft {
    outcome: Result<Outcome>,
    changes: Changes,
    /// The conditions for the keys that it has scanned.
    conditions: Vec<Condition>,
}

impl Draft {
    fn without_effects(outcome: Result<Outcome>) -> Draft {
        Draft { outcome, changes: Changes::default(), conditions: Vec::new() }
    }
}

pub(super) struct Executor {
    runner: Runner,
    tickets: Arc<Tickets>,
    waiting: Arc<Waiting>,
    link: Arc<Link>,
    /// The start time of the current group, whose entries have not been submitted yet.
    group: Option<Instant>,
    /// Whether that group serves a blocked client.
    has_pop: bool,
    backlog: Backlog<Job>,
    long: LongProcedures,
    next_sweep: Instant,
    /// The entries in flight, by their number in the pipeline.
    proposals: BTreeMap<u64, Proposal>,
    next_number: u64,
    /// Total size of all proposed writes, including the work for their rows.
    proposed_work: u64,
    speculation: Speculation,
    /// Jobs whose entries were rejected, with the answers, by number.
    rejected: BTreeMap<u64, (Job, Result<WriteResponse>)>,
    /// Whether jobs are paused until all in-flight entries are answered and the speculation is discarded.
    is_draining: bool,
    /// Completed procedures. Their sessions may already have dropped their replies.
    completed: Recent<TicketKey>,
    /// Blocked clients that have stopped waiting.
    departed: Recent<u64>,
    turns: Turns,
    /// A key whose promised elements the first job would take, and the deadline until which that job yields.
    yielding: Option<(Bytes, Instant)>,
    /// Local blocked clients that are about to retry.
    expected: Vec<u64>,
}

impl Executor {
    /// Starts an executor. Must be called within a tokio runtime.
    pub(super) fn spawn(runner: Runner, tickets: Arc<Tickets>, waiting: Arc<Waiting>) -> Option<ExecutorHandle> {
        let log_failure = |error: &io::Error| tracing::error!(%error, "failed to start the Redis executor");
        let kv = runner.kv();
        let link = Arc::new(Link::new(kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(kv.clone())))));
        let long = LongProcedures::spawn(runner.duplicate(), STACK_BYTES).inspect_err(log_failure).ok()?;
        let executor = Executor {
            runner,
            tickets: tickets.clone(),
            waiting,
            link: link.clone(),
            group: None,
            has_pop: false,
            backlog: Backlog::new(),
            long,
            next_sweep: Instant::now(),
            proposals: BTreeMap::new(),
            next_number: UNANSWERED + 1,
            proposed_work: 0,
            speculation: Speculation::default(),
            rejected: BTreeMap::new(),
            is_draining: false,
            completed: Recent::new(COMPLETED_KEPT),
            departed: Recent::new(DEPARTED_KEPT),
            turns: Turns::new(),
            yielding: None,
            expected: Vec::new(),
        };
        let (events, receiver) = mpsc::channel();
        let builder = thread::Builder::new().name("redis-executor".to_owned()).stack_size(STACK_BYTES);
        let spawned = builder.spawn(move || executor.run(&receiver)).inspect_err(log_failure);
        Some(ExecutorHandle::new(link, events, spawned.ok()?.thread().clone(), tickets))
    }

    fn run(mut self, events: &mpsc::Receiver<Event>) {
        let runtime = self.runner.blocker.runtime().clone();
        let _entered = runtime.enter();
        loop {
            loop {
                match events.try_recv() {
                    Ok(Event::Job(job)) => self.accept(job),
                    Ok(Event::Blocked { waiter, .. }) if self.departed.contains(&waiter) => {}
                    Ok(Event::Blocked { waiter, is_local, block }) => {
                        self.turns.wait(waiter, is_local, &block, &self.waiting)
                    }
                    Ok(Event::Left(waiter)) => {
                        self.turns.leave(waiter);
                        self.departed.insert(waiter);
                    }
                    Ok(Event::Ping(pong)) => _ = pong.send(()),
                    Ok(Event::Answer(number, answer)) => self.settle(number, answer),
                    Err(mpsc::TryRecvError::Empty) => break,
                    Err(mpsc::TryRecvError::Disconnected) => return,
                }
            }
            self.speculation.retire(|| self.runner.applied());
            if self.proposals.is_empty() && (self.is_draining || self.speculation.is_full()) {
                self.start_over();
                continue;
            }
            if !self.is_draining
                && let Some((finished, waiting)) = self.long.take_finished()
            {
                waiting.into_iter().rev().for_each(|job| self.backlog.push_front(job.author, job));
                self.conclude_long(finished);
                continue;
            }
            let remaining = self.group.map_or(GROUP_TIME, |started| GROUP_TIME.saturating_sub(started.elapsed()));
            let mut throttled = Throttled::default();
            if !remaining.is_zero() {
                if let Some(job) = self.next_job(&mut throttled) {
                    self.execute(job);
                    continue;
                }
                // A push and the pop that it wakes should commit together, as they do in Redis.
                if self.group.is_some() && !self.expected.is_empty() {
                    thread::park_timeout(remaining);
                    continue;
                }
            }
            let yield_time = self.yielding.as_ref().map(|(_, until)| until.saturating_duration_since(Instant::now()));
            match (self.group, yield_time.into_iter().chain(throttled.delay()).min()) {
                (Some(_), _) => self.submit(),
                (None, Some(delay)) => {
                    thread::park_timeout(delay);
                    self.sweep(Instant::now());
                }
                (None, None) => thread::park(),
            }
        }
    }

    fn submit(&mut self) {
        (self.group, self.has_pop) = (None, false);
        self.expected.clear();
        self.link.submit();
    }

    fn accept(&mut self, mut job: Job) {
        match message::decode(&mem::take(&mut job.order.invocation)) {
            Ok(invocation) => job.invocation = invocation,
            Err(error) => job.verdict = Some(Err(error)),
        }
        if let Origin::Forwarded(forwarded) = &mut job.origin
            && let Err(error) = forwarded.charge(job.invocation.requests.iter().map(|it| command::size(it)).sum())
        {
            return self.fail(&job, error);
        }
        self.expected.retain(|waiter| Some(*waiter) != job.invocation.waiter);
        self.backlog.push_back(job.author, job);
    }

    fn next_job(&mut self, throttled: &mut Throttled) -> Option<Job> {
        if self.is_draining || self.speculation.is_full() {
            // Clear an expired deadline, which would keep waking the thread.
            self.yielding.take_if(|(_, until)| Instant::now() >= *until);
            return None;
        }
        self.yielding.take_if(|(key, until)| self.turns.promised(key, None) == 0 || Instant::now() >= *until);
        self.backlog.pop(|job| match job.invocation.waiter {
            // A blocking command is alone on its connection, so it can overtake others. Throttling a woken one would
            // let its promise lapse.
            Some(waiter) if self.turns.is_queued(waiter) => true,
            None if self.yielding.is_some() => false,
            _ => !throttled.skips(&job.account, job.attempts > 0 || job.verdict.is_some()),
        })
    }

    fn execute(&mut self, mut job: Job) {
        match job.invocation.waiter {
            Some(_) if probes::POP_OUTLIVES_CLIENT.is_on() => {}
            // After a leader change, a client's departure may not reach this node.
            Some(waiter)
                if probes::POP_ABANDONED.finds(self.departed.contains(&waiter) || self.runner.is_outdated(&job)) =>
            {
                return;
            }
            // The popped element's client may give up while this job runs.
            None if self.has_pop => self.submit(),
            _ => {}
        }
        if job.long_reads.is_some() && self.completed.contains(&job.key()) {
            // Its node has resent it during the first run, whose reply the session returns instead of this error.
            job.verdict = Some(Err(Error::Conflict));
        }
        let is_long = job.long_reads.is_some() && long::budget(&job).is_some();
        if self.long.blocks(&job) || is_long && self.long.is_running() {
            return self.long.hold(job);
        } else if is_long {
            // The other thread does not see uncommitted writes.
            return if self.proposals.is_empty() { self.long.start(job) } else { self.postpone(job) };
        }
        // Other users' entries must not wait for a job that is probably slow.
        let is_others = |proposal: &Proposal| proposal.job.author != job.author;
        if self.backlog.was_slow(job.author) && self.proposals.values().next_back().is_some_and(is_others) {
            self.submit();
        }
        self.group.get_or_insert_with(Instant::now);
        if job.needs_pin && job.verdict.is_none() {
            if !self.proposals.is_empty() {
                return self.postpone(job);
            } else if self.open_predecessor(&job).is_some() {
                return self.await_predecessor(job);
            }
        }
        let author = job.author;
        let began = Instant::now();
        let bytes = self.proposed_work;
        self.attempt(job);
        let now = Instant::now();
        self.backlog.charge(author, now - began + Duration::from_nanos((self.proposed_work - bytes) * NANOS_PER_BYTE));
        self.sweep(now);
    }

    /// Drops abandoned jobs, if that is due.
    fn sweep(&mut self, now: Instant) {
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP_INTERVAL;
            let is_wanted = |job: &Job| !job.is_abandoned(now, &self.tickets);
            self.backlog.retain(is_wanted);
            self.long.retain_waiting(is_wanted);
        }
    }

    fn attempt(&mut self, mut job: Job) {
        let draft = if let Some(outcome) = job.verdict.clone() {
            Ok(Draft::without_effects(outcome))
        } else if job.needs_pin {
            self.speculation = Speculation::default();
            let ran = self.runner.run_pinned(&job, &self.turns);
            ran.and_then(|(execution, revision)| self.draft(&mut job, execution, Some(revision)))
        } else {
            let budget = long::budget(&job).unwrap_or(usize::MAX);
            match self.runner.run(&job, &self.speculation, &self.turns, budget) {
                Ok(execution) if execution.cost > budget => {
                    job.note_long_reads(&execution.changes.expected);
                    return self.backlog.push_front(job.author, job);
                }
                ran => ran.and_then(|execution| self.draft(&mut job, execution, None)),
            }
        };
        if draft.as_ref().is_ok_and(|draft| self.long.is_disturbed_by(&draft.changes.writes)) {
            probes::KEY_LOCKED.reach();
            return self.long.hold(job);
        }
        self.conclude(job, draft);
    }

    fn conclude_long(&mut self, Finished { mut job, execution, took }: Finished) {
        probes::LONG_PROCEDURE_RUN.reach();
        self.backlog.charge(job.author, took);
        let draft = execution.and_then(|execution| {
            job.note_long_reads(&execution.changes.expected);
            self.draft(&mut job, execution, None)
        });
        // A promise is shorter than another attempt would be.
        job.has_yielded = true;
        self.group.get_or_insert_with(Instant::now);
        self.conclude(job, draft);
        // The speculation has the new head, but not its rows, which this replica may not have applied either.
        self.is_draining = true;
    }

    /// Ends an attempt, usually by proposing its entry.
    fn conclude(&mut self, mut job: Job, draft: Result<Draft>) {
        job.attempts += 1;
        let draft = match draft {
            Ok(draft) => draft,
            Err(Error::Conflict) if job.attempts < ATTEMPTS_MAX => {
                // Only a pinned revision distinguishes a corrupt collection from a concurrently modified one.
                job.needs_pin |= job.attempts >= ATTEMPTS_MAX / 2;
                return self.postpone(job);
            }
            Err(error) => return self.fail(&job, error),
        };
        if job.invocation.waiter.is_none()
            && !job.has_yielded
            && let Some(key) = self.turns.broken_promise(&draft.changes.writes)
        {
            probes::ELEMENT_PROMISED.reach();
            job.has_yielded = true;
            self.yielding = Some((key, Instant::now() + PROMISE_TIME));
            return self.backlog.push_front(job.author, job);
        }
        match (job.invocation.waiter, &draft.outcome) {
            (Some(waiter), Ok(Outcome::Blocked(block, _))) => {
                self.turns.wait(waiter, job.is_local(), block, &self.waiting)
            }
            (Some(waiter), _) => {
                self.has_pop = true;
                self.turns.leave(waiter);
            }
            (None, _) => {}
        }
        self.expected.extend(self.turns.promise(&draft.changes.writes, &self.waiting));
        probes::PROCEDURE_RUN.widen();
        self.propose(job, draft);
    }

    /// Makes a job its user's next one, once nothing is in flight.
    fn postpone(&mut self, job: Job) {
        self.is_draining = true;
        self.backlog.push_front(job.author, job);
    }

    /// Returns the predecessor's sequence number, unless it is known to be applied.
    fn open_predecessor(&self, job: &Job) -> Option<u64> {
        job.predecessor().filter(|key| !self.completed.contains(key)).map(|key| key.1)
    }

    /// Proposes an entry whose expectations contradict each other. Its conflict proves that the predecessor, which may
    /// have bypassed the executor, has been applied.
    fn await_predecessor(&mut self, job: Job) {
        let expect = |value| Expected { key: Bytes::from_static(RESERVED), value, expiry: None };
        let changes = Changes { expected: vec![expect(Some(0)), expect(None)], ..Changes::default() };
        self.is_draining = true;
        self.propose(job, Draft { outcome: Err(Error::Conflict), changes, conditions: Vec::new() });
    }

    /// Checks an execution, which may have read a `pinned` revision. An error means that another attempt may succeed.
    fn draft(&self, job: &mut Job, execution: Execution, pinned: Option<Revision>) -> Result<Draft> {
        let Execution { outcome, mut changes, .. } = execution;
        changes.has_scan &= !probes::SCAN_UNCHECKED.is_on();
        job.needs_pin |= changes.has_scan;
        let conditions = match (&outcome, pinned) {
            (Err(Error::SnapshotGone(_)), _) => return Err(Error::Conflict),
            (Err(Error::Conflict), Some(_)) => return Ok(Draft::without_effects(Err(Error::Rejected(DAMAGED.into())))),
            (Err(error), _) if error.is_retryable() || *error == Error::Closed => return Err(error.clone()),
            (_, None) if changes.has_scan => return Err(Error::Conflict),
            (_, None) => Vec::new(),
            // A procedure without writes is serialized at the revision that it read.
            (_, Some(_)) if changes.writes.is_empty() => {
                if let Err(denied) = self.runner.authorize_reads(job, &changes)
                    && probes::PINNED_READS_DENIED.finds(true)
                {
                    return Ok(Draft::without_effects(Err(denied)));
                }
                changes.expected.clear();
                Vec::new()
            }
            (_, Some(revision)) => {
                let mut seen = HashSet::new();
                changes.scanned.retain(|range| seen.insert((range.from.clone(), range.to.clone())));
                let unchanged = changes.scanned.drain(..).map(|range| Condition::Unchanged(range, revision));
                unchanged.chain(changes.unleased.drain(..).map(flush::has_no_lease)).collect()
            }
        };
        Ok(Draft { outcome, changes, conditions })
    }

    fn propose(&mut self, mut job: Job, Draft { outcome, mut changes, mut conditions }: Draft) {
        let number = self.next_number;
        let attempt = fastrand::u64(..);
        self.next_number += 1;
        if probes::STAGED_ROWS_HIDDEN.is_on() {
            self.runner.outbox().stage(&mut changes, job.is_oversized).ok();
        }
        let work = self.speculation.add(number, &changes.writes);
        self.proposed_work += work as u64;
        job.account.charge_write(work);
        let staged = self.runner.outbox().stage(&mut changes, job.is_oversized);
        let reply = match staged.and_then(|()| self.send_reply(&job, attempt, &outcome)) {
            Ok(reply) => reply,
            Err(error) if is_refusal(&error) && job.verdict.is_none() => {
                job.verdict = Some(Err(error));
                return self.postpone(job);
            }
            Err(error) => {
                self.is_draining = true;
                return self.fail(&job, as_unavailable(&error));
            }
        };
        if !matches!(outcome, Ok(Outcome::Aborted { .. }) | Err(_)) && !probes::WATCHED_KEYS_IGNORED.is_on() {
            conditions.extend(job.invocation.watches());
        }
        let Changes { expected, mut writes, patches, mut edits, created, margin, .. } = changes;
        writes.retain(|(key, _)| patches.binary_search_by(|patch| patch.key.cmp(key)).is_err());
        for (key, effect) in &mut writes {
            if let Some(edit) = edits.remove(key) {
                *effect = edit;
            }
        }
        let is_packed = |(_, effect): &(Bytes, Effect)| matches!(effect, Effect::Put(it, _) if it.starts_with(PACKED));
        job.may_stage_more = !job.is_oversized && (!created.is_empty() || writes.iter().any(is_packed));
        let effects =
            Effects { author: job.author, expected, conditions, writes, patches, reply, is_announced: !job.is_local() };
        let update = WriteRequest::Effects(Box::new(effects.within(margin)));
        let mut call = Call::Update { update, once: Some(job.order.once) };
        if let Some(previous) = self.open_predecessor(&job) {
            call = Call::After { previous, write: Box::new(call) };
        }
        self.link.push(number, Some(job.key()), call);
        self.proposals.insert(number, Proposal { job, attempt });
    }

    /// Sends a large reply ahead of its entry. Returns the bytes to embed in the entry.
    fn send_reply(&self, job: &Job, attempt: u64, outcome: &Result<Outcome>) -> Result<Bytes> {
        let reply = message::encode(outcome);
        let attempt_bytes = attempt.to_le_bytes();
        if reply.len() <= if job.is_local() { INLINE_BYTES_MAX.0 } else { INLINE_BYTES_MAX.1 } {
            return Ok([&attempt_bytes[..], &reply].concat().into());
        }
        if job.is_local() {
            self.tickets.hold(job.key(), attempt, reply);
        } else {
            self.runner.outbox().send_reply(job.key(), attempt, &reply)?;
        }
        Ok(Bytes::copy_from_slice(&attempt_bytes))
    }

    /// Handles the answer to an entry.
    fn settle(&mut self, number: u64, answer: Result<WriteResponse>) {
        let Some(Proposal { mut job, attempt }) = self.proposals.remove(&number) else { return };
        match answer {
            Ok(WriteResponse::Completed(revision, kept)) => {
                if kept.starts_with(&attempt.to_le_bytes()) {
                    self.speculation.commit(number, revision);
                } else {
                    // An earlier attempt was applied, so the speculation has writes that never happened. Every entry
                    // that depends on them would fail its conditions.
                    probes::EARLIER_ATTEMPT_APPLIED.reach();
                    self.is_draining = true;
                }
                self.completed.insert(job.key());
            }
            answer => {
                if answer.is_ok() {
                    self.tickets.release(job.key(), attempt);
                    // The entry was executed, so its predecessor has been too.
                    job.order.previous = None;
                }
                self.is_draining = true;
                self.rejected.insert(number, (job, answer));
            }
        }
    }

    /// Discards the speculation, and requeues or fails the rejected jobs. No entry may be in flight.
    fn start_over(&mut self) {
        (self.is_draining, self.speculation) = (false, Speculation::default());
        let mut again = Vec::new();
        let mut keys = HashSet::new();
        for (mut job, answer) in mem::take(&mut self.rejected).into_values() {
            let follows_retry = job.predecessor().is_some_and(|key| keys.contains(&key));
            match self.prepare_retry(&mut job, answer, follows_retry) {
                Ok(()) => {
                    keys.insert(job.key());
                    again.push(job);
                }
                Err(error) => self.fail(&job, error),
            }
        }
        again.into_iter().rev().for_each(|job| self.backlog.push_front(job.author, job));
        if self.backlog.iter().any(|job| job.attempts > 0)
            && let Err(error) = self.runner.catch_up()
        {
            tracing::debug!(%error, "failed to catch up before running Redis commands again");
        }
    }

    /// Prepares a rejected job for its next attempt, or returns the error with which to fail it.
    fn prepare_retry(&mut self, job: &mut Job, answer: Result<WriteResponse>, follows_retry: bool) -> Result<()> {
        match answer {
            Ok(_) if job.attempts >= ATTEMPTS_MAX => return Err(Error::Conflict),
            Ok(WriteResponse::Conflict(None)) => {
                if job.needs_pin && self.runner.holds_watches(job).map_err(as_retryable)? {
                    probes::SCAN_CONFLICT.reach();
                    self.signal(&Message::Contended);
                } else {
                    probes::WATCH_ABORTS_ENTRY.reach();
                    job.verdict = Some(Ok(Outcome::Aborted { is_certain: false }));
                }
            }
            Ok(_) if job.attempts >= FOLLOWER_ATTEMPTS_MAX && job.is_forwardable && self.runner.is_forwarding() => {
                return Err(Error::Conflict);
            }
            Ok(_) => probes::PROCEDURE_CONFLICT.reach(),
            Err(Error::Unavailable(_)) if follows_retry => job.attempts = 0,
            Err(Error::LimitExceeded { limit, .. }) if limit == "command_bytes_max" && job.may_stage_more => {
                job.is_oversized = true
            }
            // The error goes through the session, which may hold an earlier attempt's reply.
            Err(error) if is_final(&error) && job.verdict.is_none() => {
                (job.verdict, job.attempts) = (Some(Err(error)), 0)
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Reports a failure to the client's node, which may resend the job.
    fn fail(&mut self, job: &Job, error: Error) {
        if job.is_local() {
            self.tickets.fail(job.key(), false, error);
        } else {
            self.signal(&Message::Failed(job.key(), error));
        }
    }

    fn signal(&mut self, message: &Message) {
        let update = WriteRequest::Signal(message::encode(message));
        self.link.push(UNANSWERED, None, Call::Update { update, once: None });
        self.group.get_or_insert_with(Instant::now);
    }
}
