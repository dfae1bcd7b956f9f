//! Moves a stream's unread request frames out of h2.
//!
//! h2 closes a connection once it buffers about 2,000 small frames, long before flow control would make the client
//! wait, and hyper has no setting for that. One round of lease renewals can have more. The connection's task therefore
//! reads only a limited amount at a time, and then moves each stream's frames into a compact buffer.
//!
//! h2 also counts small frames that arrive for a stream that it has reset, for the life of the connection. A stream
//! that its handler has refused or ended therefore stays open for a while, and its late frames are discarded here.
//! So does a JSON request that is refused before its body has arrived, because curl takes a reset for a failure.

use std::{
    collections::VecDeque,
    future::poll_fn,
    mem,
    pin::{Pin, pin},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use coracle_listener::{Account, Purpose, Reservation};
use futures_util::{StreamExt, stream::FuturesUnordered};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep};
use tonic::{Status, codegen::StdError};

/// The connection's flow control window. h2 allows small frames an overhead of half that, at 256 bytes each.
pub(super) const WINDOW_BYTES: u32 = 1 << 20;
/// Input between two runs of the spools. With its header, a frame with a gRPC message has at least 14 bytes.
const TURN_BYTES: usize = 24 << 10;
/// Size at which a spool leaves further frames to flow control. That is over 100,000 lease renewals.
const SPOOL_BYTES_MAX: usize = 2 << 20;
/// Frames are joined up to this size.
const JOINED_BYTES_MAX: usize = 8 << 10;
/// Time for which an ended stream waits for the client to end it too.
pub(super) const LINGER: Duration = Duration::from_secs(2);

/// A request's body.
pub(super) enum RequestBody {
    Direct(Incoming),
    Spooled(Reader),
}

struct Spool {
    chunks: VecDeque<Bytes>,
    /// The small frames after `chunks`.
    joined: BytesMut,
    memory: Reservation,
    /// Set once no further frames arrive. An error is taken when it is reported.
    end: Option<Option<StdError>>,
    reader: Option<Waker>,
    pump: Option<Waker>,
    is_abandoned: bool,
}

/// The end of a spool that the request's handler reads.
pub(super) struct Reader(Arc<Mutex<Spool>>);

/// The future that fills a spool.
struct Pump {
    body: Incoming,
    spool: Arc<Mutex<Spool>>,
    spooler: Weak<Spooler>,
    /// Set while the spool is full.
    window: Option<Arc<Reservation>>,
    /// Set once the handler has left.
    linger: Option<Pin<Box<Sleep>>>,
}

/// Creates a connection's spools.
pub(super) struct Spooler {
    account: Account,
    new: Mutex<Vec<Pump>>,
    /// The charge for the frames that h2 may buffer while any spool is full.
    window: Mutex<Weak<Reservation>>,
}

/// The input that a connection may still read before its spools must run.
#[derive(Clone, Default)]
pub(super) struct Allowance(Arc<AtomicUsize>);

/// One connection's spools.
pub(super) struct Spools {
    spooler: Arc<Spooler>,
    allowance: Allowance,
}

impl Spools {
    pub(super) fn new(account: Account) -> Spools {
        let spooler = Arc::new(Spooler { account, new: Mutex::default(), window: Mutex::default() });
        Spools { spooler, allowance: Allowance::default() }
    }

    pub(super) fn spooler(&self) -> Arc<Spooler> {
        self.spooler.clone()
    }

    pub(super) fn allowance(&self) -> Allowance {
        self.allowance.clone()
    }

    /// Runs the connection, and fills the spools after each of its polls.
    pub(super) async fn drive<T>(self, connection: impl Future<Output = T>) -> T {
        let mut connection = pin!(connection);
        let mut pumps = FuturesUnordered::new();
        poll_fn(|cx| {
            self.allowance.0.store(TURN_BYTES, Relaxed);
            let ended = connection.as_mut().poll(cx);
            pumps.extend(self.spooler.new.lock().drain(..));
            while !pumps.is_empty() && pumps.poll_next_unpin(cx).is_ready() {}
            ended
        })
        .await
    }
}

impl Allowance {
    /// Returns the bytes that may be read. If there are none, the task yields.
    pub(super) fn poll_remaining(&self, cx: &Context<'_>) -> Poll<usize> {
        let remaining = self.0.load(Relaxed);
        if remaining == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(remaining)
    }

    pub(super) fn spend(&self, bytes: usize) {
        self.0.fetch_sub(bytes, Relaxed);
    }
}

impl Spooler {
    pub(super) fn account(&self) -> &Account {
        &self.account
    }

