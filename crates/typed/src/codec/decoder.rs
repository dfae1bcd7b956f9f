//! The deserializer for [`Encoding::Lossless`](super::Encoding::Lossless). It walks options and containers, and leaves
//! all scalars but the most common ones to `rmp-serde`.

use std::{any::type_name, hint::select_unpredictable};

use rmp_serde::decode::{Error, ReadRefReader};
use serde::{
    Deserializer, Serialize,
    de::{DeserializeOwned, DeserializeSeed, EnumAccess, Error as _, MapAccess, SeqAccess, VariantAccess, Visitor},
};

use super::{
    Encoding, Parsed,
    token::{MARK, NIL, PROBE, Token, take_short_str, take_value},
};

type Result<T> = std::result::Result<T, Error>;
type Attempt<'de, T> = (std::result::Result<Parsed<T>, String>, Decoder<'de>);
type Scalar<'de> = rmp_serde::Deserializer<ReadRefReader<'de, [u8]>>;

/// Maximum number of nested options per container level. Options take no bytes, so they need their own limit.
const OPTIONS_PER_LEVEL: usize = 4;
/// Placeholder visitor name for serde's `tag`, `untagged` and `flatten` buffers, which hide the target types.
const BUFFERED: &str = "marks";
/// Placeholder name for binary data in those buffers, which JSON represents as a list. A `String` would accept it as
/// text.
const BINARY: &str = "binary";

/// Decodes a value nested up to `depth_max` levels deep.
///
/// A field like `Option<Option<T>>` is often read with a `deserialize_with` function that handles only the inner
/// option, because JSON drops the outer one. Such a type misreads a marked `nil`: it fails, or yields a value with
/// other marks. Decoding then starts again, and ignores the marks for that type. Buffered binary data is retried as a
/// list in the same way.
#[inline(always)]
pub(super) fn decode<T>(bytes: &[u8], depth_max: usize) -> std::result::Result<Parsed<T>, String>
where
    T: Serialize + DeserializeOwned,
{
    let mut decoder = Decoder::new(bytes, depth_max, &[]);
    match T::deserialize(&mut decoder) {
        Ok(value) if decoder.bytes.is_empty() && decoder.marked.is_empty() => Ok(decoder.parsed(value)),
        result => decode_marked(bytes, depth_max, conclude(result, decoder)),
    }
}

/// Continues after a first attempt that has failed or met marks.
#[cold]
fn decode_marked<'de, T>(
    bytes: &'de [u8],
    depth_max: usize,
    mut latest: Attempt<'de, T>,
) -> std::result::Result<Parsed<T>, String>
where
    T: Serialize + DeserializeOwned,
{
    let mut unmarked = Vec::new();
    let mut first_error = None;
    let (decoded, marked) = loop {
        match latest {
            (Ok(decoded), decoder) => break (decoded, decoder.marked),
            (Err(error), Decoder { blamed: None, .. }) => return Err(first_error.unwrap_or(error)),
            (Err(error), Decoder { blamed: Some(blamed), .. }) => {
                first_error.get_or_insert(error);
                unmarked.push(blamed);
                latest = attempt(bytes, depth_max, &unmarked);
            }
        }
    };
    let has_same_marks = |decoded: &Parsed<T>| {
        let mut again = Vec::new();
        Encoding::Lossless.encode(&decoded.value, &mut again).is_ok() && count_marks(&again) == count_marks(bytes)
    };
    if marked.is_empty() || has_same_marks(&decoded) {
        return Ok(decoded);
    }
    // If no attempt matches, the type has changed since the value was written.
    let others = marked.into_iter().map(|visitor| [&unmarked[..], &[visitor]].concat());
    Ok(others
        .filter_map(|unmarked| attempt(bytes, depth_max, &unmarked).0.ok())
        .find(has_same_marks)
        .unwrap_or(decoded))
}

