//! A gRPC client's socket, with the handshake and idle timeouts.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use coracle_listener::Account;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{self, Instant, Sleep},
};

use super::{outbox::Outbox, quota::Activity, spool::Allowance};
use crate::listener::ClientSocket;

/// The HTTP/2 client preface's length (RFC 9113 §3.4). The HTTP/2 layer checks its content.
const PREFACE_LEN: usize = 24;

/// A client connection that fails if its handshake times out, and closes gracefully if it is idle for too long.
pub(crate) struct ClientStream {
    stream: Outbox<ClientSocket>,
    /// Number of preface bytes that have not arrived yet.
    preface_missing: usize,
    activity: Activity,
    allowance: Option<Allowance>,
    idle_time_max: Duration,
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
            stream: Outbox::new(stream, &account),
            preface_missing: PREFACE_LEN,
            activity: Activity::new(account),
            allowance: None,
            idle_time_max,
            timer: Box::pin(time::sleep(handshake_time_max)),
        }
    }

    /// Limits the bytes that are read between two runs of the connection's spools.
    pub(super) fn within(self, allowance: Allowance) -> ClientStream {
        ClientStream { allowance: Some(allowance), ..self }
    }

    /// Returns the outbox, which must [drive](Outbox::drive) the connection.
    pub(super) fn outbox(&self) -> Outbox<ClientSocket> {
        self.stream.clone()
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
            self.stream.poll_read(cx, buf)
        } else {
            let mut part = ReadBuf::new(buf.initialize_unfilled_to(allowed));
            let read = self.stream.poll_read(cx, &mut part);
            let bytes = part.filled().len();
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
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Nothing can join a lone request's response.
        let bytes = ready!(self.stream.poll_write(cx, bufs, self.activity.has_concurrent_requests()))?;
        self.activity.account().record_bytes(bytes);
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}
