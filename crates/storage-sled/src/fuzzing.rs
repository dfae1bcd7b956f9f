//! Fuzz targets for the store. Not a public API.

use std::{collections::BTreeMap, fmt::Debug};

use coracle_core::{Base, GroupId, SnapshotMeta};
use serde::{Serialize, de::DeserializeOwned};

pub use crate::log::fuzzing::{log, log_seeds};
use coracle_storage::{files::codec, files::identity};

use crate::{kv, mark::Mark};

/// Decodes records, identities or rows, as selected by the first byte. Everything that decodes must survive an encoding
/// round trip.
///
/// # Panics
/// If it differs.
pub fn records(data: &[u8]) {
    let Some((which, rest)) = data.split_first() else { return };
    match which % 5 {
        0 => identity::fuzzing::identity(rest),
        1 => record::<BTreeMap<GroupId, Mark>>(b"marks", rest),
        2 => record::<SnapshotMeta>(b"snapshot", rest),
        3 => record::<Base>(b"b", rest),
        _ => kv::fuzzing::row(rest),
    }
}

/// Decodes a record from the raw input, and again with a valid checksum, which a fuzzer cannot guess.
fn record<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &[u8], data: &[u8]) {
    for bytes in [data.to_vec(), sealed(name, data)] {
        let Ok(value) = codec::open::<T>(name, &bytes) else { continue };
        let mut again = Vec::new();
        assert!(codec::seal(name, &value, &mut again).is_ok());
        // A map may have a different order after it was encoded again, so compare the values.
        assert_eq!(codec::open(name, &again), Ok(value));
    }
}

/// Adds the version and checksum to the body of record `name`.
pub(crate) fn sealed(name: &[u8], body: &[u8]) -> Vec<u8> {
    [&[codec::VERSION], &coracle_storage::internal::crc32(name, body).to_le_bytes()[..], body].concat()
}

/// Encodes a record body, without version and checksum.
///
/// # Panics
/// If the value cannot be encoded.
pub fn body(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    assert!(codec::seal(b"", value, &mut bytes).is_ok());
    bytes.split_off(5)
}