fn attempt<'de, T: DeserializeOwned>(bytes: &'de [u8], depth_max: usize, unmarked: &[&'static str]) -> Attempt<'de, T> {
    let mut decoder = Decoder::new(bytes, depth_max, unmarked);
    conclude(T::deserialize(&mut decoder), decoder)
}

fn conclude<T>(result: Result<T>, decoder: Decoder<'_>) -> Attempt<'_, T> {
    let decoded = match result {
        Ok(value) if decoder.bytes.is_empty() => Ok(decoder.parsed(value)),
        Ok(_) => Err("unexpected bytes follow the value".to_owned()),
        Err(error) => Err(error.to_string()),
    };
    (decoded, decoder)
}

/// Counts the marks, and the binary values.
fn count_marks(mut bytes: &[u8]) -> (usize, usize) {
    std::iter::from_fn(|| Token::take(&mut bytes)).fold((0, 0), |(marks, binaries), token| {
        (marks + usize::from(token == Token::Mark), binaries + usize::from(is_binary(token)))
    })
}

fn is_binary(token: Token<'_>) -> bool {
    matches!(token, Token::Scalar([0xc4..=0xc6, ..]))
}

struct Decoder<'de> {
    bytes: &'de [u8],
    levels_left: usize,
    options_left: usize,
    /// The input starting at the most recent map key.
    key: &'de [u8],
    /// See [`Parsed`].
    may_drop: bool,
    probed: Option<&'static [&'static str]>,
    /// The value of `levels_left` where a [`PROBE`] was skipped, until its struct ends.
    probe_level: Option<usize>,
    /// The visitors that read a marked `nil` as a plain one.
    unmarked: Vec<&'static str>,
    /// The other visitors that have encountered a mark.
    marked: Vec<&'static str>,
    /// The visitor whose marks to ignore if this attempt fails.
    blamed: Option<&'static str>,
}

