//! Runs procedures one after the other on a dedicated thread, and proposes their effects.
//!
//! Each procedure sees the effects of its predecessors before they commit, so a group of them shares one sync. Its
//! entry is conditional on what it has read. If an entry fails, the executor waits for those in flight, and runs the
//! failed procedures again in their order.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, HashSet, VecDeque},
    mem,
    panic::{self, AssertUnwindSafe},
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_level::{
    Error, ReadAt, Result,
    auth::UserId,
    procedure::{Effects, StateReader},
    store::{Call, Kv, KvPipeline, WriteRequest, WriteResponse},
};
use tokio::runtime;

use super::{
    Invocation, Outcome,
    invocation::{Execution, Site},
    link::{Event, ExecutorHandle, Link},
    message::{self, Message, Order, TicketKey, ticket_key},
    outbox::{self, Outbox},
    tickets::Tickets,
    turns::{PROMISE_TIME, Turns},
    waiting::Waiting,
};
use crate::{
    command::Services,
    data::{Changes, Layered, Layout, LocalSource, Overlay, RemoteSource},
};

/// Stack size of the thread, which also runs Lua.
const STACK_BYTES: usize = 16 << 20;
/// Maximum number and size of the entries in flight.
const IN_FLIGHT_MAX: (usize, usize) = (1024, 8 << 20);
/// Time after which the entries so far are submitted, although more procedures wait.
const GROUP_TIME: Duration = Duration::from_millis(1);
/// Maximum number of times that a procedure runs. The client's node then sends it again after a pause.
const ATTEMPTS_MAX: u32 = 32;
/// Maximum size of a reply within its entry, for a client of this node and of another.
const INLINE_BYTES_MAX: (usize, usize) = (200, 16 << 10);
/// Number of completed procedures to remember, at least.
const COMPLETED_KEPT: usize = 4096;
/// The pipeline number of signals, whose answers do not matter.
const UNANSWERED: u64 = 0;

/// A procedure in the executor.
pub(super) struct Job {
    order: Order,
    /// The decoded invocation, once the executor has received the job.
    invocation: Invocation,
    author: UserId,
    /// Whether the client is connected to this node.
    is_local: bool,
    attempts: u32,
    /// The outcome to commit without running the procedure again.
    verdict: Option<Result<Outcome>>,
    /// Whether the job has already waited for blocked clients.
    has_yielded: bool,
}

impl Job {
    pub(super) fn new(order: Order, author: UserId, is_local: bool) -> Job {
        let invocation = Invocation::default();
        Job { order, invocation, author, is_local, attempts: 0, verdict: None, has_yielded: false }
    }

    pub(super) fn key(&self) -> TicketKey {
        ticket_key(self.order.once)
    }

    fn predecessor(&self) -> Option<TicketKey> {
        self.order.previous.map(|previous| (self.order.once.session.0, previous))
    }
}

/// A job whose entry is in flight.
struct Proposal {
    job: Job,
    attempt: u64,
    written: Vec<Bytes>,
    bytes: usize,
}

pub(super) struct Executor {
    kv: Arc<dyn Kv>,
    state: Arc<dyn StateReader>,
    services: Arc<Services>,
    tickets: Arc<Tickets>,
    waiting: Arc<Waiting>,
    runtime: runtime::Handle,
    link: Arc<Link>,
    /// The start of the group whose entries have not been submitted.
    group: Option<Instant>,
    queue: VecDeque<Job>,
    /// The entries in flight, by their number in the pipeline.
    proposals: BTreeMap<u64, Proposal>,
    proposed_bytes: usize,
    next_number: u64,
    /// The writes of the entries in flight.
    pending: Overlay,
    /// Jobs whose entries were rejected, with the answers, by number.
    rejected: BTreeMap<u64, (Job, Result<WriteResponse>)>,
    /// Whether no job runs until all entries in flight are answered.
    is_draining: bool,
    /// Recently completed procedures, in two generations. Their sessions may already have dropped their replies.
    completed: [HashSet<TicketKey>; 2],
    turns: Turns,
    /// A key whose promised elements the first job would take, and how long that job waits at most.
    yielding: Option<(Bytes, Instant)>,
    /// Blocked clients of this node that are about to ask again.
    expected: Vec<u64>,
}

