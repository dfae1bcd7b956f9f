//! Encodes and decodes the bytes on disk, which `docs/internals/file-format.md` describes.

pub(crate) mod block;
pub(crate) mod record;
pub(crate) mod segment;

/// Sector size: the unit that a disk writes atomically. Blocks are sector-aligned, so that no write touches durable
/// data.
pub(crate) const SECTOR: usize = 512;

/// Consumes little-endian fields from a byte slice. Each method returns `None` if too few bytes are left.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        Some(self.array::<1>()?[0])
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        Some(u32::from_le_bytes(self.array()?))
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(self.array()?))
    }

    /// Reads the number of items that follow. Returns `None` if the remaining bytes cannot hold that many items of at
    /// least `size` bytes each.
    pub(crate) fn count(&mut self, size: usize) -> Option<usize> {
        let count = self.u32()? as usize;
        (count.checked_mul(size)? <= self.0.len()).then_some(count)
    }
}
