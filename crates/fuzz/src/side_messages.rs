//! The carrier for peer messages that are not part of Raft.

use bytes::Bytes;
use coracle_core::{Body, Forwarded, Index, SideMessage};
use coracle_transport::check_message;

use crate::{peers::some_frame, source::Source};

/// Checks a carrier. The first byte is its kind, and the rest its payload.
pub(crate) fn carrier(data: &[u8]) {
    let mut source = Source::new(data);
    let nonce = u64::from(source.byte());
    let outcomes = vec![Forwarded::Applied { index: Index::ZERO, reply: Bytes::copy_from_slice(source.rest()) }];
    let body = Body::ProposeResponse { nonce, sequence: 0, outcomes };
    let message = SideMessage::from_body(&body).expect("a carrier is never taken for a Raft message");
    let again = message.to_carrier();
    assert_eq!(SideMessage::from_body(&again), Some(message));
    assert_eq!(SideMessage::from_process_body(&again), Some(message));
    assert_eq!(check_message(&some_frame(again).message), Ok(()));
}

/// Returns each kind with two fields, and an unknown kind.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    (1..=11).map(|kind| [&[kind][..], &5_u64.to_le_bytes(), &9_u64.to_le_bytes()].concat()).collect()
}
