//! Counts a packet's elements before decoding it, because a one-byte element can take fifty bytes of memory once
//! decoded.

use crate::session::SessionError;

/// Element count that every packet is allowed. The largest command batch that a node sends has half as many.
const ELEMENTS_MIN: usize = 1 << 20;
/// Minimum bytes per element in a packet with more elements than that.
const BYTES_PER_ELEMENT: usize = 8;

/// Checks that the arrays and maps in `body` do not have too many elements.
pub(crate) fn check(body: &[u8]) -> Result<(), SessionError> {
    // An element takes at least one byte.
    if body.len() <= ELEMENTS_MIN {
        return Ok(());
    }
    let max = (body.len() / BYTES_PER_ELEMENT).max(ELEMENTS_MIN);
    let mut count: usize = 0;
    let mut rest = body;
    while let Some((&marker, after)) = rest.split_first() {
        rest = after;
        let (elements, skipped) = match marker {
            0x80..=0x8f => (usize::from(marker & 0x0f) * 2, 0),
            0x90..=0x9f => (usize::from(marker & 0x0f), 0),
            0xa0..=0xbf => (0, usize::from(marker & 0x1f)),
            0xc4 | 0xd9 => (0, read_length(&mut rest, 1)?),
            0xc5 | 0xda => (0, read_length(&mut rest, 2)?),
            0xc6 | 0xdb => (0, read_length(&mut rest, 4)?),
            // An extension's type byte precedes its data.
            0xc7 => (0, read_length(&mut rest, 1)? + 1),
            0xc8 => (0, read_length(&mut rest, 2)? + 1),
            0xc9 => (0, read_length(&mut rest, 4)?.saturating_add(1)),
            0xcc | 0xd0 => (0, 1),
            0xcd | 0xd1 => (0, 2),
            0xca | 0xce | 0xd2 => (0, 4),
            0xcb | 0xcf | 0xd3 => (0, 8),
            0xd4..=0xd8 => (0, 1 + (1 << (marker - 0xd4))),
            0xdc => (read_length(&mut rest, 2)?, 0),
            0xdd => (read_length(&mut rest, 4)?, 0),
            0xde => (read_length(&mut rest, 2)? * 2, 0),
            0xdf => (read_length(&mut rest, 4)?.saturating_mul(2), 0),
            // Small integers, nil, booleans and the unused marker.
            _ => (0, 0),
        };
        count = count.saturating_add(elements);
        if count > max {
            let text = format!("packet too large: at least {count} elements, maximum {max}");
            return Err(SessionError::Oversized(text));
        }
        rest = rest.get(skipped..).ok_or_else(truncated)?;
    }
    Ok(())
}

/// Reads a length field that is `bytes` wide.
fn read_length(rest: &mut &[u8], bytes: usize) -> Result<usize, SessionError> {
    let (length, after) = rest.split_at_checked(bytes).ok_or_else(truncated)?;
    *rest = after;
    Ok(length.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
}

fn truncated() -> SessionError {
    SessionError::Malformed("it is truncated".to_owned())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::{Body, Forwarded, GroupId, Index, Message, NodeId, Term};

    use super::*;
    use crate::{
        Fault, Frame,
        codec::{decode_frame, encode_frame},
    };

    fn encoded(body: Body) -> Vec<u8> {
        let frame =
            Frame { group: GroupId(1), message: Message { from: NodeId(2), to: NodeId(1), term: Term(1), body } };
        let mut out = Vec::new();
        encode_frame(&frame, &mut out).unwrap();
        out
    }

    fn commands(commands: Vec<Bytes>) -> Body {
        Body::Propose { nonce: 0, sequence: 0, commands }
    }

    #[test]
    fn millions_of_empty_items_are_not_decoded() {
        // Replace the array holding a single one-byte command with an array of many empty commands, one byte each.
        let mut body = encoded(commands(vec![Bytes::from_static(b"x")]));
        assert_eq!(body.split_off(body.len() - 4), [0x91, 0xc4, 1, b'x']);
        let count: u32 = 4 << 20;
        body.push(0xdd);
        body.extend(count.to_be_bytes());
        body.resize(body.len() + count as usize, 0xa0);
        let error = decode_frame(&body).unwrap_err();
        assert_eq!(error.fault(), Some(Fault::Oversized), "{error}");
    }

    #[test]
    fn the_largest_batches_of_correct_nodes_are_decoded() {
        /// Maximum number of commands in the largest frame: a node's queue counts 16 bytes of overhead for each.
        const COUNT: usize = (8 << 20) / 16;
        let applied = Forwarded::Applied { index: Index(1 << 40), reply: Bytes::new() };
        for body in [
            commands(vec![Bytes::from_static(b"12345678"); COUNT * 2 / 3]),
            Body::ProposeResponse { nonce: 0, sequence: 0, outcomes: vec![applied; COUNT / 4] },
            Body::ProposeResponse { nonce: 0, sequence: 0, outcomes: vec![Forwarded::Busy; COUNT] },
            commands(vec![vec![0xdd; 7 << 20].into()]),
        ] {
            decode_frame(&encoded(body)).unwrap();
        }
    }

    #[test]
    fn every_marker_is_skipped_together_with_its_data() {
        let padding = || [&[0xc6, 0, 0x10, 0, 0][..], &[0xdd; 1 << 20]].concat();
        for marker in 0..=u8::MAX {
            // The zeros decode as empty lengths or fixed-size data, so the parser resynchronizes on the padding after
            // any marker.
            let bytes = [&[marker][..], &[0; 40], &padding()].concat();
            assert!(check(&bytes).is_ok(), "{marker:02x}");
        }
        for cut in [&[0xc6, 0, 0][..], &[0xc6, 0, 0x10, 0, 1], &[0xcf, 0]] {
            let bytes = [&padding()[..], cut].concat();
            assert!(matches!(check(&bytes), Err(SessionError::Malformed(_))), "{cut:02x?}");
        }
    }
}
