//! Serves a Coracle key-value store to Redis clients.
//!
//! [`serve`] speaks RESP2 and RESP3 on top of any [`Kv`](coracle_level::store::Kv), such as an embedded node or an
//! in-memory store. Strings are ordinary keys, so Redis clients and other clients see the same data. For TLS and users
//! as in `coracle serve`, use `coracle-service`, which builds on this crate.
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

/// Options for [`serve`].
#[derive(Clone)]
pub struct Options {
    /// Connection limit, 10,000 by default. At the limit, a new client evicts the longest-idle connection if that has
    /// been idle for 5 s, and is rejected otherwise.
    pub connections_max: usize,
    /// Returns the node's status. The default reports a leader with no `INFO` fields.
    pub status: Arc<dyn Fn() -> Status + Send + Sync>,
    /// Provides TLS and authentication. By default, connections are plaintext and every client has full access.
    pub gate: Option<Arc<dyn Gate>>,
}

/// Status of the serving node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether the node is the leader. The leader garbage-collects the elements of deleted and expired collections.
    pub is_leader: bool,
    /// Fields for the `Raft` section of `INFO`.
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
