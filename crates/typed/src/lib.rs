#![doc = include_str!("../README.md")]

mod codec;
mod context;
mod in_memory;
mod ledger;
mod link;
mod machine;
mod snapshot;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod wire;

pub use context::ApplyContext;
pub use in_memory::Typed;
pub use machine::{CustomSnapshot, Protocol, SnapshotError, TypedMachine};

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub use crate::{
        codec::{decode, encode, encode_checked},
        ledger::{Call, Ledger, Rows, Step},
        link::{Link, Versions},
        snapshot::{read_head, write_head},
    };
}
