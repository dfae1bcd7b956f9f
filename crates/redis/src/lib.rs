//! Serves a Coracle key-value store to Redis clients.
//!
//! [`serve`] speaks RESP2 and RESP3 on top of any [`Kv`](coracle_level::store::Kv), such as an embedded node or an
//! in-memory store. Strings are ordinary keys, so Redis clients and other clients see the same data. [`Server`] has
//! further settings, such as the [`Mode`], a Sentinel port and the cluster's [`Topology`]. For TLS, users and failover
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
mod blocker;
pub mod check;
mod command;
mod connection;
pub mod copy;
mod cursors;
mod data;
mod discovery;
mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod glob;
mod monitor;
mod node;
mod number;
mod options;
mod procedure;
mod pubsub;
mod resp;
mod score;
mod script;
mod server;
mod sweeper;

use coracle_listener::cpu;

pub use access::{Credentials, Gate, Login, Rights, Stream};
pub use discovery::{Appointment, Member, Topology};
pub use options::{Mode, Options, Resources, Status};
pub use server::{Server, reject, serve};

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;
}
