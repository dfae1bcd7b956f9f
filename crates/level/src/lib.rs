//! An ordered key-value store with MVCC snapshots, transactions, leases, watches and distributed locks.
//!
//! Start with [`Level`]. It works the same way on an embedded replica, a remote cluster and [`MemoryKv`].
//! It retries failed requests, and applies each write at most once.
//! This crate contains no Raft or network code.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> coracle_level::Result<()> {
//! use std::sync::Arc;
//!
//! use coracle_level::{Level, MemoryKv};
//!
//! let db = Level::new(Arc::new(MemoryKv::new()));
//! db.put("fruit/apple", "red").await?;
//! let mut batch = db.batch();
//! batch.put("fruit/pear", "green").increment("fruits", 2);
//! db.write(batch).await?;
//!
//! assert_eq!(db.get("fruits").await?.as_deref(), Some(&b"2"[..]));
//! let mut fruits = db.prefix("fruit/").reverse();
//! while let Some(entry) = fruits.next().await {
//!     let (key, value) = entry?;
//!     println!("{} is {}", key.escape_ascii(), value.escape_ascii());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Most applications need only the types on this page, plus [`codec`] for typed keys and values.

pub mod machine;
#[cfg(test)]
mod tests;

use coracle_kv::api;
pub use coracle_kv::{
    Change, Changes, Condition, Election, Error, Expiry, HandleOptions, Key, KeyRange, Lease, LeaseId, Level, Lock,
    Outcome, Prefix, ReadAt, Result, Revision, Scan, Snapshot, Step, StepResult, Sublevel, Transaction,
    TransactionAttempt, Value, Versioned, Watch, WriteBatch, auth, codec, collections, handle, history, store,
};

pub use crate::machine::memory::MemoryKv;

/// Log and query encodings, for other Coracle crates.
#[doc(hidden)]
pub mod wire {
    pub use coracle_tables::comparison::encode_comparison_start;

    pub use crate::{
        api::{Op, Txn},
        machine::command::{
            Command, CommandReply, Decode, EncodedCall, MESSAGE_BYTES_MAX, Query, QueryReply, decode_administered,
            decode_answer, decode_command, decode_found, decode_lookup, decode_query, decode_reply, decode_update,
            decode_updated, encode_answer, encode_call, encode_command, encode_command_of, encode_found, encode_lookup,
            encode_lookup_of, encode_ordered, encode_query, encode_query_of, encode_quota, encode_reply, encode_update,
            encode_update_of, encode_updated, encode_user_command, growth, is_user_command,
        },
    };
}

/// Procedures and collections, for the Redis port.
#[doc(hidden)]
pub mod procedure {
    pub use crate::{
        api::{collection::*, procedure::*, reach::*},
        machine::procedure_feed::ProcedureFeed,
    };
}

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use coracle_kv::internal::*;
    pub use coracle_tables::{
        comparison::{COMPARISON_FORMAT, Comparer, ComparerOptions, ComparisonFeed, Pace, RoomRequest},
        session::ReplyExpiry,
    };

    pub use crate::machine::{
        backup::BackupRequest,
        deadlines::HoldDeadlines,
        salvage::{Losses, PartialState},
        size::SizeFeed,
    };
}

#[cfg(all(doctest, feature = "json"))]
#[doc = include_str!("../../../docs/guides/key-value.md")]
struct Guide;
