//! The serializer for [`Encoding::Lossless`](super::Encoding::Lossless). It arranges options and containers, and leaves
//! all scalars but `u8` to `rmp-serde`.

use std::hint::select_unpredictable;

use rmp_serde::{MSGPACK_EXT_STRUCT_NAME, encode::Error};
use serde::{
    Serialize, Serializer,
    ser::{
        Error as _, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
        SerializeTupleStruct, SerializeTupleVariant,
    },
};

use super::token::{MARK, NIL};

type Result<T = ()> = std::result::Result<T, Error>;

pub(super) struct Encoder<'a> {
    pub(super) out: &'a mut Vec<u8>,
    pub(super) style: &'a Style<'a>,
}

/// A variation of the encoding.
pub(super) enum Style<'a> {
    Plain,
    MarkedTuples,
    /// Leaves out the fields of structs whose value is `nil`, except those with these names.
    WithoutNil(&'a [&'a str]),
}

/// An array or map that is being written.
pub(super) struct Container<'a> {
    encoder: Encoder<'a>,
    is_map: bool,
    header: std::ops::Range<usize>,
    /// The length in the header. It may be unknown in advance, and as with JSON it may be wrong.
    announced: usize,
    len: usize,
}

impl<'a> Encoder<'a> {
    #[inline]
    pub(super) fn new(out: &'a mut Vec<u8>) -> Encoder<'a> {
        Encoder { out, style: &Style::Plain }
    }

    #[inline]
    fn reborrow(&mut self) -> Encoder<'_> {
        Encoder { out: self.out, ..*self }
    }

    #[inline]
    fn container(self, is_map: bool, len: usize) -> Result<Container<'a>> {
        let start = self.out.len();
        write_header(self.out, is_map, len)?;
        Ok(Container { header: start..self.out.len(), encoder: self, is_map, announced: len, len: 0 })
    }

    /// Starts a map from the variant's name to its contents.
    #[inline]
    fn variant(mut self, name: &str) -> Result<Encoder<'a>> {
        write_header(self.out, true, 1)?;
        self.reborrow().serialize_str(name).map(|()| self)
    }
}

#[inline]
fn write_header(out: &mut Vec<u8>, is_map: bool, len: usize) -> Result {
    let len = u32::try_from(len).map_err(|_| Error::custom(format!("collection too large: {len} elements")))?;
    if is_map { rmp::encode::write_map_len(out, len) } else { rmp::encode::write_array_len(out, len) }?;
    Ok(())
}

impl Container<'_> {
    #[inline]
    fn push<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.len += 1;
        value.serialize(self.encoder.reborrow())
    }

    #[inline]
    fn push_field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result {
        let start = self.encoder.out.len();
        self.encoder.reborrow().serialize_str(name)?;
        let at = self.encoder.out.len();
        self.push(value)?;
        if matches!(self.encoder.style, Style::WithoutNil(kept) if self.encoder.out[at..] == [NIL] && !kept.contains(&name))
        {
            self.encoder.out.truncate(start);
            self.len -= 1;
        }
        Ok(())
    }

    #[inline]
    fn finish(self) -> Result {
        if self.len != self.announced {
            let mut header = Vec::new();
            write_header(&mut header, self.is_map, self.len)?;
            self.encoder.out.splice(self.header, header);
        }
        Ok(())
    }
}

macro_rules! scalars {
    ($($method:ident: $type:ty),*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result {
            rmp_serde::Serializer::new(self.out).$method(value)
        }
    )*};
}

