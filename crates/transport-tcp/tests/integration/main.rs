//! Integration tests. They share one binary, because linking one for each file takes longer.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[path = "../../../transport/tests/sockets/mod.rs"]
mod common;
mod conformance;
mod examples;
mod handshake;
mod names;
mod sockets;

use coracle_transport_tcp::{TcpOptions as Options, TcpTransport as Subject};

const PLAIN: &str = "/ip4/127.0.0.1/tcp/0";
#[cfg(feature = "tls")]
const TLS: &str = "/ip4/127.0.0.1/tcp/0/tls";
/// Part of the error for dialling a TLS port in plaintext.
#[cfg(feature = "tls")]
const TLS_HINT: &str = "which is TLS; add /tls to the address";

#[cfg(feature = "tls")]
fn frame_bytes_max(options: &mut Options) -> &mut usize {
    &mut options.frame_bytes_max
}
