//! Calls to a node, most of them on one gRPC stream. All calls that wait when a message is built leave with it.
//!
//! There are no timers: the first call leaves at once, and calls that arrive while it is being sent leave together.
//! A call is a single request if it is large, or if the node has no such stream.

#[cfg(test)]
mod tests;

use std::{
    collections::{HashMap, VecDeque},
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use coracle_level::Error;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::{sync::oneshot, task, time::Instant};
use tokio_stream::Stream;
use tonic::{Code, Response, Status, Streaming};

use crate::{
    endpoint::{ClusterChannel, Endpoint},
    failure::Failure,
    pb::{self, answer::Answer, call::Call, kv_client::KvClient, store_client::StoreClient},
    routing::{AttemptResult, RpcResult},
    status,
};

/// Maximum size of a call on the stream. Larger ones would delay the others, so they become single requests.
const CALL_BYTES_MAX: usize = 64 << 10;
/// Maximum overhead of a call in a message: tags, lengths and number.
const CALL_OVERHEAD: usize = 32;
/// Maximum number of calls in a message.
const CALLS_MAX: usize = 1024;
/// Maximum number of calls in the queue. Further ones become single requests.
const QUEUE_CALLS_MAX: usize = 16 * CALLS_MAX;
/// Maximum size of the calls in the queue.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Maximum size of a message, unless the client's options have a lower limit.
const MESSAGE_BYTES: usize = 128 << 10;
/// Maximum size of a message of answers. Nodes send smaller ones.
/// The client's own limit applies to each answer, so that an answer above it does not break the stream for the others.
pub(crate) const ANSWERS_BYTES_MAX: usize = 16 << 20;
/// Time without new attempts after a node has rejected a stream as unsupported.
pub(crate) const UNSUPPORTED_FOR: Duration = Duration::from_secs(60);

impl Endpoint {
    /// Commits a transaction.
    pub(crate) async fn commit(&self, request: &pb::CommitRequest) -> AttemptResult<pb::CommitResponse> {
        match self.exchange.call(request, Call::Commit).await? {
            Some(Answer::Commit(response)) => self.check_written(response),
            Some(_) => Err(mismatched_answer()),
            None => Ok(self.kv().commit(request.clone()).await?.into_inner()),
        }
    }

    /// Reads values.
    pub(crate) async fn get_many(&self, request: &pb::GetManyRequest) -> AttemptResult<pb::GetManyResponse> {
        match self.exchange.call(request, Call::GetMany).await? {
            Some(Answer::GetMany(response)) => self.check_read(response),
            Some(_) => Err(mismatched_answer()),
            None => Ok(self.kv().get_many(request.clone()).await?.into_inner()),
        }
    }

    /// Checks whether keys exist.
    pub(crate) async fn contains_many(
        &self,
        request: &pb::ContainsManyRequest,
    ) -> AttemptResult<pb::ContainsManyResponse> {
        match self.exchange.call(request, Call::ContainsMany).await? {
            Some(Answer::ContainsMany(response)) => self.check_read(response),
            Some(_) => Err(mismatched_answer()),
            None => Ok(self.kv().contains_many(request.clone()).await?.into_inner()),
        }
    }

    /// Executes an update.
    pub(crate) async fn update(&self, request: &pb::UpdateRequest) -> AttemptResult<pb::UpdateResponse> {
        match self.store_exchange.call(request, pb::store_call::Call::Update).await? {
            Some(pb::store_answer::Answer::Update(response)) => self.check_written(response),
            Some(_) => Err(mismatched_answer()),
            None => Ok(self.store.clone().update(request.clone()).await.map_err(explain_unsupported)?.into_inner()),
        }
    }

    /// Looks up facts.
    pub(crate) async fn lookup(&self, request: &pb::LookupRequest) -> AttemptResult<pb::LookupResponse> {
        // A call on the stream cannot be cancelled, and a count must not keep running after its caller is gone.
        let answer = match request.lookup {
            Some(pb::lookup_request::Lookup::Count(_)) => None,
            _ => self.store_exchange.call(request, pb::store_call::Call::Lookup).await?,
        };
        match answer {
            Some(pb::store_answer::Answer::Lookup(response)) => self.check_read(response),
            Some(_) => Err(mismatched_answer()),
            None => Ok(self.store.clone().lookup(request.clone()).await.map_err(explain_unsupported)?.into_inner()),
        }
    }

    /// Checks the size of the response to a write, which took effect in any case.
    fn check_written<R: Message>(&self, response: R) -> AttemptResult<R> {
        self.check_size(&response).map_err(Failure::NoResponse)?;
        Ok(response)
    }

    /// Checks the size of the response to a read.
    fn check_read<R: Message>(&self, response: R) -> AttemptResult<R> {
        self.check_size(&response).map_err(|reason| Failure::Error(Error::Protocol(reason)))?;
        Ok(response)
    }

    /// Applies the client's limit to a response from the stream, as for a response to a single request.
    fn check_size(&self, response: &impl Message) -> Result<(), String> {
        let (len, limit) = (response.encoded_len(), self.message_bytes_max);
        if len > limit {
            return Err(format!("the response is too large: it has {len} bytes, the limit is {limit} bytes"));
        }
        Ok(())
    }
}

/// Returns the failure for an answer of the wrong type, which leaves the outcome of the call unknown.
fn mismatched_answer() -> Failure {
    Failure::NoResponse("the node sent the answer to another kind of call".to_owned())
}

/// Names the reason if the node runs a version without the service `Store`.
pub(crate) fn explain_unsupported(status: Status) -> Failure {
    if !is_unsupported(&status) {
        return status.into();
    }
    let why = "the node runs a version without conditional updates, expiry, leases, pins, lookups and watches";
    Failure::Error(Error::Unsupported(why.to_owned()))
}

/// Sends small calls to one node on a shared stream. The stream opens with the first call, and again after it broke.
pub(crate) struct Exchange<S: ExchangeClient> {
    service: S,
    /// Maximum size of a message, from the client's options.
    message_bytes_max: usize,
    state: Mutex<State<S>>,
}

struct State<S: ExchangeClient> {
    stream: Option<Arc<CallStream<S>>>,
    /// Time at which the node rejected a stream as unsupported.
    unsupported_at: Option<Instant>,
}

impl<S: ExchangeClient> Exchange<S> {
    /// Returns a closed stream. `service` must accept answers of at least [`ANSWERS_BYTES_MAX`].
    pub(crate) fn new(service: S, message_bytes_max: usize) -> Exchange<S> {
        Exchange { service, message_bytes_max, state: Mutex::new(State { stream: None, unsupported_at: None }) }
    }

    /// Sends a call on the stream, and returns its answer. Returns `None` if the call has to be a single request instead, and had no effect yet.
    pub(crate) async fn call<R: Message + Clone>(
        self: &Arc<Self>,
        request: &R,
        call: fn(R) -> S::Call,
    ) -> AttemptResult<Option<S::Answer>> {
        let len = request.encoded_len().saturating_add(CALL_OVERHEAD);
        if len > CALL_BYTES_MAX.min(self.message_bytes_max) {
            return Ok(None);
        }
        let Some(stream) = self.stream() else { return Ok(None) };
        let Some(pending) = stream.push(call(request.clone()), len) else { return Ok(None) };
        let answer = pending.result().await?;
        match answer.as_ref().and_then(S::error) {
            Some(error) => Err(Failure::Error(status::from_wire(error))),
            None => Ok(answer),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State<S>> {
        self.state.lock()
    }

    /// Returns the open stream, or opens one. Returns `None` if the node does not support streams.
    fn stream(self: &Arc<Self>) -> Option<Arc<CallStream<S>>> {
        let mut state = self.lock();
        if let Some(stream) = state.stream.as_ref().filter(|stream| !stream.is_closed.load(Ordering::Acquire)) {
            return Some(Arc::clone(stream));
        }
        if state.unsupported_at.is_some_and(|at| at.elapsed() < UNSUPPORTED_FOR) {
            return None;
        }
        let stream = Arc::new(CallStream::new());
        state.stream = Some(Arc::clone(&stream));
        drop(state);
        let exchange = Arc::downgrade(self);
        let (service, reader) = (self.service.clone(), Arc::clone(&stream));
        let requests = Requests {
            stream: Arc::clone(&stream),
            bytes_max: MESSAGE_BYTES.min(self.message_bytes_max),
            pause: None,
            has_paused: false,
        };
        let mut reader =
            Reader { stream: reader, reason: CloseReason::Status(Status::unknown("the runtime has ended")) };
        task::spawn(async move {
            reader.reason = read_answers(service, requests, &reader.stream).await;
            if let (CloseReason::Unsupported, Some(exchange)) = (&reader.reason, exchange.upgrade()) {
                exchange.lock().unsupported_at = Some(Instant::now());
            }
        });
        Some(stream)
    }
}

impl<S: ExchangeClient> fmt::Debug for Exchange<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").finish_non_exhaustive()
    }
}

impl<S: ExchangeClient> Drop for Exchange<S> {
    fn drop(&mut self) {
        if let Some(stream) = self.lock().stream.take() {
            stream.close();
        }
    }
}

/// Reason for the end of a stream.
enum CloseReason {
    /// The node does not support streams of calls.
    Unsupported,
    /// The stream ended with this status.
    Status(Status),
}

/// Task that delivers the answers of a stream. Ends all pending calls when it is dropped, also with its runtime.
struct Reader<S: ExchangeClient> {
    stream: Arc<CallStream<S>>,
    reason: CloseReason,
}

impl<S: ExchangeClient> Drop for Reader<S> {
    fn drop(&mut self) {
        self.stream.finish(&self.reason);
    }
}

/// Opens the stream, and delivers answers until it ends.
async fn read_answers<S: ExchangeClient>(mut service: S, requests: Requests<S>, stream: &CallStream<S>) -> CloseReason {
    let mut answers = match service.open(requests).await {
        Ok(response) => response.into_inner(),
        Err(status) if is_unsupported(&status) => return CloseReason::Unsupported,
        Err(status) => return CloseReason::Status(status),
    };
    loop {
        match answers.message().await {
            Ok(Some(message)) => stream.deliver(message),
            Ok(None) => return CloseReason::Status(Status::unknown("the stream of calls ended")),
            Err(status) => return CloseReason::Status(status),
        }
    }
}

/// Returns whether the node rejected a request because its version does not have the call. The request had no effect.
pub(crate) fn is_unsupported(status: &Status) -> bool {
    // tonic uses the same code for a response that it cannot read. Such a status lacks the headers of a response.
    let was_received = status.metadata().contains_key("content-type");
    status.code() == Code::Unimplemented && status.details().is_empty() && was_received
}

/// Answer to a call on a stream. `None` means that the node did not receive the call, or ignored it.
type CallResult<A> = AttemptResult<Option<A>>;

/// Calls on one stream, from its opening to its end.
struct CallStream<S: ExchangeClient> {
    /// Whether the stream accepts no further calls.
    is_closed: AtomicBool,
    calls: Mutex<Calls<S>>,
}

struct Calls<S: ExchangeClient> {
    /// Calls not sent yet, in the order of their numbers.
    queue: VecDeque<QueuedCall<S::Call>>,
    /// Total size of the queue.
    queue_bytes: usize,
    /// Callers that wait for an answer, by call number, including those of queued calls.
    pending: HashMap<u64, oneshot::Sender<CallResult<S::Answer>>>,
    last_number: u64,
    /// Task that sends the messages, while the queue is empty.
    sender: Option<Waker>,
}

/// Call that is not sent yet.
struct QueuedCall<C> {
    number: u64,
    call: C,
    /// Maximum size of the call in a message.
    len: usize,
}

impl<S: ExchangeClient> CallStream<S> {
    fn new() -> CallStream<S> {
        let (queue, pending) = (VecDeque::new(), HashMap::new());
        let calls = Calls { queue, queue_bytes: 0, pending, last_number: 0, sender: None };
        CallStream { is_closed: AtomicBool::new(false), calls: Mutex::new(calls) }
    }

    fn lock(&self) -> MutexGuard<'_, Calls<S>> {
        self.calls.lock()
    }

    /// Adds a call to the queue. Returns `None` if the stream is closed or the queue is full.
    fn push(self: &Arc<Self>, call: S::Call, len: usize) -> Option<PendingCall<S>> {
        let (sender, result) = oneshot::channel();
        let (number, waker) = {
            let mut calls = self.lock();
            let is_full = calls.queue.len() >= QUEUE_CALLS_MAX || calls.queue_bytes + len > QUEUE_BYTES_MAX;
            if is_full || self.is_closed.load(Ordering::Acquire) {
                return None;
            }
            calls.last_number += 1;
            let number = calls.last_number;
            calls.queue.push_back(QueuedCall { number, call, len });
            calls.queue_bytes += len;
            calls.pending.insert(number, sender);
            (number, calls.sender.take())
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        Some(PendingCall { stream: Arc::clone(self), number, result: Some(result) })
    }

    /// Passes answers to their callers. Answers to cancelled calls are dropped.
    fn deliver(&self, message: S::Response) {
        let mut calls = self.lock();
        for (number, answer) in S::answers(message) {
            let Some(sender) = calls.pending.remove(&number) else { continue };
            let empty = || Failure::NoResponse("the answer is empty".to_owned());
            let _ = sender.send(answer.ok_or_else(empty).map(Some));
        }
    }

    /// Stops accepting calls. Calls accepted before may still be answered.
    fn close(&self) {
        let waker = {
            let mut calls = self.lock();
            self.is_closed.store(true, Ordering::Release);
            calls.sender.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Ends all pending calls after the stream has ended.
    ///
    /// Queued calls had no effect. The others had no effect only if the node rejected the stream, or ended it with an error of its own.
    /// Before such an error, a node answers all calls that it has executed.
    fn finish(&self, reason: &CloseReason) {
        self.close();
        let failure = match reason {
            CloseReason::Status(status) if status::to_error(status).is_none() => Some(unknown_outcome(status)),
            CloseReason::Status(_) | CloseReason::Unsupported => None,
        };
        let mut calls = self.lock();
        let first_queued = calls.queue.front().map_or(u64::MAX, |next| next.number);
        calls.queue.clear();
        calls.queue_bytes = 0;
        for (number, sender) in calls.pending.drain() {
            let result = match &failure {
                Some(failure) if number < first_queued => Err(failure.clone()),
                _ => Ok(None),
            };
            let _ = sender.send(result);
        }
    }
}

/// Converts the status of a stream to the failure of its calls. Some codes would mean for a single call that it had no effect.
fn unknown_outcome(status: &Status) -> Failure {
    match status.code() {
        Code::Unimplemented | Code::OutOfRange => Status::unknown(status.message()).into(),
        _ => Failure::from_status(status),
    }
}

/// Call that waits for its answer. Dropping it cancels the call, and removes it from the queue.
struct PendingCall<S: ExchangeClient> {
    stream: Arc<CallStream<S>>,
    number: u64,
    /// `None` once the call has ended.
    result: Option<oneshot::Receiver<CallResult<S::Answer>>>,
}

impl<S: ExchangeClient> PendingCall<S> {
    async fn result(mut self) -> CallResult<S::Answer> {
        let Some(result) = &mut self.result else { return Ok(None) };
        let result = result.await;
        self.result = None;
        // The sender is dropped without a result only when the runtime shuts down.
        result.unwrap_or_else(|_| Err(Failure::NoResponse("the stream of calls was dropped".to_owned())))
    }
}

impl<S: ExchangeClient> Drop for PendingCall<S> {
    fn drop(&mut self) {
        if self.result.is_some() {
            let mut calls = self.stream.lock();
            calls.pending.remove(&self.number);
            if let Ok(position) = calls.queue.binary_search_by_key(&self.number, |queued| queued.number) {
                let len = calls.queue.remove(position).map_or(0, |queued| queued.len);
                calls.queue_bytes -= len;
            }
        }
    }
}

/// Stream of request messages, built from the queue.
pub(crate) struct Requests<S: ExchangeClient> {
    stream: Arc<CallStream<S>>,
    /// Maximum size of a message.
    bytes_max: usize,
    /// Pause before the next message, see [`Requests::poll_pause`].
    pause: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    has_paused: bool,
}

impl<S: ExchangeClient> Requests<S> {
    /// Lets other tasks run once before a message is built, if several calls are pending.
    /// Callers that just got an answer can then add their next call to the same message.
    fn poll_pause(&mut self, pending: usize, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_paused || pending < 2 {
            return Poll::Ready(());
        }
        let pause = self.pause.get_or_insert_with(|| Box::pin(task::yield_now()));
        if pause.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        self.pause = None;
        self.has_paused = true;
        Poll::Ready(())
    }
}

impl<S: ExchangeClient> Stream for Requests<S> {
    type Item = S::Request;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Request>> {
        let this = self.get_mut();
        let stream = Arc::clone(&this.stream);
        loop {
            let mut calls = stream.lock();
            if calls.queue.is_empty() {
                this.has_paused = false;
                if stream.is_closed.load(Ordering::Acquire) {
                    return Poll::Ready(None);
                }
                calls.sender = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let pending = calls.pending.len();
            drop(calls);
            if this.poll_pause(pending, cx).is_pending() {
                return Poll::Pending;
            }
            // The calls may have been cancelled in the meantime.
            if let Some(message) = take_message(&mut stream.lock(), this.bytes_max) {
                return Poll::Ready(Some(message));
            }
        }
    }
}

/// Removes the calls of the next message from the queue. Returns `None` if the queue is empty.
fn take_message<S: ExchangeClient>(calls: &mut Calls<S>, bytes_max: usize) -> Option<S::Request> {
    let (mut bytes, mut count) = (0, 0);
    for next in calls.queue.iter().take(CALLS_MAX) {
        if bytes + next.len > bytes_max {
            break;
        }
        bytes += next.len;
        count += 1;
    }
    calls.queue_bytes -= bytes;
    (count > 0).then(|| S::request(calls.queue.drain(..count).map(|queued| (queued.number, queued.call))))
}

/// Client of a service with the call `Exchange`.
pub(crate) trait ExchangeClient: Clone + Send + Sync + Sized + 'static {
    /// Call without its number.
    type Call: Send + 'static;
    /// Answer without its number.
    type Answer: Send + 'static;
    /// Message of calls.
    type Request: Send + 'static;
    /// Message of answers.
    type Response: Send + 'static;

    /// Creates the message for numbered calls.
    fn request(calls: impl Iterator<Item = (u64, Self::Call)>) -> Self::Request;

    /// Returns the numbered answers in a message. `None` stands for an unknown kind of answer.
    fn answers(response: Self::Response) -> impl Iterator<Item = (u64, Option<Self::Answer>)>;

    /// Returns the error in an answer.
    fn error(answer: &Self::Answer) -> Option<&pb::Error>;

    /// Opens the stream.
    fn open(
        &mut self,
        requests: Requests<Self>,
    ) -> impl Future<Output = RpcResult<Response<Streaming<Self::Response>>>> + Send;
}

impl ExchangeClient for KvClient<ClusterChannel> {
    type Call = pb::call::Call;
    type Answer = pb::answer::Answer;
    type Request = pb::ExchangeRequest;
    type Response = pb::ExchangeResponse;

    fn request(calls: impl Iterator<Item = (u64, pb::call::Call)>) -> pb::ExchangeRequest {
        pb::ExchangeRequest { calls: calls.map(|(number, call)| pb::Call { number, call: Some(call) }).collect() }
    }

    fn answers(response: pb::ExchangeResponse) -> impl Iterator<Item = (u64, Option<pb::answer::Answer>)> {
        response.answers.into_iter().map(|answer| (answer.number, answer.answer))
    }

    fn error(answer: &pb::answer::Answer) -> Option<&pb::Error> {
        if let pb::answer::Answer::Error(error) = answer { Some(error) } else { None }
    }

    fn open(
        &mut self,
        requests: Requests<Self>,
    ) -> impl Future<Output = RpcResult<Response<Streaming<pb::ExchangeResponse>>>> + Send {
        self.exchange(requests)
    }
}

impl ExchangeClient for StoreClient<ClusterChannel> {
    type Call = pb::store_call::Call;
    type Answer = pb::store_answer::Answer;
    type Request = pb::StoreExchangeRequest;
    type Response = pb::StoreExchangeResponse;

    fn request(calls: impl Iterator<Item = (u64, pb::store_call::Call)>) -> pb::StoreExchangeRequest {
        let calls = calls.map(|(number, call)| pb::StoreCall { number, call: Some(call) }).collect();
        pb::StoreExchangeRequest { calls }
    }

    fn answers(response: pb::StoreExchangeResponse) -> impl Iterator<Item = (u64, Option<pb::store_answer::Answer>)> {
        response.answers.into_iter().map(|answer| (answer.number, answer.answer))
    }

    fn error(answer: &pb::store_answer::Answer) -> Option<&pb::Error> {
        if let pb::store_answer::Answer::Error(error) = answer { Some(error) } else { None }
    }

    fn open(
        &mut self,
        requests: Requests<Self>,
    ) -> impl Future<Output = RpcResult<Response<Streaming<pb::StoreExchangeResponse>>>> + Send {
        self.exchange(requests)
    }
}
