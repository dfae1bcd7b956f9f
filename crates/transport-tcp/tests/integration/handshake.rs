//! Responses from other protocols, and oversized ones.

use bytes::Bytes;
use coracle_transport::Fault;
use coracle_wait::until;

use crate::common::{Process, fails_with, listener_with, pair, unanswered};

const PREAMBLE: &[u8] = b"\xC0RACLE\r\n\x00\x00\x00\x03\x01";

#[tokio::test]
async fn other_protocols_versions_and_invalid_answers_are_distinguished() {
    let later = [&PREAMBLE[..11], &[9, 1]].concat();
    let oversized = [PREAMBLE, &[0xff; 4]].concat();
    let nonsense = [PREAMBLE, &[0, 0, 0, 2, 1, 0xc1]].concat();
    for (answer, fault) in [
        (b"SSH-2.0-OpenSSH_9.6\r\n".to_vec(), Fault::Garbage),
        (later, Fault::Version),
        (oversized, Fault::Oversized),
        (nonsense, Fault::Malformed),
    ] {
        let (a, b) = pair().await;
        a.add_peer_at(&b, vec![listener_with(answer).await]);
        fails_with(&a, fault).await;
    }
}

#[tokio::test]
async fn oversized_and_foreign_answers_are_rejected() {
    let b = Process::start(2).await;
    let own = unanswered(&b.address, vec![0; 1 << 20].into()).await;
    assert!(own.contains("closed"), "the answer is too large: {own}");
    until("the oversized answer is counted", || b.transport.faults().of(Fault::Oversized) == 1).await;
    let forged = listener_with([PREAMBLE, &[0xff; 4]].concat()).await;
    let answer = unanswered(&forged, Bytes::new()).await;
    assert!(answer.contains("announced"), "{answer}");
    let other = unanswered(&listener_with(b"HTTP/1.1 400 Bad Request\r\n".to_vec()).await, Bytes::new()).await;
    assert!(other.contains("does not speak") && other.contains("which is HTTP"), "{other}");
    let settings = b"\0\0\x06\x04\0\0\0\0\0\0\x03\0\0\0d".to_vec();
    let grpc = unanswered(&listener_with(settings).await, Bytes::new()).await;
    assert!(grpc.contains("which is gRPC (HTTP/2); use an address that ends with /http"), "{grpc}");
}
