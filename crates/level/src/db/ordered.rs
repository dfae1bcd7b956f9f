//! Pipelined writes that take effect exactly once and in order (C22).
//!
//! Each write names its predecessor, so replicas reject everything behind a lost or delayed write. Once all answers are
//! in, the failed writes are resent in order, with the same sequence numbers.

use std::{
    collections::VecDeque,
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use coracle_kv::{
    Answer, Attempts, Backoff, Call, Error, HandleOptions, Kv, KvPipeline, Pipeline, Result, WriteRequest,
    WriteResponse, unknown_after,
};
use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep};

use super::{
    session::{KvHost, Sessions},
    session_pool::{AbandonedWrite, SequencedWrite},
};
use crate::internal::probes;

/// Maximum in-flight writes per pipeline. Several pipelines share a session, whose window is twice as large.
const IN_FLIGHT_MAX: usize = 256;
/// Retry timeout for a write that has had no effect.
const DEADLINE: Duration = Duration::from_secs(10);
/// Retry timeout for a write that may have been applied. Giving up loses its reply, such as a popped job.
const UNKNOWN_DEADLINE: Duration = Duration::from_secs(20);
/// Initial and maximum retry delay.
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));

/// Applies one client's writes exactly once and in order, even across leader elections.
///
/// A server creates one writer per connection, and shares a [`Sessions`] pool between them. A write that times out
/// fails along with the writes pipelined behind it, and is never applied after a later write from the same writer.
///
/// The writer works below [`Level`](crate::Level), so no hooks run.
#[derive(Clone)]
pub struct OrderedWriter {
    kv: Arc<dyn Kv>,
    sessions: Sessions,
    /// Writes with an unknown outcome, which have to be fenced before the next write.
    abandoned: Arc<Mutex<Vec<AbandonedWrite>>>,
}

impl fmt::Debug for OrderedWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OrderedWriter").field("sessions", &self.sessions).finish_non_exhaustive()
    }
}

impl OrderedWriter {
    /// Creates a writer for `kv`, which must be the pool's store or a user's view of it. Each user needs a separate
    /// pool.
    pub fn new(kv: Arc<dyn Kv>, sessions: &Sessions) -> OrderedWriter {
        OrderedWriter { kv, sessions: sessions.clone(), abandoned: Arc::default() }
    }

    /// Returns a pipeline for [`Call::Commit`] and [`Call::Update`] that assigns idempotency keys and answers in order.
    ///
    /// If the store does not [support ordering](Pipeline::supports_order), one write is in flight at a time.
    pub fn pipeline(&self) -> Box<dyn Pipeline> {
        Box::new(OrderedPipeline {
            store: self.kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(self.kv.clone()))),
            writer: self.clone(),
            queued: VecDeque::new(),
            sent: VecDeque::new(),
            first: 0,
            in_flight: 0,
            retry: None,
            waiting: None,
            progress: Instant::now(),
            received: Vec::new(),
        })
    }

    /// Executes a single write request.
    ///
    /// # Errors
    /// Returns a permanent error immediately. Other errors are retried for 10 s, or 20 s if the outcome is unknown.
    pub async fn update(&self, update: WriteRequest) -> Result<WriteResponse> {
        let mut pipeline = self.pipeline();
        let mut answers = Vec::new();
        pipeline.push(0, Call::Update { update, once: None });
        poll_fn(|cx| pipeline.poll_answers(cx, &mut answers)).await;
        let Some((_, answer)) = answers.pop() else { unreachable!("a pipeline is ready only with an answer") };
        answer?.try_into()
    }

    /// Waits until no write with an unknown outcome can still be applied. Writes do this automatically; call it before
    /// a read.
    ///
    /// # Errors
    /// Fails if the cluster does not confirm this within 10 s.
    pub async fn fence(&self) -> Result<()> {
        loop {
            let Some(write) = self.abandoned.lock().first().cloned() else { return Ok(()) };
            Box::pin(self.sessions.shared.fence(&write, &mut Attempts::new(&HandleOptions::default()))).await?;
            self.abandoned.lock().retain(|other| *other != write);
        }
    }

    fn is_fenced(&self) -> bool {
        self.abandoned.lock().is_empty()
    }

    async fn begin(self, count: u64) -> Result<SequencedWrite> {
        self.fence().await?;
        self.sessions.shared.pool.begin(&KvHost(&*self.kv), count, &mut Attempts::new(&HandleOptions::default())).await
    }
}

