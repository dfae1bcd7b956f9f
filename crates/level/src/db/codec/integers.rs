//! Order-preserving integer encodings.

use bytes::Bytes;
use coracle_kv::Result;

use super::{Codec, Encode, KeyCodec, invalid};

macro_rules! integers {
    ($($integer:ident)+) => {$(
        impl Codec for $integer {
            type Item = $integer;

            fn decode(bytes: Bytes) -> Result<$integer> {
                let number = <[u8; size_of::<$integer>()]>::try_from(&bytes[..]);
                let number = number.map_err(|error| invalid(stringify!($integer), &bytes, error))?;
                Ok($integer::from_be_bytes(number) ^ $integer::MIN)
            }
        }

        impl Encode<$integer> for $integer {
            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                // The XOR flips a signed integer's sign bit, so that negative numbers sort first.
                out.extend_from_slice(&(self ^ $integer::MIN).to_be_bytes());
                Ok(())
            }
        }

        impl Encode<$integer> for &$integer {
            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                <$integer as Encode<$integer>>::encode(self, out)
            }
        }

        impl KeyCodec for $integer {
            fn end_element(_: &mut Vec<u8>, _: usize) {}

            fn decode_element(bytes: &mut Bytes) -> Result<$integer> {
                $integer::decode(bytes.split_to(bytes.len().min(size_of::<$integer>())))
            }
        }
    )+};
}

integers!(u8 u16 u32 u64 u128 i8 i16 i32 i64 i128);
