//! Inbound connections and their timeouts.

use std::{
    future::Future,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use coracle_transport::{
    Host,
    links::{HTTP2_PREFACE, Io},
    session::{Server, SessionError, Visitor},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::{OwnedSemaphorePermit, watch},
    time::sleep,
};
use tonic::transport::server::Connected;

use crate::GrpcOptions;

/// An inbound connection, shared by every call on it.
pub(crate) struct PeerConnection {
    /// The remote address, for logging.
    pub(crate) from: String,
    /// The host, which also checks the remote certificate if there is one.
    pub(crate) host: Arc<dyn Host>,
    /// Whether the connection carries a frame stream.
    has_stream: AtomicBool,
    /// Whether it has carried one before.
    had_stream: AtomicBool,
    /// Whether the process is admitted, which lasts as long as its stream.
    is_admitted: watch::Sender<bool>,
    /// Dropped when the process is admitted.
    handshake: Mutex<Option<OwnedSemaphorePermit>>,
    _place: OwnedSemaphorePermit,
}

impl PeerConnection {
    pub(crate) fn new(visitor: Visitor, host: Arc<dyn Host>) -> PeerConnection {
        PeerConnection {
            from: visitor.from,
            host,
            has_stream: AtomicBool::new(false),
            had_stream: AtomicBool::new(false),
            is_admitted: watch::Sender::new(false),
            handshake: Mutex::new(Some(visitor.handshake)),
            _place: visitor.connection,
        }
    }

    /// Returns the permit for a frame stream, or `None` if the connection already has one.
    pub(crate) fn open_stream(self: Arc<PeerConnection>) -> Option<StreamPermit> {
        self.had_stream.store(true, Ordering::Relaxed);
        (!self.has_stream.swap(true, Ordering::AcqRel)).then_some(StreamPermit(self))
    }

    pub(crate) fn is_admitted(&self) -> bool {
        *self.is_admitted.borrow()
    }

    /// Waits until `limit` passes without an admission, counted from when the connection opened or its last stream
    /// closed.
    async fn unused(&self, limit: Duration) {
        let mut admitted = self.is_admitted.subscribe();
        while tokio::time::timeout(limit, admitted.wait_for(|admitted| *admitted)).await.is_ok() {
            // Cannot fail: the sender exists as long as the connection.
            let _ = admitted.wait_for(|admitted| !*admitted).await;
        }
    }
}

/// The permit for a connection's only frame stream, held by that stream.
pub(crate) struct StreamPermit(Arc<PeerConnection>);

impl StreamPermit {
    /// Marks the process as admitted, which lifts the limits on unadmitted processes.
    pub(crate) fn admit(&self) {
        drop(self.0.handshake.lock().take());
        self.0.is_admitted.send_replace(true);
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.0.is_admitted.send_replace(false);
        self.0.has_stream.store(false, Ordering::Release);
    }
}

/// A connection's byte stream after its HTTP/2 preface has been read. Reads fail if no process is admitted for too
/// long, and some time after the transport closes.
pub(crate) struct LimitedIo {
    io: Box<dyn Io>,
    /// The remaining preface bytes, which are replayed to HTTP/2.
    preface: &'static [u8],
    connection: Arc<PeerConnection>,
    /// Resolves to the error that closes the connection. `None` once it has.
    end: Option<Pin<Box<dyn Future<Output = io::Error> + Send>>>,
}

impl LimitedIo {
    pub(crate) fn new(
        io: Box<dyn Io>,
        connection: Arc<PeerConnection>,
        mut server: Server,
        options: &GrpcOptions,
    ) -> LimitedIo {
        // Twice the handshake timeout, so that a stream with a slow handshake fails first, with that reason.
        let limit = options.handshake_timeout * 2;
        let shutdown_timeout = options.shutdown_timeout;
        let watched = connection.clone();
        let end = async move {
            tokio::select! {
                () = watched.unused(limit) => {}
                () = async { server.closed().await; sleep(shutdown_timeout).await } => {
                    return io::ErrorKind::ConnectionAborted.into();
                }
            }
            // A stream's timeout was already reported when the stream closed.
            if !watched.had_stream.load(Ordering::Relaxed) {
                server.report(&watched.from, &SessionError::Timeout);
            }
            io::Error::new(io::ErrorKind::TimedOut, "the process was not admitted in time")
        };
        LimitedIo { io, preface: &HTTP2_PREFACE, connection, end: Some(Box::pin(end)) }
    }

    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let Some(end) = &mut self.end else { return Poll::Ready(io::ErrorKind::ConnectionAborted.into()) };
        let error = ready!(end.as_mut().poll(cx));
        self.end = None;
        Poll::Ready(error)
    }
}

impl Connected for LimitedIo {
    type ConnectInfo = Arc<PeerConnection>;

    fn connect_info(&self) -> Arc<PeerConnection> {
        self.connection.clone()
    }
}

impl AsyncRead for LimitedIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(error) = self.poll_end(cx) {
            return Poll::Ready(Err(error));
        }
        if self.preface.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buf);
        }
        let (now, later) = self.preface.split_at(self.preface.len().min(buf.remaining()));
        buf.put_slice(now);
        self.preface = later;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LimitedIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
