//! Integration tests. They share one binary, because linking one for each file takes longer.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[path = "../../../transport/tests/sockets/mod.rs"]
mod common;
mod conformance;
mod handshake;
mod sockets;

use coracle_transport_grpc::{GrpcOptions as Options, GrpcTransport as Subject};

const PLAIN: &str = "/ip4/127.0.0.1/tcp/0/http";
#[cfg(feature = "tls")]
const TLS: &str = "/ip4/127.0.0.1/tcp/0/tls/http";
/// Part of the error for dialling a TLS port in plaintext.
#[cfg(feature = "tls")]
const TLS_HINT: &str = "this address speaks TLS (";

#[cfg(feature = "tls")]
fn frame_bytes_max(options: &mut Options) -> &mut usize {
    &mut options.message_bytes_max
}
