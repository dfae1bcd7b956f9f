//! The codec used by the generated clients and servers, which checks each message before decoding it.
//!
//! A two-byte item on the wire can take dozens of bytes once decoded.
//! Without this check, one maximum-size message could allocate many times its size before any handler could reject it.

use std::{any::TypeId, marker::PhantomData};

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder},
};
use tonic_prost::{ProstCodec, ProstEncoder};

/// The codec for streaming calls. Encodes like [`ProstCodec`], and decodes with [`decode`].
#[derive(Debug)]
pub(crate) struct Bounded<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Bounded<T, U> {
    fn default() -> Self {
        Bounded(PhantomData)
    }
}

impl<T: Message + Send + 'static, U: Message + Default + Send + 'static> Codec for Bounded<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = Bounded<T, U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::default())
    }

    fn decoder(&mut self) -> Self::Decoder {
        Bounded::default()
    }
}

impl<T, U: Message + Default + 'static> Decoder for Bounded<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode(buf.copy_to_bytes(buf.remaining())).map(Some)
    }
}

/// Decodes a message, as the generated clients and servers do.
///
/// # Errors
/// - `INTERNAL` if the bytes are not a valid message of this type.
/// - `INVALID_ARGUMENT`, with an encoded `Error`, if a key-value request has more items than any node accepts.
/// - `OUT_OF_RANGE` if a peer message would take far more memory than its encoded size.
pub fn decode<U: Message + Default + 'static>(bytes: Bytes) -> Result<U, Status> {
    let message = TypeId::of::<U>();
    #[cfg(feature = "client")]
    crate::item_limit::check(message, &bytes)?;
    #[cfg(feature = "peer")]
    crate::memory_limit::check(message, &bytes)?;
    U::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}
