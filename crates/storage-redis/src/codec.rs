//! The [shared record encoding](coracle_storage::codec), for records that are named after their hash field.

use coracle_storage::{Result, codec};
use serde::{Serialize, de::DeserializeOwned};

/// Version of all records and rows. It is their first byte.
pub(crate) const VERSION: u8 = codec::VERSION;

/// Encodes a record that is stored under `name`.
pub(crate) fn seal(name: &str, value: &impl Serialize) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    codec::seal_as(format_args!("record \"{name}\""), name.as_bytes(), value, &mut out)?;
    Ok(out)
}

/// Decodes a record that [`seal`] encoded. The error describes what is wrong with the bytes.
pub(crate) fn open<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> std::result::Result<T, String> {
    codec::open(name.as_bytes(), bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_encoding_is_stable() {
        let record = seal("n", &(7_u64, Some(1_u16))).unwrap();
        assert_eq!(record[..1], [2]);
        assert_eq!(record[5..], [7, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0]);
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
