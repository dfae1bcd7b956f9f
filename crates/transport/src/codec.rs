//! Wire encoding for greetings, frames and questions, for adapters that carry raw bytes.
//!
//! [`encode_packet`] appends a packet to a buffer, which can be sent in chunks of any size.
//! A [`PacketDecoder`] consumes the chunks in order and yields the packets.
//! Adapters with their own framing can encode individual greetings and frames instead.
//!
//! The encoding is MessagePack. Frames are positional arrays; greetings use field names, so that other versions can
//! read them.

mod elements;

use bytes::{Bytes, BytesMut};
use coracle_core::{GroupId, Message};
use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    Frame,
    session::{Greeting, SessionError},
};

/// Packet header size: the kind, then the content length as a big-endian `u32`.
const HEADER_LEN: usize = 5;

/// A message from one process to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet {
    /// A frame.
    Frame(Frame),
    /// A handshake message.
    Greeting(Greeting),
    /// A request outside any group, such as a bootstrap or join request.
    Question(Bytes),
    /// The answer to a question.
    Answer(Bytes),
}

impl Packet {
    /// Returns the encoded packet's first byte.
    fn kind(&self) -> u8 {
        match self {
            Packet::Frame(_) => 0,
            Packet::Greeting(_) => 1,
            Packet::Question(_) => 2,
            Packet::Answer(_) => 3,
        }
    }
}

/// Appends a packet to `out` and returns its size in bytes.
///
/// # Errors
/// Fails, leaving `out` unchanged, if the packet exceeds `bytes_max`.
pub fn encode_packet(packet: &Packet, bytes_max: usize, out: &mut Vec<u8>) -> Result<usize, SessionError> {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_LEN]);
    let encoded = match packet {
        Packet::Frame(frame) => encode_frame(frame, out),
        Packet::Greeting(greeting) => encode_greeting(greeting, out),
        Packet::Question(bytes) | Packet::Answer(bytes) => {
            out.extend_from_slice(bytes);
            Ok(())
        }
    };
    let size = out.len() - start;
    match encoded.and_then(|()| check_len(size - HEADER_LEN, bytes_max)) {
        Ok(len) => {
            out[start] = packet.kind();
            out[start + 1..start + HEADER_LEN].copy_from_slice(&len.to_be_bytes());
            Ok(size)
        }
        Err(error) => {
            out.truncate(start);
            Err(error)
        }
    }
}

/// Reassembles packets from a byte stream.
#[derive(Debug, Default)]
pub struct PacketDecoder {
    bytes: BytesMut,
}

impl PacketDecoder {
    /// Appends received bytes, which must arrive in order.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next packet and its size in bytes, or `None` if it is incomplete. A packet larger than `bytes_max`
    /// is rejected as soon as its length prefix arrives.
    ///
    /// # Errors
    /// Fails if the packet is too large or malformed. The connection must then be closed.
    pub fn next(&mut self, bytes_max: usize) -> Result<Option<(Packet, usize)>, SessionError> {
        let Some(&[kind, length @ ..]) = self.bytes.first_chunk::<HEADER_LEN>() else { return Ok(None) };
        let len = u32::from_be_bytes(length) as usize;
        check_len(len, bytes_max)?;
        let size = HEADER_LEN + len;
        if self.bytes.len() < size {
            return Ok(None);
        }
        let content = self.bytes.split_to(size).freeze().slice(HEADER_LEN..);
        if self.bytes.is_empty() {
            // Release the memory that a large packet needed.
            self.bytes = BytesMut::new();
        }
        let packet = match kind {
            0 => Packet::Frame(decode_frame(&content)?),
            1 => Packet::Greeting(decode_greeting(&content)?),
            2 => Packet::Question(content),
            3 => Packet::Answer(content),
            other => return Err(malformed(format!("unknown packet kind {other}"))),
        };
        Ok(Some((packet, size)))
    }
}

/// Checks a packet's content length against the limit.
fn check_len(len: usize, bytes_max: usize) -> Result<u32, SessionError> {
    let allowed = u32::try_from(len).ok().filter(|_| len <= bytes_max);
    allowed.ok_or_else(|| SessionError::Oversized(format!("packet too large: {len} bytes, maximum {bytes_max}")))
}

