//! Limits the memory that a message between nodes takes once it is decoded.

use std::{any::TypeId, mem::size_of};

use bytes::Bytes;
use tonic::Status;

use crate::{
    fields::{Fields, Malformed},
    peer,
};

/// Bytes of memory that a message may take for each of its own bytes.
/// Messages of correct nodes stay below this: the worst case is an empty command, whose two bytes take 32.
const FACTOR: usize = 16;
/// Memory up to which [`FACTOR`] applies alone. Beyond it, [`FACTOR_LARGE`] applies: in large messages, items are
/// rarely this small.
const FREE_BYTES: usize = 16 << 20;
const FACTOR_LARGE: usize = 4;
/// Memory that any message may take: small messages do no harm.
const BYTES_MIN: usize = 4096;

/// A field that repeats or that contains one that does: its number, the memory of each item without its content, and
/// the fields in it.
struct Field(u64, usize, &'static [Field]);

const ENVELOPE: &[Field] =
    &[Field(1, 0, HELLO), Field(3, 0, REFUSAL), Field(4, 0, &[Field(1, size_of::<peer::Frame>(), FRAME)])];
const HELLO: &[Field] = &[Field(4, size_of::<peer::GroupHello>(), &[]), Field(5, size_of::<String>(), &[])];
const REFUSAL: &[Field] = &[Field(8, 0, &[Field(2, size_of::<String>(), &[]), Field(3, size_of::<String>(), &[])])];
const FRAME: &[Field] = &[
    // Propose, ProposeResponse, InstallSnapshot, FetchEntriesResponse.
    Field(9, 0, &[Field(3, size_of::<Bytes>(), &[])]),
    Field(10, 0, &[Field(3, size_of::<peer::Forwarded>(), &[])]),
    Field(13, 0, &[Field(1, 0, &[Field(5, 0, MEMBERSHIP)])]),
    Field(22, 0, &[Field(3, 0, &[Field(4, 0, MEMBERSHIP)])]),
];
// Lists of IDs are absent: they take no more memory than they have bytes.
const MEMBERSHIP: &[Field] = &[
    Field(2, size_of::<peer::NodeRecord>(), &[Field(3, size_of::<String>(), &[])]),
    Field(4, size_of::<peer::WaitingChange>(), &[]),
];

/// Checks that an envelope takes an acceptable amount of memory. Other messages have no repeated fields.
pub(crate) fn check(message: TypeId, bytes: &[u8]) -> Result<(), Status> {
    if message != TypeId::of::<peer::Envelope>() {
        return Ok(());
    }
    let len = bytes.len();
    let max = memory_max(len);
    match subtract(max, bytes, ENVELOPE)? {
        Some(_) => Ok(()),
        None => Err(Status::out_of_range(format!(
            "too many items in a {len}-byte message: decoding it would take more than {max} bytes"
        ))),
    }
}

fn memory_max(len: usize) -> usize {
    let large = len.saturating_mul(FACTOR_LARGE).max(FREE_BYTES);
    len.saturating_mul(FACTOR).min(large).saturating_add(BYTES_MIN)
}

/// Subtracts the memory of the items in a message from `left`. Returns `None` if it is not enough.
fn subtract(mut left: usize, bytes: &[u8], fields: &[Field]) -> Result<Option<usize>, Malformed> {
    for field in Fields(bytes) {
        let (number, content) = field?;
        let Some(Field(_, item_bytes, inner)) = fields.iter().find(|field| field.0 == number) else { continue };
        let rest = match left.checked_sub(*item_bytes) {
            Some(rest) if !inner.is_empty() => subtract(rest, content, inner)?,
            rest => rest,
        };
        let Some(rest) = rest else { return Ok(None) };
        left = rest;
    }
    Ok(Some(left))
}

#[cfg(test)]
mod tests {
    use coracle_test_scope::quick_or_full;
    use prost::Message;
    use tonic::Code;

    use super::*;
    use crate::codec::decode;

    /// Encodes a field that contains bytes.
    fn field(number: u64, content: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        prost::encode_length_delimiter((number << 3 | 2) as usize, &mut out).unwrap();
        prost::encode_length_delimiter(content.len(), &mut out).unwrap();
        out.extend_from_slice(content);
        out
    }

    fn nested(path: &[u64], content: Vec<u8>) -> Vec<u8> {
        path.iter().rev().fold(content, |content, number| field(*number, &content))
    }

    fn decoded(bytes: Vec<u8>) -> Result<peer::Envelope, Code> {
        decode(bytes.into()).map_err(|status| status.code())
    }

    /// The paths to the repeated fields of an envelope.
    const REPEATED: [&[u64]; 13] = [
        &[1, 4],
        &[1, 5],
        &[3, 8, 2],
        &[3, 8, 3],
        &[4, 1],
        &[4, 1, 9, 3],
        &[4, 1, 10, 3],
        &[4, 1, 13, 1, 5, 2],
        &[4, 1, 13, 1, 5, 2, 3],
        &[4, 1, 13, 1, 5, 4],
        &[4, 1, 22, 3, 4, 2],
        &[4, 1, 22, 3, 4, 2, 3],
        &[4, 1, 22, 3, 4, 4],
    ];

    #[test]
    fn millions_of_empty_items_are_not_decoded() {
        for path in REPEATED.iter().step_by(quick_or_full(4, 1)) {
            let (last, outer) = path.split_last().unwrap();
            let items = |count: usize| nested(outer, field(*last, &[]).repeat(count));
            assert!(decoded(items(10)).is_ok(), "{path:?}");
            assert_eq!(decoded(items(4 << 20)), Err(Code::OutOfRange), "{path:?}");
        }
    }

    #[test]
    fn every_repeated_field_is_in_the_table() {
        let code = include_str!("pb/peer.rs");
        // Two paths lead to a membership, so its three fields are in the list twice. The two lists of IDs are not in
        // it.
        assert_eq!(code.matches(", repeated, ").count(), REPEATED.len() - 3 + 2, "add the field to the tables above");
    }

    #[test]
    fn a_message_that_is_given_in_parts_counts_as_a_whole() {
        let propose = nested(&[9], field(3, &[]).repeat(1000));
        let bytes = nested(&[4, 1], propose.repeat(2000));
        assert_eq!(decoded(bytes), Err(Code::OutOfRange));
    }

    #[test]
    fn bytes_that_are_not_protobuf_are_malformed() {
        for bytes in [&[0x0b][..], &[0x0a, 5, 0], &[0xff; 11], &[0x0d, 0, 0]] {
            assert_eq!(decoded(bytes.to_vec()), Err(Code::Internal), "{bytes:?}");
        }
    }

    #[test]
    fn the_largest_batches_of_correct_nodes_are_decoded() {
        /// The most commands in the largest frame: a node's queue counts 16 bytes for each besides its content.
        const COUNT: usize = (8 << 20) / 16;
        let envelope = |body| peer::Envelope {
            content: Some(peer::envelope::Content::Frames(peer::Frames {
                frames: vec![peer::Frame { body: Some(body), ..peer::Frame::default() }],
            })),
        };
        let unknown = peer::forwarded::Outcome::Unknown(peer::forwarded::Unknown {});
        for body in [
            peer::frame::Body::Propose(peer::Propose {
                commands: vec![Bytes::from_static(b"12345678"); COUNT * 2 / 3],
                ..peer::Propose::default()
            }),
            peer::frame::Body::ProposeResponse(peer::ProposeResponse {
                outcomes: vec![peer::Forwarded { outcome: Some(unknown) }; COUNT / 2],
                ..peer::ProposeResponse::default()
            }),
        ] {
            let bytes = envelope(body).encode_to_vec();
            assert!(decode::<peer::Envelope>(bytes.into()).is_ok());
        }
    }
}