struct OrderedPipeline {
    writer: OrderedWriter,
    store: Box<dyn Pipeline>,
    /// Writes that have no sequence number yet, tagged with the caller's numbers.
    queued: VecDeque<(u64, Call)>,
    /// Writes with sequence numbers, all in one session. They come before `queued`.
    sent: VecDeque<Write>,
    /// The tag on the store's answer to the first write in `sent`.
    first: u64,
    in_flight: usize,
    /// Backoff state while a write in `sent` needs a retry.
    retry: Option<Backoff>,
    waiting: Option<Waiting>,
    /// Time at which the oldest write in `sent` reached the front.
    progress: Instant,
    /// Buffer for the store's answers, which is empty between polls.
    received: Vec<(u64, Result<Answer>)>,
}

enum Waiting {
    /// The first queued write needs a session.
    Session(BoxFuture<'static, Result<SequencedWrite>>),
    Pause(Pin<Box<Sleep>>),
}

struct Write {
    number: u64,
    call: Call,
    sequence: SequencedWrite,
    state: State,
    /// Whether the last attempt named a predecessor, which may be why it failed.
    has_previous: bool,
    may_have_committed: bool,
}

enum State {
    InFlight,
    /// The last attempt failed without settling the outcome.
    Failed(Error),
    Done(Result<Answer>),
}

impl Write {
    fn attempt(&mut self, previous: Option<u64>) -> Call {
        (self.state, self.has_previous) = (State::InFlight, previous.is_some());
        let call = self.call.clone().with_idempotency_key(self.sequence.idempotency_key());
        match previous {
            Some(previous) => Call::After { previous, write: Box::new(call) },
            None => call,
        }
    }

    fn record(&mut self, answer: Result<Answer>) {
        let Err(error) = answer else { return self.state = State::Done(answer) };
        self.may_have_committed |= error.has_unknown_outcome();
        self.state = match error {
            error if error.is_session_full() => State::Failed(Error::Busy { retry_after: PAUSES.0 }),
            // These errors come from the node's limits or the session's cached reply, so every retry would return them
            // too.
            Error::LimitExceeded { .. }
            | Error::NotAnInteger { .. }
            | Error::QuotaExceeded { .. }
            | Error::LeaseExpired(_)
            | Error::SnapshotGone(_) => State::Done(Err(error)),
            error if self.may_have_committed || error.is_retryable() || error == Error::Closed => State::Failed(error),
            error => State::Done(Err(error)),
        };
    }
}

impl OrderedPipeline {
    /// Sends as many queued writes as can follow those in flight.
    fn send_queued(&mut self) {
        if self.queued.is_empty() || self.retry.is_some() || self.waiting.is_some() {
            return;
        }
        let now = Instant::now();
        let window = if self.store.supports_order() { IN_FLIGHT_MAX } else { 1 };
        if self.sent.is_empty() {
            let writer = &self.writer;
            let count = self.queued.len().min(window) as u64;
            match writer.is_fenced().then(|| writer.sessions.shared.pool.try_begin(count, now)).flatten() {
                Some(sequence) => self.send(sequence, now),
                None => self.waiting = Some(Waiting::Session(writer.clone().begin(count).boxed())),
            }
        }
        while self.sent.len() < window
            && !self.queued.is_empty()
            && let Some(sequence) = self.sent.back().and_then(|last| last.sequence.next(now))
        {
            self.send(sequence, now);
        }
    }

    fn send(&mut self, sequence: SequencedWrite, now: Instant) {
        let Some((number, call)) = self.queued.pop_front() else { return };
        if self.sent.is_empty() {
            self.progress = now;
        }
        let previous = self.sent.iter().rfind(|write| matches!(write.state, State::InFlight));
        let previous = previous.map(|write| write.sequence.sequence());
        let mut write =
            Write { number, call, sequence, state: State::InFlight, has_previous: false, may_have_committed: false };
        self.store.push(self.first + self.sent.len() as u64, write.attempt(previous));
        self.sent.push_back(write);
        self.in_flight += 1;
    }

    /// Resends the failed writes. No write may be in flight.
    fn resend(&mut self) {
        let mut previous = None;
        for (number, write) in (self.first..).zip(&mut self.sent) {
            if matches!(write.state, State::Failed(_)) {
                probes::PIPELINE_RESENT.reach_if(write.may_have_committed);
                self.store.push(number, write.attempt(previous));
                self.in_flight += 1;
                previous = Some(write.sequence.sequence());
            }
        }
    }

