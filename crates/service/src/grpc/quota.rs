//! Charges gRPC requests and responses to their connection's account, and tracks when they keep it busy.

mod watch;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Buf;
use coracle::{client::status, level::Error};
use coracle_listener::{Account, Purpose, Reservation, cpu};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep};
use tonic::{
    Status,
    codegen::{Body as HttpBody, StdError, http},
};

pub(crate) use self::watch::WatchQuota;
pub(super) use crate::listener::{Activity, InFlight};

/// Maximum response chunk size. HTTP/2 accepts a whole chunk as soon as the client has room for one byte.
pub(crate) const CHUNK_BYTES_MAX: usize = 16 << 10;
/// Up to this size, a response in h2's buffers is not worth an allocation to track it.
const BUFFERED_BYTES_MAX: usize = 2 << 10;
/// A larger request is decoded on another thread.
const INLINE_BYTES_MAX: usize = 256 << 10;

/// The memory for one request and its response. Dropping it returns that memory to the budget.
pub(crate) struct Meter {
    memory: Mutex<Reservation>,
    activity: Activity,
    /// Set if the request keeps its connection busy until this is dropped.
    in_flight: Option<InFlight>,
    /// Whether the request leaves its connection idle.
    is_passive: bool,
}

impl Meter {
    /// Creates the meter for a request that makes its connection busy.
    pub(crate) fn new(activity: &Activity) -> Arc<Meter> {
        Meter::create(activity, Some(activity.begin_request()), false)
    }

    /// Creates the meter for a stream, which does not make its connection busy.
    pub(crate) fn of_stream(activity: &Activity) -> Arc<Meter> {
        Meter::create(activity, None, false)
    }

    /// Creates the meter for a request that does not reset its connection's idle time.
    pub(crate) fn passive(activity: &Activity) -> Arc<Meter> {
        Meter::create(activity, None, true)
    }

    fn create(activity: &Activity, in_flight: Option<InFlight>, is_passive: bool) -> Arc<Meter> {
        let memory = Mutex::new(activity.account().reservation(Purpose::Write));
        Arc::new(Meter { memory, activity: activity.clone(), in_flight, is_passive })
    }

    fn bytes(&self) -> usize {
        self.memory.lock().bytes()
    }

    /// Reserves bytes for a request. It fails rather than waits, because an unread body would fill the connection's
    /// flow control window, and block the requests that hold the memory.
    fn reserve(&self, bytes: usize) -> Result<(), Status> {
        self.memory.lock().try_grow(bytes).map_err(|error| status::from_error(&error))
    }

    /// Records that the response is ready. From now on, the connection counts as busy only while the client keeps
    /// reading.
    pub(crate) fn mark_answered(&self) {
        cpu::settle();
        self.set_answered(true);
    }

    /// Records whether a stream message is waiting for the client to read it.
    pub(super) fn set_answered(&self, is_answered: bool) {
        if let Some(in_flight) = &self.in_flight {
            in_flight.set_answered(is_answered);
        }
    }

    /// Records that the client has read another response chunk.
    pub(crate) fn mark_progress(&self) {
        if !self.is_passive {
            self.activity.touch();
        }
    }

    /// Charges for an encoded response, which takes the place of the memory that its call had reserved.
    pub(crate) fn charge(&self, bytes: usize) {
        let memory = &mut *self.memory.lock();
        memory.resize(memory.bytes() + bytes);
    }

    /// Like [`Meter::charge`], but a larger response stays charged while h2 buffers it, even after its body has ended.
    pub(crate) fn charge_data(&self, data: bytes::Bytes) -> bytes::Bytes {
        if data.len() > BUFFERED_BYTES_MAX {
            return self.activity.account().reservation(Purpose::Write).attach(data);
        }
        self.charge(data.len());
        data
    }

    /// Returns some bytes to the budget early.
    fn release(&self, bytes: usize) {
        self.memory.lock().release(bytes);
    }

    fn release_all(&self) {
        self.memory.lock().resize(0);
    }
}

/// Returns a stream's meter for its requests, which [`dispatch`](super::service::Api) has attached.
fn stream_meter(extensions: &http::Extensions) -> Result<Arc<Meter>, Error> {
    extensions.get().cloned().ok_or_else(|| Error::Protocol("the method is not registered as a stream".to_owned()))
}

/// Returns a future that completes when a request's connection must close. The request's extensions contain its
/// connection's activity.
pub(crate) fn closing(extensions: &http::Extensions) -> impl Future<Output = ()> + Send + use<> {
    let activity = extensions.get::<Activity>().cloned();
    async move {
        match activity {
            Some(activity) => activity.closing().await,
            None => std::future::pending().await,
        }
    }
}

/// Waits until the server stops.
pub(super) async fn stopped(stopping: &mut tokio::sync::watch::Receiver<bool>) {
    // A dropped sender also means stop.
    let _ = stopping.wait_for(|is_stopping| *is_stopping).await;
}

/// Accounts for a call stream's request and response bytes.
pub(crate) struct StreamQuota {
    meter: Arc<Meter>,
    /// Marks the connection as busy while calls are in flight.
    in_use: Option<InFlight>,
    /// Bytes held by unanswered calls, including any part of the next message that arrived in the same frame.
    call_bytes: usize,
    /// Bytes held by unsent answers.
    answer_bytes: usize,
}

impl StreamQuota {
    /// Creates the quota for a new stream.
    pub(crate) fn open(extensions: &http::Extensions) -> Result<StreamQuota, Error> {
        Ok(StreamQuota { meter: stream_meter(extensions)?, in_use: None, call_bytes: 0, answer_bytes: 0 })
    }

