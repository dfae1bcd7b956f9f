//! Coracle's default peer transport: MessagePack over TCP and Unix sockets.
//!
//! [`TcpTransport`] is the transport, and [`TcpOptions`] holds its limits and timeouts.
//! [`StreamTransport`] runs the same protocol on byte streams that the application supplies.
//! Each process opens one connection per remote process, and sends frames only on its outbound connections.
//!
//! A transport delivers to a [`Host`](coracle_transport::Host), which is normally a node:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::sync::Arc;
//!
//! use bytes::Bytes;
//! use coracle_core::{GroupId, NodeId};
//! use coracle_transport::{
//!     Address, Frame, GroupHello, Hello, Host, PROTOCOL_VERSION, Refusal, RefusalScope, RemoteProcess, Transport,
//! };
//! use coracle_transport_tcp::{TcpOptions, TcpTransport};
//!
//! /// A process that hosts no Raft groups, and echoes requests.
//! struct Echo;
//!
//! impl Host for Echo {
//!     fn hello(&self) -> Hello {
//!         Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 1, groups: Vec::new() }
//!     }
//!     fn replica(&self, _: GroupId) -> Option<(NodeId, u64)> {
//!         None
//!     }
//!     fn admit(&self, _: &GroupHello, _: &RemoteProcess) -> Result<(), Refusal> {
//!         Err(Refusal::NoGroup)
//!     }
//!     fn receive(&self, _: Vec<Frame>) {}
//!     fn unreachable(&self, _: GroupId, _: NodeId) {}
//!     fn advertised(&self) -> Vec<Address> {
//!         Vec::new()
//!     }
//!     fn addresses(&self, _: GroupId, _: NodeId) -> Vec<Address> {
//!         Vec::new()
//!     }
//!     fn refused(&self, _: GroupId, _: NodeId, _: &Refusal, _: RefusalScope) {}
//!     fn answer(&self, request: Bytes) -> Bytes {
//!         request
//!     }
//! }
//!
//! let transport = TcpTransport::new(TcpOptions::default());
//! let address = transport.listen(&"/ip4/127.0.0.1/tcp/0".parse()?, Arc::new(Echo)).await?;
//! assert_eq!(transport.ask(&address, "ping".into()).await?, "ping");
//! transport.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Wire format
//!
//! Integers are big-endian. A connection begins with a preamble in both directions, which is the same in all versions:
//! eight bytes of magic, the version as `u32`, and the purpose as one byte. Packets follow, each as
//! `length u32, kind u8, body`. The length counts the kind and the body.
//!
//! | Kind | Body | Allowed |
//! |---|---|---|
//! | 0 | a frame, as a positional MessagePack array | after the handshake |
//! | 1 | a greeting (hello, refusal, welcome), as a MessagePack map | during the handshake, and when groups start or stop |
//! | 2 | a question or an answer, encoded by the node | on question connections |
//!
//! The dialling process sends its hello first. The listener replies with its own hello or a refusal. The dialler then
//! sends a welcome or a refusal. With TLS, all of this is encrypted, and the ALPN protocol is `coracle-msgpack`.
//! On a question connection, a welcome after the first answer invites further questions, which are answered in order.
//! Positional fields are only read between builds with the same preamble version; see
//! `docs/internals/peer-protocol.md`.

mod adapter;
mod connection;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod inbound;
mod options;
mod question;
mod sockets;
mod streams;
mod transport;
mod wire;

pub use options::TcpOptions;
pub use sockets::Resolve;
pub use streams::StreamTransport;
pub use transport::TcpTransport;
