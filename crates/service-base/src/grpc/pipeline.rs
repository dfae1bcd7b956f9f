//! Pipelined calls. The calls in a message reach the store as one batch, and replies that are ready together share a
//! message.
//!
//! A stream has no task of its own: polling it for replies is what reads further calls.
//! A client that does not read its replies therefore cannot send more calls.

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
    level::{
        Error, Result,
        store::{Answer, Call, KvPipeline, Pipeline},
    },
};
use futures_util::{Stream, StreamExt, future::BoxFuture};
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Status, codegen::BoxStream};

use super::{
    ApiLimits,
    kv::{KvService, after_login, too_large, with_defaults},
    protocol::{answer_bytes_max, connection_closes, explain, is_old_client},
    quota::{StreamQuota, closing, stopped},
};

/// Target size for response messages. A single answer may be larger.
const MESSAGE_BYTES_TARGET: usize = 64 << 10;
/// Backpressure threshold: while more answer bytes than this are queued, no calls go to the store and no answers are
/// collected.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// Upper bound on an answer's encoding overhead: tag, length and call number.
const ANSWER_OVERHEAD: usize = 32;

/// Turns batches of calls (`Q`) into batches of replies (`A`).
pub(super) struct PipelineStream<Q, A> {
    calls: BoxStream<Vec<Q>>,
    decode: fn(Q) -> (u64, Result<Call>),
    encode: fn(u64, Result<Answer>) -> A,
    pipeline: Box<dyn Pipeline>,
    limits: ApiLimits,
    /// Maximum answer size for this client.
    answer_bytes_max: usize,
    is_old_client: bool,
    quota: StreamQuota,
    /// Calls from the latest message that are waiting for room in the pipeline.
    waiting: vec::IntoIter<Q>,
    /// Number of calls that the pipeline has not answered.
    in_flight: usize,
    /// The name and start time of each of these calls, for the slow request log.
    started: HashMap<u64, (&'static str, Instant)>,
    /// Scratch buffer for pipeline answers. Empty between polls.
    answered: Vec<(u64, Result<Answer>)>,
    /// Answers that have not been sent.
    queued: VecDeque<QueuedAnswer<A>>,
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

impl<Q: 'static, A: Message> PipelineStream<Q, A> {
    /// Opens a stream. `decode` returns a call with its ID, and `encode` builds the reply for an ID.
    pub(super) fn open(
        service: &KvService,
        request: Request<impl Stream<Item = std::result::Result<Vec<Q>, Status>> + Send + 'static>,
        decode: fn(Q) -> (u64, Result<Call>),
        encode: fn(u64, Result<Answer>) -> A,
    ) -> std::result::Result<PipelineStream<Q, A>, Status> {
        let kv = &service.kv;
        let limits = service.limits;
        let mut stopping = service.stopping.clone();
        let headers = request.metadata().as_ref();
        let is_old_client = is_old_client(headers);
        let answer_bytes_max = answer_bytes_max(headers, limits.message_bytes_max);
        let closing = closing(request.extensions());
        let quota = StreamQuota::open(request.extensions()).map_err(|error| status::from_error(&error))?;
        let pipeline = kv.pipeline().unwrap_or_else(|| Box::new(KvPipeline::new(kv.clone())));
        Ok(PipelineStream {
            calls: Box::pin(request.into_inner()),
            decode,
            encode,
            pipeline,
            limits,
            answer_bytes_max,
            is_old_client,
            quota,
            waiting: Vec::new().into_iter(),
            in_flight: 0,
            started: HashMap::new(),
            answered: Vec::new(),
            queued: VecDeque::new(),
            queued_bytes: 0,
            end: None,
            stopping: Box::pin(async move {
                tokio::select! {
                    () = stopped(&mut stopping) => {}
                    () = closing => {}
                }
            }),
            is_stopping: false,
        })
    }

    /// Reads messages while there is room, and submits their calls to the pipeline together.
    fn read_calls(&mut self, cx: &mut Context<'_>) {
        if !self.is_stopping && self.stopping.as_mut().poll(cx).is_ready() {
            self.stop(connection_closes());
        }
        loop {
            self.push_waiting();
            if self.end.is_some() || !self.has_room() {
                break;
            }
            match self.calls.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(calls))) => self.accept(calls),
                // The details tell the client that all accepted calls are answered.
                Poll::Ready(Some(Err(status))) => self.end = Some(End::Rejected(explain(status))),
                Poll::Ready(None) => self.end = Some(End::ClientDone),
                Poll::Pending => break,
            }
        }
        self.pipeline.submit();
    }

    /// Ends the stream with this status once all in-flight calls are answered. Calls that have not reached the pipeline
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

    fn accept(&mut self, calls: Vec<Q>) {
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

    /// Moves waiting calls to the pipeline while there is room.
    fn push_waiting(&mut self) {
        let mut now = None;
        while self.has_room() {
            let Some(call) = self.waiting.next() else { break };
            let (number, call) = (self.decode)(call);
            match call {
                Ok(call) => {
                    self.started.insert(number, (name(&call), *now.get_or_insert_with(Instant::now)));
                    self.pipeline.push(number, with_defaults(call, self.is_old_client));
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
        if self.pipeline.poll_answers(cx, &mut answered).is_ready() {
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
    fn queue_answer(&mut self, number: u64, result: Result<Answer>) -> usize {
        let is_write = matches!(result, Ok(Answer::Committed(_) | Answer::Updated(_)));
        let mut answer = (self.encode)(number, result);
        let mut len = answer.encoded_len() + ANSWER_OVERHEAD;
        let max = self.answer_bytes_max;
        if len > max {
            answer = (self.encode)(number, Err(too_large(len, max, is_write)));
            len = answer.encoded_len() + ANSWER_OVERHEAD;
        }
        self.queued.push_back(QueuedAnswer { answer, len });
        self.queued_bytes += len;
        len
    }

    /// Returns a message with as many answers as fit.
    fn next_message(&mut self) -> Option<Vec<A>> {
        let max = self.answer_bytes_max.min(MESSAGE_BYTES_TARGET);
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

/// Describes a call for the log.
fn name(call: &Call) -> &'static str {
    match call {
        Call::GetMany { .. } | Call::ContainsMany { .. } => "get",
        Call::Page { .. } => "scan",
        Call::Lookup { .. } => "query",
        Call::Commit { .. } | Call::Update { .. } => "write",
        _ => "call",
    }
}

impl<Q: Unpin + 'static, A: Message + Unpin> Stream for PipelineStream<Q, A> {
    type Item = std::result::Result<Vec<A>, Status>;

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
