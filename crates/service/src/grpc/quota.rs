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

/// Maximum size of a part of an answer. HTTP/2 accepts a whole part as soon as its client has room for one byte.
pub(crate) const CHUNK_BYTES_MAX: usize = 16 << 10;

/// Time after which a client should retry a request that exceeds the budget.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Limit on the bytes of all requests and answers in flight, over all connections.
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

/// Bytes of one request and its answer. They return to the budget when this is dropped.
pub(crate) struct Reservation {
    budget: Arc<ByteBudget>,
    bytes: AtomicUsize,
    in_flight: Option<InFlight>,
    /// Connection of a stream, which is not always busy.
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

    /// Creates an empty reservation whose bytes count against a connection without ending its idle time.
    pub(crate) fn passive(budget: &Arc<ByteBudget>, activity: &Activity) -> Arc<Reservation> {
        let (budget, stream_of) = (Arc::clone(budget), Some(activity.clone()));
        Arc::new(Reservation { budget, bytes: AtomicUsize::new(0), in_flight: None, stream_of, is_passive: true })
    }

    /// Returns the connection that holds the bytes.
    fn activity(&self) -> Option<&Activity> {
        self.in_flight.as_ref().map(|in_flight| &in_flight.activity).or(self.stream_of.as_ref())
    }

    /// Counts bytes that the budget includes already.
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

    /// Records that the answer is ready. From here on, the connection only counts as busy while the client reads the
    /// answer.
    pub(crate) fn mark_answered(&self) {
        self.set_answered(true);
    }

    /// Records whether a message of a stream waits for its client.
    pub(super) fn set_answered(&self, is_answered: bool) {
        if let Some(in_flight) = &self.in_flight {
            in_flight.set_answered(is_answered);
        }
    }

    /// Records that the client has read a part of the answer.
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

    /// Returns some of the bytes to the budget early.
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

/// Returns a future that is ready when the connection of a request has to end. The request's extensions contain its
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
    // A dropped sender means the same as a message.
    let _ = stopping.wait_for(|is_stopping| *is_stopping).await;
}

/// Bytes of a stream of calls and its answers. Also counts the stream towards the limit of its connection.
pub(crate) struct StreamQuota {
    reservation: Option<Arc<Reservation>>,
    slot: Option<StreamSlot>,
    /// Marks the connection as busy while calls are in flight.
    in_use: Option<InFlight>,
    /// Bytes of calls without an answer. They include the beginning of the next message if it arrived in the same
    /// frame.
    call_bytes: usize,
    /// Bytes of answers that have not been sent.
    answer_bytes: usize,
}

/// Stream that counts towards the limit of its connection.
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
    /// Creates the quota of a new stream. The request's extensions contain its reservation and its connection's
    /// activity.
    ///
    /// # Errors
    /// Returns `LimitExceeded` if the connection has `streams_max` streams.
    pub(crate) fn open(extensions: &http::Extensions, streams_max: usize) -> Result<StreamQuota, Error> {
        let slot = StreamSlot::open(extensions, streams_max)?;
        let reservation = extensions.get::<Arc<Reservation>>().cloned();
        Ok(StreamQuota { reservation, slot, in_use: None, call_bytes: 0, answer_bytes: 0 })
    }

    /// Records that a whole message has arrived. `unanswered` includes the calls of this message.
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

    /// Records whether a message waits for its client. Then the calls in flight do not make the connection busy.
    pub(crate) fn set_answered(&self, is_answered: bool) {
        if let Some(in_use) = &self.in_use {
            in_use.set_answered(is_answered);
        }
    }

    /// Records the bytes of answers that wait to be sent.
    pub(crate) fn answers_queued(&mut self, bytes: usize) {
        self.answer_bytes += bytes;
        if let Some(reservation) = &self.reservation {
            reservation.charge(bytes);
        }
    }

    /// Records the bytes of answers that are sent. From here on, they count as a part of the response's body.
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

/// Kind of a body, which determines how its bytes are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// Body of a request. It fails if its bytes exceed the budget.
    Request,
    /// Body with one answer. Its bytes count until the whole response is written.
    Response,
    /// Body with many answers. The bytes of each frame count until the next frame.
    ResponseStream,
    /// Body with the messages of watches. The bytes of each frame count until the client has room for the next one,
    /// which may come much later.
    Watch,
}

/// Body whose bytes count towards the budget as soon as they arrive or are encoded.
pub(crate) struct MeteredBody<B> {
    inner: B,
    /// Part of the latest frame that has not been sent.
    rest: bytes::Bytes,
    kind: BodyKind,
    reservation: Arc<Reservation>,
    /// Maximum time to wait for the rest of a request.
    arrival_time_max: Option<Duration>,
    /// Runs once the body has waited.
    arrival: Option<Pin<Box<Sleep>>>,
}

impl<B> MeteredBody<B> {
    pub(crate) fn new(inner: B, kind: BodyKind, reservation: Arc<Reservation>) -> MeteredBody<B> {
        MeteredBody { inner, rest: bytes::Bytes::new(), kind, reservation, arrival_time_max: None, arrival: None }
    }

    /// Makes the body fail if it does not arrive in this time.
    pub(crate) fn arriving_within(self, arrival_time_max: Option<Duration>) -> MeteredBody<B> {
        MeteredBody { arrival_time_max, ..self }
    }

    /// Waits until the request is late. Returns its error.
    fn poll_late(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let Some(time_max) = self.arrival_time_max else { return Poll::Pending };
        ready!(self.arrival.get_or_insert_with(|| Box::pin(sleep(time_max))).as_mut().poll(cx));
        let reason = format!("timed out after {} ms waiting for the request", time_max.as_millis());
        Poll::Ready(status::from_error(&Error::Unavailable(reason)))
    }

    /// Returns the next part of the latest frame.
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
