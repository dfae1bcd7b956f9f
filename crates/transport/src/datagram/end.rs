//! One end of a datagram connection, without I/O: it takes the time and incoming datagrams, and returns the datagrams
//! to send.

use std::{io, time::Duration};

use bytes::BytesMut;

use super::{format::Datagram, inbox::Inbox, outbox::Outbox};
use crate::session::SessionError;

/// Number of unanswered probes after which the connection is lost. Counting probes rather than time alone lets a
/// process that was paused read its queued datagrams first.
const PROBES: u32 = 4;
/// Retry interval for connection requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) enum Step {
    /// Send a datagram.
    Send(Vec<u8>),
    /// Wait until this time, or until something changes.
    Wait(Duration),
    /// Do nothing: the connection is closed.
    Finished,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// Closed locally. One last datagram tells the remote end.
    Closing,
    Closed,
    /// The other end does not answer.
    Lost,
}

/// One end of a connection: a stream in each direction.
pub(super) struct End {
    /// This end's ID.
    number: u64,
    /// The remote end's ID, or 0 until its first datagram arrives.
    other: u64,
    state: State,
    outbox: Outbox,
    inbox: Inbox,
    segment_bytes_max: usize,
    /// Whether the other end needs a datagram, even if there is no segment to send.
    is_reply_due: bool,
    /// Time at which the last datagram was sent.
    sent_at: Duration,
    probe_at: Duration,
    probe_interval: Duration,
    /// Number of probes since the last datagram from the other end.
    unanswered_probes: u32,
    /// The latest error from the application's send function since a datagram last arrived.
    pub(super) send_error: Option<String>,
}

impl End {
    /// Creates an end. `other` is the remote end's ID, or 0 to request a connection. The connection is lost if the
    /// remote end is silent for `timeout`.
    pub(super) fn new(number: u64, other: u64, now: Duration, timeout: Duration, segment_bytes_max: usize) -> End {
        let probe_interval = timeout / PROBES;
        End {
            number,
            other,
            state: State::Open,
            outbox: Outbox::new(),
            inbox: Inbox::default(),
            segment_bytes_max,
            is_reply_due: true,
            sent_at: now,
            probe_at: now + probe_interval,
            probe_interval,
            unanswered_probes: 0,
            send_error: None,
        }
    }

    /// Handles an incoming datagram.
    pub(super) fn handle(&mut self, now: Duration, datagram: &Datagram<'_>) {
        if self.other == 0 {
            self.other = datagram.from;
        }
        if self.state != State::Open || datagram.from != self.other {
            return;
        }
        (self.unanswered_probes, self.send_error) = (0, None);
        if datagram.is_closed {
            self.state = State::Closed;
            return;
        }
        self.outbox.is_paused = datagram.is_full;
        self.outbox.acknowledge(now, datagram.missing, datagram.received);
        if !datagram.data.is_empty() {
            self.inbox.insert(datagram.number, datagram.data);
        }
        // Acknowledge segments and retransmitted connection requests.
        self.is_reply_due |= !datagram.data.is_empty() || datagram.to == 0;
    }

    pub(super) fn poll(&mut self, now: Duration) -> Step {
        match self.state {
            State::Open => {}
            State::Closing => {
                let last = self.send(now, 0, &[]);
                self.state = State::Closed;
                return last;
            }
            State::Closed | State::Lost => return Step::Finished,
        }
        if now >= self.probe_at {
            if self.unanswered_probes >= PROBES {
                self.state = State::Lost;
                return Step::Finished;
            }
            self.unanswered_probes += 1;
            self.probe_at = now + self.probe_interval;
            self.is_reply_due = true;
        }
        let is_requesting = self.other == 0;
        let request_at = is_requesting.then_some(self.sent_at + REQUEST_INTERVAL);
        if !is_requesting && let Some((number, data)) = self.outbox.next(now, self.segment_bytes_max) {
            return self.send(now, number, &data);
        }
        if self.is_reply_due || request_at.is_some_and(|at| at <= now) {
            return self.send(now, 0, &[]);
        }
        let due = [request_at, self.outbox.due()].into_iter().flatten();
        Step::Wait(due.fold(self.probe_at, Duration::min))
    }

    fn send(&mut self, now: Duration, number: u64, data: &[u8]) -> Step {
        (self.sent_at, self.is_reply_due) = (now, false);
        let (missing, received) = self.inbox.received();
        let datagram = Datagram {
            to: self.other,
            from: self.number,
            is_closed: self.state != State::Open,
            is_full: self.inbox.is_full(),
            missing,
            received,
            number,
            data,
        };
        Step::Send(datagram.encode())
    }

    /// Returns the connection request's result, or `None` if the remote end has not answered yet.
    pub(super) fn requested(&self) -> Option<Result<(), SessionError>> {
        match self.ended() {
            None if self.other == 0 => None,
            None => Some(Ok(())),
            Some(error) => Some(Err(error)),
        }
    }

    /// Buffers as many bytes as fit, and returns how many.
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<usize, SessionError> {
        self.ended().map_or_else(|| Ok(self.outbox.write(bytes)), Err)
    }

    /// Returns whether everything that was written has arrived, or never will.
    pub(super) fn is_flushed(&self) -> bool {
        self.outbox.is_empty() || self.state != State::Open
    }

    /// Returns the received bytes, or the reason no more will follow. Returns `None` if nothing is available yet.
    pub(super) fn read(&mut self) -> Option<Result<BytesMut, SessionError>> {
        // The remote end is waiting for a window update.
        self.is_reply_due |= self.inbox.is_full();
        let bytes = self.inbox.read();
        if bytes.is_empty() { self.ended().map(Err) } else { Some(Ok(bytes)) }
    }

    /// Closes this end. Segments that have not arrived are lost.
    pub(super) fn close(&mut self) {
        if self.state == State::Open {
            self.state = if self.other == 0 { State::Closed } else { State::Closing };
        }
    }

    /// Returns the reason the connection closed, or `None` if it is still open.
    fn ended(&self) -> Option<SessionError> {
        match self.state {
            State::Open => None,
            State::Closing | State::Closed => Some(SessionError::Closed),
            State::Lost => {
                let reason = self.send_error.as_deref().unwrap_or("the remote process is not responding");
                Some(io::Error::new(io::ErrorKind::TimedOut, reason).into())
            }
        }
    }
}
