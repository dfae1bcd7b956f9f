//! A gRPC client's socket, with write coalescing and the handshake and idle timeouts.

use std::{
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use coracle_listener::Account;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{self, Instant, Sleep},
};

use super::{quota::Activity, spool::Allowance};
use crate::listener::ClientSocket;

/// Writes up to this size are delayed for coalescing. Larger writes are worth their own system call.
const COALESCED_BYTES_MAX: usize = 16 << 10;

/// The HTTP/2 client preface's length (RFC 9113 §3.4). The HTTP/2 layer checks its content.
const PREFACE_LEN: usize = 24;

/// A client connection that fails if its handshake times out, and closes gracefully if it is idle for too long.
pub(crate) struct ClientStream {
    stream: ClientSocket,
    /// Number of preface bytes that have not arrived yet.
    preface_missing: usize,
    activity: Activity,
    allowance: Option<Allowance>,
    idle_time_max: Duration,
    /// Whether the current write attempt has already yielded to other tasks.
    has_yielded: bool,
    /// Fires at the next handshake or idle timeout check.
    timer: Pin<Box<Sleep>>,
}

impl ClientStream {
    /// Wraps a connection. It fails unless the HTTP/2 preface arrives within `handshake_time_max`, and is asked to
    /// close through its activity after `idle_time_max` without a request.
    pub(crate) fn new(
        stream: ClientSocket,
        account: Account,
        handshake_time_max: Duration,
        idle_time_max: Duration,
    ) -> ClientStream {
        ClientStream {
            stream,
            preface_missing: PREFACE_LEN,
            activity: Activity::new(account),
            allowance: None,
            idle_time_max,
            has_yielded: false,
            timer: Box::pin(time::sleep(handshake_time_max)),
        }
    }

    /// Limits the bytes that are read between two runs of the connection's spools.
    pub(super) fn within(self, allowance: Allowance) -> ClientStream {
        ClientStream { allowance: Some(allowance), ..self }
    }

    /// Returns the connection's activity, which its requests update.
    pub(crate) fn activity(&self) -> Activity {
        self.activity.clone()
    }

    /// Records bytes read. Once the preface is complete, the idle timeout applies.
    fn record_read(&mut self, bytes: usize) {
        self.activity.account().record_bytes(bytes);
        self.allowance.iter().for_each(|allowance| allowance.spend(bytes));
        let missing = self.preface_missing.saturating_sub(bytes);
        if self.preface_missing > 0 && missing == 0 {
            self.timer.as_mut().reset(Instant::now() + self.idle_time_max);
        }
        self.preface_missing = missing;
    }

    /// Yields before a write if several requests are in flight, so that responses that become ready together share one
    /// system call.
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
        if let Poll::Ready(Ok(bytes)) = result {
            self.activity.account().record_bytes(bytes);
        }
        result
    }

    /// Fails if the preface has not arrived by the handshake deadline. After the handshake, closes the connection once
    /// it is idle for too long.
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
        let allowed = ready!(self.allowance.as_ref().map_or(Poll::Ready(usize::MAX), |it| it.poll_remaining(cx)));
        let before = buf.filled().len();
        let read = if buf.remaining() <= allowed {
            Pin::new(&mut self.stream).poll_read(cx, buf)
        } else {
            let mut part = ReadBuf::new(buf.initialize_unfilled_to(allowed));
            let (read, bytes) = (Pin::new(&mut self.stream).poll_read(cx, &mut part), part.filled().len());
            buf.advance(bytes);
            read
        };
        if read.is_pending() {
            return self.poll_timeout(cx);
        }
        self.record_read(buf.filled().len() - before);
        read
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
    use std::future::poll_fn;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::listener::PortSecurity;

    /// Returns the client and server ends of a new connection.
    async fn connect() -> (TcpStream, ClientStream) {
        const LONG: Duration = Duration::from_secs(60);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, peer) = PortSecurity::plaintext(false).accept("test", listener.accept().await.unwrap().0);
        (client, ClientStream::new(socket, peer.account, LONG, LONG))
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
        let activity = stream.activity();
        let first = activity.begin_request();
        for _ in 0..2 {
            assert!(is_written(&mut stream, b"x").await, "a single request causes no delay");
        }
        let second = activity.begin_request();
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