impl<'a> Serializer for Encoder<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Container<'a>;
    type SerializeTuple = Container<'a>;
    type SerializeTupleStruct = Container<'a>;
    type SerializeTupleVariant = Container<'a>;
    type SerializeMap = Container<'a>;
    type SerializeStruct = Container<'a>;
    type SerializeStructVariant = Container<'a>;

    scalars!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    scalars!(serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);
    scalars!(serialize_bool: bool, serialize_f32: f32, serialize_f64: f64);
    scalars!(serialize_char: char, serialize_str: &str, serialize_bytes: &[u8]);

    /// Writes the same bytes as `rmp-serde`. A `Vec<u8>` comes here for each byte.
    #[inline]
    fn serialize_u8(self, value: u8) -> Result {
        // A branch would be mispredicted for half the bytes in compressed or encrypted data.
        let is_wide = value > 0x7f;
        let end = self.out.len() + 1 + usize::from(is_wide);
        self.out.extend_from_slice(&[select_unpredictable(is_wide, 0xcc, value), value]);
        self.out.truncate(end);
        Ok(())
    }

    fn serialize_i128(self, value: i128) -> Result {
        match (i64::try_from(value), u64::try_from(value)) {
            (Ok(small), _) => self.serialize_i64(small),
            (_, Ok(small)) => self.serialize_u64(small),
            _ => rmp_serde::Serializer::new(self.out).serialize_i128(value),
        }
    }

    fn serialize_u128(self, value: u128) -> Result {
        match u64::try_from(value) {
            Ok(small) => self.serialize_u64(small),
            Err(_) => rmp_serde::Serializer::new(self.out).serialize_u128(value),
        }
    }

    #[inline]
    fn serialize_unit(self) -> Result {
        self.out.push(NIL);
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result {
        self.serialize_unit()
    }

    fn serialize_none(self) -> Result {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Result {
        let start = self.out.len();
        value.serialize(self.reborrow())?;
        if self.out[start..].iter().find(|byte| **byte != MARK) == Some(&NIL) {
            self.out.insert(start, MARK);
        }
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &'static str, value: &T) -> Result {
        if name == MSGPACK_EXT_STRUCT_NAME {
            return rmp_serde::Serializer::new(self.out).serialize_newtype_struct(name, value);
        }
        value.serialize(self)
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Container<'a>> {
        self.container(false, len.unwrap_or(0))
    }

    fn serialize_tuple(self, len: usize) -> Result<Container<'a>> {
        if matches!(self.style, Style::MarkedTuples) {
            self.out.push(MARK);
        }
        self.container(false, len)
    }

    fn serialize_tuple_struct(self, _: &'static str, len: usize) -> Result<Container<'a>> {
        self.serialize_tuple(len)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Container<'a>> {
        self.container(true, len.unwrap_or(0))
    }

    fn serialize_struct(self, _: &'static str, len: usize) -> Result<Container<'a>> {
        self.container(true, len)
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, name: &'static str) -> Result {
        self.serialize_str(name)
    }

    fn serialize_newtype_variant<T>(self, _: &'static str, _: u32, name: &'static str, value: &T) -> Result
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self.variant(name)?)
    }

    fn serialize_tuple_variant(self, _: &'static str, _: u32, name: &'static str, len: usize) -> Result<Container<'a>> {
        self.variant(name)?.serialize_tuple(len)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        len: usize,
    ) -> Result<Container<'a>> {
        self.variant(name)?.container(true, len)
    }
}

macro_rules! containers {
    ($push:ident: $($trait:ident::$method:ident($($name:ident)?)),*) => {$(
        impl $trait for Container<'_> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result {
                self.$push($($name,)? value)
            }

            #[inline]
            fn end(self) -> Result {
                self.finish()
            }
        }
    )*};
}

containers!(push: SerializeSeq::serialize_element(), SerializeTuple::serialize_element());
containers!(push: SerializeTupleStruct::serialize_field(), SerializeTupleVariant::serialize_field());
containers!(push_field: SerializeStruct::serialize_field(name), SerializeStructVariant::serialize_field(name));

impl SerializeMap for Container<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        key.serialize(self.encoder.reborrow())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        self.push(value)
    }

    fn end(self) -> Result {
        self.finish()
    }
}
