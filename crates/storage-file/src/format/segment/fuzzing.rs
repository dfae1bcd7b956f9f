//! Fuzzing helpers for the segment header.

use super::{BLOCKS, COPY, SECTOR, SegmentHeader};

/// Decodes a header from the raw input, and again with a valid checksum, which a fuzzer cannot guess.
///
/// # Panics
/// If a decoded header differs after encoding and decoding it again.
pub(crate) fn header(data: &[u8]) {
    let mut sector = data.to_vec();
    sector.resize(SECTOR, 0);
    let checksum = crc32fast::hash(&sector[4..]);
    sector[..4].copy_from_slice(&checksum.to_le_bytes());
    let mut mended = vec![0; BLOCKS];
    let at = if data.len().is_multiple_of(2) { 0 } else { COPY };
    mended[at..at + SECTOR].copy_from_slice(&sector);
    for bytes in [data, &mended] {
        if let Ok(header) = SegmentHeader::decode(bytes) {
            assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
        }
    }
}

/// Encodes a header without the zeros after it.
pub(crate) fn body(header: &SegmentHeader) -> Vec<u8> {
    header.encode()[..super::LEN].to_vec()
}
