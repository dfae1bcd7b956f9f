//! Serves a Coracle key-value store to Redis clients.
//!
//! [`serve`] answers the Redis protocol, versions 2 and 3, on any [`Kv`](coracle_level::Kv): the node of this process, or a map in memory.
//! Strings are ordinary keys, so all clients of the store see the same data.
//!
//! ```
//! use std::sync::Arc;
//!
//! use coracle_level::MemoryKv;
//! use coracle_redis::{Options, serve};
//! use tokio::{
//!     io::{AsyncReadExt, AsyncWriteExt},
//!     net::{TcpListener, TcpStream},
//! };
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> std::io::Result<()> {
//! let listener = TcpListener::bind("127.0.0.1:0").await?;
//! let address = listener.local_addr()?;
//! tokio::spawn(serve(listener, Arc::new(MemoryKv::new()), Options::default(), std::future::pending()));
//!
//! let mut client = TcpStream::connect(address).await?;
//! client.write_all(b"SET boat coracle\r\n").await?;
//! let mut reply = [0; 5];
//! client.read_exact(&mut reply).await?;
//! assert_eq!(&reply, b"+OK\r\n");
//! # Ok(())
//! # }
//! ```

mod access;
mod attempt;
mod blocking;
mod command;
mod connection;
pub mod copy;
mod cpu;
mod cursors;
mod error;
mod execute;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod glob;
mod keyspace;
mod layout;
mod node;
mod number;
mod pubsub;
mod resp;
mod score;
mod script;
mod server;
mod sweeper;
mod work;

use std::{fmt, sync::Arc};

pub use access::{Credentials, Gate, Login, Rights, Stream};
pub use server::{reject, serve};

/// Options of [`serve`].
#[derive(Clone)]
pub struct Options {
    /// Maximum number of connections. Beyond it, the connection with the longest idle time is closed for a new client, if that is at least 5 s. Otherwise the new client gets an error. Default 10,000.
    pub connections_max: usize,
    /// Returns the status of the node. By default, the node is the leader, and has no fields.
    pub status: Arc<dyn Fn() -> Status + Send + Sync>,
    /// Secures the connections, and lets the clients log in. By default, connections are plaintext, and every client may do everything.
    pub gate: Option<Arc<dyn Gate>>,
}

/// Status of the node that serves clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether the node is the leader, which removes the remains of collections that have ended.
    pub is_leader: bool,
    /// Names and values for the section `Raft` of the command INFO.
    pub fields: Vec<(&'static str, String)>,
}

impl Default for Options {
    fn default() -> Options {
        let status = || Status { is_leader: true, fields: Vec::new() };
        Options { connections_max: 10_000, status: Arc::new(status), gate: None }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("connections_max", &self.connections_max).finish_non_exhaustive()
    }
}
