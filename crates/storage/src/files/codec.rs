//! Encoding for small records: a version, a checksum, and a fixed-width bincode body.
//!
//! The layout is `version u8, CRC-32 u32 LE, body`. The checksum covers the record's name as well as its body, so a
//! misplaced record is detected.

pub use crate::codec::{VERSION, open, seal};
