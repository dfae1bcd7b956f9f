//! Sessions between processes, for adapters that make connections.
//!
//! An adapter only handles bytes: an [`Adapter`] connects and listens, and its [`Connection`] sends and receives [`Greeting`]s and frames.
//! An [`Endpoint`] makes a [`Transport`](crate::Transport) of it and does the rest:
//!
//! - It has a queue for each remote process, connects when a frame waits, tries each address, and backs off after failures.
//! - Both processes introduce themselves, check each other, and repeat that whenever one of them opens or closes a group.
//! - It checks received frames, keeps the frames of a peer in order when its connection is replaced, and counts and logs faults.
//!
//! A process sends frames only on connections that it made itself. On connections that others made, it sends only greetings.
//!
//! `examples/own_transport.rs` is a complete transport.

mod endpoint;
mod error;
mod idle;
mod incoming;
mod options;
mod outgoing;
mod security;
mod shared;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

pub use endpoint::Endpoint;
pub use error::SessionError;
pub use incoming::{Incoming, Server, Visitor};
pub use options::SessionOptions;
pub use security::Security;

use crate::{Address, Frame, Introduction, Refusal};

/// The part of a transport that depends on its protocol. [`Endpoint`] does the rest.
pub trait Adapter: Send + Sync + 'static {
    /// Name of the transport in errors.
    const NAME: &'static str;
    /// A connection to another process.
    type Connection: Connection;
    /// A bound socket that accepts connections.
    type Listener: Send + 'static;

    /// Returns whether the adapter can connect to the address.
    fn supports(address: &Address) -> bool;

    /// Connects to a process. The session begins afterwards.
    fn connect(&self, address: &Address) -> impl Future<Output = Result<Self::Connection, SessionError>> + Send;

    /// Binds a listener. Returns it with the bound address, which has the port that the system chose.
    fn bind(&self, address: &Address) -> impl Future<Output = Result<(Self::Listener, Address), SessionError>> + Send;

    /// Accepts connections with [`Server::accept`] until the transport closes, and begins a session on each with [`Server::introduce`].
    fn serve(self: Arc<Self>, listener: Self::Listener, server: Server) -> impl Future<Output = ()> + Send;

    /// Asks a process a question that belongs to no group, on a connection of its own. Limits the time.
    fn ask(&self, address: &Address, question: Bytes) -> impl Future<Output = Result<Bytes, SessionError>> + Send;
}

/// A connection that carries [`Greeting`]s and frames.
///
/// Greetings and frames are first added and then written together, so that many small frames cost one system call.
/// The session limits the time of each call. Dropping a connection closes it.
pub trait Connection: Send {
    /// Adds a greeting to the next write.
    ///
    /// # Errors
    /// If the greeting is too large.
    fn add_greeting(&mut self, greeting: Greeting) -> Result<(), SessionError>;

    /// Adds a frame to the next write. Returns its size in bytes.
    ///
    /// # Errors
    /// If the frame is too large. The session drops the frame and continues.
    fn add_frame(&mut self, frame: Frame) -> Result<usize, SessionError>;

    /// Writes everything that was added.
    fn write(&mut self) -> impl Future<Output = Result<(), SessionError>> + Send;

    /// Waits for a greeting, and fails if a frame comes instead. Must be cancel safe after the first greeting.
    ///
    /// The other process may not be admitted yet, so the adapter has to reject messages that are too large for a greeting.
    fn read_greeting(&mut self) -> impl Future<Output = Result<Greeting, SessionError>> + Send;

    /// Waits for frames or a greeting. Returns an error only after all frames before it.
    fn read(&mut self) -> impl Future<Output = Result<Received, SessionError>> + Send;

    /// Writes a refusal. Called before the connection is dropped, so an adapter that may have unread bytes should wait until the other process has read the refusal.
    fn refuse(&mut self, refusal: Refusal) -> impl Future<Output = ()> + Send {
        async {
            if self.add_greeting(Greeting::Refused(refusal)).is_ok() {
                // The session ends in any case.
                let _ = self.write().await;
            }
        }
    }

    /// Closes the connection so that the other process can still read everything that was written.
    fn close(self) -> impl Future<Output = ()> + Send
    where
        Self: Sized,
    {
        async { drop(self) }
    }
}

/// A message between two processes that is not a frame.
///
/// The MessagePack transport encodes the names of the variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Greeting {
    /// Introduces the sender. Each side sends one first, and again when it hosts other groups than before.
    Hello(Introduction),
    /// Refuses the receiver. The sender closes the connection.
    Refused(Refusal),
    /// Accepts the hello of the process that was dialled. Frames follow.
    Welcome,
}

/// Data that [`Connection::read`] returns.
#[derive(Debug)]
pub enum Received {
    /// Consecutive frames, each with its size in bytes. They are passed to the host in one call.
    Frames(Vec<(Frame, usize)>),
    /// A greeting.
    Greeting(Greeting),
}

/// Sends a refusal, and returns the error with which the session ends.
async fn refuse(connection: &mut impl Connection, refusal: Refusal) -> SessionError {
    /// The other process closes the connection as soon as it has read the refusal.
    const TIMEOUT: Duration = Duration::from_secs(1);
    // The session ends with the refusal, whether or not the other process has read it.
    let _ = timeout(TIMEOUT, connection.refuse(refusal.clone())).await;
    SessionError::Refused(refusal)
}
