//! The encoding of messages: a version byte, then bincode with fixed-size little-endian integers.

use bincode::config::{self, Configuration, Fixint, Limit, LittleEndian};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Maximum size of an encoded command, query, reply or answer. It fits messages with every limit at its ceiling.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Returns the bincode configuration of all messages.
pub fn format() -> Configuration<LittleEndian, Fixint, Limit<MESSAGE_BYTES_MAX>> {
    config::legacy().with_limit::<MESSAGE_BYTES_MAX>()
}

/// Encodes a message into a buffer with initial capacity `bytes`.
pub fn encode<T: Serialize>(version: u8, message: &T, bytes: usize) -> Bytes {
    append(Vec::with_capacity(bytes), version, message)
}

/// Appends a version byte and a message to `out`.
pub fn append<T: Serialize>(mut out: Vec<u8>, version: u8, message: &T) -> Bytes {
    out.push(version);
    // Writing to memory cannot fail, and neither can these types' serializers.
    if let Err(error) = bincode::serde::encode_into_std_write(message, &mut out, format()) {
        unreachable!("a message does not encode: {error}");
    }
    out.into()
}

/// Decodes a message with the `expected` version byte. Errors call it `what`.
pub fn decode<'a, T: Deserialize<'a>>(expected: u8, what: &str, bytes: &'a [u8]) -> Result<T, String> {
    let invalid = |why: String| format!("invalid {what}: {why}");
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(invalid(format!("it has {} bytes, expected at most {MESSAGE_BYTES_MAX}", bytes.len())));
    }
    let (version, rest) = bytes.split_first().ok_or_else(|| invalid("it is empty".to_owned()))?;
    if *version != expected {
        return Err(invalid(format!("it has version {version}, expected {expected}")));
    }
    let (message, used) =
        bincode::serde::borrow_decode_from_slice(rest, format()).map_err(|error| invalid(error.to_string()))?;
    if used != rest.len() {
        return Err(invalid(format!("{} bytes follow its end", rest.len() - used)));
    }
    Ok(message)
}
