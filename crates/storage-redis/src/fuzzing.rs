//! Fuzz targets for data from the server. Not a public API.

use std::fmt::Debug;

use coracle_core::{Base, Index};
use coracle_storage::Identity;
use serde::{Serialize, de::DeserializeOwned};

use crate::codec;
pub use crate::{
    log::fuzzing::{log_fields, row_bytes, rows},
    snapshot::fuzzing::catalog,
};

/// Parses a record. The first byte selects its type.
///
/// # Panics
/// Panics if a parsed record changes when it is written and read again.
pub fn records(data: &[u8]) {
    let Some((which, rest)) = data.split_first() else { return };
    match which % 5 {
        0 => record::<Identity>("identity", rest),
        1 => record::<Base>("start", rest),
        2 => log_fields(rest),
        3 => catalog(rest),
        _ => record::<(Vec<(Index, u64)>, Option<Vec<Index>>)>("outline", rest),
    }
}

/// Checks a record as it is, and again with a valid checksum, since a fuzzer does not guess checksums.
pub(crate) fn record<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str, data: &[u8]) {
    for bytes in [data.to_vec(), sealed(name, data)] {
        if let Ok(value) = codec::open::<T>(name, &bytes) {
            // The bytes may differ: maps are written in order, but may be read in any order.
            let again = codec::seal(name, &value).map_err(|error| error.to_string());
            assert_eq!(again.and_then(|again| codec::open(name, &again)), Ok(value));
        }
    }
}

/// Returns `body` as a record with a valid checksum.
pub(crate) fn sealed(name: &str, body: &[u8]) -> Vec<u8> {
    let mut out = vec![codec::VERSION];
    out.extend_from_slice(&coracle_storage::internal::crc32(name.as_bytes(), body).to_le_bytes());
    out.extend_from_slice(body);
    out
}

/// Returns a record body, for a corpus.
///
/// # Panics
/// Panics if the value cannot be encoded.
pub fn body(value: &impl Serialize) -> Vec<u8> {
    let Ok(mut bytes) = codec::seal("", value) else { panic!("cannot encode a value for the corpus") };
    bytes.split_off(5)
}
