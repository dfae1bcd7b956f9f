//! Support for other Coracle crates. Not covered by the compatibility promise.

pub mod panics;
pub mod simulator;

pub use crate::{
    checksum::crc32,
    disk_policy::{DiskPolicy, DiskRoom},
    error::panic_message,
};

/// The reason that a client receives in place of a storage error, whose text is for the operator's log.
pub const STORAGE_FAILED: &str = "storage failed; see the node's log";
