//! A gRPC client's socket, with write coalescing and the handshake and idle timeouts.

use std::{
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{self, Instant, Sleep},
};

use super::quota::Activity;
use crate::listener::ClientSocket;

/// Maximum size of a write that is delayed so that others can join it. Larger ones are worth a system call of their
/// own.
const COALESCED_BYTES_MAX: usize = 16 << 10;

/// Length of the preface that an HTTP/2 client sends first (RFC 9113 §3.4). The HTTP/2 layer checks its content.
const PREFACE_LEN: usize = 24;

/// Client connection that fails if it does not begin in time, and asks for its end if it is idle for too long.
pub(crate) struct ClientStream {
    stream: ClientSocket,
    /// Number of bytes of the preface that have not arrived.
    preface_missing: usize,
    activity: Activity,
    idle_time_max: Duration,
    /// Whether other tasks were allowed to run since the latest attempt to write began.
    has_yielded: bool,
    /// Next check for a missing preface or an idle connection.
    timer: Pin<Box<Sleep>>,
}

impl ClientStream {
    /// Wraps a connection. It fails if it has not sent the preface of HTTP/2 within `handshake_time_max`. Its activity
    /// asks for its end if it has no request for `idle_time_max`.
    pub(crate) fn new(stream: ClientSocket, handshake_time_max: Duration, idle_time_max: Duration) -> ClientStream {
        ClientStream {
            stream,
            preface_missing: PREFACE_LEN,
            activity: Activity::new(),
            idle_time_max,
            has_yielded: false,
            timer: Box::pin(time::sleep(handshake_time_max)),
        }
    }

    /// Returns the connection's activity, which its requests update.
    pub(crate) fn activity(&self) -> Activity {
        self.activity.clone()
    }

    /// Records the number of bytes that were read. After the preface, the limit for idle connections applies.
    fn record_read(&mut self, bytes: usize) {
        let missing = self.preface_missing.saturating_sub(bytes);
        if self.preface_missing > 0 && missing == 0 {
            self.timer.as_mut().reset(Instant::now() + self.idle_time_max);
        }
        self.preface_missing = missing;
    }

    /// Lets other tasks run before a write if several requests are in flight. Answers that become ready together are
    /// then sent with one system call.
    ///
    /// Large writes, and writes in several `slices`, are not delayed: the HTTP/2 layer adds nothing to these until they
    /// are written.
    fn poll_coalesce(&mut self, bytes: usize, slices: usize, cx: &mut Context<'_>) -> Poll<()> {
        if bytes > COALESCED_BYTES_MAX || slices > 1 || !self.activity.has_concurrent_requests() {
            return Poll::Ready(());
        }
        if mem::replace(&mut self.has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn record_write(&mut self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.has_yielded = result.is_pending();
        result
    }

    /// Waits until the client should have sent the preface, and returns an error if it has not. After that, closes the
    /// connection once it is idle for too long.
    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.preface_missing > 0 {
                tracing::debug!("closed a client connection: HTTP/2 handshake timed out");
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            let now = Instant::now();
            let mut next = self.activity.idle_since().unwrap_or(now) + self.idle_time_max;
            if next <= now {
                tracing::debug!("closing an idle client connection");
                self.activity.close();
                next = now + self.idle_time_max;
            }
            self.timer.as_mut().reset(next);
        }
        Poll::Pending
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        match Pin::new(&mut self.stream).poll_read(cx, buf) {
            Poll::Pending => self.poll_timeout(cx),
            ready => {
                self.record_read(buf.filled().len() - before);
                ready
            }
        }
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_coalesce(buf.len(), 1, cx));
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.record_write(result)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let slices = bufs.iter().filter(|slice| !slice.is_empty()).count();
        ready!(self.poll_coalesce(bufs.iter().map(|slice| slice.len()).sum(), slices, cx));
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.record_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, sync::Arc};

    use tokio::net::{TcpListener, TcpStream};

    use super::{
        super::quota::{ByteBudget, Reservation},
        *,
    };
    use crate::listener::PortSecurity;

    /// Returns the client's and the server's end of a new connection.
    async fn connect() -> (TcpStream, ClientStream) {
        const LONG: Duration = Duration::from_secs(60);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = PortSecurity::plaintext(false).accept(listener.accept().await.unwrap().0);
        (client, ClientStream::new(socket, LONG, LONG))
    }

    /// Returns whether the first attempt to write succeeds.
    async fn is_written(stream: &mut ClientStream, bytes: &[u8]) -> bool {
        poll_fn(|cx| Poll::Ready(Pin::new(&mut *stream).poll_write(cx, bytes).is_ready())).await
    }

    /// Returns whether the first attempt to write a header and a body succeeds.
    async fn is_written_with_header(stream: &mut ClientStream) -> bool {
        let slices = [io::IoSlice::new(b"header"), io::IoSlice::new(b"x")];
        poll_fn(|cx| Poll::Ready(Pin::new(&mut *stream).poll_write_vectored(cx, &slices).is_ready())).await
    }

    #[tokio::test]
    async fn concurrent_requests_let_other_tasks_run_before_each_write() {
        let (_client, mut stream) = connect().await;
        let budget = Arc::new(ByteBudget::new(1));
        let activity = stream.activity();
        let first = Reservation::new(&budget, Some(&activity));
        for _ in 0..2 {
            assert!(is_written(&mut stream, b"x").await, "a single request causes no delay");
        }
        let second = Reservation::new(&budget, Some(&activity));
        for _ in 0..2 {
            assert!(!is_written(&mut stream, b"x").await);
            assert!(is_written(&mut stream, b"x").await);
        }
        assert!(is_written_with_header(&mut stream).await, "nothing can join this write");
        assert!(is_written(&mut stream, &[0; COALESCED_BYTES_MAX + 1]).await, "a large write is not delayed");
        drop((first, second));
        assert!(is_written(&mut stream, b"x").await);
    }
}
