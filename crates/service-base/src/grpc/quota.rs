//! Limits the memory used by requests and responses in flight, and the streams per connection.

mod watch;

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Buf;
use coracle::{client::status, level::Error};
use http_body::{Frame, SizeHint};
use tokio::{
    sync::Notify,
    time::{Sleep, sleep},
};
use tonic::{
    Status,
    codegen::{Body as HttpBody, StdError, http},
};

pub(crate) use self::watch::WatchQuota;
pub(super) use crate::listener::{Activity, InFlight};

/// Maximum response chunk size. HTTP/2 accepts a whole chunk as soon as the client has room for one byte.
pub(crate) const CHUNK_BYTES_MAX: usize = 16 << 10;

/// Time after which a client should retry a request that exceeds the budget.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Limits the request and response bytes in flight across all connections.
pub(crate) struct ByteBudget {
    bytes_max: usize,
    bytes: AtomicUsize,
    /// Notified when a request is rejected because it exceeds the budget.
    exceeded: Notify,
}

impl ByteBudget {
    pub(crate) fn new(bytes_max: usize) -> ByteBudget {
        ByteBudget { bytes_max, bytes: AtomicUsize::new(0), exceeded: Notify::new() }
    }

    /// Waits until a request is rejected because it exceeds the budget.
    pub(crate) async fn exceeded(&self) {
        self.exceeded.notified().await;
    }

    /// Fails with `Busy` if `bytes` more would exceed the budget.
    pub(super) fn check_room(&self, bytes: usize) -> Result<(), Status> {
        if self.bytes.load(Ordering::Acquire).saturating_add(bytes) <= self.bytes_max {
            Ok(())
        } else {
            Err(self.reject())
        }
    }

    fn reject(&self) -> Status {
        self.exceeded.notify_one();
        status::from_error(&Error::Busy { retry_after: RETRY_AFTER })
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }
}

/// The bytes reserved for one request and its response. Dropping it returns them to the budget.
pub(crate) struct Reservation {
    budget: Arc<ByteBudget>,
    bytes: AtomicUsize,
    in_flight: Option<InFlight>,
    /// For a stream, its connection, which the reservation does not keep busy.
    stream_of: Option<Activity>,
    /// Whether the request leaves its connection idle.
    is_passive: bool,
}

impl Reservation {
    /// Creates an empty reservation. With `activity`, the connection counts as busy until this is dropped.
    pub(crate) fn new(budget: &Arc<ByteBudget>, activity: Option<&Activity>) -> Arc<Reservation> {
        let in_flight = activity.map(Activity::begin_request);
        Arc::new(Reservation {
            budget: Arc::clone(budget),
            bytes: AtomicUsize::new(0),
            in_flight,
            stream_of: None,
            is_passive: false,
        })
    }

    /// Creates an empty reservation for a stream, which does not make its connection busy.
    pub(crate) fn of_stream(budget: &Arc<ByteBudget>, activity: &Activity) -> Arc<Reservation> {
        let (budget, stream_of) = (Arc::clone(budget), Some(activity.clone()));
        Arc::new(Reservation { budget, bytes: AtomicUsize::new(0), in_flight: None, stream_of, is_passive: false })
    }

    /// Creates an empty reservation whose bytes count against a connection without resetting its idle time.
    pub(crate) fn passive(budget: &Arc<ByteBudget>, activity: &Activity) -> Arc<Reservation> {
        let (budget, stream_of) = (Arc::clone(budget), Some(activity.clone()));
        Arc::new(Reservation { budget, bytes: AtomicUsize::new(0), in_flight: None, stream_of, is_passive: true })
    }

    /// Returns the connection that holds the bytes.
    fn activity(&self) -> Option<&Activity> {
        self.in_flight.as_ref().map(|in_flight| &in_flight.activity).or(self.stream_of.as_ref())
    }

    /// Tracks bytes that have already been charged to the budget.
    fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        if let Some(activity) = self.activity() {
            activity.add_bytes(bytes);
        }
    }

    /// Reserves bytes for a request. Fails if they exceed the budget.
    fn reserve(&self, bytes: usize) -> Result<(), Status> {
        let fits = |sum: usize| sum.checked_add(bytes).filter(|sum| *sum <= self.budget.bytes_max);
        match self.budget.bytes.fetch_update(Ordering::AcqRel, Ordering::Acquire, fits) {
            Ok(_) => {
                self.add(bytes);
                Ok(())
            }
            Err(_) => Err(self.budget.reject()),
        }
    }

    /// Records that the response is ready. From now on, the connection counts as busy only while the client keeps
    /// reading.
    pub(crate) fn mark_answered(&self) {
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
        if let Some(activity) = self.activity().filter(|_| !self.is_passive) {
            activity.touch();
        }
    }

    /// Reserves bytes for a response, even if they exceed the budget. Later requests are rejected instead.
    pub(crate) fn charge(&self, bytes: usize) {
        self.budget.bytes.fetch_add(bytes, Ordering::AcqRel);
        self.add(bytes);
    }

    /// Returns some bytes to the budget early.
    fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        if let Some(activity) = self.activity() {
            activity.release_bytes(bytes);
        }
        self.budget.bytes.fetch_sub(bytes, Ordering::AcqRel);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let bytes = *self.bytes.get_mut();
        self.release(bytes);
    }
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

