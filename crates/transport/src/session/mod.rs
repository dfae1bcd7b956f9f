//! Peer sessions for connection-oriented adapters.
//!
//! The adapter only does I/O: an [`Adapter`] connects and listens, and its [`Connection`] sends and receives
//! [`Greeting`]s and frames. [`Endpoint`] turns it into a [`Transport`](crate::Transport) and handles the rest:
//!
//! - It keeps a send queue per remote process, connects on demand, tries each address and backs off after failures.
//! - It runs the handshake, and has each group admitted by both sides before its first frame and after each restart.
//! - It validates received frames, preserves their order across reconnects, and counts and logs faults.
//! - It can keep a [second connection](Adapter::HAS_URGENT_LINE) for heartbeats and votes.
//!
//! A process sends frames only on outbound connections. On inbound connections it sends only greetings.
//!
//! `examples/own_transport.rs` is a complete transport.

mod announcement;
mod endpoint;
mod error;
mod idle;
mod incoming;
mod line;
mod options;
mod outgoing;
mod questions;
mod routes;
mod security;
mod senders;
mod shared;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

pub use endpoint::Endpoint;
pub use error::SessionError;
pub use incoming::{Incoming, Server, Visitor};
pub use options::SessionOptions;
pub use questions::{QuestionLine, Questions};
pub use security::Security;

use crate::{Address, Frame, Introduction, Refusal};

/// The protocol-specific part of a transport. [`Endpoint`] does the rest.
pub trait Adapter: Send + Sync + 'static {
    /// The transport's name in error messages.
    const NAME: &'static str;
    /// Whether [urgent frames](crate::Transport::send_urgent) get a second connection to each process, on which they do
    /// not wait behind large frames. Enable it if [`connect`](Adapter::connect) opens independent connections.
    const HAS_URGENT_LINE: bool = false;
    /// A connection to another process.
    type Connection: Connection;
    /// A bound socket that accepts connections.
    type Listener: Send + 'static;

    /// Returns whether the adapter can connect to the address.
    fn supports(address: &Address) -> bool;

    /// Opens a connection, on which the session then starts.
    fn connect(&self, address: &Address) -> impl Future<Output = Result<Self::Connection, SessionError>> + Send;

    /// Binds a listener and returns it with the bound address, including the assigned port.
    fn bind(&self, address: &Address) -> impl Future<Output = Result<(Self::Listener, Address), SessionError>> + Send;

    /// Accepts connections with [`Server::accept`] until the transport closes, and starts a session on each with
    /// [`Server::introduce`].
    fn serve(self: Arc<Self>, listener: Self::Listener, server: Server) -> impl Future<Output = ()> + Send;

    /// Sends a request outside any group. Must apply a timeout. [`Questions`] lets many requests share a connection.
    fn ask(&self, address: &Address, question: Bytes) -> impl Future<Output = Result<Bytes, SessionError>> + Send;
}

/// A connection that carries [`Greeting`]s and frames.
///
/// Greetings and frames are buffered and written together, so that many small frames cost one system call.
/// The session applies a timeout to each call. Dropping a connection closes it.
pub trait Connection: Send {
    /// Adds a greeting to the next write.
    ///
    /// # Errors
    /// Fails if the greeting is too large.
    fn add_greeting(&mut self, greeting: Greeting) -> Result<(), SessionError>;

    /// Adds a frame to the next write. Returns its size in bytes.
    ///
    /// # Errors
    /// Fails if the frame is too large. The session drops the frame and continues.
    fn add_frame(&mut self, frame: Frame) -> Result<usize, SessionError>;

    /// Flushes everything that was added.
    fn write(&mut self) -> impl Future<Output = Result<(), SessionError>> + Send;

    /// Waits for a greeting, and fails if a frame comes instead. Must be cancel safe after the first greeting.
    ///
    /// The remote process may not be admitted yet, so the adapter must reject messages that are too large for a
    /// greeting.
    fn read_greeting(&mut self) -> impl Future<Output = Result<Greeting, SessionError>> + Send;

    /// Waits for frames or a greeting. An error is returned only after all preceding frames.
    fn read(&mut self) -> impl Future<Output = Result<Received, SessionError>> + Send;

    /// Writes a refusal just before the connection is dropped. An adapter that may have unread data should wait until
    /// the remote process has read the refusal.
    fn refuse(&mut self, refusal: Refusal) -> impl Future<Output = ()> + Send {
        async {
            if self.add_greeting(Greeting::Refused(refusal)).is_ok() {
                // The session ends in any case.
                let _ = self.write().await;
            }
        }
    }

    /// Closes the connection gracefully, so that the remote process can still read everything that was written.
    fn close(self) -> impl Future<Output = ()> + Send
    where
        Self: Sized,
    {
        async { drop(self) }
    }
}

/// A handshake message.
///
/// The MessagePack transport encodes variants by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Greeting {
    /// Introduces the sender. Each side sends a hello first, and further hellos as groups start or stop.
    Hello(Introduction),
    /// Refuses the receiver or one of its groups. In the first case, the sender closes the connection.
    Refused(Refusal),
    /// Accepts the dialled process's hello. Frames follow.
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

/// Sends a refusal, and returns the error that closes the session.
async fn refuse(connection: &mut impl Connection, refusal: Refusal) -> SessionError {
    /// The other process closes the connection as soon as it has read the refusal.
    const TIMEOUT: Duration = Duration::from_secs(1);
    // The session ends with the refusal, whether or not the other process has read it.
    let _ = timeout(TIMEOUT, connection.refuse(refusal.clone())).await;
    SessionError::Refused(refusal)
}
