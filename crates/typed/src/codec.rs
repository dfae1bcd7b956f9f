//! The encoding of applications' values: MessagePack with names, and a limit on nesting.

use std::io::Write;

use bytes::Buf;
use serde::{Serialize, de::DeserializeOwned};

/// Maximum nesting depth of a value. Deserializers recurse, so a deeper command could overflow every replica's stack.
const DEPTH_MAX: usize = 128;

/// Appends a value.
///
/// # Errors
/// Returns the serializer's message.
pub fn encode<T: Serialize + ?Sized>(value: &T, mut out: impl Write) -> Result<(), String> {
    rmp_serde::encode::write_named(&mut out, value).map_err(|error| error.to_string())
}

/// Encodes a request, and checks that replicas will accept its depth.
///
/// # Errors
/// Returns a description of the problem.
pub fn encode_checked<T: Serialize>(value: &T) -> Result<Vec<u8>, String> {
    let mut out = Vec::with_capacity(DEPTH_MAX);
    encode(value, &mut out)?;
    check_depth(&out).map(|()| out)
}

/// Decodes a value.
///
/// # Errors
/// Returns a description of the problem. It depends on the application's version, so it must not reach the state.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    check_depth(bytes)?;
    rmp_serde::from_slice(bytes).map_err(|error| error.to_string())
}

/// Checks the depth without recursion. The deserializer's own limit does not count enums.
fn check_depth(mut bytes: &[u8]) -> Result<(), String> {
    // Each level takes at least one byte.
    if bytes.len() <= DEPTH_MAX {
        return Ok(());
    }
    // The number of values left at the current level, and at each level around it.
    let (mut left, mut outer, mut depth) = (1, [0; DEPTH_MAX], 0);
    loop {
        while left == 0 {
            if depth == 0 {
                return Ok(());
            }
            depth -= 1;
            left = outer[depth];
        }
        left -= 1;
        let children = skip_token(&mut bytes).ok_or("the value is truncated")?;
        if children > 0 {
            let too_deep = || format!("value nested too deeply: maximum {DEPTH_MAX} levels");
            *outer.get_mut(depth).ok_or_else(too_deep)? = left;
            (left, depth) = (children, depth + 1);
        }
    }
}

/// Skips a scalar, or the header of an array or map. Returns the number of values that it contains.
fn skip_token(bytes: &mut &[u8]) -> Option<u64> {
    let marker = bytes.try_get_u8().ok()?;
    let mut length = |width: usize| bytes.try_get_uint(width).ok();
    let (skipped, children) = match marker {
        0x00..=0x7f | 0xc0..=0xc3 | 0xe0..=0xff => (0, 0),
        0x80..=0x8f => (0, 2 * u64::from(marker & 0x0f)),
        0x90..=0x9f => (0, u64::from(marker & 0x0f)),
        0xa0..=0xbf => (u64::from(marker & 0x1f), 0),
        // Binary data, then extensions, which have a type byte.
        0xc4..=0xc6 => (length(1 << (marker - 0xc4))?, 0),
        0xc7..=0xc9 => (length(1 << (marker - 0xc7))? + 1, 0),
        // Floats, unsigned and signed integers, and extensions of a fixed size.
        0xca..=0xcb => (4 << (marker - 0xca), 0),
        0xcc..=0xcf => (1 << (marker - 0xcc), 0),
        0xd0..=0xd3 => (1 << (marker - 0xd0), 0),
        0xd4..=0xd8 => ((1 << (marker - 0xd4)) + 1, 0),
        // Strings, arrays and maps.
        0xd9..=0xdb => (length(1 << (marker - 0xd9))?, 0),
        0xdc..=0xdd => (0, length(2 << (marker - 0xdc))?),
        0xde..=0xdf => (0, 2 * length(2 << (marker - 0xde))?),
    };
    *bytes = bytes.get(usize::try_from(skipped).ok()?..)?;
    Some(children)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Nested {
        End,
        More(Box<Nested>),
    }

    #[test]
    fn c20_recursive_enum_cannot_overflow_the_stack() {
        let nested = |depth| (0..depth).fold(Nested::End, |inner, _| Nested::More(Box::new(inner)));
        assert_eq!(decode(&encode_checked(&nested(DEPTH_MAX)).unwrap()), Ok(nested(DEPTH_MAX)));
        assert!(encode_checked(&nested(DEPTH_MAX + 1)).unwrap_err().contains("nested too deeply"));
        assert!(decode::<Nested>(&b"\x81\xa4More".repeat(500_000)).unwrap_err().contains("nested too deeply"));
    }

    #[test]
    fn serde_attributes_round_trip() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde(untagged)]
        enum Untagged {
            Number(u8),
            Text(String),
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde(tag = "type", rename_all = "snake_case")]
        enum Tagged {
            Set {
                #[serde(default, skip_serializing_if = "Option::is_none")]
                note: Option<String>,
                #[serde(flatten)]
                rest: BTreeMap<String, Untagged>,
            },
        }
        let rest = [("a".to_owned(), Untagged::Number(1)), ("b".to_owned(), Untagged::Text("x".repeat(200)))];
        let value = Tagged::Set { note: None, rest: rest.into() };
        assert_eq!(decode(&encode_checked(&value).unwrap()), Ok(value));
    }

    proptest! {
        #[test]
        fn tokens_cover_a_value_exactly(value: (Vec<(i64, f32, f64, Option<bool>, u128)>, BTreeMap<u16, String>, Vec<u8>)) {
            let encoded = encode_checked(&(&value, Bytes::from(value.2.repeat(9)))).unwrap();
            let (mut bytes, mut left) = (&encoded[..], 1);
            while left > 0 {
                left = left - 1 + skip_token(&mut bytes).unwrap();
            }
            prop_assert!(bytes.is_empty());
        }
    }
}