/// Accounts for a call stream's request and response bytes, and counts it toward its connection's stream limit.
pub(crate) struct StreamQuota {
    reservation: Option<Arc<Reservation>>,
    slot: Option<StreamSlot>,
    /// Marks the connection as busy while calls are in flight.
    in_use: Option<InFlight>,
    /// Bytes held by unanswered calls, including any part of the next message that arrived in the same frame.
    call_bytes: usize,
    /// Bytes held by unsent answers.
    answer_bytes: usize,
}

/// A stream's slot under its connection's stream limit.
pub(crate) struct StreamSlot(Activity);

impl StreamSlot {
    /// Counts a new stream. The request's extensions contain its connection's activity.
    ///
    /// # Errors
    /// Returns `LimitExceeded` if the connection has `streams_max` streams.
    pub(crate) fn open(extensions: &http::Extensions, streams_max: usize) -> Result<Option<StreamSlot>, Error> {
        let slot = extensions.get::<Activity>().map(|activity| StreamSlot(activity.clone()));
        if let Some(StreamSlot(activity)) = &slot {
            let got = activity.open_stream();
            if got > streams_max {
                let limit = "streams per connection".to_owned();
                return Err(Error::LimitExceeded { limit, max: streams_max as u64, got: got as u64 });
            }
        }
        Ok(slot)
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        self.0.close_stream();
    }
}

impl StreamQuota {
    /// Creates the quota for a new stream. The request's extensions contain its reservation and its connection's
    /// activity.
    ///
    /// # Errors
    /// Returns `LimitExceeded` if the connection has `streams_max` streams.
    pub(crate) fn open(extensions: &http::Extensions, streams_max: usize) -> Result<StreamQuota, Error> {
        let slot = StreamSlot::open(extensions, streams_max)?;
        let reservation = extensions.get::<Arc<Reservation>>().cloned();
        Ok(StreamQuota { reservation, slot, in_use: None, call_bytes: 0, answer_bytes: 0 })
    }

    /// Records that a whole message has arrived. `unanswered` includes this message's calls.
    pub(crate) fn message_received(&mut self, unanswered: usize) {
        if let Some(reservation) = &self.reservation {
            self.call_bytes = reservation.bytes.load(Ordering::Acquire) - self.answer_bytes;
        }
        if unanswered == 0 {
            return self.release(self.call_bytes);
        }
        if let (None, Some(StreamSlot(activity))) = (&self.in_use, &self.slot) {
            self.in_use = Some(activity.begin_request());
        }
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
        if let Some(reservation) = &self.reservation {
            reservation.charge(bytes);
        }
    }

    /// Records that answers were sent. From now on, their bytes count toward the response body.
    pub(crate) fn answers_sent(&mut self, bytes: usize) {
        self.answer_bytes -= bytes;
        if let Some(reservation) = &self.reservation {
            reservation.release(bytes);
        }
    }

    fn release(&mut self, bytes: usize) {
        self.call_bytes -= bytes;
        if let Some(reservation) = &self.reservation {
            reservation.release(bytes);
        }
    }
}

/// Determines how a body's bytes are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// A request body. It fails if its bytes exceed the budget.
    Request,
    /// A unary response. Its bytes count until the whole response is written.
    Response,
    /// A streaming response. Each frame's bytes count until the next frame.
    ResponseStream,
    /// A watch stream. Each frame's bytes count until the client has room for the next frame, which may come much
    /// later.
    Watch,
}

/// Body whose bytes count towards the budget as soon as they arrive or are encoded.
pub(crate) struct MeteredBody<B> {
    inner: B,
    /// The latest frame's unsent bytes.
    rest: bytes::Bytes,
    kind: BodyKind,
    reservation: Arc<Reservation>,
    /// Timeout for receiving the remaining request body.
    arrival_time_max: Option<Duration>,
    /// Started the first time the body has to wait.
    arrival: Option<Pin<Box<Sleep>>>,
}

impl<B> MeteredBody<B> {
    pub(crate) fn new(inner: B, kind: BodyKind, reservation: Arc<Reservation>) -> MeteredBody<B> {
        MeteredBody { inner, rest: bytes::Bytes::new(), kind, reservation, arrival_time_max: None, arrival: None }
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
            self.reservation.mark_progress();
            return Poll::Ready(Some(Ok(Frame::data(self.next_chunk()))));
        }
        if self.kind == BodyKind::Watch {
            self.reservation.release(self.reservation.bytes.load(Ordering::Acquire));
        }
        let frame = match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => frame,
            Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Pending => return self.poll_late(cx).map(|status| Some(Err(status))),
        };
        let bytes = frame.data_ref().map_or(0, Buf::remaining);
        match self.kind {
            BodyKind::Request => {
                // A client that only sends is not idle either.
                if self.reservation.stream_of.is_some() {
                    self.reservation.mark_progress();
                }
                return Poll::Ready(Some(self.reservation.reserve(bytes).map(|()| frame)));
            }
            BodyKind::ResponseStream => self.reservation.release(self.reservation.bytes.load(Ordering::Acquire)),
            BodyKind::Response | BodyKind::Watch => {}
        }
        self.reservation.charge(bytes);
        Poll::Ready(Some(Ok(match frame.into_data() {
            Ok(data) => {
                self.rest = data;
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
