//! Record encoding, which is public as `files::codec`. It is separate so that adapters without files can use it.

use crate::{Result, StorageError, internal::crc32};
use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt::Display;

/// Record format version, stored in the first byte.
pub const VERSION: u8 = 2;
/// Size of version and checksum in bytes.
const HEADER: usize = 1 + 4;
/// Maximum size of a record in bytes. It limits how much memory a wrong length can reserve.
const RECORD_BYTES_MAX: usize = 16 * 1024 * 1024;

type Config = Configuration<LittleEndian, Fixint, Limit<RECORD_BYTES_MAX>>;

const CONFIG: Config = bincode::config::legacy().with_limit::<RECORD_BYTES_MAX>();

/// Encodes a record into `out`, replacing its contents.
///
/// # Errors
/// Fails if the record is too large or cannot be encoded.
pub fn seal(name: &[u8], value: &impl Serialize, out: &mut Vec<u8>) -> Result<()> {
    seal_as("record", name, value, out)
}

/// Like [`seal`], but errors call the record `label`.
pub fn seal_as(label: impl Display, name: &[u8], value: &impl Serialize, out: &mut Vec<u8>) -> Result<()> {
    out.clear();
    out.resize(HEADER, VERSION);
    bincode::serde::encode_into_std_write(value, out, CONFIG)
        .map_err(|error| StorageError::Invalid(format!("cannot encode a {label}: {error}")))?;
    if out.len() > RECORD_BYTES_MAX {
        let len = out.len();
        return Err(StorageError::Invalid(format!("{label} too large: {len} bytes, maximum {RECORD_BYTES_MAX}")));
    }
    let checksum = crc32(name, &out[HEADER..]);
    out[1..HEADER].copy_from_slice(&checksum.to_le_bytes());
    Ok(())
}

/// Decodes a record encoded by [`seal`].
///
/// # Errors
/// Fails with a description of what is wrong with the bytes.
pub fn open<T: DeserializeOwned>(name: &[u8], bytes: &[u8]) -> std::result::Result<T, String> {
    let Some((header, body)) = bytes.split_at_checked(HEADER) else {
        return Err(format!("record too short: {} bytes, expected at least {HEADER}", bytes.len()));
    };
    if header[0] != VERSION {
        return Err(format!("unsupported record version {}, expected version {VERSION}", header[0]));
    }
    if header[1..] != crc32(name, body).to_le_bytes() {
        return Err("checksum mismatch".into());
    }
    let (value, consumed) = bincode::serde::decode_from_slice(body, CONFIG)
        .map_err(|error| format!("cannot decode the record: {error}"))?;
    if consumed != body.len() {
        return Err(format!("{} trailing bytes after the record", body.len() - consumed));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use coracle_core::{Base, Index, Membership, NodeId, Term};

    use super::*;

    #[test]
    fn record_encoding_is_stable() {
        let mut out = vec![9; 100];
        seal(b"n", &(7_u64, Some(1_u16)), &mut out).unwrap();
        assert_eq!(out[..1], [2]);
        assert_eq!(out[HEADER..], [7, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0]);
        assert_eq!(open::<(u64, Option<u16>)>(b"n", &out), Ok((7, Some(1))));
    }

    /// Stores save a `Base` through serde. Version 0.1.4 has produced these bytes.
    #[test]
    fn c26_base_keeps_its_released_encoding() {
        let voter = Membership::of_voters([NodeId(1)]);
        let changing = Membership { changes: vec![vec![NodeId(2)], vec![NodeId(3)]], ..voter.clone() };
        // Everything before the membership's changes.
        let head = "0900000000000000020000000000000004000000000000000100000000000000000100000000000000010000000000\
                    00000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000";
        let changes = "01000000000000000200000000000000 01000000000000000300000000000000";
        let trailer = "0200000000000000ffffffffffffffff1300000000000000";
        for (membership, lists) in [
            (voter.clone(), "0000000000000000".to_owned()),
            (voter.with_format(19), format!("0100000000000000 {trailer}")),
            (changing.with_format(19), format!("0300000000000000 {changes} {trailer}")),
        ] {
            let base =
                Base { index: Index(9), term: Term(2), membership_index: Index(4), membership: Some(membership) };
            let mut out = Vec::new();
            seal(b"n", &base, &mut out).unwrap();
            assert_eq!(hex::encode(&out[HEADER..]), format!("{head}{lists}").replace(' ', ""));
            assert_eq!(open(b"n", &out), Ok(base));
        }
    }

    #[test]
    fn invalid_record_is_rejected_with_reason() {
        let mut out = Vec::new();
        seal(b"n", &(7_u64, 8_u64), &mut out).unwrap();
        for at in 0..out.len() {
            let mut damaged = out.clone();
            damaged[at] ^= 0x10;
            assert!(open::<(u64, u64)>(b"n", &damaged).is_err(), "byte {at} was flipped");
            assert!(open::<(u64, u64)>(b"n", &out[..at]).is_err(), "cut after {at} bytes");
        }
        assert!(open::<(u64, u64)>(b"m", &out).unwrap_err().contains("checksum"));
        assert!(open::<u64>(b"n", &out).unwrap_err().contains("8 trailing bytes"));
    }
}
