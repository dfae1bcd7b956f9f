//! Value codecs for any serde type.

use std::{fmt, marker::PhantomData};

use bytes::Bytes;
use coracle_kv::{Error, Result};
use serde::{Serialize, de::DeserializeOwned};

use super::{Codec, Encode, invalid};

macro_rules! serde_format {
    ($(#[$docs:meta])+ $codec:ident, $format:literal, $encode:path, $decode:path) => {
        $(#[$docs])+
        pub struct $codec<T>(PhantomData<fn() -> T>);

        impl<T> fmt::Debug for $codec<T> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(stringify!($codec))
            }
        }

        impl<T: DeserializeOwned + Send + 'static> Codec for $codec<T> {
            type Item = T;

            fn decode(bytes: Bytes) -> Result<T> {
                $decode(&bytes).map_err(|error| invalid($format, &bytes, error))
            }
        }

        impl<T: Serialize> Encode<$codec<T>> for T {
            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                let error = |error| Error::Codec(format!("cannot encode value as {}: {error}", $format));
                $encode(out, self).map_err(error)
            }
        }

        impl<T: Serialize> Encode<$codec<T>> for &T {
            fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
                <T as Encode<$codec<T>>>::encode(self, out)
            }
        }
    };
}

#[cfg(feature = "json")]
serde_format!(
    /// Stores values as JSON, which other applications can read.
    Json,
    "JSON",
    serde_json::to_writer,
    serde_json::from_slice
);

#[cfg(feature = "msgpack")]
serde_format!(
    /// Stores values as MessagePack, which is more compact than JSON and supports byte strings. Structs are encoded as
    /// maps keyed by field name.
    Msgpack,
    "MessagePack",
    rmp_serde::encode::write_named,
    rmp_serde::from_slice
);
