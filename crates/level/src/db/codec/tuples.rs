//! Tuple keys and their element terminators.
//!
//! A variable-length element is terminated by two zero bytes, and each zero byte inside it is followed by 255. An
//! element therefore sorts before any longer element that starts with it, regardless of what follows.

use bytes::{Buf, Bytes};
use coracle_kv::Result;

use super::{Codec, Encode, KeyCodec, PrefixCodec, invalid};

/// Escapes the preceding zero byte, so that it is not read as a terminator.
const ESCAPE: u8 = 255;

/// Escapes and terminates the element that starts at `start`.
pub(super) fn terminate(out: &mut Vec<u8>, start: usize) {
    if out[start..].contains(&0) {
        for byte in out.split_off(start) {
            out.push(byte);
            if byte == 0 {
                out.push(ESCAPE);
            }
        }
    }
    out.extend_from_slice(&[0, 0]);
}

/// Removes the first element from `bytes` and returns it, undoing [`terminate`].
pub(super) fn split_terminated(bytes: &mut Bytes) -> Result<Bytes> {
    let mut escapes = Vec::new();
    let mut at = 0;
    let end = loop {
        let zero = bytes[at..].iter().position(|byte| *byte == 0).map(|zero| at + zero);
        match zero.and_then(|zero| Some((zero, *bytes.get(zero + 1)?))) {
            Some((end, 0)) => break end,
            Some((zero, ESCAPE)) => {
                escapes.push(zero + 1);
                at = zero + 2;
            }
            _ => return Err(invalid("a tuple element", bytes, "missing terminator")),
        }
    };
    let element = bytes.split_to(end);
    bytes.advance(2);
    if escapes.is_empty() {
        return Ok(element);
    }
    let is_kept = |(at, byte): (usize, &u8)| escapes.binary_search(&at).is_err().then_some(*byte);
    Ok(element.iter().enumerate().filter_map(is_kept).collect())
}

macro_rules! tuple {
    ($first:ident, $($codec:ident $item:ident $at:tt),+) => {
        impl<$($codec: KeyCodec),+> Codec for ($($codec),+) {
            type Item = ($($codec::Item),+);

            fn decode(mut bytes: Bytes) -> Result<Self::Item> {
                let item = Self::decode_element(&mut bytes)?;
                if bytes.is_empty() { Ok(item) } else { Err(invalid("the end of a tuple", &bytes, "trailing bytes")) }
            }
        }

        impl<$($codec: KeyCodec, $item: Encode<$codec>),+> Encode<($($codec),+)> for ($($item),+) {
            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                $(
                    let start = out.len();
                    Encode::<$codec>::encode(&self.$at, out)?;
                    $codec::end_element(out, start);
                )+
                Ok(())
            }
        }

        impl<$($codec: KeyCodec, $item: Encode<$codec>),+> Encode<($($codec),+)> for &($($item),+) {
            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                <($($item),+) as Encode<($($codec),+)>>::encode(self, out)
            }
        }

        /// The elements are already terminated, so nested tuples encode like flat ones.
        impl<$($codec: KeyCodec),+> KeyCodec for ($($codec),+) {
            fn end_element(_: &mut Vec<u8>, _: usize) {}

            fn decode_element(bytes: &mut Bytes) -> Result<Self::Item> {
                Ok(($($codec::decode_element(bytes)?),+))
            }
        }

        impl<$($codec: KeyCodec),+> PrefixCodec for ($($codec),+) {
            type Prefix = $first;

            fn end_prefix(out: &mut Vec<u8>, start: usize) {
                $first::end_element(out, start);
            }
        }
    };
}

tuple!(A, A X 0, B Y 1);
tuple!(A, A X 0, B Y 1, C Z 2);
tuple!(A, A X 0, B Y 1, C Z 2, D W 3);
