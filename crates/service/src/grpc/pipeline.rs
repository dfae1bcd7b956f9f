//! Pipelined calls. The calls in a message reach their [`Executor`] as one batch, and replies that are ready together
//! share a message.
//!
//! A stream has no task of its own: polling it for replies is what reads further calls.
//! A client that does not read its replies therefore cannot send more calls.

mod key_value;
#[cfg(test)]
pub(in crate::grpc) mod tests;

use std::{
    collections::{HashMap, VecDeque},
    mem,
    pin::Pin,
    task::{Context, Poll},
    vec,
};

use coracle::{
    client::status,
    level::{Error, Result},
};
use coracle_listener::internal::wake_gate::{WakeGate, gated};
use futures_util::{Stream, StreamExt, future::BoxFuture};
use tokio::{sync::watch, time::Instant};
use tonic::{Request, Status, codegen::BoxStream};

use super::{
    ApiLimits,
    kv::after_login,
    protocol::{connection_closes, explain},
    quota::{StreamQuota, closing, stopped},
};

/// Target size for response messages. A single answer may be larger.
const MESSAGE_BYTES_TARGET: usize = 64 << 10;
/// Backpressure threshold: while more answer bytes than this are queued, no calls are started and no answers are
/// collected.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// Upper bound on an answer's encoding overhead: tag, length and call number.
pub(super) const ANSWER_OVERHEAD: usize = 32;

/// Executes one stream's calls.
pub(super) trait Executor: Unpin {
    /// A numbered call in a request message.
    type Call: Unpin + 'static;
    type Answer: Unpin;
    /// A numbered reply in a response message.
    type Reply: Unpin;

    /// Returns the maximum size of a response message that the client accepts.
    fn message_bytes_max(&self) -> usize;

    /// Adds a call to the batch. Returns its number, with its name for the log or the reason that it cannot run.
    fn push(&mut self, call: Self::Call) -> (u64, Result<&'static str>);

    /// Starts the batch.
    fn submit(&mut self);

    /// Appends at least one answer, once there is any.
    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Self::Answer>)>) -> Poll<()>;

    /// Returns a call's reply, and an upper bound on its encoded size.
    fn encode(&self, number: u64, answer: Result<Self::Answer>) -> (Self::Reply, usize);
}

/// Turns batches of calls into batches of replies.
pub(super) struct PipelineStream<E: Executor> {
    calls: BoxStream<Vec<E::Call>>,
    /// Most polls are for replies, and need not pass through the request decoder.
    calls_gate: WakeGate,
    executor: E,
    limits: ApiLimits,
    quota: StreamQuota,
    /// Calls from the latest message that are waiting for room in the executor.
    waiting: vec::IntoIter<E::Call>,
    /// Number of calls that the executor has not answered.
    in_flight: usize,
    /// The name and start time of each of these calls, for the slow request log.
    started: HashMap<u64, (&'static str, Instant)>,
    /// Scratch buffer for answers. Empty between polls.
    answered: Vec<(u64, Result<E::Answer>)>,
    /// Answers that have not been sent.
    queued: VecDeque<QueuedAnswer<E::Reply>>,
    /// Total size of these answers.
    queued_bytes: usize,
    /// Set once the stream stops reading messages.
    end: Option<End>,
    /// Completes when the server stops or the connection must close.
    stopping: BoxFuture<'static, ()>,
    is_stopping: bool,
}

/// An answer with its encoded size.
struct QueuedAnswer<A> {
    answer: A,
    len: usize,
}

/// The reason why a stream ends.
enum End {
    /// The client has sent all its calls.
    ClientDone,
    /// The server ends the stream with this status, after answering all accepted calls.
    Rejected(Status),
    /// The stream has already yielded its final status.
    Reported,
}

impl<E: Executor> PipelineStream<E> {
    /// Opens a stream, which ends once `stopping` is true.
    pub(super) fn new(
        executor: E,
        limits: ApiLimits,
        mut stopping: watch::Receiver<bool>,
        request: Request<impl Stream<Item = std::result::Result<Vec<E::Call>, Status>> + Send + 'static>,
    ) -> std::result::Result<PipelineStream<E>, Status> {
        let closing = closing(request.extensions());
        let quota = StreamQuota::open(request.extensions()).map_err(|error| status::from_error(&error))?;
        Ok(PipelineStream {
            calls: Box::pin(request.into_inner()),
            calls_gate: WakeGate::default(),
            executor,
            limits,
            quota,
            waiting: Vec::new().into_iter(),
            in_flight: 0,
            started: HashMap::new(),
            answered: Vec::new(),
            queued: VecDeque::new(),
            queued_bytes: 0,
            end: None,
            stopping: Box::pin(gated(async move {
                tokio::select! {
                    () = stopped(&mut stopping) => {}
                    () = closing => {}
                }
            })),
            is_stopping: false,
        })
    }

    /// Reads messages while there is room, and submits their calls together.
    fn read_calls(&mut self, cx: &mut Context<'_>) {
        if !self.is_stopping && self.stopping.as_mut().poll(cx).is_ready() {
            self.stop(connection_closes());
        }
        loop {
            self.push_waiting();
            if self.end.is_some() || !self.has_room() {
                break;
            }
            match self.calls_gate.poll(cx, |cx| self.calls.poll_next_unpin(cx)) {
                Poll::Ready(Some(Ok(calls))) => self.accept(calls),
                // The details tell the client that all accepted calls are answered.
                Poll::Ready(Some(Err(status))) => self.end = Some(End::Rejected(explain(status))),
                Poll::Ready(None) => self.end = Some(End::ClientDone),
                Poll::Pending => break,
            }
        }
        self.executor.submit();
    }

