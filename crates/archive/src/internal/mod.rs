//! Support for other Coracle crates. Not covered by the compatibility promise.

pub mod probes;

#[cfg(feature = "fuzzing")]
pub use crate::fuzzing::{check_object, object_seeds};
