//! Batches small calls to a node onto one `Pipeline` stream.
//!
//! There are no timers: the first call is sent at once, and calls that arrive in the meantime share the next message.
//! Large calls, and calls to nodes that do not serve the stream, become unary requests instead.

mod services;
#[cfg(test)]
mod tests;

use std::{
    collections::{HashMap, VecDeque},
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::oneshot, task, time::Instant};
use tokio_stream::Stream;
use tonic::{Code, Status};

use self::services::Service;
use super::failure::{AttemptResult, Failure, is_unsupported};
use crate::status;

/// Maximum call size on the stream. Larger calls would delay the others, so they become unary requests.
const CALL_BYTES_MAX: usize = 64 << 10;
/// Maximum overhead per call in a message: tags, lengths and number.
const CALL_OVERHEAD: usize = 32;
/// Maximum number of calls in a message.
const CALLS_MAX: usize = 1024;
/// Maximum number of queued calls. Further calls become unary requests.
const QUEUE_CALLS_MAX: usize = 16 * CALLS_MAX;
/// Maximum total size of queued calls.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Maximum message size, unless the client's options set a lower limit.
const MESSAGE_BYTES: usize = 128 << 10;
/// Maximum response message size. Nodes send smaller messages. The client's own limit applies to each answer, so that
/// an oversized answer does not break the stream for the others.
pub(crate) const ANSWERS_BYTES_MAX: usize = 16 << 20;

/// Sends small calls to one node on a shared stream, which opens on the first call and reopens after it breaks.
pub(crate) struct Pipeline<S: Service> {
    service: S,
    /// Maximum message size, from the client's options.
    message_bytes_max: usize,
    rejection: Rejection,
    stream: Mutex<Option<Arc<CallStream<S>>>>,
}

/// The last time at which a node or a proxy rejected the stream as unsupported. Clones share it.
#[derive(Clone, Debug, Default)]
struct Rejection(Arc<Mutex<Option<Instant>>>);

impl Rejection {
    /// Time after which the stream is tried again, in case the node has been upgraded.
    const LIFETIME: Duration = Duration::from_secs(60);

    fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < Self::LIFETIME)
    }
}

impl<S: Service> Pipeline<S> {
    /// Returns a closed stream. `service` must accept answers of at least [`ANSWERS_BYTES_MAX`].
    pub(super) fn new(service: S, message_bytes_max: usize) -> Pipeline<S> {
        Pipeline { service, message_bytes_max, rejection: Rejection::default(), stream: Mutex::default() }
    }

    /// Sends a call on the stream and returns its response. `None` means that it had no effect and must be sent as a
    /// unary request.
    pub(crate) async fn call(&self, request: &S::Call) -> CallResult<S> {
        let len = S::encoded_len(request).saturating_add(CALL_OVERHEAD);
        if len > CALL_BYTES_MAX.min(self.message_bytes_max) {
            return Ok(None);
        }
        let Some(stream) = self.stream() else { return Ok(None) };
        let Some(pending) = stream.push(request.clone(), len) else { return Ok(None) };
        pending.result().await
    }

    /// Returns the open stream, or opens one. Returns `None` if the node does not support streams.
    fn stream(&self) -> Option<Arc<CallStream<S>>> {
        let mut current = self.stream.lock();
        if let Some(stream) = current.as_ref().filter(|stream| !stream.is_closed.load(Ordering::Acquire)) {
            return Some(Arc::clone(stream));
        }
        if self.rejection.is_recent() {
            return None;
        }
        let stream = Arc::new(CallStream::new());
        *current = Some(Arc::clone(&stream));
        drop(current);
        let service = self.service.clone();
        let rejection = self.rejection.clone();
        let reader = Arc::clone(&stream);
        let requests = Requests {
            stream: Arc::clone(&stream),
            bytes_max: MESSAGE_BYTES.min(self.message_bytes_max),
            pause: None,
            has_paused: false,
        };
        let mut reader =
            Reader { stream: reader, reason: CloseReason::Status(Status::unknown("the runtime has shut down")) };
        task::spawn(async move {
            reader.reason = read_answers(service, requests, &reader.stream).await;
            if let CloseReason::Unsupported = reader.reason {
                rejection.record();
            }
        });
        Some(stream)
    }
}

impl<S: Service> Drop for Pipeline<S> {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.get_mut().take() {
            stream.close();
        }
    }
}

/// The reason a stream closed.
enum CloseReason {
    /// The node does not support call pipelining.
    Unsupported,
    /// The stream ended with this status.
    Status(Status),
}

/// Task that delivers a stream's answers. Dropping it, even with its runtime, fails all pending calls.
struct Reader<S: Service> {
    stream: Arc<CallStream<S>>,
    reason: CloseReason,
}

impl<S: Service> Drop for Reader<S> {
    fn drop(&mut self) {
        self.stream.finish(&self.reason);
    }
}

/// Opens the stream, and delivers answers until it ends.
async fn read_answers<S: Service>(service: S, requests: Requests<S>, stream: &CallStream<S>) -> CloseReason {
    let mut answers = match service.open(requests).await {
        Ok(response) => response.into_inner(),
        Err(status) if is_unsupported(&status) => return CloseReason::Unsupported,
        Err(status) => return CloseReason::Status(status),
    };
    loop {
        match answers.message().await {
            Ok(Some(message)) => stream.deliver(message),
            Ok(None) => return CloseReason::Status(Status::unknown("the node closed the stream")),
            Err(status) => return CloseReason::Status(status),
        }
    }
}

