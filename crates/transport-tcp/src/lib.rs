//! Coracle's MessagePack transport over TCP and Unix sockets.
//!
//! [`TcpTransport`] is the transport, and [`TcpOptions`] are its limits and timeouts.
//! Each process sends frames on connections that it makes itself, one for each remote process, and receives frames on connections that others make.
//!
//! # On the wire
//!
//! Integers are big-endian.
//! A connection begins with a preamble in both directions, which is the same in all versions: eight bytes of magic, the version as `u32`, and the purpose as one byte.
//! Packets follow, each as `length u32, kind u8, body`. The length counts the kind and the body.
//!
//! | Kind | Body | Allowed |
//! |---|---|---|
//! | 0 | a frame in MessagePack, with fields by position | after the handshake |
//! | 1 | a greeting (hello, refusal, welcome) in MessagePack, with fields by name | in the handshake, and when a process hosts other groups than before |
//! | 2 | a question or an answer, which the node encodes itself | on connections for a question |
//!
//! A process that connects to send frames sends its hello first.
//! The other process answers with its own hello or a refusal.
//! The first process then sends a welcome or a refusal.
//! Over TLS, all of this is encrypted, and the name of the protocol (ALPN) is `coracle-msgpack`.
//! Only builds with the same version in the preamble read fields by position; `docs/internals/decisions/messagepack-arrays.md` gives the reason.

mod connection;
mod dial;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod listen;
mod options;
mod question;
mod transport;
mod wire;

pub use dial::Resolve;
pub use options::TcpOptions;
pub use transport::TcpTransport;
