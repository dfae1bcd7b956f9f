//! Reads the RDB files of Redis and Valkey, and reads and writes the payloads of `DUMP` and `FUNCTION DUMP`.
//!
//! The readers accept RDB versions 5 to 15 (Redis 8.10) and 80 (Valkey 9.0). They pass a value on one [`Item`] at a
//! time, so their memory does not depend on the size of a file or a collection.
//!
//! ```
//! use coracle_rdb::{Error, Item, Limits, Payload, Value};
//!
//! let bytes = Value::List(vec!["a".into(), "b".into()]).dump();
//! let mut items = Vec::new();
//! Payload::open(&bytes, Limits { string_bytes_max: 1 << 20, groups_bytes_max: 1 << 20 })?.read(|item| {
//!     items.push(item);
//!     Ok::<(), Error>(())
//! })?;
//! assert_eq!(items, [Item::Element("a".into()), Item::Element("b".into())]);
//! # Ok::<(), Error>(())
//! ```

mod file;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod input;
mod model;
mod packed;
mod payload;
mod stream;
mod template;
#[cfg(test)]
mod tests;
mod value;
mod write;

pub use self::{
    file::{Key, Part, Reader},
    model::{Consumer, Entry, Error, Field, Group, Id, Item, Kind, Limits, Pending, StreamState, Value},
    payload::{Payload, read_functions},
    write::dump_functions,
};
