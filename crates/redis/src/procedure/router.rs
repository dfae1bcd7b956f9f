//! Sends each procedure to an executor, beneath the [`OrderedWriter`](coracle_level::store::OrderedWriter) that retries
//! it.
//!
//! A follower forwards its procedures through the log, so that one executor runs them all. Until the leader confirms
//! that it has an executor, each node uses its own, which is just as safe (C33) but causes conflicts.

use std::{
    collections::{HashMap, VecDeque},
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use coracle_level::{
    Error, HandleOptions, Result,
    auth::UserId,
    internal::retry,
    procedure::{Leadership, LocalReplica, Notice, StateReader},
    store::{self, Answer, Call, IdempotencyKey, Kv, KvExt, KvPipeline, Pipeline, WriteRequest},
};
use coracle_listener::{Account, Budget, Purpose};
use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::{
    runtime,
    sync::{Notify, broadcast::error::RecvError, oneshot},
    time::{Instant, sleep_until},
};

use super::{
    contention::Contention,
    executor::Executor,
    job::{Forwarded, Job, Origin},
    link::{Event, ExecutorHandle},
    message::{self, Message, Order, TicketKey, ticket_key},
    notes::{Note, Notes},
    runner::Runner,
    tickets::{Inbox, Receiver, Tickets},
    waiting::Waiting,
};
use crate::{command::Services, data::Block, discovery::Topology, internal::probes};

/// Interval at which forwarded procedures are checked for a leader change.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which a forwarded procedure is resent.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(6);
/// Extra timeout per KiB forwarded. A procedure crosses a link up to three times, assumed to run at 4 Mbit/s.
const TIME_PER_KIB: Duration = Duration::from_millis(6);
/// Minimum interval between probes to the same leader.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time before a forwarded procedure's timeout during which the leader is asked whether it still has an executor.
const CONFIRMATION_TIME: Duration = Duration::from_secs(3);
/// Maximum size of a forwarded procedure. A larger one might not fit into an entry, so it runs locally.
pub(super) const FORWARDED_BYTES_MAX: usize = 4 << 20;
/// Flag that marks a pipeline call number as a signal.
const SIGNAL: u64 = 1 << 63;

pub(super) struct Router {
    /// The store, without permission checks.
    kv: Arc<dyn Kv>,
    replica: Arc<dyn LocalReplica>,
    pub(super) state: Arc<dyn StateReader>,
    services: Arc<Services>,
    waiting: Arc<Waiting>,
    tickets: Arc<Tickets>,
    /// `None` if blocked clients can only reach the leader through the log.
    notes: Option<Notes>,
    budget: Budget,
    /// Each user's account for the procedures that other nodes forward.
    accounts: Mutex<HashMap<UserId, Account>>,
    /// Started by the first procedure. Its thread exits when this is dropped.
    executor: OnceLock<Option<ExecutorHandle>>,
    /// The last term whose leader has confirmed that it has an executor.
    serving: Arc<AtomicU64>,
    /// Time of the last such confirmation.
    confirmed_at: Mutex<Option<Instant>>,
    /// The last probe's term and time.
    probed: Mutex<Option<(u64, Instant)>>,
    /// Notified when a procedure is forwarded.
    forwarded: Notify,
    /// Notified when any node probes for an executor.
    pub(super) was_probed: Notify,
    pub(super) contention: Contention,
}

impl Router {
    pub(super) fn new(
        kv: Arc<dyn Kv>,
        replica: Arc<dyn LocalReplica>,
        services: Arc<Services>,
        waiting: Arc<Waiting>,
        topology: Option<Arc<dyn Topology>>,
        budget: &Budget,
    ) -> Router {
        Router {
            kv,
            state: replica.state(),
            replica,
            services,
            waiting,
            tickets: Arc::default(),
            notes: topology.and_then(Notes::new),
            budget: budget.clone(),
            accounts: Mutex::default(),
            executor: OnceLock::new(),
            serving: Arc::default(),
            confirmed_at: Mutex::new(None),
            probed: Mutex::new(None),
            forwarded: Notify::new(),
            was_probed: Notify::new(),
            contention: Contention::new(),
        }
    }

    /// Handles the log's notices, other nodes' notes, and the timeouts of forwarded procedures.
    pub(super) fn run(self: Arc<Router>) -> impl Future<Output = ()> + Send {
        let mut notices = self.state.subscribe();
        let mut next_check = None;
        async move {
            let receive = |note| match note {
                Note::Blocked(waiter, block) => {
                    _ = self.send_event(Event::Blocked { waiter, is_local: false, block });
                }
                Note::Left(waiter) => self.forget(waiter),
            };
            let mut notes = pin!(OptionFuture::from(self.notes.as_ref().map(|notes| notes.exchange(receive))));
            loop {
                tokio::select! {
                    _ = &mut notes, if self.notes.is_some() => {}
                    received = notices.recv() => match received {
                        Ok(notices) => notices.iter().for_each(|notice| self.receive(notice)),
                        // The affected procedures time out and are resent.
                        Err(RecvError::Lagged(_)) => {}
                        Err(RecvError::Closed) => return,
                    },
                    () = self.forwarded.notified(), if next_check.is_none() => {
                        next_check = Some(Instant::now() + CHECK_INTERVAL);
                    }
                    () = sleep_until(next_check.unwrap_or_else(Instant::now)), if next_check.is_some() => {
                        next_check = self.check_forwarded().then(|| Instant::now() + CHECK_INTERVAL);
                    }
                }
            }
        }
    }

    fn receive(&self, notice: &Notice) {
        let (author, data) = match notice {
            Notice::Signal { author, data } => (*author, data),
            Notice::Completed { once, revision, reply } => {
                return self.tickets.complete(ticket_key(*once), *revision, reply);
            }
            Notice::Conflict(key) => return self.contention.add(Some(key)),
        };
        let Leadership { term, is_leader } = self.replica.leadership();
        match message::decode(data) {
            Ok(Message::Probe) => self.answer_probe(is_leader.then_some(term)),
            Ok(Message::Serving(term)) => {
                self.serving.fetch_max(term, Ordering::Relaxed);
                *self.confirmed_at.lock() = Some(Instant::now());
            }
            Ok(Message::Order(sent_in, order)) if is_leader && sent_in == term => self.accept(order, author, term),
            Ok(Message::Part(key, attempt, part)) => self.tickets.hold(key, attempt, part),
            Ok(Message::Failed(key, error)) => self.tickets.fail(key, true, error),
            Ok(Message::Left(waiter)) => self.forget(waiter),
            Ok(Message::Contended) => self.contention.add(None),
            _ => {}
        }
    }

    /// Queues a forwarded procedure, unless too many of its user's are waiting.
    fn accept(&self, order: Order, author: UserId, term: u64) {
        let account = self.account(author);
        let bytes = order.invocation.len();
        let memory = account.reservation(Purpose::Write);
        let mut forwarded = Box::new(Forwarded { term, timeout: forward_timeout(bytes), memory });
        match forwarded.charge(bytes) {
            Ok(()) => self.execute(Job::new(order, author, account, Origin::Forwarded(forwarded))),
            Err(error) => self.send(&Message::Failed(ticket_key(order.once), error)),
        }
    }

    fn account(&self, user: UserId) -> Account {
        let mut accounts = self.accounts.lock();
        if !accounts.contains_key(&user) {
            accounts.retain(|_, account| account.bytes() > 0);
        }
        accounts.entry(user).or_insert_with(|| self.budget.account("Redis", None)).clone()
    }

    fn answer_probe(&self, led_term: Option<u64>) {
        self.was_probed.notify_one();
        let Some(term) = led_term else { return };
        let (ping, pong) = oneshot::channel();
        // An executor that has failed or hangs confirms nothing.
        let is_started = self.executor.get().is_some();
        if is_started {
            self.send_event(Event::Ping(ping));
        }
        let kv = self.kv.clone();
        let hub = self.services.hub.clone();
        tokio::spawn(async move {
            // Procedures need the settings, which a node without a port has only now begun to load.
            hub.wait_until_loaded().await;
            if !is_started || pong.await.is_ok() {
                // The follower probes again if this fails.
                let _ = kv.update(WriteRequest::Signal(message::encode(&Message::Serving(term))), None).await;
            }
        });
    }

    /// Returns whether [`Router::enqueue`] reaches the executor.
    pub(super) fn can_enqueue(&self) -> bool {
        self.notes.is_some() || self.replica.leadership().is_leader
    }

    /// Gives a client that has found nothing its place in the executor's queues, outside the log.
    pub(super) async fn enqueue(&self, waiter: u64, block: &Block) {
        match &self.notes {
            Some(notes) if !self.replica.leadership().is_leader => {
                // This probes for the leader's executor, so that the client's pop goes where its place is.
                self.forwarding_term();
                // The sender is dropped either way.
                let _ = notes.send(&Note::Blocked(waiter, block.clone())).await;
            }
            _ => drop(self.send_event(Event::Blocked { waiter, is_local: true, block: block.clone() })),
        }
    }

    /// Tells the executors that a blocked client has stopped waiting, so that they neither pop nor reserve an element
    /// for it. If its command `is_ordered`, this must follow that order through the log.
    pub(super) fn leave(&self, waiter: u64, is_ordered: bool) {
        self.forget(waiter);
        if !is_ordered {
            return drop(self.notes.as_ref().map(|notes| notes.send(&Note::Left(waiter))));
        }
        // A runtime that shuts down drops its tasks outside its context.
        if !self.replica.leadership().is_leader && self.state.is_supported() && runtime::Handle::try_current().is_ok() {
            let kv = self.kv.clone();
            let signal = WriteRequest::Signal(message::encode(&Message::Left(waiter)));
            let options = HandleOptions::default();
            tokio::spawn(async move { retry(&options, || kv.update(signal.clone(), None)).await });
        }
    }

    fn forget(&self, waiter: u64) {
        self.executor.get().and_then(Option::as_ref).map(|executor| executor.send(Event::Left(waiter)));
    }

    /// Fails the forwarded procedures that their leader will probably not complete. Returns whether there were any.
    fn check_forwarded(&self) -> bool {
        let forwarded = self.tickets.forwarded();
        let term = self.replica.leadership().term;
        let now = Instant::now();
        for (key, (sent_term, deadline)) in &forwarded {
            if *sent_term == term {
                if now + CONFIRMATION_TIME >= *deadline {
                    self.probe(term);
                }
                if now < *deadline {
                    continue;
                }
                // The leader may be holding the procedure behind a long one, which running it here would restart.
                if self.confirmed_at.lock().is_none_or(|at| now - at > CONFIRMATION_TIME) {
                    self.serving.store(0, Ordering::Relaxed);
                }
            }
            probes::FORWARDED_PROCEDURE_RESENT.reach();
            self.tickets.fail(*key, true, Error::Unknown("the leader changed or did not respond".to_owned()));
        }
        !forwarded.is_empty()
    }

    /// Sends a best-effort message.
    fn send(&self, message: &Message) {
        let kv = self.kv.clone();
        let signal = WriteRequest::Signal(message::encode(message));
        tokio::spawn(async move { kv.update(signal, None).await });
    }

    /// Returns the current term, if procedures should go to its leader.
    fn forwarding_term(&self) -> Option<u64> {
        let Leadership { term, is_leader } = self.replica.leadership();
        if is_leader || self.serving.load(Ordering::Relaxed) == term {
            return (!is_leader).then_some(term);
        }
        self.probe(term);
        None
    }

    /// Asks the leader whether it has an executor, unless this node has just done so.
    fn probe(&self, term: u64) {
        let mut probed = self.probed.lock();
        if probed.is_none_or(|(probed, at)| probed != term || at.elapsed() >= PROBE_INTERVAL) {
            *probed = Some((term, Instant::now()));
            self.send(&Message::Probe);
        }
    }

    fn execute(&self, job: Job) {
        let key = job.key();
        if !self.send_event(Event::Job(job)) {
            self.tickets.fail(key, false, Error::Closed);
        }
    }

    /// Starts the executor if necessary. Returns whether it has received the event.
    fn send_event(&self, event: Event) -> bool {
        let executor = self.executor.get_or_init(|| {
            let runner =
                Runner::new(self.kv.clone(), self.replica.clone(), self.services.clone(), self.serving.clone());
            Executor::spawn(runner, self.tickets.clone(), self.waiting.clone())
        });
        executor.as_ref().is_some_and(|executor| executor.send(event))
    }
}

/// Returns the time after which a forwarded procedure of this size is resent.
fn forward_timeout(bytes: usize) -> Duration {
    FORWARD_TIMEOUT + TIME_PER_KIB * (bytes >> 10) as u32
}

/// A user's store, whose pipelines treat a signal as an [`Invocation`](super::Invocation) to run.
pub(super) struct RoutedKv {
    pub(super) kv: Arc<dyn Kv>,
    pub(super) router: Arc<Router>,
    pub(super) user: UserId,
    pub(super) account: Account,
}

#[async_trait::async_trait]
impl store::Kv for RoutedKv {
    async fn call(&self, call: Call) -> Result<Answer> {
        self.kv.call(call).await
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Some(Box::new(RoutedPipeline {
            store: self.kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(self.kv.clone()))),
            router: self.router.clone(),
            user: self.user,
            account: self.account.clone(),
            inbox: Arc::default(),
            open: VecDeque::new(),
            signals: Vec::new(),
            next_signal: 0,
            in_store: 0,
        }))
    }
}

