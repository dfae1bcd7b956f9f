//! The API of Coracle's key-value store: its types, the [`Kv`](store::Kv) trait, and the [`Level`] handle.
//!
//! This crate contains no state machine, so clients and protocol adapters build quickly. Most applications use
//! `coracle-level`, which re-exports everything here and adds the stores, including one in memory.

#[doc(hidden)]
pub mod api;
mod db;

pub use crate::{
    api::{
        Change, Changes, Condition, Error, Expiry, KeyRange, LeaseId, Outcome, ReadAt, Result, Revision, Step,
        StepResult, Transaction, Value, Versioned,
    },
    db::{
        Election, HandleOptions, Lease, Level, Lock, Scan, Snapshot, Sublevel, TransactionAttempt, Watch, WriteBatch,
        codec::{Key, Prefix},
    },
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
            SublevelChange, SublevelChanges, SublevelPath, SublevelWatch, Typed, Values, WatchEvent, Written,
        },
    };
}

/// MVCC history, range queries and compare conditions. They require cluster format 9.
pub mod history {
    pub use crate::api::history::*;
}

pub mod store {
    //! The low-level interface under [`Level`](crate::Level), without retries.
    //!
    //! Use [`Kv`] to call a store directly, and implement it to write or wrap one.

    pub use crate::{
        api::{
            Answer, Call, ChangeStream, IdempotencyKey, Kv, KvExt, KvPipeline, Limits, Pipeline, ReadRequest,
            ReadResponse, ScanPage, ScanSpec, SessionId, SessionLimits, WatchSpec, WriteRequest, WriteResponse,
            ended_watch,
        },
        db::OrderedWriter,
    };
}

/// Procedures and collections, for the Redis port.
#[doc(hidden)]
pub mod procedure {
    pub use crate::api::{collection::*, procedure::*};
}

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use coracle_storage::internal::simulator;
    pub use coracle_tables::session::SESSION_PENDING;

    pub use crate::api::{
        Backoff, RankedScan, index_range,
        limits::{LEASE_TTL_MAX, within},
        needs_later_format,
        resume::{PageMemory, read_revisions, resuming_watch, resuming_watch_with},
    };
    pub use crate::db::{AttemptError, Failure, SessionHost, SessionPool, retry, unless_timed_out};
}