    pub(crate) fn account(&self) -> &Account {
        self.meter.activity.account()
    }

    /// Records that a whole message has arrived. `unanswered` includes this message's calls.
    pub(crate) fn message_received(&mut self, unanswered: usize) {
        self.call_bytes = self.meter.bytes() - self.answer_bytes;
        if unanswered == 0 {
            return self.release(self.call_bytes);
        }
        self.in_use.get_or_insert_with(|| self.meter.activity.begin_request());
    }

    /// Returns the share of `count` answered calls to the budget. `unanswered` includes these calls.
    pub(crate) fn calls_answered(&mut self, count: usize, unanswered: usize) {
        if count >= unanswered {
            self.in_use = None;
            return self.release(self.call_bytes);
        }
        self.release(self.call_bytes / unanswered * count);
    }

    /// Records whether a message is waiting for the client to read it. If so, the in-flight calls do not keep the
    /// connection busy.
    pub(crate) fn set_answered(&self, is_answered: bool) {
        if let Some(in_use) = &self.in_use {
            in_use.set_answered(is_answered);
        }
    }

    /// Charges for answers that are queued for sending.
    pub(crate) fn answers_queued(&mut self, bytes: usize) {
        self.answer_bytes += bytes;
        self.meter.charge(bytes);
    }

    /// Records that answers were sent. From now on, their bytes count toward the response body.
    pub(crate) fn answers_sent(&mut self, bytes: usize) {
        self.answer_bytes -= bytes;
        self.meter.release(bytes);
    }

    fn release(&mut self, bytes: usize) {
        self.call_bytes -= bytes;
        self.meter.release(bytes);
        if self.call_bytes <= INLINE_BYTES_MAX {
            cpu::settle();
        }
    }
}

/// Determines how a body's bytes are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// A request body. It fails if its bytes exceed the budget.
    Request,
    /// A unary response.
    Response,
    /// A streaming response.
    ResponseStream,
    /// A streaming response over HTTP/1, where clients rely on each frame being one chunk. hyper queues a frame without
    /// a copy, so it stays charged until the socket has taken all of it.
    #[cfg(feature = "etcd")]
    WholeFrames,
}

/// Body whose bytes count towards the budget as soon as they arrive or are encoded. A response frame counts until the
/// client has room for the next one.
pub(crate) struct MeteredBody<B> {
    inner: B,
    /// The latest frame's unsent bytes.
    rest: bytes::Bytes,
    kind: BodyKind,
    meter: Arc<Meter>,
    /// Timeout for receiving the remaining request body.
    arrival_time_max: Option<Duration>,
    /// Started the first time the body has to wait.
    arrival: Option<Pin<Box<Sleep>>>,
}

impl<B> MeteredBody<B> {
    pub(crate) fn new(inner: B, kind: BodyKind, meter: Arc<Meter>) -> MeteredBody<B> {
        MeteredBody { inner, rest: bytes::Bytes::new(), kind, meter, arrival_time_max: None, arrival: None }
    }

    /// Sets a timeout for receiving the body.
    pub(crate) fn arriving_within(self, arrival_time_max: Option<Duration>) -> MeteredBody<B> {
        MeteredBody { arrival_time_max, ..self }
    }

    /// Waits for the receive timeout, and returns its error.
    fn poll_late(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let Some(time_max) = self.arrival_time_max else { return Poll::Pending };
        ready!(self.arrival.get_or_insert_with(|| Box::pin(sleep(time_max))).as_mut().poll(cx));
        let reason = format!("timed out after {} ms waiting for the request", time_max.as_millis());
        Poll::Ready(status::from_error(&Error::Unavailable(reason)))
    }

    /// Returns the next chunk from the latest frame.
    fn next_chunk(&mut self) -> bytes::Bytes {
        #[cfg(feature = "etcd")]
        if self.kind == BodyKind::WholeFrames {
            return std::mem::take(&mut self.rest);
        }
        let len = self.rest.len().min(CHUNK_BYTES_MAX);
        self.rest.split_to(len)
    }
}

impl<B> HttpBody for MeteredBody<B>
where
    B: HttpBody<Data = bytes::Bytes> + Unpin,
    B::Error: Into<StdError>,
{
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<bytes::Bytes>, Status>>> {
        if !self.rest.is_empty() {
            self.meter.mark_progress();
            return Poll::Ready(Some(Ok(Frame::data(self.next_chunk()))));
        }
        match self.kind {
            BodyKind::Request if self.meter.bytes() > INLINE_BYTES_MAX => ready!(cpu::poll_offloaded(cx)),
            BodyKind::Request => {}
            _ => self.meter.release_all(),
        }
        let frame = match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => frame,
            Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Pending => return self.poll_late(cx).map(|status| Some(Err(status))),
        };
        let bytes = frame.data_ref().map_or(0, Buf::remaining);
        // A stream's client that only sends is not idle either.
        if self.kind != BodyKind::Request || self.meter.in_flight.is_none() {
            self.meter.mark_progress();
        }
        if self.kind == BodyKind::Request {
            return Poll::Ready(Some(self.meter.reserve(bytes).map(|()| frame)));
        }
        Poll::Ready(Some(Ok(match frame.into_data() {
            Ok(data) => {
                self.rest = self.meter.charge_data(data);
                Frame::data(self.next_chunk())
            }
            Err(frame) => frame,
        })))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.rest.is_empty() { self.inner.size_hint() } else { SizeHint::default() }
    }
}
