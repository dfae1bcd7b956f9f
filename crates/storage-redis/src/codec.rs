//! Encoding of small records: a version, a checksum over the record's name and its body, and bincode's fixed-width
//! encoding.

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use coracle_storage::{Result, StorageError, crc32};
use serde::{Serialize, de::DeserializeOwned};

/// Version of all records and rows. It is their first byte.
pub(crate) const VERSION: u8 = 2;
/// Size of version and checksum in bytes.
const HEADER: usize = 1 + 4;
/// Maximum record size, which limits how much memory a corrupt length can allocate.
const RECORD_BYTES_MAX: usize = 16 * 1024 * 1024;

type Config = Configuration<LittleEndian, Fixint, Limit<RECORD_BYTES_MAX>>;

const CONFIG: Config = bincode::config::legacy().with_limit::<RECORD_BYTES_MAX>();

/// Encodes a record that is stored under `name`.
pub(crate) fn seal(name: &str, value: &impl Serialize) -> Result<Vec<u8>> {
    let mut out = vec![VERSION; HEADER];
    bincode::serde::encode_into_std_write(value, &mut out, CONFIG)
        .map_err(|error| StorageError::Invalid(format!("cannot encode the record \"{name}\": {error}")))?;
    if out.len() > RECORD_BYTES_MAX {
        return Err(StorageError::Invalid(format!(
            "record \"{name}\" too large: {} bytes, maximum {RECORD_BYTES_MAX}",
            out.len()
        )));
    }
    let checksum = crc32(name.as_bytes(), &out[HEADER..]);
    out[1..HEADER].copy_from_slice(&checksum.to_le_bytes());
    Ok(out)
}

/// Decodes a record that [`seal`] encoded. The error describes what is wrong with the bytes.
pub(crate) fn open<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> std::result::Result<T, String> {
    let Some((header, body)) = bytes.split_at_checked(HEADER) else {
        return Err(format!("record too short: {} bytes, expected at least {HEADER}", bytes.len()));
    };
    if header[0] != VERSION {
        return Err(format!("unsupported record version {}, expected version {VERSION}", header[0]));
    }
    if header[1..] != crc32(name.as_bytes(), body).to_le_bytes() {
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
    use super::*;

    #[test]
    fn record_encoding_is_stable() {
        let record = seal("n", &(7_u64, Some(1_u16))).unwrap();
        assert_eq!(record[..1], [2]);
        assert_eq!(record[HEADER..], [7, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0]);
        assert_eq!(open::<(u64, Option<u16>)>("n", &record), Ok((7, Some(1))));
    }

    #[test]
    fn invalid_record_is_rejected_with_reason() {
        let record = seal("n", &(7_u64, 8_u64)).unwrap();
        for at in 0..record.len() {
            let mut damaged = record.clone();
            damaged[at] ^= 0x10;
            assert!(open::<(u64, u64)>("n", &damaged).is_err(), "byte {at} was flipped");
            assert!(open::<(u64, u64)>("n", &record[..at]).is_err(), "cut after {at} bytes");
        }
        assert!(open::<(u64, u64)>("m", &record).unwrap_err().contains("checksum"));
        assert!(open::<u64>("n", &record).unwrap_err().contains("8 trailing bytes"));
    }
}
