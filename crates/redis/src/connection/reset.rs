//! Detects a reset while a connection is not reading, so that a departed client's queued commands are dropped (C34).

use std::{future::poll_fn, io, pin::Pin, task::Poll, time::Duration};

use tokio::io::AsyncWrite;

/// Interval at which a connection that neither reads nor writes checks its socket.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Fails if the client has reset the connection. A read would first return all buffered input, whereas an empty write
/// reports the error at once. It does not reach the socket beneath TLS, however.
pub(super) async fn check(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    poll_fn(|cx| match Pin::new(&mut *stream).poll_write(cx, &[]) {
        Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
        _ => Poll::Ready(Ok(())),
    })
    .await
}