struct RoutedPipeline {
    store: Box<dyn Pipeline>,
    router: Arc<Router>,
    user: UserId,
    account: Account,
    inbox: Arc<Inbox>,
    /// The tickets that may still be open, with their call numbers.
    open: VecDeque<(u64, TicketKey)>,
    /// The signals in flight, with their tickets.
    signals: Vec<(u64, TicketKey)>,
    next_signal: u64,
    /// Number of calls and signals that the store has not answered.
    in_store: usize,
}

impl RoutedPipeline {
    fn invoke(&mut self, number: u64, once: IdempotencyKey, previous: Option<u64>, invocation: Bytes) {
        let key = ticket_key(once);
        let router = &self.router;
        // The writer has given up on these.
        while let Some((_, stale)) = self.open.front().filter(|(_, it)| it.0 != key.0 || it.1 <= once.floor) {
            router.tickets.close(*stale);
            self.open.pop_front();
        }
        if !self.open.iter().any(|(_, open)| *open == key) {
            self.open.push_back((number, key));
        }
        let term = router.forwarding_term().filter(|_| invocation.len() <= FORWARDED_BYTES_MAX);
        let forwarded = term.map(|term| (term, Instant::now() + forward_timeout(invocation.len())));
        router.tickets.open(key, Receiver { inbox: self.inbox.clone(), number, forwarded }, &self.account);
        let order = Order { once, previous, invocation };
        let Some((term, _)) = forwarded else {
            return router.execute(Job::new(order, self.user, self.account.clone(), Origin::Local));
        };
        router.forwarded.notify_one();
        self.next_signal += 1;
        self.signals.push((SIGNAL | self.next_signal, key));
        let update = WriteRequest::Signal(message::encode(&Message::Order(term, order)));
        self.in_store += 1;
        self.store.push(SIGNAL | self.next_signal, Call::Update { update, once: None });
    }
}

