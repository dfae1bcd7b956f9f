#![doc = include_str!("../README.md")]

mod cap;
mod codec;
mod compare;
mod context;
mod error;
mod fixture;
mod history;
mod in_memory;
mod initial;
mod ledger;
mod link;
mod machine;
mod options;
mod related;
mod snapshot;
mod state_storage;
mod store_record;
#[cfg(test)]
mod tests;
pub mod wire;

pub use context::ApplyContext;
pub use error::TypedError;
pub use in_memory::Typed;
pub use machine::{CustomSnapshot, Protocol, SnapshotError, TypedMachine};

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use coracle_core::{Index, NodeId};
    pub use coracle_storage::Consistency;

    pub use crate::{
        codec::{CHECKED_FORMAT, Encoding, reencode},
        compare::{Difference, Dump, StateCopy},
        fixture::Fixture,
        history::{Cause, RawChange, Record},
        initial::Initial,
        ledger::{Asked, Call, Ledger, Rows, Run, Step},
        link::{Link, Status, Versions},
        options::Options,
        snapshot::{read_head, write_head},
        store_record::StoreRecord,
    };
}