impl<'de> Decoder<'de> {
    #[inline]
    fn new(bytes: &'de [u8], depth_max: usize, unmarked: &[&'static str]) -> Decoder<'de> {
        Decoder {
            bytes,
            levels_left: depth_max,
            options_left: depth_max.saturating_mul(OPTIONS_PER_LEVEL),
            key: &[],
            may_drop: false,
            probed: None,
            probe_level: None,
            unmarked: unmarked.to_vec(),
            marked: Vec::new(),
            blamed: None,
        }
    }

    #[inline]
    fn parsed<T>(&self, value: T) -> Parsed<T> {
        Parsed { value, may_drop: self.may_drop, probed: self.probed }
    }

    #[inline]
    fn token(&mut self) -> Result<Token<'de>> {
        Token::take(&mut self.bytes).ok_or_else(|| Error::custom("the value is truncated"))
    }

    /// Consumes the next value if it is a scalar.
    #[inline]
    fn scalar(&mut self) -> Option<Scalar<'de>> {
        let mut rest = self.bytes;
        let Token::Scalar(scalar) = Token::take(&mut rest)? else { return None };
        self.bytes = rest;
        Some(Scalar::from_read_ref(scalar))
    }

    /// Consumes the input up to the first `N` bytes of `rest`, and returns those.
    #[inline]
    fn take_chunk<const N: usize>(&mut self, rest: &'de [u8]) -> Option<[u8; N]> {
        let (chunk, rest) = rest.split_first_chunk()?;
        self.bytes = rest;
        Some(*chunk)
    }

    /// Consumes the next value if it is an integer in one of the two forms that `u8` has. A branch between them would
    /// be mispredicted for half the bytes in compressed or encrypted data.
    #[inline(always)]
    fn take_u8(&mut self) -> Option<u8> {
        let first = *self.bytes.first()?;
        let is_wide = first == 0xcc;
        let (value, rest) = self.bytes.get(usize::from(is_wide)..)?.split_first()?;
        (select_unpredictable(is_wide, 0, first) <= 0x7f).then(|| {
            self.bytes = rest;
            *value
        })
    }

    /// Consumes the next value if it is a map key that `convert` accepts. JSON stores all keys as strings, so a type
    /// may write numbers and read strings, or the reverse.
    #[inline]
    fn key<T>(&mut self, convert: impl FnOnce(&'de [u8]) -> Option<T>) -> Option<T> {
        let mut rest = Some(self.bytes).filter(|bytes| self.key.len() == bytes.len())?;
        let Token::Scalar(scalar) = Token::take(&mut rest)? else { return None };
        convert(scalar).inspect(|_| self.bytes = rest)
    }

    /// Visits the next value as whatever it is.
    fn any<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value> {
        if let Some(text) = take_short_str(&mut self.bytes) {
            return visitor.visit_borrowed_str(text);
        }
        self.skip_marks(BUFFERED);
        match self.token()? {
            token @ Token::Scalar(scalar) if is_binary(token) => {
                if self.unmarked.contains(&BINARY) {
                    return Scalar::from_read_ref(scalar).deserialize_seq(visitor);
                }
                self.blame(BINARY);
                Scalar::from_read_ref(scalar).deserialize_any(visitor)
            }
            Token::Scalar(scalar) => Scalar::from_read_ref(scalar).deserialize_any(visitor),
            Token::Array(len) => self.nested(len, |elements| visitor.visit_seq(elements)),
            Token::Map(len) => self.nested(len, |elements| visitor.visit_map(elements)),
            Token::Mark => {
                self.blame(BUFFERED);
                self.some(visitor)
            }
        }
    }

    /// Visits a container's `len` elements or pairs.
    #[inline]
    fn nested<T>(&mut self, len: u32, visit: impl FnOnce(&mut Elements<'_, 'de>) -> Result<T>) -> Result<T> {
        let levels = usize::from(len > 0);
        self.levels_left = self.levels_left.checked_sub(levels).ok_or_else(|| Error::custom(super::too_deep()))?;
        let mut elements = Elements { decoder: self, left: len };
        let value = visit(&mut elements);
        let left = elements.left;
        self.levels_left += levels;
        match value {
            Ok(_) if left > 0 => Err(Error::custom(format!("invalid length {len}, expected {}", len - left))),
            value => value,
        }
    }

    fn some<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value> {
        self.options_left = self.options_left.checked_sub(1).ok_or_else(|| Error::custom(super::too_deep()))?;
        let value = visitor.visit_some(&mut *self);
        self.options_left += 1;
        value
    }

    /// Records that a visitor has encountered a mark, and returns the previously blamed visitor.
    fn blame(&mut self, visitor: &'static str) -> Option<&'static str> {
        if !self.marked.contains(&visitor) {
            self.marked.push(visitor);
        }
        self.blamed.replace(visitor)
    }

    /// Skips the marks before a `nil` if they are ignored for `visitor`.
    #[inline]
    fn skip_marks(&mut self, visitor: &'static str) {
        if self.bytes.first() == Some(&MARK) && self.unmarked.contains(&visitor) {
            self.bytes = &self.bytes[self.bytes.iter().take_while(|byte| **byte == MARK).count()..];
        }
    }
}

macro_rules! integers {
    ($($method:ident: $type:ty => $visit:ident),*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            #[inline(never)]
            fn other<'de, V: Visitor<'de>>(decoder: &mut Decoder<'de>, visitor: V) -> Result<V::Value> {
                let parse = |key| rmp::decode::read_str_from_slice(key).ok()?.0.parse::<$type>().ok();
                if let Some(number) = decoder.key(parse) {
                    return visitor.$visit(number);
                }
                match decoder.scalar() {
                    Some(mut scalar) => scalar.$method(visitor),
                    None => decoder.any(visitor),
                }
            }

            // `rmp-serde` makes the same calls for up to 64 bits. A `Vec<u8>` comes here for each byte.
            let bytes = self.bytes;
            match bytes {
                _ if size_of::<$type>() > 8 => other(self, visitor),
                _ if let Some(small) = self.take_u8() => visitor.visit_u8(small),
                _ if size_of::<$type>() == 1 => other(self, visitor),
                [0xcd, rest @ ..] if let Some(number) = self.take_chunk(rest) => visitor.visit_u16(u16::from_be_bytes(number)),
                [0xce, rest @ ..] if let Some(number) = self.take_chunk(rest) => visitor.visit_u32(u32::from_be_bytes(number)),
                [0xcf, rest @ ..] if let Some(number) = self.take_chunk(rest) => visitor.visit_u64(u64::from_be_bytes(number)),
                _ => other(self, visitor),
            }
        }
    )*};
}

