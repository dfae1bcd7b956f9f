//! The types that can be a table's key.

use bytes::Bytes;
use coracle_level::codec::{Encode, KeyCodec};

/// A table's key: a `String`, [`Bytes`], an integer, a tuple of two to four keys, or a newtype that derives `TableKey`.
///
/// Rows are ordered like their keys. A serde encoding could not promise that: it sorts a decimal as text.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a table's key",
    note = "use a `String`, `Bytes`, a fixed-size integer or a tuple of those, or `#[derive(TableKey)]` on a newtype"
)]
pub trait TableKey: KeyCodec<Item = Self> + Encode<Self> + Sized {
    /// Names the encoding's elements, such as `string,u64`. A node refuses a table that was stored with another layout.
    fn layout() -> String;
}

macro_rules! scalars {
    ($($key:ident $name:literal)+) => {$(
        impl TableKey for $key {
            fn layout() -> String {
                $name.to_owned()
            }
        }
    )+};
}

scalars!(String "string" Bytes "bytes");
scalars!(u8 "u8" u16 "u16" u32 "u32" u64 "u64" u128 "u128" i8 "i8" i16 "i16" i32 "i32" i64 "i64" i128 "i128");

macro_rules! tuples {
    ($(($($element:ident),+))+) => {$(
        /// Nested tuples encode like flat ones.
        impl<$($element: TableKey),+> TableKey for ($($element),+) {
            fn layout() -> String {
                [$($element::layout()),+].join(",")
            }
        }
    )+};
}

tuples!((A, B)(A, B, C)(A, B, C, D));
