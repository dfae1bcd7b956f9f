//! Coracle's gRPC peer transport.
//!
//! [`GrpcTransport`] is the transport, and [`GrpcOptions`] holds its limits and timeouts. `proto/coracle/v1/raft.proto`
//! defines the messages. Each process opens one stream per remote process, on a dedicated connection, and sends frames
//! only on its outbound streams. With TLS, the ALPN protocol is `h2`.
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
//! use coracle_transport_grpc::{GrpcOptions, GrpcTransport};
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
//! let transport = GrpcTransport::new(GrpcOptions::default());
//! let address = transport.listen(&"/ip4/127.0.0.1/tcp/0/http".parse()?, Arc::new(Echo)).await?;
//! assert_eq!(transport.ask(&address, "ping".into()).await?, "ping");
//! transport.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Copies
//!
//! Entries are encoded once, in the log's encoding, and copied once more into the message.
//! A received message is collected in one buffer, and its entries are zero-copy slices of that buffer.
//! All queued frames are sent as one message.

mod convert;
mod dial;
mod errors;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod listen;
mod options;
mod question;
mod service;
mod stream;
mod transport;
mod visitor;

pub use options::GrpcOptions;
pub use transport::GrpcTransport;

use coracle_proto::peer as pb;

#[cfg(test)]
mod hostile_tests;
