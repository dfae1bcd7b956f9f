//! A connection end shared by two tasks: one sends its datagrams, and the other reads and writes its streams.

use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout},
};

use super::{
    Datagrams,
    end::{End, Step},
    format::Datagram,
};
use crate::session::SessionError;

/// A connection end and its remote address.
pub(super) struct Channel {
    pub(super) address: String,
    /// ID of the remote end that requested the connection, or 0 if this process did.
    pub(super) requested_by: u64,
    end: Mutex<End>,
    /// Notified when there may be something to send.
    sending: Notify,
    /// Notified when there may be something to read, or room to write.
    streaming: Notify,
}

impl Channel {
    pub(super) fn new(address: String, requested_by: u64, end: End) -> Channel {
        Channel { address, requested_by, end: Mutex::new(end), sending: Notify::new(), streaming: Notify::new() }
    }

    /// Handles an incoming datagram.
    pub(super) fn handle(&self, now: Duration, datagram: &Datagram<'_>) {
        self.end.lock().handle(now, datagram);
        self.sending.notify_one();
        self.streaming.notify_one();
    }

    /// Sends datagrams until the connection closes. `start` is the end's time origin. A datagram that takes longer than
    /// `send_timeout` counts as lost.
    pub(super) async fn send(&self, datagrams: &impl Datagrams, start: Instant, send_timeout: Duration) {
        loop {
            let step = self.end.lock().poll(start.elapsed());
            match step {
                Step::Send(datagram) => {
                    let error = match timeout(send_timeout, datagrams.send(&self.address, &datagram)).await {
                        Ok(Ok(())) => None,
                        Ok(Err(error)) => Some(error.to_string()),
                        Err(_) => Some(format!("a datagram was not sent within {send_timeout:?}")),
                    };
                    if error.is_some() {
                        // The segment will be retransmitted.
                        self.end.lock().send_error = error;
                    }
                    self.streaming.notify_one();
                }
                Step::Wait(until) => tokio::select! {
                    () = self.sending.notified() => {}
                    () = sleep_until(start + until) => {}
                },
                Step::Finished => break,
            }
        }
        self.streaming.notify_one();
    }

    /// Waits until the other process has accepted the connection.
    pub(super) async fn requested(&self) -> Result<(), SessionError> {
        loop {
            let requested = self.end.lock().requested();
            match requested {
                Some(result) => return result,
                None => self.streaming.notified().await,
            }
        }
    }

    /// Writes all bytes. Returns once they are in flight or queued for transmission.
    pub(super) async fn write(&self, mut bytes: &[u8]) -> Result<(), SessionError> {
        while !bytes.is_empty() {
            let taken = self.end.lock().write(bytes)?;
            bytes = &bytes[taken..];
            if taken > 0 {
                self.sending.notify_one();
            } else {
                self.streaming.notified().await;
            }
        }
        Ok(())
    }

    /// Waits for bytes. Cancel safe.
    pub(super) async fn read(&self) -> Result<BytesMut, SessionError> {
        loop {
            let read = self.end.lock().read();
            if let Some(read) = read {
                self.sending.notify_one();
                return read;
            }
            self.streaming.notified().await;
        }
    }

    /// Waits until everything written has been acknowledged, or the connection has closed.
    pub(super) async fn flushed(&self) {
        loop {
            let is_flushed = self.end.lock().is_flushed();
            if is_flushed {
                return;
            }
            self.streaming.notified().await;
        }
    }

    /// Closes this end, and sends one last datagram to tell the remote process.
    pub(super) fn close(&self) {
        self.end.lock().close();
        self.sending.notify_one();
    }
}
