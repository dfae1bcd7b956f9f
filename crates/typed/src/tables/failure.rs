//! Recognizes an `Err` in a reply by the way it serializes, which also sees through type aliases.

use std::fmt::{self, Display};

use serde::{
    Serialize, Serializer,
    ser::{Error, Impossible},
};

/// Returns whether a reply is an `Err`, possibly inside newtypes, variants with one unnamed field, and `Some`.
pub(crate) fn is_error(reply: &impl Serialize) -> bool {
    reply.serialize(Probe).is_ok()
}

/// A serializer that succeeds only for an `Err`.
struct Probe;

#[derive(Debug)]
struct NoError;

impl Display for NoError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the value is not an error")
    }
}

impl std::error::Error for NoError {}

impl Error for NoError {
    fn custom<T: Display>(_: T) -> NoError {
        NoError
    }
}

type Never = Impossible<(), NoError>;

macro_rules! other_values {
    ($result:ty: $($method:ident($($argument:ty),*))+) => {$(
        fn $method(self, $(_: $argument),*) -> Result<$result, NoError> {
            Err(NoError)
        }
    )+};
}

impl Serializer for Probe {
    type Ok = ();
    type Error = NoError;
    type SerializeSeq = Never;
    type SerializeTuple = Never;
    type SerializeTupleStruct = Never;
    type SerializeTupleVariant = Never;
    type SerializeMap = Never;
    type SerializeStruct = Never;
    type SerializeStructVariant = Never;

    fn serialize_newtype_variant<T>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), NoError>
    where
        T: Serialize + ?Sized,
    {
        match (name, variant) {
            ("Result", "Err") => Ok(()),
            ("Result", "Ok") => Err(NoError),
            _ => value.serialize(self),
        }
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<(), NoError> {
        value.serialize(self)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), NoError> {
        value.serialize(self)
    }

    other_values!((): serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64));
    other_values!((): serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64));
    other_values!((): serialize_bool(bool) serialize_f32(f32) serialize_f64(f64) serialize_char(char));
    other_values!((): serialize_str(&str) serialize_bytes(&[u8]) serialize_none() serialize_unit());
    other_values!((): serialize_unit_struct(&'static str) serialize_unit_variant(&'static str, u32, &'static str));
    other_values!(Never: serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize));
    other_values!(Never: serialize_struct(&'static str, usize) serialize_tuple_struct(&'static str, usize));
    other_values!(Never: serialize_tuple_variant(&'static str, u32, &'static str, usize));
    other_values!(Never: serialize_struct_variant(&'static str, u32, &'static str, usize));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn only_the_outermost_result_counts() {
        #[derive(Serialize)]
        enum Reply {
            Transfer(Result<Result<(), u8>, u8>),
        }
        assert!(
            is_error(&Err::<(), _>("no")) && is_error(&Reply::Transfer(Err(1))) && is_error(&Some(Err::<(), u8>(1)))
        );
        assert!(!is_error(&Reply::Transfer(Ok(Err(1)))) && !is_error(&false) && !is_error(&None::<u8>));
        // A client's text must not decide whether its command takes effect.
        assert!(!is_error(&BTreeMap::from([("Err", 1)])) && !is_error(&vec![Err::<(), u8>(1)]));
    }
}
