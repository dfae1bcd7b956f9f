//! Codecs: conversions of typed keys and values to bytes and back.

mod integers;
mod range;
#[cfg(any(feature = "json", feature = "msgpack"))]
mod serde_formats;
mod tuples;

use std::fmt::Display;

use bytes::Bytes;

pub use self::range::{EncodeRange, Key, Prefix};
#[cfg(feature = "json")]
pub use self::serde_formats::Json;
#[cfg(feature = "msgpack")]
pub use self::serde_formats::Msgpack;

use crate::{Error, Result};

/// Type of the keys or values of a [`Sublevel`](crate::Sublevel), and their bytes.
///
/// | Codec | Bytes | For keys |
/// |---|---|---|
/// | [`Bytes`] | The same | yes |
/// | [`String`] | UTF-8 | yes |
/// | `u8` to `u128`, `i8` to `i128` | Big-endian, with the sign bit of signed integers inverted | yes |
/// | Tuples of two to four keys | Each element, with an end mark if its length varies | yes |
/// | `()` | None | |
/// | [`Counter`] | An `i64` as decimal text, for [`increment`](crate::Sublevel::increment) | |
/// | `Json<T>` | JSON | |
/// | `Msgpack<T>` | MessagePack | |
///
/// [`Encode`] has the types that a codec accepts: `&str` and `String` for [`String`], `T` and `&T` for `Json<T>`.
/// Keys need a [`KeyCodec`], whose encodings sort as the keys do.
pub trait Codec: 'static {
    /// Decoded type.
    type Item: Send + 'static;

    /// Decodes an item from all of `bytes`.
    ///
    /// # Errors
    /// [`Error::Codec`] if `bytes` are not the encoding of one item.
    fn decode(bytes: Bytes) -> Result<Self::Item>;
}

/// Value that the codec `C` can encode.
pub trait Encode<C: ?Sized> {
    /// Appends the encoding to `out`.
    ///
    /// # Errors
    /// [`Error::Codec`] if the value has no encoding.
    fn encode(&self, out: &mut Vec<u8>) -> Result<()>;
}

/// [`Codec`] for keys. Its encodings sort as the items do, so that a range of items is a range of keys.
///
/// The default methods are right for every codec. A codec of fixed length can replace them, because its elements need no end mark.
pub trait KeyCodec: Codec {
    /// Completes an element of a tuple, whose encoding begins at `start`. [`KeyCodec::decode_element`] then finds its end, whatever bytes follow.
    fn end_element(out: &mut Vec<u8>, start: usize) {
        tuples::terminate(out, start);
    }

    /// Decodes the element at the beginning of `bytes`, and removes it from there.
    ///
    /// # Errors
    /// As for [`Codec::decode`].
    fn decode_element(bytes: &mut Bytes) -> Result<Self::Item> {
        Self::decode(tuples::split_terminated(bytes)?)
    }
}

/// [`KeyCodec`] whose keys can be selected by a [`Prefix`]: text, bytes, and tuples by their first element.
///
/// Nested tuples have the same bytes as flat ones. So `((A, B), C)` selects the keys of `(A, B, C)` by two elements.
pub trait PrefixCodec: KeyCodec {
    /// Codec of the prefix.
    type Prefix: KeyCodec;

    /// Completes a prefix, whose encoding begins at `start`. By default, it is complete.
    fn end_prefix(out: &mut Vec<u8>, start: usize) {
        let _ = (out, start);
    }
}

impl Codec for Bytes {
    type Item = Bytes;

    fn decode(bytes: Bytes) -> Result<Bytes> {
        Ok(bytes)
    }
}

impl<T: AsRef<[u8]> + ?Sized> Encode<Bytes> for T {
    fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        out.extend_from_slice(self.as_ref());
        Ok(())
    }
}

impl KeyCodec for Bytes {}

impl PrefixCodec for Bytes {
    type Prefix = Bytes;
}

impl Codec for String {
    type Item = String;

    fn decode(bytes: Bytes) -> Result<String> {
        String::from_utf8(bytes.into()).map_err(|error| invalid("UTF-8", error.as_bytes(), error.utf8_error()))
    }
}

impl<T: AsRef<str> + ?Sized> Encode<String> for T {
    fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        out.extend_from_slice(self.as_ref().as_bytes());
        Ok(())
    }
}

impl KeyCodec for String {}

impl PrefixCodec for String {
    type Prefix = String;
}

/// No value: for indexes, whose keys have all the information.
impl Codec for () {
    type Item = ();

    fn decode(bytes: Bytes) -> Result<()> {
        if bytes.is_empty() { Ok(()) } else { Err(invalid("an empty value", &bytes, "it has bytes")) }
    }
}

impl Encode<()> for () {
    fn encode(&self, _: &mut Vec<u8>) -> Result<()> {
        Ok(())
    }
}

/// Codec of values that [`Sublevel::increment`](crate::Sublevel::increment) changes: 64-bit integers as decimal text.
#[derive(Clone, Copy, Debug)]
pub struct Counter;

impl Codec for Counter {
    type Item = i64;

    fn decode(bytes: Bytes) -> Result<i64> {
        let text = str::from_utf8(&bytes).map_err(|error| invalid("an integer", &bytes, error))?;
        text.parse().map_err(|error| invalid("an integer", &bytes, error))
    }
}

impl Encode<Counter> for i64 {
    fn encode(&self, out: &mut Vec<u8>) -> Result<()> {
        out.extend_from_slice(self.to_string().as_bytes());
        Ok(())
    }
}

/// Returns the encoding of `item` after `prefix`.
pub(crate) fn encode_after<C>(prefix: &[u8], item: &(impl Encode<C> + ?Sized)) -> Result<Bytes> {
    let mut out = Vec::with_capacity(prefix.len() + 32);
    out.extend_from_slice(prefix);
    item.encode(&mut out)?;
    Ok(out.into())
}

/// Returns a key of a sublevel without the sublevel's prefix.
pub(crate) fn strip_prefix(key: &Bytes, prefix: &[u8]) -> Result<Bytes> {
    if key.starts_with(prefix) {
        return Ok(key.slice(prefix.len()..));
    }
    Err(invalid("a key of the sublevel", key, format_args!("it does not begin with \"{}\"", prefix.escape_ascii())))
}

/// Returns the error for bytes that do not decode.
fn invalid(expected: &str, bytes: &[u8], why: impl Display) -> Error {
    /// Maximum number of bytes that the error shows.
    const SHOWN_BYTES: usize = 32;
    let more = if bytes.len() > SHOWN_BYTES { "..." } else { "" };
    let shown = bytes[..bytes.len().min(SHOWN_BYTES)].escape_ascii();
    Error::Codec(format!("expected {expected}, got \"{shown}{more}\": {why}"))
}

#[cfg(test)]
mod tests;
