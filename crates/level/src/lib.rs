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

mod api;
mod compat;
mod db;
pub mod machine;

pub use crate::compat::*;
pub use crate::{
    api::{
        Change, Changes, Condition, Error, Expiry, KeyRange, LeaseId, Outcome, ReadAt, Result, Revision, Step,
        StepResult, Transaction, Value, Versioned,
    },
    db::{
        Election, HandleOptions, Lease, Level, Lock, Scan, Snapshot, Sublevel, Watch, WriteBatch,
        codec::{Key, Prefix},
    },
    machine::memory::MemoryKv,
};

/// Users, roles and permission checks.
pub mod auth {
    pub use crate::api::{PasswordChange, User, UserChange, UserCommand, UserId, UserRole, UserTable, Users};
}

/// Key and value encodings for a typed [`Sublevel`].
pub mod codec {
    #[cfg(feature = "json")]
    pub use crate::db::codec::Json;
    #[cfg(feature = "msgpack")]
    pub use crate::db::codec::Msgpack;
    pub use crate::db::codec::{Codec, Counter, Encode, EncodeRange, KeyCodec, PrefixCodec};
}

/// Key layouts for lists and rankings (sorted sets), as used by [`Step::Push`] and [`Step::Rank`].
pub mod collections {
    pub use crate::api::{ListPositions, Ranked, RankingKeys, Score};
}

/// Supporting types that the methods of [`Level`], [`Sublevel`], [`Lock`] and [`Election`] take or return.
pub mod handle {
    pub use crate::{
        api::{Committed, LeaseStatus},
        db::{
            Clear, Holder, Keys, LeaderWatch, Leadership, LockGuard, PendingWrite, Pinned, Projection, Sessions,
            SublevelChange, SublevelChanges, SublevelPath, SublevelWatch, TransactionAttempt, Typed, Values,
            WatchEvent, Written,
        },
    };
}

/// MVCC history, range queries and compare conditions. They require cluster format 8.
pub mod history {
    pub use crate::api::history::*;
}

pub mod store {
    //! The low-level interface under [`Level`](crate::Level), without retries.
    //!
    //! Use [`Kv`] to call a store directly, and implement [`Backend`] to write or wrap one.

    pub use crate::{
        api::{
            Answer, Call, ChangeStream, IdempotencyKey, Kv, KvPipeline, Limits, Pipeline, ReadRequest, ReadResponse,
            ScanPage, ScanSpec, SessionId, SessionLimits, WatchSpec, WriteRequest, WriteResponse, backend::Backend,
            ended_watch,
        },
        db::OrderedWriter,
    };
}

/// Log and query encodings, for other Coracle crates.
#[doc(hidden)]
pub mod wire {
    pub use crate::{
        api::{Op, Txn},
        machine::{
            command::{
                Command, CommandReply, Decode, EncodedCall, MESSAGE_BYTES_MAX, Query, QueryReply, decode_administered,
                decode_answer, decode_command, decode_found, decode_lookup, decode_query, decode_reply, decode_update,
                decode_updated, encode_answer, encode_call, encode_command, encode_command_of, encode_found,
                encode_lookup, encode_lookup_of, encode_ordered, encode_query, encode_query_of, encode_quota,
                encode_reply, encode_update, encode_update_of, encode_updated, encode_user_command, is_user_command,
                may_grow,
            },
            comparison::encode_comparison_start,
        },
    };
}

/// Procedures and collections, for the Redis port.
#[doc(hidden)]
pub mod procedure {
    pub use crate::{
        api::{collection::*, procedure::*},
        machine::procedure_feed::ProcedureFeed,
    };
}

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub use coracle_storage::simulation;

    pub use crate::{
        api::{
            Backoff, RankedScan, index_range,
            resume::{read_revisions, resuming_watch},
        },
        machine::{
            backup::BackupRequest,
            comparison::{AlarmOnlyComparisons, COMPARISON_FORMAT, Comparer, ComparerOptions, ComparisonFeed, Pace},
            deadlines::HoldDeadlines,
            size::SizeFeed,
        },
    };
}

#[cfg(all(doctest, feature = "json"))]
#[doc = include_str!("../../../docs/guides/key-value.md")]
struct Guide;
