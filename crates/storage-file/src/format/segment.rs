//! The segment header, stored twice before the first block.

use super::{Fields, SECTOR};

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

const MAGIC: [u8; 4] = *b"CoLS";
const VERSION: u8 = 1;
/// Offset of the second copy.
const COPY: usize = 7 * SECTOR;
/// Offset of the first block.
pub(crate) const BLOCKS: usize = 8 * SECTOR;
/// Encoded size: checksum, magic, version, number, first sequence number, salt, file size.
const LEN: usize = 4 + 4 + 1 + 8 * 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// Segment number. Consecutive segments have consecutive numbers.
    pub(crate) number: u64,
    /// The first block's sequence number.
    pub(crate) first_sequence: u64,
    /// Random number mixed into every checksum in the segment, so that client data cannot pass for log structure.
    pub(crate) salt: u64,
    /// File size.
    pub(crate) bytes: u64,
}

impl SegmentHeader {
    /// Encodes all bytes before the first block.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut copy = vec![0; 4];
        copy.extend_from_slice(&MAGIC);
        copy.push(VERSION);
        for field in [self.number, self.first_sequence, self.salt, self.bytes] {
            copy.extend_from_slice(&field.to_le_bytes());
        }
        copy.resize(SECTOR, 0);
        let checksum = crc32fast::hash(&copy[4..]);
        copy[..4].copy_from_slice(&checksum.to_le_bytes());
        let mut out = vec![0; BLOCKS];
        out[..SECTOR].copy_from_slice(&copy);
        out[COPY..COPY + SECTOR].copy_from_slice(&copy);
        out
    }

    /// Returns whether both copies in the segment hold this header.
    pub(crate) fn has_both_copies(&self, segment: &[u8]) -> bool {
        [0, COPY].iter().all(|at| segment.get(*at..at + SECTOR).is_some_and(|copy| decode_copy(copy) == Ok(*self)))
    }

    /// Decodes the first valid copy. Returns a message if both are invalid.
    pub(crate) fn decode(segment: &[u8]) -> Result<SegmentHeader, String> {
        let copies = [0, COPY]
            .map(|at| segment.get(at..at + SECTOR).ok_or("the file is too short".to_owned()).and_then(decode_copy));
        let [first, second] = copies;
        first.or(second)
    }
}

fn decode_copy(sector: &[u8]) -> Result<SegmentHeader, String> {
    let fields = || {
        let mut fields = Fields(&sector[..LEN]);
        let checksum = fields.u32()?;
        let magic = fields.bytes(4)?;
        let version = fields.u8()?;
        let header = SegmentHeader {
            number: fields.u64()?,
            first_sequence: fields.u64()?,
            salt: fields.u64()?,
            bytes: fields.u64()?,
        };
        Some((checksum, magic, version, header))
    };
    let Some((checksum, magic, version, header)) = fields() else { return Err("the file is too short".into()) };
    if magic != MAGIC {
        return Err(format!("bad magic number \"{}\", expected \"{}\"", magic.escape_ascii(), MAGIC.escape_ascii()));
    }
    if checksum != crc32fast::hash(&sector[4..]) {
        return Err("header checksum mismatch".into());
    }
    if version != VERSION {
        return Err(format!("unsupported format version {version}, expected version {VERSION}"));
    }
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_to_one_header_copy_is_tolerated() {
        let header = SegmentHeader { number: 3, first_sequence: 70, salt: 0xabcd, bytes: 65536 };
        let whole = header.encode();
        assert_eq!(SegmentHeader::decode(&whole), Ok(header));
        for at in 0..BLOCKS {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x20;
            assert_eq!(SegmentHeader::decode(&damaged), Ok(header), "damaged byte {at}");
            if at < SECTOR {
                damaged[at + COPY] ^= 1;
                assert!(SegmentHeader::decode(&damaged).is_err(), "damaged byte {at} in both copies");
            }
        }
    }
}
