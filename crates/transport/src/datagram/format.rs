//! The datagram wire format.

/// Format version, sent as every datagram's first byte.
const FORMAT: u8 = 1;
/// Header size: two single bytes and five integers.
pub(super) const HEADER_LEN: usize = 2 + 5 * 8;

/// A datagram between a connection's two ends, each of which has a random ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Datagram<'a> {
    /// The receiver's ID, or 0 in a connection request.
    pub(super) to: u64,
    /// The sender's ID.
    pub(super) from: u64,
    /// Whether the sending end is closed.
    pub(super) is_closed: bool,
    /// Whether the sender's receive window is full.
    pub(super) is_full: bool,
    /// Cumulative acknowledgement: the first segment that the sender has not received.
    pub(super) missing: u64,
    /// Selective acknowledgement: one bit per segment after `missing`, starting at bit 0.
    pub(super) received: u64,
    /// Sequence number of the segment in `data`.
    pub(super) number: u64,
    /// A stream segment, or empty if there is nothing to send.
    pub(super) data: &'a [u8],
}

impl<'a> Datagram<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let flags = u8::from(self.is_closed) | (u8::from(self.is_full) << 1);
        let mut out = Vec::with_capacity(HEADER_LEN + self.data.len());
        out.extend_from_slice(&[FORMAT, flags]);
        for number in [self.to, self.from, self.missing, self.received, self.number] {
            out.extend_from_slice(&number.to_be_bytes());
        }
        out.extend_from_slice(self.data);
        out
    }

    /// Decodes a datagram, or returns `None` if the bytes are not a valid datagram.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<Datagram<'a>> {
        let (&[format, flags], mut rest) = bytes.split_first_chunk::<2>()?;
        let mut numbers = [0; 5];
        for number in &mut numbers {
            let (bytes, after) = rest.split_first_chunk::<8>()?;
            *number = u64::from_be_bytes(*bytes);
            rest = after;
        }
        let [to, from, missing, received, number] = numbers;
        let is_closed = flags & 1 != 0;
        let is_full = flags & 2 != 0;
        let is_valid = format == FORMAT && flags <= 3 && from != 0;
        is_valid.then_some(Datagram { to, from, is_closed, is_full, missing, received, number, data: rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagram_has_its_golden_bytes() {
        let datagram = Datagram {
            to: 1,
            from: 2,
            is_closed: false,
            is_full: true,
            missing: 3,
            received: 4,
            number: 5,
            data: b"boat",
        };
        let bytes = datagram.encode();
        let numbers: Vec<u8> = (1..=5).flat_map(u64::to_be_bytes).collect();
        assert_eq!(bytes, [&[1, 2][..], &numbers, b"boat"].concat());
        assert_eq!(Datagram::decode(&bytes), Some(datagram));
    }

    #[test]
    fn other_bytes_are_no_datagram() {
        let valid = [&[1, 0][..], &[1; 40]].concat();
        assert!(Datagram::decode(&valid).is_some());
        assert!(Datagram::decode(&valid[..HEADER_LEN - 1]).is_none());
        for (at, byte) in [(0, 2), (1, 4)] {
            let mut other = valid.clone();
            other[at] = byte;
            assert!(Datagram::decode(&other).is_none(), "{byte} at {at}");
        }
        assert!(Datagram::decode(&[&[1, 0][..], &[0; 40]].concat()).is_none(), "no end has the number 0");
    }
}
