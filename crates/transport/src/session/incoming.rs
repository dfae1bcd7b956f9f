//! Sessions on connections that other processes made: they deliver frames, and carry only greetings back.

use std::{collections::HashSet, io, sync::Arc, time::Duration};

use coracle_core::GroupId;
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{sleep, timeout},
};

use super::{Connection, Greeting, Received, SessionError, idle::IdleTimer, refuse, shared::Shared};
use crate::{Frame, FrameError, Host, Inbound, Introduction, links::Closing};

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
        /// Pause after a failure that affects the whole process, such as too many open files.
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
        let inbound = match Inbound::from_introduction(host.clone(), &theirs) {
            Ok(inbound) => inbound,
            Err(refusal) => return Err(refuse(&mut connection, refusal).await),
        };
        connection.add_greeting(Greeting::Hello(Introduction::from_host(host.as_ref())))?;
        connection.write().await?;
        match connection.read_greeting().await? {
            Greeting::Welcome => {}
            Greeting::Refused(refusal) => return Err(SessionError::RefusedThere(refusal)),
            Greeting::Hello(_) => return Err(SessionError::Malformed("expected a welcome, got a hello".to_owned())),
        }
        Ok(Incoming { shared: self.shared.clone(), host, connection, inbound, absent: HashSet::new() })
    }
}

/// An established inbound session.
pub struct Incoming<C> {
    shared: Arc<Shared>,
    host: Arc<dyn Host>,
    connection: C,
    inbound: Inbound,
    /// Groups that this process does not host although frames came for them, since the last hello of the other process.
    /// The first frame for each is answered with a hello.
    absent: HashSet<GroupId>,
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

    /// Passes the valid frames to the host, all in one call. Frames after an invalid one that ends the session are
    /// dropped.
    async fn deliver(&mut self, mut frames: Vec<(Frame, usize)>) -> Result<(), SessionError> {
        let mut fatal = None;
        let mut dropped = Vec::new();
        frames.retain(|(frame, _)| {
            if fatal.is_some() {
                return false;
            }
            match self.inbound.check(frame) {
                Ok(()) => return true,
                Err(error) if error.is_fatal() => fatal = Some(error),
                Err(error) => dropped.push(error),
            }
            false
        });
        self.shared.peers.deliver(self.inbound.connection(), frames, self.host.as_ref());
        let mut is_news = false;
        for error in &dropped {
            self.shared.frame_dropped(error);
            is_news |= matches!(error, FrameError::Receiver { group, .. } if self.absent.insert(*group));
        }
        if is_news {
            self.say_hello().await?;
        }
        fatal.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Takes a further hello: the other process hosts other groups than before, or asks for the groups of this one.
    async fn announced(&mut self, theirs: &Introduction) -> Result<(), SessionError> {
        self.absent.clear();
        match self.inbound.announce(&theirs.hello) {
            Ok(()) => self.say_hello().await,
            Err(refusal) => Err(refuse(&mut self.connection, refusal).await),
        }
    }

    async fn say_hello(&mut self) -> Result<(), SessionError> {
        self.connection.add_greeting(Greeting::Hello(Introduction::from_host(self.host.as_ref())))?;
        // Ends the session of a process that sends but does not read.
        let written = timeout(self.shared.options.write_timeout, self.connection.write()).await;
        written.map_err(|_| SessionError::Timeout)?
    }
}
