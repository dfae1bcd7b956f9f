//! An in-process network, for tests and for replicas that share a process.
//!
//! A [`MemoryNetwork`] is cheap to clone and creates [`MemoryTransport`]s, which listen on `/memory/N`. The handshake
//! is the same as in other transports: both sides must admit each other, and the peer must have the expected
//! incarnation. A refused peer is unreachable. [`MemoryNetwork::disconnect`] and [`MemoryNetwork::isolate`] simulate
//! network partitions, and [`MemoryNetwork::reconnect`], [`MemoryNetwork::rejoin`] and [`MemoryNetwork::heal`] undo
//! them.
//!
//! `send` passes a frame directly to the receiving host. There is no queue, so `send` never returns `Full`.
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
//! use coracle_transport_memory::MemoryNetwork;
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
//! let network = MemoryNetwork::new();
//! let transport = network.transport();
//! let address = transport.listen(&"/memory/1".parse()?, Arc::new(Echo)).await?;
//! assert_eq!(transport.ask(&address, "ping".into()).await?, "ping");
//! network.isolate(1);
//! assert!(transport.ask(&address, "ping".into()).await.is_err());
//! # Ok(())
//! # }
//! ```

mod network;
mod transport;

pub use network::MemoryNetwork;
pub use transport::MemoryTransport;
