//! An in-process network, for tests and for replicas that share a process.
//!
//! A [`MemoryNetwork`] is cheap to clone and creates [`MemoryTransport`]s, which listen on `/memory/N`. The handshake
//! is the same as in other transports: both sides must admit each other, and the peer must have the expected
//! incarnation. A refused peer is unreachable. [`MemoryNetwork::disconnect`] and [`MemoryNetwork::isolate`] simulate
//! network partitions, and [`MemoryNetwork::reconnect`], [`MemoryNetwork::rejoin`] and [`MemoryNetwork::heal`] undo
//! them.
//!
//! `send` passes a frame directly to the receiving host. There is no queue, so `send` never returns `Full`.

mod compat;
mod network;
mod transport;

pub use network::MemoryNetwork;
pub use transport::MemoryTransport;
