//! One end of a connection over datagrams, without I/O: it gets the time and the received datagrams, and returns those
//! to send.

use std::{io, time::Duration};

use bytes::BytesMut;

use super::{format::Datagram, inbox::Inbox, outbox::Outbox};
use crate::session::SessionError;

/// Number of probes without any datagram from the other end after which the connection is lost. Probes are counted
/// instead of the time alone, because a process that was paused has to read the waiting datagrams first.
const PROBES: u32 = 4;
/// Time after which a request for a connection is repeated.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// The next action of an end.
#[derive(Debug)]
pub(super) enum Step {
    /// Send a datagram.
    Send(Vec<u8>),
    /// Wait until this time, or until something changes.
    Wait(Duration),
    /// Nothing: the connection has ended.
    Finished,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    /// Closed here. One more datagram informs the other end.
    Closing,
    Closed,
    /// The other end does not answer.
    Lost,
}

/// One end of a connection: a stream in each direction.
pub(super) struct End {
    /// Number of this end.
    number: u64,
    /// Number of the other end; 0 until its first datagram arrives.
    other: u64,
    state: State,
    outbox: Outbox,
    inbox: Inbox,
    /// Maximum bytes of a segment.
    segment_bytes_max: usize,
    /// Whether the other end needs a datagram, even if there is no segment to send.
    is_reply_due: bool,
    /// Time of the last datagram to the other end.
    sent_at: Duration,
    probe_at: Duration,
    probe_interval: Duration,
    /// Number of probes since the last datagram from the other end.
    unanswered_probes: u32,
    /// The latest error of the program's own function, since the last datagram from the other end.
    pub(super) send_error: Option<String>,
}

impl End {
    /// Creates an end. `other` is the number of the other end, or 0 to request a connection. The connection is lost if
    /// the other end sends nothing for `timeout`.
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

    /// Takes a datagram of the other end.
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
        // A segment is acknowledged, and so is a repeated request for the connection.
        self.is_reply_due |= !datagram.data.is_empty() || datagram.to == 0;
    }

    /// Returns the next action.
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

    /// Returns the result of the request for a connection; `None` if the other end has not answered yet.
    pub(super) fn requested(&self) -> Option<Result<(), SessionError>> {
        match self.ended() {
            None if self.other == 0 => None,
            None => Some(Ok(())),
            Some(error) => Some(Err(error)),
        }
    }

    /// Takes the bytes for which there is room, and returns their number.
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<usize, SessionError> {
        self.ended().map_or_else(|| Ok(self.outbox.write(bytes)), Err)
    }

    /// Returns whether everything that was written has arrived, or never will.
    pub(super) fn is_flushed(&self) -> bool {
        self.outbox.is_empty() || self.state != State::Open
    }

    /// Returns the received bytes, or the reason why none will follow; `None` if there are none at the moment.
    pub(super) fn read(&mut self) -> Option<Result<BytesMut, SessionError>> {
        // The other end waits for the information that there is room again.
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

    /// Returns the reason why the connection has ended; `None` if it has not.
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