    /// Puts a spool in front of a body. Only the connection's own task may call this.
    pub(super) fn spool(self: &Arc<Spooler>, body: Incoming) -> RequestBody {
        let spool = Arc::new(Mutex::new(Spool {
            chunks: VecDeque::new(),
            joined: BytesMut::new(),
            memory: self.account.reservation(Purpose::Write),
            end: None,
            reader: None,
            pump: None,
            is_abandoned: false,
        }));
        let spooler = Arc::downgrade(self);
        self.new.lock().push(Pump { body, spool: spool.clone(), spooler, window: None, linger: None });
        RequestBody::Spooled(Reader(spool))
    }

    fn charge_window(&self) -> Arc<Reservation> {
        let mut shared = self.window.lock();
        shared.upgrade().unwrap_or_else(|| {
            let mut window = self.account.reservation(Purpose::Write);
            window.resize(WINDOW_BYTES as usize);
            let window = Arc::new(window);
            *shared = Arc::downgrade(&window);
            window
        })
    }
}

impl Spool {
    fn is_full(&self) -> bool {
        let bytes = self.memory.bytes();
        bytes >= SPOOL_BYTES_MAX || bytes >= JOINED_BYTES_MAX && !self.memory.account().has_room(Purpose::Write, bytes)
    }

    fn push(&mut self, data: Bytes) {
        let is_first = self.memory.bytes() == 0;
        self.memory.resize(self.memory.bytes() + data.len());
        if self.joined.len() + data.len() > JOINED_BYTES_MAX && !self.joined.is_empty() {
            self.chunks.push_back(mem::take(&mut self.joined).freeze());
        }
        if is_first || data.len() > JOINED_BYTES_MAX {
            self.chunks.push_back(data);
        } else {
            self.joined.extend_from_slice(&data);
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let joined = || (!self.joined.is_empty()).then(|| mem::take(&mut self.joined).freeze());
        let data = self.chunks.pop_front().or_else(joined)?;
        self.memory.release(data.len());
        Some(data)
    }
}

impl Future for Pump {
    type Output = ();

    fn poll(self: Pin<&mut Pump>, cx: &mut Context<'_>) -> Poll<()> {
        let Pump { body, spool, spooler, window, linger } = self.get_mut();
        let spool = &mut *spool.lock();
        spool.pump = Some(cx.waker().clone());
        while !spool.is_abandoned && spool.end.is_none() {
            if spool.is_full() {
                *window = window.take().or_else(|| spooler.upgrade().map(|spooler| spooler.charge_window()));
                return Poll::Pending;
            }
            *window = None;
            match ready!(Pin::new(&mut *body).poll_frame(cx)) {
                // No handler reads trailers.
                Some(Ok(frame)) => {
                    frame.into_data().into_iter().filter(|it| !it.is_empty()).for_each(|it| spool.push(it))
                }
                end => spool.end = Some(end.and_then(Result::err).map(Into::into)),
            }
            spool.reader.take().into_iter().for_each(Waker::wake);
        }
        if spool.end.is_some() {
            return Poll::Ready(());
        }
        *window = None;
        let linger = linger.get_or_insert_with(|| Box::pin(sleep(LINGER)));
        while linger.as_mut().poll(cx).is_pending()
            && matches!(ready!(Pin::new(&mut *body).poll_frame(cx)), Some(Ok(_)))
        {}
        Poll::Ready(())
    }
}

impl Drop for Pump {
    fn drop(&mut self) {
        let spool = &mut *self.spool.lock();
        spool.end.get_or_insert_with(|| Some(Status::unavailable("the connection was closed").into()));
        spool.reader.take().into_iter().for_each(Waker::wake);
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let spool = &mut *self.0.lock();
        spool.is_abandoned = true;
        while spool.pop().is_some() {}
        spool.pump.take().into_iter().for_each(Waker::wake);
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let spool = &mut *match self.get_mut() {
            RequestBody::Direct(body) => return Pin::new(body).poll_frame(cx).map_err(Into::into),
            RequestBody::Spooled(Reader(spool)) => spool.lock(),
        };
        // Only a spool of this size can have stopped its pump.
        if spool.memory.bytes() >= JOINED_BYTES_MAX {
            spool.pump.iter().for_each(Waker::wake_by_ref);
        }
        match (spool.pop(), &mut spool.end) {
            (Some(data), _) => Poll::Ready(Some(Ok(Frame::data(data)))),
            (None, Some(error)) => Poll::Ready(error.take().map(Err)),
            (None, None) => {
                spool.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, RequestBody::Direct(body) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        if let RequestBody::Direct(body) = self { body.size_hint() } else { SizeHint::default() }
    }
}
