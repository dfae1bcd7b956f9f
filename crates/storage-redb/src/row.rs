//! Row encoding. A row holds its value, or a pointer into the [value log](crate::value_log).

use coracle_storage::internal::crc32;

/// Size of a row's trailing CRC-32, which covers the key and the value.
const CHECKSUM_BYTES: usize = 4;
const POINTER_BYTES: usize = 20;

/// A value as buffers, the journal and rows store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stored<'a> {
    Inline(&'a [u8]),
    Pointer(Pointer),
}

impl Stored<'_> {
    /// Returns the stored size: the value's if it is inline, and otherwise the pointer's.
    pub(crate) fn len(self) -> usize {
        if let Stored::Inline(value) = self { value.len() } else { POINTER_BYTES }
    }
}

/// A key and its changed value, or `None` if the key was deleted.
pub(crate) type Changed<'a> = (&'a [u8], Option<Stored<'a>>);

/// A value's location in the value log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Pointer {
    pub(crate) segment: u32,
    pub(crate) offset: u64,
    pub(crate) len: u32,
    /// Checksum over the key and the value.
    pub(crate) checksum: u32,
}

impl Pointer {
    pub(crate) fn to_bytes(self) -> [u8; POINTER_BYTES] {
        let mut bytes = [0; POINTER_BYTES];
        bytes[..4].copy_from_slice(&self.segment.to_le_bytes());
        bytes[4..12].copy_from_slice(&self.offset.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.len.to_le_bytes());
        bytes[16..].copy_from_slice(&self.checksum.to_le_bytes());
        bytes
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Pointer> {
        let (segment, rest) = bytes.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let (len, checksum) = rest.split_first_chunk()?;
        Some(Pointer {
            segment: u32::from_le_bytes(*segment),
            offset: u64::from_le_bytes(*offset),
            len: u32::from_le_bytes(*len),
            checksum: u32::from_le_bytes(checksum.try_into().ok()?),
        })
    }
}

/// Replaces the content of `row` with the value or pointer and its checksum. An inverted checksum marks a pointer.
pub(crate) fn encode(key: &[u8], value: Stored<'_>, row: &mut Vec<u8>) {
    row.clear();
    let sum = match value {
        Stored::Inline(value) => {
            row.extend_from_slice(value);
            crc32(key, row)
        }
        Stored::Pointer(pointer) => {
            row.extend_from_slice(&pointer.to_bytes());
            !crc32(key, row)
        }
    };
    row.extend_from_slice(&sum.to_le_bytes());
}

/// Verifies and decodes a row. Returns `None` if it is damaged.
pub(crate) fn decode<'a>(key: &[u8], row: &'a [u8]) -> Option<Stored<'a>> {
    let (value, sum) = row.split_last_chunk::<CHECKSUM_BYTES>()?;
    match u32::from_le_bytes(*sum) ^ crc32(key, value) {
        0 => Some(Stored::Inline(value)),
        u32::MAX => Pointer::from_bytes(value).map(Stored::Pointer),
        _ => None,
    }
}

/// Returns the value in a row that never holds a pointer, or `None` if the row is damaged.
pub(crate) fn inline<'a>(key: &[u8], row: &'a [u8]) -> Option<&'a [u8]> {
    if let Stored::Inline(value) = decode(key, row)? { Some(value) } else { None }
}

/// Returns the pointer in a row, if any. Only pointer-sized rows are decoded.
pub(crate) fn pointer(key: &[u8], row: &[u8]) -> Option<Pointer> {
    let row = Some(row).filter(|row| row.len() == POINTER_BYTES + CHECKSUM_BYTES)?;
    if let Stored::Pointer(pointer) = decode(key, row)? { Some(pointer) } else { None }
}