impl Executor {
    /// Starts an executor. Must be called within a tokio runtime.
    pub(super) fn spawn(
        kv: Arc<dyn Kv>,
        state: Arc<dyn StateReader>,
        services: Arc<Services>,
        tickets: Arc<Tickets>,
        waiting: Arc<Waiting>,
    ) -> Option<ExecutorHandle> {
        let link = Arc::new(Link::new(kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(kv.clone())))));
        let executor = Executor {
            link: link.clone(),
            group: None,
            kv,
            state,
            services,
            tickets: tickets.clone(),
            waiting,
            runtime: runtime::Handle::current(),
            queue: VecDeque::new(),
            proposals: BTreeMap::new(),
            proposed_bytes: 0,
            next_number: UNANSWERED + 1,
            pending: Overlay::default(),
            rejected: BTreeMap::new(),
            is_draining: false,
            completed: Default::default(),
            turns: Turns::new(),
            yielding: None,
            expected: Vec::new(),
        };
        let (events, receiver) = mpsc::channel();
        let builder = thread::Builder::new().name("redis-executor".to_owned()).stack_size(STACK_BYTES);
        let spawned = builder.spawn(move || executor.run(&receiver));
        let spawned = spawned.inspect_err(|error| tracing::error!(%error, "failed to start the Redis executor"));
        Some(ExecutorHandle::new(link, events, spawned.ok()?.thread().clone(), tickets))
    }

    fn run(mut self, events: &mpsc::Receiver<Event>) {
        let runtime = self.runtime.clone();
        let _entered = runtime.enter();
        loop {
            loop {
                match events.try_recv() {
                    Ok(Event::Job(job)) => self.accept(job),
                    Ok(Event::Left(waiter)) => self.turns.leave(waiter),
                    Ok(Event::Answer(number, answer)) => self.settle(number, answer),
                    Err(mpsc::TryRecvError::Empty) => break,
                    Err(mpsc::TryRecvError::Disconnected) => return,
                }
            }
            if self.is_draining && self.proposals.is_empty() {
                self.requeue();
            }
            let remaining = self.group.map_or(GROUP_TIME, |started| GROUP_TIME.saturating_sub(started.elapsed()));
            if !remaining.is_zero() {
                if let Some(job) = self.next_job() {
                    self.group.get_or_insert_with(Instant::now);
                    self.execute(job);
                    continue;
                }
                // A push and the pop that it wakes should commit together, as they do in Redis.
                if self.group.is_some() && !self.expected.is_empty() {
                    thread::park_timeout(remaining);
                    continue;
                }
            }
            match (self.group.take(), &self.yielding) {
                (Some(_), _) => {
                    self.expected.clear();
                    self.link.submit();
                }
                (None, Some((_, until))) => thread::park_timeout(until.saturating_duration_since(Instant::now())),
                (None, None) => thread::park(),
            }
        }
    }

    fn accept(&mut self, mut job: Job) {
        match message::decode(&mem::take(&mut job.order.invocation)) {
            Ok(invocation) => job.invocation = invocation,
            Err(error) => job.verdict = Some(Err(error)),
        }
        self.expected.retain(|waiter| Some(*waiter) != job.invocation.waiter);
        self.queue.push_back(job);
    }

    fn next_job(&mut self) -> Option<Job> {
        if self.is_draining || self.proposals.len() >= IN_FLIGHT_MAX.0 || self.proposed_bytes >= IN_FLIGHT_MAX.1 {
            // A timeout would wake the thread in vain.
            self.yielding.take_if(|(_, until)| Instant::now() >= *until);
            return None;
        }
        self.yielding.take_if(|(key, until)| self.turns.promised(key, None) == 0 || Instant::now() >= *until);
        // A blocking command is alone on its connection, so it can overtake others.
        let at = self.queue.iter().position(|job| self.yielding.is_none() || job.invocation.waiter.is_some())?;
        self.queue.remove(at)
    }

    fn execute(&mut self, mut job: Job) {
        job.attempts += 1;
        let (outcome, changes) = match job.verdict.clone() {
            Some(outcome) => (outcome, Changes::default()),
            None => match self.run_procedure(&job) {
                Err(error) if error == Error::Conflict && job.attempts < ATTEMPTS_MAX => {
                    self.is_draining = true;
                    return self.queue.push_front(job);
                }
                Err(error) => return self.fail(&job, error),
                Ok(Execution { outcome, changes, .. }) => (outcome, changes),
            },
        };
        if job.invocation.waiter.is_none()
            && !job.has_yielded
            && let Some(key) = self.turns.broken_promise(&changes.writes)
        {
            (job.has_yielded, self.yielding) = (true, Some((key, Instant::now() + PROMISE_TIME)));
            return self.queue.push_front(job);
        }
        match (job.invocation.waiter, &outcome) {
            (Some(waiter), Ok(Outcome::Blocked(block, _))) => {
                self.turns.wait(waiter, job.is_local, block, &self.waiting)
            }
            (Some(waiter), _) => self.turns.leave(waiter),
            (None, _) => {}
        }
        self.expected.extend(self.turns.promise(&changes.writes, &self.waiting));
        self.propose(job, &outcome, changes);
    }

    /// Runs a procedure. The error is one that another attempt may not have.
    fn run_procedure(&self, job: &Job) -> Result<Execution> {
        let replaced = || Error::Unavailable("the node is installing a snapshot".to_owned());
        let epoch = self.state.epoch().ok_or_else(replaced)?;
        let remote = RemoteSource { kv: &*self.kv, at: ReadAt::Stale, runtime: &self.runtime };
        let below = LocalSource { state: &*self.state, at: None, remote: Some(remote) };
        let source = Layered { pending: &self.pending, below: &below };
        let promised = |key: &[u8]| self.turns.promised(key, job.invocation.waiter);
        // Nothing else tells this node that it lags, or that it is no longer the leader.
        let barrier = LazyCell::new(|| self.runtime.block_on(self.kv.contains_many(ReadAt::Linearizable, Vec::new())));
        let before_scan = || barrier.as_ref().map(drop).map_err(Error::clone);
        let site = Site {
            promised: &promised,
            before_scan: &before_scan,
            ..Site::new(&self.services, &source, Layout::Versioned)
        };
        // One command's bug must not end the thread on which all others depend.
        let execution = panic::catch_unwind(AssertUnwindSafe(|| job.invocation.execute(site))).unwrap_or_else(|_| {
            let error = Error::Rejected("internal error while executing the command".to_owned());
            Execution { outcome: Err(error), changes: Changes::default(), cost: 0 }
        });
        match &execution.outcome {
            _ if self.state.epoch() != Some(epoch) => Err(replaced()),
            Err(error) if error.is_retryable() || *error == Error::Closed => Err(error.clone()),
            _ => Ok(execution),
        }
    }

    fn propose(&mut self, mut job: Job, outcome: &Result<Outcome>, mut changes: Changes) {
        let (attempt, reply) = (fastrand::u64(..), message::encode(outcome));
        let is_inline = reply.len() <= if job.is_local { INLINE_BYTES_MAX.0 } else { INLINE_BYTES_MAX.1 };
        let kept = [&attempt.to_le_bytes()[..], if is_inline { &reply } else { &[] }].concat().into();
        let outbox = Outbox { kv: &*self.kv, runtime: &self.runtime };
        let sent = outbox.stage(&mut changes).and_then(|()| match (is_inline, job.is_local) {
            (true, _) => Ok(()),
            (false, true) => {
                self.tickets.hold(job.key(), attempt, reply);
                Ok(())
            }
            (false, false) => outbox.send_reply(job.key(), attempt, &reply),
        });
        if let Err(error) = sent {
            if !is_final(&error) || job.verdict.is_some() {
                return self.fail(&job, Error::Unavailable(error.to_string()));
            }
            job.verdict = Some(Err(error));
            return self.queue.push_front(job);
        }
        let is_aborted = matches!(outcome, Ok(Outcome::Aborted { .. }) | Err(_));
        let watched = job.invocation.watched.iter().filter(|_| !is_aborted);
        let conditions = watched.flat_map(|watched| watched.conditions(Layout::Versioned)).collect();
        let Changes { expected, mut writes, patches, .. } = changes;
        let (number, bytes) = (self.next_number, writes.iter().map(outbox::size).sum());
        writes.iter().for_each(|(key, effect)| drop(self.pending.write(key.clone(), effect.clone(), number)));
        let written = writes.iter().map(|(key, _)| key.clone()).collect();
        writes.retain(|(key, _)| patches.binary_search_by(|patch| patch.key.cmp(key)).is_err());
        let effects = Effects {
            author: job.author,
            expected,
            conditions,
            writes,
            patches,
            reply: kept,
            is_announced: !job.is_local,
        };
        let mut call = Call::Update { update: WriteRequest::Effects(Box::new(effects)), once: Some(job.order.once) };
        if let Some(key) = job.predecessor().filter(|key| !self.completed.iter().any(|keys| keys.contains(key))) {
            call = Call::After { previous: key.1, write: Box::new(call) };
        }
        self.link.push(number, Some(job.key()), call);
        (self.next_number, self.proposed_bytes) = (number + 1, self.proposed_bytes + bytes);
        self.proposals.insert(number, Proposal { job, attempt, written, bytes });
    }

    /// Handles the answer to an entry.
    fn settle(&mut self, number: u64, answer: Result<WriteResponse>) {
        let Some(Proposal { job, attempt, written, bytes }) = self.proposals.remove(&number) else { return };
        self.proposed_bytes -= bytes;
        written.into_iter().for_each(|key| self.pending.retire(key, number));
        match answer {
            Ok(WriteResponse::Completed(_, kept)) => {
                // If an earlier attempt was applied, the successors have seen writes that never happened.
                self.is_draining |= !kept.starts_with(&attempt.to_le_bytes());
                if self.completed[0].len() >= COMPLETED_KEPT {
                    self.completed.swap(0, 1);
                    self.completed[0].clear();
                }
                self.completed[0].insert(job.key());
            }
            answer => {
                if answer.is_ok() {
                    self.tickets.release(job.key(), attempt);
                }
                self.is_draining = true;
                self.rejected.insert(number, (job, answer));
            }
        }
    }

    /// Queues the jobs whose entries were rejected again, or fails them. No entry is in flight.
    fn requeue(&mut self) {
        self.is_draining = false;
        let (mut again, mut keys) = (VecDeque::new(), HashSet::new());
        for (mut job, answer) in mem::take(&mut self.rejected).into_values() {
            match answer {
                Ok(_) if job.attempts >= ATTEMPTS_MAX => self.fail(&job, Error::Conflict),
                Ok(WriteResponse::Conflict(None)) => job.verdict = Some(Ok(Outcome::Aborted { is_certain: false })),
                Ok(_) => {}
                Err(Error::Unavailable(_)) if job.predecessor().is_some_and(|key| keys.contains(&key)) => {
                    job.attempts = 0
                }
                // The error goes through the session, which may hold the reply of an earlier attempt.
                Err(error) if is_final(&error) && job.verdict.is_none() => {
                    (job.verdict, job.attempts) = (Some(Err(error)), 0)
                }
                Err(error) => {
                    self.fail(&job, error);
                    continue;
                }
            }
            if job.attempts < ATTEMPTS_MAX {
                keys.insert(job.key());
                again.push_back(job);
            }
        }
        again.append(&mut self.queue);
        self.queue = again;
    }

    /// Gives a job back to its client's node, which may send it again.
    fn fail(&mut self, job: &Job, error: Error) {
        if job.is_local {
            return self.tickets.fail(job.key(), false, error);
        }
        let update = WriteRequest::Signal(message::encode(&Message::Failed(job.key(), error)));
        self.link.push(UNANSWERED, None, Call::Update { update, once: None });
        self.group.get_or_insert_with(Instant::now);
    }
}

/// Returns whether an entry was rejected for its content, so that running the procedure again would not help.
fn is_final(error: &Error) -> bool {
    match error {
        Error::LimitExceeded { limit, .. } => !limit.starts_with("session_"),
        error => matches!(error, Error::PermissionDenied(_) | Error::Rejected(_) | Error::LowSpace),
    }
}
