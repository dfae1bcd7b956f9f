//! The checksum that storage adapters use for records and rows.

/// Computes the CRC-32 of `head` followed by `body`, without copying them.
#[inline]
pub fn crc32(head: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(head);
    hasher.update(body);
    hasher.finalize()
}
