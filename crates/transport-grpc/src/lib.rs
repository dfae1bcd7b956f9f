//! Coracle's gRPC peer transport.
//!
//! [`GrpcTransport`] is the transport, and [`GrpcOptions`] holds its limits and timeouts. `proto/coracle/v1/raft.proto`
//! defines the messages. Each process opens one stream per remote process, on a dedicated connection, and sends frames
//! only on its outbound streams. With TLS, the ALPN protocol is `h2`.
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
mod service;
mod stream;
mod transport;
mod visitor;

pub use options::GrpcOptions;
pub use transport::GrpcTransport;

use coracle_proto::peer as pb;

#[cfg(test)]
mod hostile_tests;