    /// Ends the stream with this status once all in-flight calls are answered. Calls that have not reached the executor
    /// are dropped without effect.
    fn stop(&mut self, status: Status) {
        self.is_stopping = true;
        if matches!(self.end, None | Some(End::ClientDone)) {
            self.end = Some(End::Rejected(status));
        }
        let dropped = self.waiting.len();
        let unanswered = self.unanswered();
        self.waiting = Vec::new().into_iter();
        self.quota.calls_answered(dropped, unanswered);
    }

    fn has_room(&self) -> bool {
        self.in_flight + self.queued.len() < self.limits.requests_max && self.queued_bytes < QUEUED_BYTES_MAX
    }

    fn unanswered(&self) -> usize {
        self.in_flight + self.waiting.len()
    }

    fn accept(&mut self, calls: Vec<E::Call>) {
        let max = self.limits.calls_max;
        let got = calls.len();
        if got > max {
            let limit = "calls per message".to_owned();
            let error = Error::LimitExceeded { limit, max: max as u64, got: got as u64 };
            self.end = Some(End::Rejected(status::from_error(&error)));
            return;
        }
        // A message is read only when there is room, so no call can be waiting.
        debug_assert_eq!(self.waiting.len(), 0);
        self.waiting = calls.into_iter();
        self.quota.message_received(self.unanswered());
    }

    /// Moves waiting calls to the executor while there is room.
    fn push_waiting(&mut self) {
        let mut now = None;
        while self.has_room() {
            let Some(call) = self.waiting.next() else { break };
            let (number, name) = self.executor.push(call);
            match name {
                Ok(name) => {
                    self.started.insert(number, (name, *now.get_or_insert_with(Instant::now)));
                    self.in_flight += 1;
                }
                Err(error) => {
                    self.quota.calls_answered(1, self.unanswered() + 1);
                    let bytes = self.queue_answer(number, Err(error));
                    self.quota.answers_queued(bytes);
                }
            }
        }
    }

    fn collect_answers(&mut self, cx: &mut Context<'_>) {
        if self.in_flight == 0 || self.queued_bytes >= QUEUED_BYTES_MAX {
            return;
        }
        let mut answered = mem::take(&mut self.answered);
        if self.executor.poll_answers(cx, &mut answered).is_ready() {
            self.quota.calls_answered(answered.len(), self.unanswered());
            self.in_flight = self.in_flight.saturating_sub(answered.len());
            let mut bytes = 0;
            let now = Instant::now();
            for (number, result) in answered.drain(..) {
                if let Some((name, started)) = self.started.remove(&number) {
                    self.quota.account().record_request(name, now - started);
                }
                match result {
                    // The client resends the call, which reauthenticates it. An unanswered call had no effect.
                    Err(error @ Error::Unauthenticated(_)) => {
                        self.stop(status::from_error(&after_login(error)));
                        // The queue may be empty, in which case no outgoing message would trigger the next poll.
                        cx.waker().wake_by_ref();
                    }
                    result => bytes += self.queue_answer(number, result),
                }
            }
            self.quota.answers_queued(bytes);
        }
        self.answered = answered;
    }

    /// Queues an answer, and returns its size.
    fn queue_answer(&mut self, number: u64, result: Result<E::Answer>) -> usize {
        let (answer, len) = self.executor.encode(number, result);
        self.queued.push_back(QueuedAnswer { answer, len });
        self.queued_bytes += len;
        len
    }

    /// Returns a message with as many answers as fit.
    fn next_message(&mut self) -> Option<Vec<E::Reply>> {
        let max = self.executor.message_bytes_max().min(MESSAGE_BYTES_TARGET);
        let mut bytes = 0;
        let mut count = 0;
        for QueuedAnswer { len, .. } in &self.queued {
            if count > 0 && bytes + len > max {
                break;
            }
            bytes += len;
            count += 1;
        }
        if count == 0 {
            return None;
        }
        self.queued_bytes -= bytes;
        self.quota.answers_sent(bytes);
        Some(self.queued.drain(..count).map(|queued| queued.answer).collect())
    }

    /// Waits until all calls are answered and no further ones can follow. Returns the status that ends the stream.
    fn poll_end(&mut self) -> Poll<Option<Status>> {
        if self.end.is_none() || self.unanswered() > 0 {
            return Poll::Pending;
        }
        match self.end.replace(End::Reported) {
            Some(End::Rejected(status)) => Poll::Ready(Some(status)),
            _ => Poll::Ready(None),
        }
    }
}

impl<E: Executor> Stream for PipelineStream<E> {
    type Item = std::result::Result<Vec<E::Reply>, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.read_calls(cx);
        this.collect_answers(cx);
        let message = this.next_message();
        // The stream is polled again when the client has room for a further message.
        this.quota.set_answered(message.is_some());
        match message {
            Some(message) => Poll::Ready(Some(Ok(message))),
            None => this.poll_end().map(|status| status.map(Err)),
        }
    }
}