impl Pipeline for RoutedPipeline {
    fn push(&mut self, number: u64, call: Call) {
        let (previous, write) = match &call {
            Call::After { previous, write } => (Some(*previous), &**write),
            call => (None, call),
        };
        if let Call::Update { update: WriteRequest::Signal(invocation), once: Some(once) } = write {
            return self.invoke(number, *once, previous, invocation.clone());
        }
        self.in_store += 1;
        self.store.push(number, call);
    }

    fn supports_order(&self) -> bool {
        self.store.supports_order()
    }

    fn submit(&mut self) {
        self.store.submit();
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        let before = answers.len();
        while self.in_store > 0 {
            let polled = answers.len();
            if self.store.poll_answers(cx, answers).is_pending() {
                break;
            }
            self.in_store -= answers.len() - polled;
            if self.signals.is_empty() {
                break;
            }
            for (number, answer) in answers.extract_if(polled.., |(number, _)| *number & SIGNAL != 0) {
                let Some(at) = self.signals.iter().position(|(signal, _)| *signal == number) else { continue };
                if let ((_, key), Err(error)) = (self.signals.remove(at), answer) {
                    self.router.tickets.fail(key, true, error);
                }
            }
        }
        let polled = answers.len();
        if !self.open.is_empty() && self.inbox.poll(cx, answers).is_ready() {
            for (number, _) in answers[polled..].iter().filter(|(_, answer)| answer.is_ok()) {
                let at = self.open.iter().position(|(open, _)| open == number);
                at.and_then(|at| self.open.remove(at));
            }
        }
        if answers.len() > before { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for RoutedPipeline {
    fn drop(&mut self) {
        self.open.iter().for_each(|(_, key)| self.router.tickets.close(*key));
    }
}
