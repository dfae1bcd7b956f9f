//! Reads lengths and strings, and computes the checksum along the way.

use std::io::{self, Read};

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc, Digest, Table};

use crate::{Error, Limits, template::Templates};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
/// Tags for 32-bit and 64-bit lengths.
pub(crate) const LONG: u8 = 0x80;
pub(crate) const VERY_LONG: u8 = 0x81;
/// LZF's best compression ratio: three bytes stand for 264.
const EXPANSION_MAX: u64 = 88;
/// Number of bytes that are allocated before they have been read, so that a false length wastes little memory.
const STEP_BYTES: usize = 64 << 10;

pub(crate) struct Input<R> {
    pub(crate) reader: R,
    pub(crate) version: u16,
    pub(crate) limits: Limits,
    pub(crate) digest: Digest<'static, u64, Table<16>>,
    /// The size of a string that was skipped because it exceeds the limit.
    pub(crate) skipped: Option<u64>,
    /// Maximum total size of a stream's nodes, after decompression.
    pub(crate) stream_bytes_max: u64,
    /// The number of idempotency IDs that were skipped in streams.
    pub(crate) idempotency_ids: u64,
    pub(crate) templates: Templates,
}

impl<R: Read> Input<R> {
    pub(crate) fn new(reader: R, version: u16, limits: Limits) -> Input<R> {
        Input {
            reader,
            version,
            limits,
            digest: CHECKSUM.digest(),
            skipped: None,
            stream_bytes_max: u64::MAX,
            idempotency_ids: 0,
            templates: Templates::default(),
        }
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<()> {
        self.reader.read_exact(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => Error::Truncated,
            _ => Error::Io(error),
        })?;
        self.digest.update(buffer);
        Ok(())
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).map(|()| bytes)
    }

    pub(crate) fn byte(&mut self) -> Result<u8> {
        self.array().map(u8::from_le_bytes)
    }

    pub(crate) fn time(&mut self) -> Result<i64> {
        self.array().map(i64::from_le_bytes)
    }

    pub(crate) fn length(&mut self) -> Result<u64> {
        let tag = self.byte()?;
        self.length_after(tag)
    }

    fn length_after(&mut self, tag: u8) -> Result<u64> {
        Ok(match tag {
            ..0x40 => tag.into(),
            0x40..LONG => u16::from_be_bytes([tag & 0x3f, self.byte()?]).into(),
            LONG => u32::from_be_bytes(self.array()?).into(),
            VERY_LONG => u64::from_be_bytes(self.array()?),
            _ => return Err(Error::Invalid("length")),
        })
    }

    /// Reads a string. One that exceeds the limit is [skipped](Input::skipped), and the result is empty.
    pub(crate) fn string(&mut self) -> Result<Bytes> {
        let number = match self.byte()? {
            0xc0 => i8::from_le_bytes(self.array()?).into(),
            0xc1 => i16::from_le_bytes(self.array()?).into(),
            0xc2 => i32::from_le_bytes(self.array()?),
            0xc3 => return self.compressed(),
            tag => {
                let len = self.length_after(tag)?;
                return self.stored(len, len).map(|bytes| bytes.unwrap_or_default().into());
            }
        };
        Ok(number.to_string().into())
    }

    /// Skips a string of any size.
    pub(crate) fn skip_string(&mut self) -> Result<()> {
        let skipped = self.skipped;
        self.string()?;
        self.skipped = skipped;
        Ok(())
    }

    fn compressed(&mut self) -> Result<Bytes> {
        let stored_len = self.length()?;
        let len = self.length()?;
        if len > stored_len.saturating_mul(EXPANSION_MAX) {
            return Err(Error::Invalid("compressed string"));
        }
        let Some(stored) = self.stored(stored_len, len.max(stored_len))? else { return Ok(Bytes::new()) };
        let mut out = vec![0; len as usize];
        match lzf_rust::decompress(&stored, &mut out) {
            Ok(written) if written == out.len() => Ok(out.into()),
            _ => Err(Error::Invalid("compressed string")),
        }
    }

    /// Reads `len` bytes, or skips them if `size` exceeds the limit.
    pub(crate) fn stored(&mut self, mut len: u64, size: u64) -> Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        let fits = size <= self.limits.string_bytes_max as u64;
        while len > 0 {
            let start = if fits { bytes.len() } else { 0 };
            let step = len.min(STEP_BYTES as u64);
            bytes.resize(start + step as usize, 0);
            self.fill(&mut bytes[start..])?;
            len -= step;
        }
        if !fits {
            self.skipped = Some(size);
        }
        Ok(fits.then_some(bytes))
    }

    /// Fails if a string has been skipped since the last call.
    pub(crate) fn check_skipped(&mut self) -> Result<()> {
        let max = self.limits.string_bytes_max;
        let error = |size| Error::TooLarge(format!("value too large: {size} bytes, maximum {max}"));
        self.skipped.take().map_or(Ok(()), |size| Err(error(size)))
    }
}
