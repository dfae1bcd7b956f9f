//! Codecs, which convert typed keys and values to and from bytes.

mod integers;
mod range;
#[cfg(any(feature = "json", feature = "msgpack"))]
mod serde_formats;
mod tuples;

use std::fmt::Display;

use bytes::Bytes;
use coracle_kv::{Error, Result};

pub use self::range::{EncodeRange, Key, Prefix};
#[cfg(feature = "json")]
pub use self::serde_formats::Json;
#[cfg(feature = "msgpack")]
pub use self::serde_formats::Msgpack;

/// Maps a [`Sublevel`](crate::Sublevel)'s key or value type to bytes.
///
/// | Codec | Encoding | Usable as a key |
/// |---|---|---|
/// | [`Bytes`] | Unchanged | yes |
/// | [`String`] | UTF-8 | yes |
/// | `u8` to `u128`, `i8` to `i128` | Big-endian, with the sign bit of signed integers inverted | yes |
/// | Tuples of two to four keys | Each element in turn, with a terminator if its length varies | yes |
/// | `()` | Empty | |
/// | [`Counter`] | An `i64` as decimal text, for [`increment`](crate::Sublevel::increment) | |
/// | `Json<T>` | JSON | |
/// | `Msgpack<T>` | MessagePack | |
///
/// [`Encode`] defines which types a codec accepts: `&str` and `String` for [`String`], `T` and `&T` for `Json<T>`.
/// Keys require an order-preserving [`KeyCodec`].
pub trait Codec: 'static {
    /// The decoded type.
    type Item: Send + 'static;

    /// Decodes an item from all of `bytes`.
    ///
    /// # Errors
    /// [`Error::Codec`] if `bytes` is not exactly one encoded item.
    fn decode(bytes: Bytes) -> Result<Self::Item>;
}

/// A value that codec `C` can encode.
pub trait Encode<C: ?Sized> {
    /// Appends the encoding to `out`.
    ///
    /// # Errors
    /// [`Error::Codec`] if the value cannot be encoded.
    fn encode(&self, out: &mut Vec<u8>) -> Result<()>;
}

/// An order-preserving [`Codec`], so that a range of items maps to a range of keys.
///
/// The default methods work for any codec. A fixed-length codec can override them to omit the terminator.
pub trait KeyCodec: Codec {
    /// Terminates the tuple element that starts at `start`, so that [`KeyCodec::decode_element`] can find its end.
    fn end_element(out: &mut Vec<u8>, start: usize) {
        tuples::terminate(out, start);
    }

    /// Decodes the first tuple element in `bytes`, and advances past it.
    ///
    /// # Errors
    /// Same as [`Codec::decode`].
    fn decode_element(bytes: &mut Bytes) -> Result<Self::Item> {
        Self::decode(tuples::split_terminated(bytes)?)
    }
}

/// A [`KeyCodec`] that supports [`Prefix`] queries: strings, bytes, and tuples by their first element.
///
/// Nested tuples encode like flat ones, so open `(A, B, C)` keys as `((A, B), C)` to query by the first two elements.
pub trait PrefixCodec: KeyCodec {
    /// The prefix's codec.
    type Prefix: KeyCodec;

    /// Terminates the prefix that starts at `start`. The default does nothing.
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

/// An empty value, for indexes that store everything in the key.
impl Codec for () {
    type Item = ();

    fn decode(bytes: Bytes) -> Result<()> {
        if bytes.is_empty() { Ok(()) } else { Err(invalid("an empty value", &bytes, "value is not empty")) }
    }
}

impl Encode<()> for () {
    fn encode(&self, _: &mut Vec<u8>) -> Result<()> {
        Ok(())
    }
}

/// A 64-bit integer stored as decimal text, for [`Sublevel::increment`](crate::Sublevel::increment).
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

/// Returns `prefix` followed by the encoded `item`.
pub(crate) fn encode_after<C>(prefix: &[u8], item: &(impl Encode<C> + ?Sized)) -> Result<Bytes> {
    let mut out = Vec::with_capacity(prefix.len() + 32);
    out.extend_from_slice(prefix);
    item.encode(&mut out)?;
    Ok(out.into())
}

/// Strips a sublevel's prefix from a key.
pub(crate) fn strip_prefix(key: &Bytes, prefix: &[u8]) -> Result<Bytes> {
    if key.starts_with(prefix) {
        return Ok(key.slice(prefix.len()..));
    }
    Err(invalid("a key in the sublevel", key, format_args!("missing prefix \"{}\"", prefix.escape_ascii())))
}

fn invalid(expected: &str, bytes: &[u8], why: impl Display) -> Error {
    const SHOWN_BYTES: usize = 32;
    let more = if bytes.len() > SHOWN_BYTES { "..." } else { "" };
    let shown = bytes[..bytes.len().min(SHOWN_BYTES)].escape_ascii();
    Error::Codec(format!("expected {expected}, got \"{shown}{more}\": {why}"))
}

#[cfg(test)]
mod tests;