    /// Collects the store's answers, and delivers them in order, oldest write first.
    fn receive(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        if self.in_flight == 0 || self.store.poll_answers(cx, &mut self.received).is_pending() {
            return Poll::Pending;
        }
        for (number, answer) in self.received.drain(..) {
            let write = &mut self.sent[(number - self.first) as usize];
            write.record(answer);
            self.in_flight -= 1;
            if matches!(write.state, State::Failed(_)) {
                self.retry.get_or_insert_with(|| Backoff::new(PAUSES.0, PAUSES.1));
            }
        }
        let first = self.first;
        while self.sent.front().is_some_and(|write| matches!(write.state, State::Done(_))) {
            self.first += 1;
            if let Some(Write { number, state: State::Done(answer), .. }) = self.sent.pop_front() {
                answers.push((number, answer));
            }
        }
        if self.sent.is_empty() {
            self.retry = None;
        } else if self.first > first {
            self.progress = Instant::now();
        }
        if self.in_flight == 0 {
            self.retry_or_give_up(answers);
        }
        Poll::Ready(())
    }

    /// Retries or abandons the failed writes, once no write is in flight.
    fn retry_or_give_up(&mut self, answers: &mut Vec<(u64, Result<Answer>)>) {
        let (Some(write), Some(backoff)) = (self.sent.front(), &mut self.retry) else { return };
        let State::Failed(error) = &write.state else { return };
        let deadline = if write.may_have_committed { UNKNOWN_DEADLINE } else { DEADLINE };
        let is_hopeless = match error {
            Error::Unknown(_) => false,
            // A full disk does not clear quickly, so retry only to recover a lost reply.
            Error::NoSpace(_) => !write.may_have_committed,
            error => !error.is_retryable(),
        };
        if is_hopeless || self.progress.elapsed() >= deadline {
            self.give_up(answers);
        } else if write.has_previous {
            self.resend();
        } else {
            self.waiting = Some(Waiting::Pause(Box::pin(sleep(backoff.next_pause()))));
        }
    }

    /// Answers all writes. The ones behind the first also fail, because applying them would leave a gap.
    fn give_up(&mut self, answers: &mut Vec<(u64, Result<Answer>)>) {
        self.retry = None;
        self.first += self.sent.len() as u64;
        let mut abandoned = None;
        for (place, Write { number, sequence, state, may_have_committed, .. }) in self.sent.drain(..).enumerate() {
            let answer = match state {
                State::Done(answer) => answer,
                State::Failed(error @ Error::SessionExpired(_)) => {
                    self.writer.sessions.shared.pool.forget(&sequence);
                    Err(error)
                }
                State::Failed(error @ Error::Unknown(_)) => Err(error),
                State::Failed(error) if may_have_committed => Err(unknown_after(&error)),
                State::Failed(error) if place == 0 => Err(error),
                State::Failed(_) | State::InFlight => Err(earlier_write_failed()),
            };
            if answer.as_ref().is_err_and(Error::has_unknown_outcome) {
                // A fence for the last write also covers those before it.
                abandoned = Some(sequence.abandon());
                probes::PIPELINE_ABANDONED.reach();
            }
            answers.push((number, answer));
        }
        self.writer.abandoned.lock().extend(abandoned);
        answers.extend(self.queued.drain(..).map(|(number, _)| (number, Err(earlier_write_failed()))));
    }

    /// Resumes once the backoff has elapsed or a session is available.
    fn wait(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        let begun = match &mut self.waiting {
            None => return Poll::Pending,
            Some(Waiting::Pause(pause)) => ready!(pause.poll_unpin(cx).map(|()| None)),
            Some(Waiting::Session(begin)) => ready!(begin.poll_unpin(cx).map(Some)),
        };
        self.waiting = None;
        match begun {
            None => self.resend(),
            Some(Ok(sequence)) => self.send(sequence, Instant::now()),
            Some(Err(error)) => {
                answers.extend(self.queued.drain(..).map(|(number, _)| (number, Err(error.clone()))));
            }
        }
        Poll::Ready(())
    }
}

impl Pipeline for OrderedPipeline {
    fn push(&mut self, number: u64, call: Call) {
        self.queued.push_back((number, call));
    }

    fn submit(&mut self) {
        self.send_queued();
        self.store.submit();
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        let before = answers.len();
        loop {
            self.submit();
            if answers.len() > before {
                return Poll::Ready(());
            }
            if self.wait(cx, answers).is_pending() && self.receive(cx, answers).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

impl Drop for OrderedPipeline {
    fn drop(&mut self) {
        if let Some(last) = self.sent.pop_back() {
            self.writer.abandoned.lock().push(last.sequence.abandon());
        }
    }
}

fn earlier_write_failed() -> Error {
    Error::Unavailable("an earlier write in the pipeline failed".to_owned())
}
