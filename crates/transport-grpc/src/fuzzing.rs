//! Fuzz target bodies. Not part of the public API.

use bytes::Bytes;
use coracle_proto::codec;
use coracle_transport::{Frame, Hello, Refusal, session::Greeting};
use prost::Message;

use crate::{
    convert::{Content, decode_envelope, decode_frame, encode_frame, encode_greeting},
    pb,
};

/// Checks that a valid envelope survives an encode and decode round trip.
///
/// # Panics
/// Panics if the round trip changes it.
pub fn envelope(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let Ok(envelope) = codec::decode::<pb::Envelope>(bytes.clone()) else { return };
    assert_eq!(pb::Envelope::decode(bytes).as_ref(), Ok(&envelope));
    match decode_envelope(envelope) {
        Ok(Content::Frames(frames)) => frames.into_iter().for_each(frame),
        Ok(Content::Greeting(greeting)) => {
            let again = pb::Envelope::decode(greeting_bytes(greeting.clone()).as_slice());
            match again.map(decode_envelope) {
                Ok(Ok(Content::Greeting(again))) => assert_eq!(again, greeting),
                other => panic!("{greeting:?} does not decode again: {other:?}"),
            }
        }
        Ok(Content::RefusedOtherwise(_)) | Err(_) => {}
    }
}

fn frame(frame: pb::Frame) {
    let Ok(frame) = decode_frame(frame) else { return };
    let bytes = encode_frame(frame.clone()).encode_to_vec();
    let Ok(again) = pb::Frame::decode(Bytes::from(bytes)) else { panic!("{frame:?} does not decode again") };
    assert_eq!(decode_frame(again), Ok(frame));
}

fn greeting_bytes(greeting: Greeting) -> Vec<u8> {
    encode_greeting(greeting).encode_to_vec()
}

/// Encodes a hello in an envelope.
pub fn hello_bytes(hello: &Hello) -> Vec<u8> {
    greeting_bytes(Greeting::Hello(hello.clone().into()))
}

/// Encodes a refusal in an envelope.
pub fn refusal_bytes(refusal: &Refusal) -> Vec<u8> {
    greeting_bytes(Greeting::Refused(refusal.clone()))
}

/// Encodes frames in an envelope.
pub fn frames_bytes(frames: Vec<Frame>) -> Vec<u8> {
    let frames = frames.into_iter().map(encode_frame).collect();
    pb::Envelope { content: Some(pb::envelope::Content::Frames(pb::Frames { frames })) }.encode_to_vec()
}
