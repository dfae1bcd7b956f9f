//! Responses from other protocols, and oversized ones.

use bytes::Bytes;
use coracle_transport::Fault;

use crate::common::{Process, fails_with, listener_with, pair, unanswered};

/// First bytes of the MessagePack transport.
const MESSAGEPACK: &[u8] = b"\xC0RACLE\r\n\x00\x00\x00\x01\x01";

#[tokio::test]
async fn other_protocols_are_counted_as_garbage() {
    for answer in [&b"SSH-2.0-OpenSSH_9.6\r\n"[..], b"HTTP/1.1 400 Bad Request\r\n\r\n", MESSAGEPACK] {
        let (a, b) = pair().await;
        a.add_peer_at(&b, vec![listener_with(answer.to_vec()).await]);
        fails_with(&a, Fault::Garbage).await;
    }
}

#[tokio::test]
async fn error_names_the_transport_at_the_address() {
    let messagepack = unanswered(&listener_with(MESSAGEPACK.to_vec()).await, Bytes::new()).await;
    assert!(messagepack.contains("speaks MessagePack over TCP (/ip4/127.0.0.1/tcp/"), "{messagepack}");
    assert!(messagepack.contains("), not gRPC (") && messagepack.contains("/http)"), "{messagepack}");
    let other = unanswered(&listener_with(b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec()).await, Bytes::new()).await;
    assert!(other.contains("does not speak gRPC"), "{other}");
}

#[tokio::test]
async fn oversized_answers_are_rejected() {
    let b = Process::start(2).await;
    let own = unanswered(&b.address, vec![0; 1 << 20].into()).await;
    assert!(own.contains("1048580 bytes") && own.contains("maximum 1048576"), "the answer is too large: {own}");
    assert_eq!(b.transport.faults().of(Fault::Oversized), 1);
}
