//! The peer transport interface: the [`Transport`] trait, addresses, frames and the handshake.
//!
//! An adapter implements [`Transport`], and each [`Address`] selects an adapter. One transport multiplexes many Raft
//! groups: a [`Frame`] names its group, and its message names the sender and receiver.
//!
//! To write your own transport:
//! - [`datagram`] builds one from two functions, send and receive.
//! - [`codec`] encodes frames and greetings, and reassembles them from a byte stream.
//! - [`session`] handles everything except I/O for connection-oriented adapters.
//! - [`Hosted`] and [`Inbound`] validate the remote process; [`session`] uses them.
//! - [`links`] exposes the send queues and other building blocks behind [`session`].
//! - The `conformance` feature adds the test suite that every adapter must pass.
//!
//! This parses an address, and encodes a Raft message for your own channel:
//!
//! ```
//! use coracle_core::{Body, GroupId, Message, NodeId, Term};
//! use coracle_transport::{Address, Frame, codec};
//!
//! let address: Address = "/dns4/raft.example.com/tcp/9490".parse()?;
//! assert_eq!(address.host(), Some("raft.example.com"));
//!
//! let body = Body::HeartbeatResponse { round: 1, promise: 0 };
//! let frame = Frame { group: GroupId(0), message: Message { from: NodeId(2), to: NodeId(1), term: Term(1), body } };
//! let mut bytes = Vec::new();
//! codec::encode_frame(&frame, &mut bytes)?;
//! assert_eq!(codec::decode_frame(&bytes)?, frame);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod address;
mod address_parse;
mod admission;
pub mod codec;
#[cfg(feature = "conformance")]
pub mod conformance;
pub mod datagram;
mod fault;
mod frame;
mod hello;
pub mod links;
mod message_check;
mod network;
mod peer_table;
pub mod session;
#[cfg(feature = "tls")]
pub mod tls;
mod traits;

pub use address::{Address, AddressError, Route};
pub use admission::{FrameError, Hosted, Inbound, RemoteProcess, check_hello, check_introduction};
pub use fault::{Fault, FaultCounters, LogLimit};
pub use frame::{Frame, Peer};
pub use hello::{Features, GroupHello, Hello, Introduction, PROTOCOL_VERSION, Refusal};
pub use message_check::{Impossible, check_message};
pub use network::{Network, network};
pub use peer_table::PeerTable;
pub use traits::{Host, PeerStats, RefusalScope, Sent, Transport, TransportError};