macro_rules! self_describing {
    ($($method:ident),*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            self.any(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    #[inline]
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.may_drop = true;
        self.any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.skip_marks(type_name::<V>());
        match self.bytes.split_first() {
            Some((&NIL, rest)) => {
                self.bytes = rest;
                visitor.visit_none()
            }
            Some((&MARK, rest)) => {
                self.bytes = rest;
                let earlier = self.blame(type_name::<V>());
                self.some(visitor).inspect(|_| self.blamed = earlier)
            }
            _ => self.some(visitor),
        }
    }

    integers!(deserialize_i8: i8 => visit_i8, deserialize_i16: i16 => visit_i16, deserialize_i32: i32 => visit_i32);
    integers!(deserialize_u8: u8 => visit_u8, deserialize_u16: u16 => visit_u16, deserialize_u32: u32 => visit_u32);
    integers!(deserialize_i64: i64 => visit_i64, deserialize_i128: i128 => visit_i128);
    integers!(deserialize_u64: u64 => visit_u64, deserialize_u128: u128 => visit_u128);

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.key(|mut key| rmp::decode::read_int::<i128, _>(&mut key).ok()) {
            Some(number) => visitor.visit_string(number.to_string()),
            None => self.any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_str(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value> {
        // These names denote MessagePack extensions, and `serde_json`'s `RawValue`, which writes a struct.
        if name == rmp_serde::MSGPACK_EXT_STRUCT_NAME || name.starts_with("$serde_json::") {
            return self.any(visitor);
        }
        visitor.visit_newtype_struct(self)
    }

    #[inline]
    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if let [0xc4, len, rest @ ..] = self.bytes
            && let Some((short, rest)) = rest.split_at_checked(usize::from(*len))
        {
            self.bytes = rest;
            return visitor.visit_borrowed_bytes(short);
        }
        match self.scalar() {
            Some(mut scalar) => scalar.deserialize_any(visitor),
            None => self.any(visitor),
        }
    }

    #[inline]
    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_struct<V>(self, _: &'static str, fields: &'static [&'static str], visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        let mut rest = self.bytes;
        let Some(Token::Map(len)) = Token::take(&mut rest) else { return self.any(visitor) };
        self.bytes = rest;
        let value = self.nested(len, |elements| visitor.visit_map(elements));
        if self.probe_level.take_if(|level| *level < self.levels_left).is_some() {
            self.probed = Some(fields);
        }
        value
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value> {
        self.any(visitor)
    }

    /// Also accepts binary data.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.scalar() {
            Some(mut scalar) => scalar.deserialize_seq(visitor),
            None => self.any(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &'static str, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &'static str, _: &[&'static str], visitor: V) -> Result<V::Value> {
        let mut rest = self.bytes;
        if Token::take(&mut rest) != Some(Token::Map(1)) {
            return visitor.visit_enum(Variant { decoder: self, has_contents: false });
        }
        self.bytes = rest;
        self.nested(1, |elements| {
            elements.left = 0;
            visitor.visit_enum(Variant { decoder: elements.decoder, has_contents: true })
        })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.may_drop |= self.bytes.first() != Some(&NIL);
        if self.bytes.starts_with(PROBE) {
            self.probe_level = Some(self.levels_left);
        }
        take_value(&mut self.bytes).ok_or_else(|| Error::custom("the value is truncated"))?;
        visitor.visit_unit()
    }

    self_describing!(deserialize_bool, deserialize_f32, deserialize_f64, deserialize_char);
    self_describing!(deserialize_unit, deserialize_map, deserialize_identifier);
}

/// An array's remaining elements, or a map's remaining pairs.
struct Elements<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    left: u32,
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.decoder.bytes.len().min(self.left as usize))
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.left > 0 {
            self.decoder.key = self.decoder.bytes;
        }
        self.next_element_seed(seed)
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }

    fn size_hint(&self) -> Option<usize> {
        SeqAccess::size_hint(self)
    }
}

/// An enum's variant: its name alone, or a map from its name to its contents.
struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    has_contents: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn contents(self) -> Result<&'a mut Decoder<'de>> {
        let missing = || Error::custom("invalid type: unit variant, expected a variant with fields");
        self.has_contents.then_some(self.decoder).ok_or_else(missing)
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(&mut *self.decoder)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        if self.has_contents { serde::Deserialize::deserialize(self.decoder) } else { Ok(()) }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.contents()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.contents()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value> {
        self.contents()?.deserialize_struct("", fields, visitor)
    }
}
