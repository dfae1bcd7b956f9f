#![doc = include_str!("../README.md")]

mod adapter;
mod calls;
mod cap;
mod codec;
mod compare;
mod connection;
mod context;
mod error;
mod fixture;
mod history;
mod in_memory;
mod initial;
mod ledger;
mod link;
mod machine;
mod method;
mod options;
mod poll;
mod related;
mod signatures;
mod snapshot;
mod state;
mod state_storage;
mod store_record;
pub mod tables;
#[cfg(test)]
mod tests;
mod timers;
pub mod wire;

pub use adapter::Typed;
pub use calls::{CommandCall, QueryCall};
pub use connection::{Connection, Permit, Watch};
pub use context::{ApplyContext, Caller};
pub use error::TypedError;
pub use machine::{CustomSnapshot, Protocol, SnapshotError, TypedMachine};
pub use method::{Argument, Method};
pub use state::{State, StateLayout};
pub use timers::Timers;

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use coracle_core::{Index, NodeId};
    pub use coracle_storage::Consistency;

    pub use crate::{
        adapter::conversion::convert_to_tables,
        calls::repeat_with_permits,
        codec::{
            CHECKED_FORMAT, Encoding, reencode,
            transcode::{PathStep, Untyped, split_state},
        },
        compare::{Difference, Dump, PinnedTables, StateCopy},
        connection::{
            WAITING_QUERY_BYTES_MAX, decode_answer, encode_command, encode_query, encode_waiting_query, watch_with,
        },
        fixture::Fixture,
        history::{Cause, RawChange, Record},
        initial::Initial,
        ledger::{Asked, Call, Ledger, Rows, Run, Step},
        link::{Link, Status, Versions},
        options::Options,
        poll::{POLLED_BYTES_MAX, Polled, Seen, answer_poll, count_in, decode_poll, encode_poll},
        snapshot::{read_head, write_head},
        store_record::StoreRecord,
        tables::dump::RowPaths,
    };
}
