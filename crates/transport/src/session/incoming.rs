//! Inbound sessions, which deliver frames and carry only greetings back.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    sync::OwnedSemaphorePermit,
    time::{sleep, timeout},
};

use super::{
    Connection, Greeting, Received, SessionError,
    announcement::Topic,
    idle::IdleTimer,
    line::{self, Line},
    refuse,
    senders::{Answer, Senders},
    shared::Shared,
};
use crate::{Frame, Host, Introduction, admission::next_connection, links::Closing};

/// Serves inbound connections. Passed to [`Adapter::serve`](super::Adapter::serve).
#[derive(Clone)]
pub struct Server {
    pub(super) shared: Arc<Shared>,
    pub(super) host: Arc<dyn Host>,
    pub(super) closing: Closing,
}

/// A newly accepted connection.
pub struct Visitor {
    /// The remote address, for logging.
    pub from: String,
    /// A connection permit. Hold it while the connection is open.
    pub connection: OwnedSemaphorePermit,
    /// A handshake permit. Drop it when the handshake completes.
    pub handshake: OwnedSemaphorePermit,
}

impl Server {
    /// Returns the transport's host.
    pub fn host(&self) -> &Arc<dyn Host> {
        &self.host
    }

    /// Waits until the transport closes.
    pub async fn closed(&mut self) {
        self.closing.closed().await;
    }

    /// Waits for the next connection from `accept`, which also returns the remote address. Returns `None` when the
    /// transport closes. Connections over the limits are closed, and `accept` errors are retried.
    pub async fn accept<T, F>(&mut self, mut accept: impl FnMut() -> F) -> Option<(T, Visitor)>
    where
        F: Future<Output = io::Result<(T, String)>>,
    {
        /// Backoff after a process-wide failure, such as too many open files.
        const PAUSE: Duration = Duration::from_millis(100);
        loop {
            let accepted = tokio::select! {
                () = self.closing.closed() => return None,
                accepted = accept() => accepted,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.shared.accept_failed(&error);
                    sleep(PAUSE).await;
                    continue;
                }
            };
            let connection = self.shared.connections.clone().try_acquire_owned();
            let handshake = self.shared.handshakes.clone().try_acquire_owned();
            match (connection, handshake) {
                (Ok(connection), Ok(handshake)) => return Some((stream, Visitor { from, connection, handshake })),
                _ => self.shared.overloaded(&from),
            }
        }
    }

    /// Spawns a task that runs a conversation until it finishes or the transport closes. Errors are counted and logged.
    pub fn spawn(&self, from: String, conversation: impl Future<Output = Result<(), SessionError>> + Send + 'static) {
        let mut server = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = server.closed() => {}
                ended = conversation => if let Err(error) = ended {
                    server.report(&from, &error);
                }
            }
        });
    }

    /// Counts and logs the error that closed an inbound connection.
    pub fn report(&self, from: &str, error: &SessionError) {
        self.shared.incoming_ended(from, error);
    }

    /// Performs the handshake on a new connection. `host` is [`Server::host`], or a wrapper that also checks the remote
    /// certificate. The caller applies the timeout.
    ///
    /// # Errors
    /// Fails if either side refuses the other, or on an I/O error.
    pub async fn introduce<C: Connection>(
        &self,
        mut connection: C,
        host: Arc<dyn Host>,
    ) -> Result<Incoming<C>, SessionError> {
        let Greeting::Hello(theirs) = connection.read_greeting().await? else {
            return Err(SessionError::Malformed("the first greeting is not a hello".to_owned()));
        };
        let (senders, ours) = match Senders::admit(host.clone(), &theirs) {
            Ok(admitted) => admitted,
            Err(refusal) => return Err(refuse(&mut connection, refusal).await),
        };
        let number = next_connection();
        let line = Line::of(&theirs.hello);
        let ours = Topic::Admission.greeting(host.as_ref(), ours);
        connection.add_greeting(if self.shared.urgent.is_some() { line::offer_urgent(ours) } else { ours })?;
        connection.write().await?;
        match connection.read_greeting().await? {
            Greeting::Welcome => {}
            Greeting::Refused(refusal) => return Err(SessionError::RefusedThere(refusal)),
            Greeting::Hello(_) => return Err(SessionError::Malformed("expected a welcome, got a hello".to_owned())),
        }
        self.shared.lines().for_each(|(_, peers)| peers.hear(&theirs.hello));
        Ok(Incoming { shared: self.shared.clone(), host, connection, number, line, senders })
    }
}

