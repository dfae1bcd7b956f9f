//! Coracle's default peer transport: MessagePack over TCP and Unix sockets.
//!
//! [`TcpTransport`] is the transport, and [`TcpOptions`] holds its limits and timeouts.
//! Each process opens one connection per remote process, and sends frames only on its outbound connections.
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
//! | 1 | a greeting (hello, refusal, welcome), as a MessagePack map | during the handshake, and when a process's groups change |
//! | 2 | a question or an answer, encoded by the node | on question connections |
//!
//! The dialling process sends its hello first. The listener replies with its own hello or a refusal. The dialler then
//! sends a welcome or a refusal. With TLS, all of this is encrypted, and the ALPN protocol is `coracle-msgpack`.
//! Positional fields are only read between builds with the same preamble version; see
//! `docs/internals/decisions/messagepack-arrays.md`.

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
