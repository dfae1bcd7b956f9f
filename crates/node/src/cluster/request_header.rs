//! The header of a request between processes: a tag, and little-endian numbers.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A request's first byte. Bootstrap questions start with 2, or with `0xa5` if they are in an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tag {
    /// Asks for the applied index or, without any numbers, for the clock.
    Applied = 0xa1,
    Metadata = 0xa2,
    LoadedState = 0xa3,
    Application = 0xa4,
    Node = 0xa6,
    Removal = 0xa7,
    Report = 0xa8,
    OutdatedRecord = 0xa9,
    Addresses = 0xaa,
    Replace = 0xab,
    HashDetails = 0xac,
    Archive = 0xad,
}

impl Tag {
    pub(crate) fn encode(self, numbers: &[u64], payload: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(1 + size_of_val(numbers) + payload.len());
        out.put_u8(self as u8);
        numbers.iter().for_each(|number| out.put_u64_le(*number));
        out.put_slice(payload);
        out.freeze()
    }

    /// Returns a request's numbers and payload, unless it is truncated or has another tag.
    pub(crate) fn decode<const N: usize>(self, request: &[u8]) -> Option<([u64; N], &[u8])> {
        let (mut header, payload) = request.strip_prefix(&[self as u8])?.split_at_checked(size_of::<[u64; N]>())?;
        Some((std::array::from_fn(|_| header.get_u64_le()), payload))
    }
}

#[cfg(test)]
mod tests {
    use coracle_replica::{Envelope, Inquiry, Wire};

    use super::Tag::*;

    #[test]
    fn c26_headers_keep_the_bytes_of_0_1_3_and_do_not_overlap() {
        let tags =
            [Applied, Metadata, LoadedState, Application, Node, Removal, Report, OutdatedRecord, Addresses, Replace];
        for (tag, byte) in tags.into_iter().zip([0xa1, 0xa2, 0xa3, 0xa4, 0xa6, 0xa7, 0xa8, 0xa9, 0xaa, 0xab]) {
            let request = tag.encode(&[0x0102], b"x");
            assert_eq!(request[..], [byte, 2, 1, 0, 0, 0, 0, 0, 0, b'x']);
            assert_eq!(tag.decode::<1>(&request[..8]), None);
            assert!(Inquiry::decode(&request).is_err() && Envelope::decode(&request).is_err());
            for other in tags {
                assert_eq!(other.decode(&request), (other == tag).then_some(([0x0102], &b"x"[..])));
            }
        }
    }
}
