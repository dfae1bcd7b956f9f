//! Fuzz target for the identity file and its appended cluster IDs.

use super::{clusters, encode, parse};

/// Parses `data` as it is, and again with a valid checksum added, since a fuzzer does not guess checksums.
///
/// # Panics
/// Panics if a parsed identity changes when it is written and read again.
pub fn identity(data: &[u8]) {
    let mut with_checksum = data.to_vec();
    with_checksum.extend_from_slice(format!("checksum = {:08x}\n", crc32fast::hash(data)).as_bytes());
    for bytes in [data, &with_checksum] {
        if let Ok(identity) = parse(bytes) {
            assert_eq!(parse(encode(&identity).as_bytes()), Ok(identity));
        }
    }
    let (body, rest) = data.split_at(data.len().min(28));
    let sealed = [body, &crc32fast::hash(body).to_le_bytes(), rest].concat();
    for entries in [data, &sealed].into_iter().filter_map(|bytes| clusters::parse(bytes, 0).ok()) {
        let again: Vec<u8> = entries.iter().flat_map(|entry| clusters::encode(*entry, 0)).collect();
        assert_eq!(clusters::parse(&again, 0), Ok(entries));
    }
}
