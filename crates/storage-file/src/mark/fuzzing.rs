//! Helpers to fuzz the mark.

use super::{SECTOR, decode, encode};

/// Decodes a slot from the raw input, and again with a valid checksum, which a fuzzer cannot guess.
///
/// # Panics
/// If a decoded mark differs after encoding and decoding it again.
pub(crate) fn slot(data: &[u8]) {
    let mut mended = data.to_vec();
    mended.resize(SECTOR, 0);
    let checksum = crc32fast::hash(&mended[4..]);
    mended[..4].copy_from_slice(&checksum.to_le_bytes());
    for slot in [data, &mended] {
        // `Mark::open` replaces a file of any other size before it decodes a slot.
        if let Some(sequence) = (slot.len() == SECTOR).then(|| decode(slot)).flatten() {
            assert_eq!(decode(&encode(sequence)), Some(sequence));
        }
    }
}

/// Encodes a slot without the zeros after it.
pub(crate) fn body(sequence: u64) -> Vec<u8> {
    encode(sequence)[..16].to_vec()
}
