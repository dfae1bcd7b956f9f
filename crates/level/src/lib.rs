//! An ordered key-value store with MVCC snapshots, transactions, leases, watches and distributed locks.
//!
//! Start with [`Level`]. It works the same way on an embedded replica, a remote cluster and `MemoryKv`.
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

mod db;
#[cfg(test)]
#[cfg(feature = "machine")]
mod tests;

pub use coracle_kv::{
    Change, Changes, Condition, Error, Expiry, HandleOptions, KeyRange, LeaseId, Outcome, ReadAt, Result, Revision,
    Step, StepResult, Transaction, Value, Versioned, history,
};
#[cfg(feature = "machine")]
pub use coracle_kv_machine::{self as machine, MemoryKv};

pub use crate::db::{
    Election, Lease, Level, Lock, Scan, Snapshot, Sublevel, TransactionAttempt, Watch, WriteBatch,
    codec::{Key, Prefix},
};

/// Users, roles and permission checks.
pub mod auth {
    pub use coracle_kv::{PasswordChange, User, UserChange, UserCommand, UserId, UserRole, UserTable, Users};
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
    pub use coracle_kv::{ListPositions, Ranked, RankingKeys, Score};
}

/// Supporting types that the methods of [`Level`], [`Sublevel`], [`Lock`] and [`Election`] take or return.
pub mod handle {
    pub use coracle_kv::{Committed, LeaseStatus};

    pub use crate::db::{
        Clear, Holder, Keys, LeaderWatch, Leadership, LockGuard, PendingWrite, Pinned, Projection, Sessions,
        SublevelChange, SublevelChanges, SublevelPath, SublevelWatch, Typed, Values, WatchEvent, Written,
    };
}

pub mod store {
    //! The low-level interface under [`Level`](crate::Level), without retries.
    //!
    //! Use [`Kv`] to call a store directly, and implement it to write or wrap one.

    pub use coracle_kv::{
        Answer, Call, ChangeStream, IdempotencyKey, Kv, KvExt, KvPipeline, Limits, Pipeline, ReadRequest, ReadResponse,
        ScanPage, ScanSpec, SessionId, SessionLimits, WatchSpec, WriteRequest, WriteResponse, ended_watch,
    };

    pub use crate::db::OrderedWriter;
}

/// Procedures and collections, on which the Redis port is built.
pub mod procedure {
    pub use coracle_kv::{collection::*, procedure::*, reach::*};
}

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use coracle_kv::{
        AttemptError, Backoff, Failure, index_range,
        limits::{LEASE_TTL_MAX, within},
        needs_later_format,
        resume::{PageMemory, read_revisions, resuming_watch, resuming_watch_with},
        retry, unless_timed_out, unsupported,
    };
    pub use coracle_storage::internal::simulator;
    pub use coracle_tables::session::SESSION_PENDING;

    pub use crate::db::{SessionHost, SessionPool};
}

#[cfg(all(doctest, feature = "json", feature = "machine"))]
#[doc = include_str!("../../../docs/guides/key-value.md")]
struct Guide;
