//! The payload of `FUNCTION DUMP`, in Redis's format, so that libraries can move in both directions.
//!
//! Each library is an opcode and its source code as an RDB string. The RDB version and a checksum follow.

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc};

use crate::{
    data::{Db, Result},
    resp::Reply,
    script::SOURCE_BYTES_MAX,
};

const LIBRARY: u8 = 0xf5;
/// The RDB version of Redis 7.0. Later versions store libraries in the same way.
const VERSION: u16 = 10;
const CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);
/// Tag bytes for a 32-bit length and for an LZF-compressed string.
const LONG: u8 = 0x80;
const COMPRESSED: u8 = 0xc3;

pub(super) fn encode(sources: &[Bytes]) -> Bytes {
    let mut out = Vec::new();
    for source in sources {
        out.extend([LIBRARY, LONG]);
        out.extend((source.len() as u32).to_be_bytes());
        out.extend_from_slice(source);
    }
    out.extend(VERSION.to_le_bytes());
    out.extend(CHECKSUM.checksum(&out).to_le_bytes());
    out.into()
}

/// Returns the source code of each library.
pub(super) fn decode(db: &mut Db<'_>, payload: &[u8]) -> Result<Vec<Vec<u8>>> {
    let checked = payload.split_last_chunk().filter(|(rest, sum)| CHECKSUM.checksum(rest).to_le_bytes() == **sum);
    let Some((mut rest, _version)) = checked.and_then(|(rest, _)| rest.split_last_chunk::<2>()) else {
        return Err(Reply::error("ERR DUMP payload version or checksum are wrong").into());
    };
    let mut sources = Vec::new();
    while let Some(opcode) = rest.split_off_first() {
        if *opcode != LIBRARY {
            return Err(Reply::error("ERR given type is not a function").into());
        }
        let source = string(&mut rest).ok_or_else(|| Reply::error("ERR can not read data"))?;
        db.keep(size_of_val(&source) + source.len())?;
        sources.push(source);
    }
    Ok(sources)
}

fn length(input: &mut &[u8]) -> Option<usize> {
    let (high, more) = match *input.split_off_first()? {
        first @ ..LONG => (first & 0x3f, usize::from(first >> 6)),
        LONG => (0, 4),
        _ => return None,
    };
    Some(input.split_off(..more)?.iter().fold(high.into(), |sum, byte| sum << 8 | usize::from(*byte)))
}

fn string(input: &mut &[u8]) -> Option<Vec<u8>> {
    let Some(rest) = input.strip_prefix(&[COMPRESSED]) else {
        let len = length(input)?;
        return input.split_off(..len).map(<[u8]>::to_vec);
    };
    *input = rest;
    let (compressed_len, len) = (length(input)?, length(input).filter(|len| *len <= SOURCE_BYTES_MAX)?);
    let (mut compressed, mut out) = (input.split_off(..compressed_len)?, Vec::new());
    while let Some(control) = compressed.split_off_first().filter(|_| out.len() <= len) {
        let (mut count, low) = (usize::from(control >> 5), usize::from(control & 0x1f));
        if count == 0 {
            out.extend_from_slice(compressed.split_off(..=low)?);
            continue;
        }
        if count == 7 {
            count += usize::from(*compressed.split_off_first()?);
        }
        let start = out.len().checked_sub((low << 8 | usize::from(*compressed.split_off_first()?)) + 1)?;
        // The copy may overlap its own output.
        (start..start + count + 2).for_each(|at| out.push(out[at]));
    }
    (out.len() == len).then_some(out)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn compressed_string_has_its_declared_length_or_is_rejected(len in 0..64_u8, data in vec(any::<u8>(), 0..8)) {
            let input = [&[COMPRESSED, data.len() as u8 + 2, len, 0, b'a'][..], &data].concat();
            prop_assert!(string(&mut &input[..]).is_none_or(|out| out.len() == usize::from(len)));
            prop_assert!(string(&mut &data[..]).is_none_or(|out| out.len() <= SOURCE_BYTES_MAX));
        }
    }
}