/// Appends an encoded frame to `out`.
///
/// # Errors
/// Fails if the frame cannot be encoded.
pub fn encode_frame(frame: &Frame, out: &mut Vec<u8>) -> Result<(), SessionError> {
    rmp_serde::encode::write(out, &(frame.group, &frame.message)).map_err(malformed)
}

/// Decodes a frame, rejecting any that would take far more memory than its encoded size.
///
/// # Errors
/// Fails unless `bytes` is exactly one frame.
pub fn decode_frame(bytes: &[u8]) -> Result<Frame, SessionError> {
    elements::check(bytes)?;
    let (group, message) = decode::<(GroupId, Message)>(bytes)?;
    Ok(Frame { group, message })
}

/// Appends an encoded greeting to `out`.
///
/// # Errors
/// Fails if the greeting cannot be encoded.
pub fn encode_greeting(greeting: &Greeting, out: &mut Vec<u8>) -> Result<(), SessionError> {
    rmp_serde::encode::write_named(out, greeting).map_err(malformed)
}

/// Decodes a greeting.
///
/// # Errors
/// Fails unless `bytes` is exactly one greeting.
pub fn decode_greeting(bytes: &[u8]) -> Result<Greeting, SessionError> {
    decode(bytes)
}

/// Decodes one value, rejecting trailing bytes.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, SessionError> {
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes);
    let value = T::deserialize(&mut deserializer).map_err(malformed)?;
    // Reading the next marker fails only if the input is exhausted.
    match u8::deserialize(&mut deserializer) {
        Err(rmp_serde::decode::Error::InvalidMarkerRead(_)) => Ok(value),
        _ => Err(malformed("trailing bytes")),
    }
}

fn malformed(error: impl ToString) -> SessionError {
    SessionError::Malformed(error.to_string())
}

#[cfg(test)]
mod tests {
    use coracle_core::{Body, NodeId, Term};
    use proptest::prelude::*;

    use super::*;
    use crate::Refusal;

    fn frame(commands: Vec<Bytes>) -> Packet {
        let body = Body::Propose { nonce: 1, sequence: 2, commands };
        Packet::Frame(Frame {
            group: GroupId(1),
            message: Message { from: NodeId(2), to: NodeId(1), term: Term(1), body },
        })
    }

    fn packets() -> impl Strategy<Value = Packet> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..3000).prop_map(Bytes::from);
        prop_oneof![
            proptest::collection::vec(bytes(), 0..3).prop_map(frame),
            any::<u64>().prop_map(|id| Packet::Greeting(Greeting::Refused(Refusal::Stranger { node: NodeId(id) }))),
            bytes().prop_map(Packet::Question),
            bytes().prop_map(Packet::Answer),
        ]
    }

    proptest! {
        #[test]
        fn packets_in_pieces_of_any_size_are_restored(
            packets in proptest::collection::vec(packets(), 0..5),
            piece_len in 1..5000_usize,
        ) {
            let mut out = Vec::new();
            let sizes: Vec<usize> =
                packets.iter().map(|packet| encode_packet(packet, usize::MAX, &mut out).unwrap()).collect();
            let mut decoder = PacketDecoder::default();
            let mut restored = Vec::new();
            for piece in out.chunks(piece_len) {
                decoder.push(piece);
                while let Some(packet) = decoder.next(10_000).unwrap() {
                    restored.push(packet);
                }
            }
            prop_assert_eq!(restored, packets.into_iter().zip(sizes).collect::<Vec<_>>());
        }
    }

    #[test]
    fn oversized_packet_is_not_encoded_and_rejected_by_its_length() {
        let packet = Packet::Question(Bytes::from(vec![7; 100]));
        let mut out = b"before".to_vec();
        assert!(matches!(encode_packet(&packet, 99, &mut out), Err(SessionError::Oversized(_))));
        assert_eq!(out, b"before");
        assert_eq!(encode_packet(&packet, 100, &mut out).unwrap(), HEADER_LEN + 100);
        let mut decoder = PacketDecoder::default();
        decoder.push(&out[6..6 + HEADER_LEN]);
        assert!(decoder.next(100).unwrap().is_none());
        assert!(matches!(decoder.next(99), Err(SessionError::Oversized(_))));
    }

    #[test]
    fn packet_of_an_unknown_kind_is_rejected() {
        let mut decoder = PacketDecoder::default();
        decoder.push(&[4, 0, 0, 0, 0]);
        assert!(matches!(decoder.next(100), Err(SessionError::Malformed(_))));
    }
}