/// An established inbound session.
pub struct Incoming<C> {
    shared: Arc<Shared>,
    host: Arc<dyn Host>,
    connection: C,
    /// Connection number, which increases with each new connection.
    number: u64,
    line: Line,
    senders: Senders,
}

impl<C: Connection> Incoming<C> {
    /// Delivers frames to the host until the remote process disconnects or the idle timeout expires.
    ///
    /// # Errors
    /// Returns a protocol violation or an I/O error.
    pub async fn receive(mut self) -> Result<(), SessionError> {
        let mut idle = IdleTimer::new(self.shared.options.idle_timeout);
        loop {
            idle.restart();
            let received = tokio::select! {
                biased;
                received = self.connection.read() => match received {
                    Err(SessionError::Closed) => return Ok(()),
                    received => received?,
                },
                () = idle.expired() => return Ok(()),
            };
            match received {
                Received::Frames(frames) => self.deliver(frames).await?,
                Received::Greeting(Greeting::Hello(theirs)) => self.announced(&theirs).await?,
                Received::Greeting(Greeting::Refused(refusal)) => return Err(SessionError::RefusedThere(refusal)),
                Received::Greeting(Greeting::Welcome) => {
                    return Err(SessionError::Malformed("a second welcome".to_owned()));
                }
            }
        }
    }

    /// Passes the valid frames to the host in one call. Frames after a fatally invalid frame are dropped.
    async fn deliver(&mut self, mut frames: Vec<(Frame, usize)>) -> Result<(), SessionError> {
        let mut fatal = None;
        let mut dropped = Vec::new();
        frames.retain(|(frame, _)| {
            if fatal.is_some() {
                return false;
            }
            match self.senders.check(frame) {
                Ok(()) => return true,
                Err(error) if error.is_fatal() => fatal = Some(error),
                Err(error) => dropped.push(error),
            }
            false
        });
        let urgent = self.shared.urgent.as_ref().filter(|_| self.line == Line::Urgent);
        urgent.unwrap_or(&self.shared.peers).deliver(self.number, frames, self.host.as_ref());
        dropped.iter().for_each(|error| self.shared.frame_dropped(error));
        if let Some(greeting) = self.senders.notice() {
            self.respond(vec![greeting]).await?;
        }
        fatal.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Answers a subsequent hello.
    async fn announced(&mut self, theirs: &Introduction) -> Result<(), SessionError> {
        let host = self.host.as_ref();
        let mut response = Vec::new();
        let Answer { admitted, refused } = self.senders.add(theirs);
        if !refused.is_empty() {
            refused.iter().for_each(|(theirs, refusal)| self.shared.group_refused(theirs.group, refusal));
            let (groups, refusals): (Vec<_>, Vec<_>) = refused.into_iter().unzip();
            response.push(Topic::Refusals.echo(host, groups));
            response.extend(refusals.into_iter().map(Greeting::Refused));
        }
        response.push(Topic::Admission.greeting(host, admitted));
        response.extend(self.senders.notice());
        self.respond(response).await
    }

    async fn respond(&mut self, greetings: Vec<Greeting>) -> Result<(), SessionError> {
        greetings.into_iter().try_for_each(|greeting| self.connection.add_greeting(greeting))?;
        // The timeout disconnects a process that sends but does not read.
        let written = timeout(self.shared.options.write_timeout, self.connection.write()).await;
        written.map_err(|_| SessionError::Timeout)?
    }
}