/// Answer to a call on a stream. `None` means that the node did not receive the call, or ignored it.
type CallResult<S> = AttemptResult<Option<<S as Service>::Answer>>;

/// The calls on one stream, over its lifetime.
struct CallStream<S: Service> {
    /// Whether the stream accepts no further calls.
    is_closed: AtomicBool,
    calls: Mutex<Calls<S>>,
}

struct Calls<S: Service> {
    /// Unsent calls, ordered by number.
    queue: VecDeque<QueuedCall<S::Call>>,
    /// Total size of queued calls.
    queue_bytes: usize,
    /// Callers that are waiting for an answer, by call number. Includes queued calls.
    pending: HashMap<u64, oneshot::Sender<CallResult<S>>>,
    last_number: u64,
    /// The sending task's waker, while the queue is empty.
    sender: Option<Waker>,
}

struct QueuedCall<C> {
    number: u64,
    call: C,
    /// Upper bound on the call's encoded size.
    len: usize,
}

impl<S: Service> CallStream<S> {
    fn new() -> CallStream<S> {
        let calls =
            Calls { queue: VecDeque::new(), queue_bytes: 0, pending: HashMap::new(), last_number: 0, sender: None };
        CallStream { is_closed: AtomicBool::new(false), calls: Mutex::new(calls) }
    }

    /// Adds a call to the queue. Returns `None` if the stream is closed or the queue is full.
    fn push(self: &Arc<Self>, call: S::Call, len: usize) -> Option<PendingCall<S>> {
        let (sender, result) = oneshot::channel();
        let (number, waker) = {
            let mut calls = self.calls.lock();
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
        let mut calls = self.calls.lock();
        for (id, reply) in S::replies(message) {
            let Some(sender) = calls.pending.remove(&id) else { continue };
            let empty = || Failure::NoResponse("empty reply from the node".to_owned());
            let failed = |error| Failure::Error(status::from_wire(&error));
            let _ = sender.send(reply.ok_or_else(empty).and_then(|reply| reply.map(Some).map_err(failed)));
        }
    }

    /// Stops accepting calls. Calls accepted before may still be answered.
    fn close(&self) {
        let waker = {
            let mut calls = self.calls.lock();
            self.is_closed.store(true, Ordering::Release);
            calls.sender.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Completes all pending calls after the stream has closed.
    ///
    /// Queued calls had no effect. The others had no effect only if the node rejected the stream, or ended it with an
    /// error of its own. Before such an error, a node answers all calls that it has executed.
    fn finish(&self, reason: &CloseReason) {
        self.close();
        let failure = match reason {
            CloseReason::Status(status) if status::to_error(status).is_none() => Some(unknown_outcome(status)),
            CloseReason::Status(_) | CloseReason::Unsupported => None,
        };
        let mut calls = self.calls.lock();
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

/// Converts a stream's status to a failure for its calls. On a unary call, some codes would imply that it had no
/// effect.
fn unknown_outcome(status: &Status) -> Failure {
    match status.code() {
        Code::Unimplemented | Code::OutOfRange => Status::unknown(status.message()).into(),
        _ => Failure::from_status(status),
    }
}

/// A call that is waiting for its answer. Dropping it cancels the call, and removes it from the queue.
struct PendingCall<S: Service> {
    stream: Arc<CallStream<S>>,
    number: u64,
    /// `None` once the call has completed.
    result: Option<oneshot::Receiver<CallResult<S>>>,
}

impl<S: Service> PendingCall<S> {
    async fn result(mut self) -> CallResult<S> {
        let Some(result) = &mut self.result else { return Ok(None) };
        let result = result.await;
        self.result = None;
        // The sender is dropped without a result only when the runtime shuts down.
        result.unwrap_or_else(|_| Err(Failure::NoResponse("the stream was dropped".to_owned())))
    }
}

impl<S: Service> Drop for PendingCall<S> {
    fn drop(&mut self) {
        if self.result.is_some() {
            let mut calls = self.stream.calls.lock();
            calls.pending.remove(&self.number);
            if let Ok(position) = calls.queue.binary_search_by_key(&self.number, |queued| queued.number) {
                let len = calls.queue.remove(position).map_or(0, |queued| queued.len);
                calls.queue_bytes -= len;
            }
        }
    }
}

/// Stream of request messages, built from the queue.
struct Requests<S: Service> {
    stream: Arc<CallStream<S>>,
    bytes_max: usize,
    /// Pause before the next message, see [`Requests::poll_pause`].
    pause: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    has_paused: bool,
}

impl<S: Service> Requests<S> {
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

impl<S: Service> Stream for Requests<S> {
    type Item = S::Request;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Request>> {
        let this = self.get_mut();
        let stream = Arc::clone(&this.stream);
        loop {
            let mut calls = stream.calls.lock();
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
            if let Some(message) = take_message(&mut stream.calls.lock(), this.bytes_max) {
                return Poll::Ready(Some(message));
            }
        }
    }
}

/// Dequeues the calls for the next message. Returns `None` if the queue is empty.
fn take_message<S: Service>(calls: &mut Calls<S>, bytes_max: usize) -> Option<S::Request> {
    let mut bytes = 0;
    let mut count = 0;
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
