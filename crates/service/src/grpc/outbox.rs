//! Joins a connection's small writes, so that responses that become ready together share one system call.
//!
//! h2 writes and flushes each data frame above 256 bytes by itself. Those frames are therefore buffered, and the
//! connection's task sends them once h2 has nothing more to write.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    mem,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use coracle_listener::{Account, Purpose, Reservation};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Larger writes are worth their own system call.
const JOINED_BYTES_MAX: usize = 8 << 10;
const BUFFER_BYTES_MAX: usize = 32 << 10;

/// A socket with its unsent bytes. Clones share both, and only the connection's task uses them.
pub(super) struct Outbox<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    socket: S,
    buffer: Vec<u8>,
    /// Number of bytes in `buffer` that are written.
    written: usize,
    /// Whether the socket has not been flushed since it got the buffer's bytes.
    is_unflushed: bool,
    /// The buffer's memory, while the client does not read.
    memory: Reservation,
}

impl<S> Clone for Outbox<S> {
    fn clone(&self) -> Outbox<S> {
        Outbox(self.0.clone())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Outbox<S> {
    pub(super) fn new(socket: S, account: &Account) -> Outbox<S> {
        let memory = account.reservation(Purpose::Write);
        Outbox(Arc::new(Mutex::new(State { socket, buffer: Vec::new(), written: 0, is_unflushed: false, memory })))
    }

    /// Runs the connection, and sends the buffer after its polls. Other tasks first get one turn to add to it.
    pub(super) async fn drive<T>(self, connection: impl Future<Output = T>) -> io::Result<T> {
        let mut connection = pin!(connection);
        let mut has_yielded = false;
        poll_fn(|cx| {
            let ended = connection.as_mut().poll(cx);
            let mut state = self.0.lock();
            if ended.is_pending() && !state.buffer.is_empty() && !mem::replace(&mut has_yielded, true) {
                cx.waker().wake_by_ref();
            } else if state.is_unflushed && state.poll_flush(cx)?.is_ready() {
                has_yielded = false;
            }
            ended.map(Ok)
        })
        .await
    }

    pub(super) fn poll_read(&self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().socket).poll_read(cx, buf)
    }

    /// Writes to the buffer if the write is small and `may_wait`, and otherwise to the socket.
    pub(super) fn poll_write(
        &self,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
        may_wait: bool,
    ) -> Poll<io::Result<usize>> {
        let state = &mut *self.0.lock();
        let len = parts.iter().map(|part| part.len()).sum();
        let is_joined = len <= JOINED_BYTES_MAX && (may_wait || !state.buffer.is_empty());
        if !is_joined || state.buffer.len() + len > BUFFER_BYTES_MAX {
            ready!(state.poll_drain(cx))?;
        }
        if !is_joined {
            return Pin::new(&mut state.socket).poll_write_vectored(cx, parts);
        }
        parts.iter().for_each(|part| state.buffer.extend_from_slice(part));
        state.is_unflushed = true;
        Poll::Ready(Ok(len))
    }

    /// Flushes the socket, unless [`Outbox::drive`] is about to.
    pub(super) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        if state.buffer.is_empty() { state.poll_flush(cx) } else { Poll::Ready(Ok(())) }
    }

    pub(super) fn poll_shutdown(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.poll_drain(cx))?;
        state.is_unflushed = false;
        Pin::new(&mut state.socket).poll_shutdown(cx)
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            match Pin::new(&mut self.socket).poll_write(cx, &self.buffer[self.written..])? {
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(bytes) => self.written += bytes,
                Poll::Pending => {
                    self.memory.resize(BUFFER_BYTES_MAX);
                    return Poll::Pending;
                }
            }
        }
        // An idle connection keeps no buffer.
        (self.buffer, self.written) = (Vec::new(), 0);
        self.memory.resize(0);
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
        self.is_unflushed = false;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use coracle_listener::Budget;
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    use super::*;

    /// Writes and flushes, as h2 does for each frame.
    async fn send(outbox: &Outbox<DuplexStream>, mut bytes: &[u8], may_wait: bool) {
        while !bytes.is_empty() {
            bytes = &bytes[poll_fn(|cx| outbox.poll_write(cx, &[IoSlice::new(bytes)], may_wait)).await.unwrap()..];
        }
        poll_fn(|cx| outbox.poll_flush(cx)).await.unwrap();
    }

    #[tokio::test]
    async fn concurrent_responses_share_a_write_and_a_lone_one_does_not_wait() {
        let ((mut client, socket), mut read) = (duplex(1 << 20), [0; 100]);
        let outbox = Outbox::new(socket, &Budget::default().account("test", None));
        let connection = async {
            send(&outbox, b"lone", false).await;
            assert_eq!(client.read(&mut read).now_or_never().unwrap().unwrap(), 4);
            send(&outbox, b"one", true).await;
            send(&outbox, b"two", true).await;
            assert!(client.read(&mut read).now_or_never().is_none());
            assert_eq!(client.read(&mut read).await.unwrap(), 6);
        };
        outbox.clone().drive(connection).await.unwrap();
    }

    #[tokio::test]
    async fn slow_client_gets_all_bytes_in_order_and_is_charged_meanwhile() {
        let ((mut client, socket), budget) = (duplex(1000), Budget::default());
        let outbox = Outbox::new(socket, &budget.account("test", None));
        let frames = Vec::from_iter((0..100).map(|number| vec![number; if number % 30 == 29 { 20_000 } else { 3000 }]));
        let expected = frames.concat();
        let own = outbox.clone();
        tokio::spawn(outbox.drive(async move {
            for (number, frame) in frames.iter().enumerate() {
                send(&own, frame, number % 7 != 6).await;
            }
            pending::<()>().await;
        }));
        let mut received = vec![0; expected.len()];
        client.read_exact(&mut received[..1]).await.unwrap();
        assert_eq!(budget.bytes(), BUFFER_BYTES_MAX);
        client.read_exact(&mut received[1..]).await.unwrap();
        assert!(received == expected);
        assert_eq!(budget.bytes(), 0);
    }
}
