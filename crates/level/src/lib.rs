//! A level-style key-value store.
//!
//! [`Level`] is the type that most programs use: keys and values of any byte type, scans as streams, and safe retries.
//! [`Kv`] is the object-safe interface below it. A local replica, a remote cluster and a map in memory ([`MemoryKv`]) implement it.
//! [`LevelMachine`] is the replicated state machine, with sessions that make a repeated write take effect once.
//! This crate contains neither Raft nor network code.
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

mod backend;
mod backoff;
mod call;
mod changes;
mod codec;
mod command;
mod compare;
mod compat;
mod db;
mod deadlines;
mod error;
mod first;
mod kv;
mod limits;
mod list;
mod machine;
#[cfg(all(test, feature = "json"))]
mod manual;
mod map_store;
mod memory;
mod pipeline;
mod range;
mod ranking;
mod sublevel;
mod update;
mod user;
mod watch;

pub use backoff::Backoff;
pub use call::{Answer, Call};
pub use changes::ChangeFeed;
#[cfg(feature = "json")]
pub use codec::Json;
#[cfg(feature = "msgpack")]
pub use codec::Msgpack;
pub use codec::{Codec, Counter, Encode, EncodeRange, Key, KeyCodec, Prefix, PrefixCodec};
pub use command::{
    Command, CommandReply, MESSAGE_BYTES_MAX, Query, QueryReply, decode_administered, decode_answer, decode_command,
    decode_found, decode_lookup, decode_query, decode_reply, decode_update, decode_updated, encode_answer,
    encode_command, encode_command_of, encode_found, encode_lookup, encode_lookup_of, encode_ordered, encode_query,
    encode_query_of, encode_reply, encode_update, encode_update_of, encode_updated, encode_user_command,
};
pub use command::{encode_quota, may_grow};
pub use compare::{
    COMPARISON_FORMAT, ComparedReplica, Comparer, ComparerOptions, Comparison, ComparisonFeed, Pace, Standing,
    StateHash, Verdict, encode_comparison_start,
};
pub use compat::*;
pub use db::{
    Clear, HandleOptions, Keys, Lease, Level, OrderedWriter, PendingWrite, Pinned, Projection, Scan, Sessions,
    Snapshot, TransactionAttempt, Values, Watch, WatchEvent, WriteBatch, Written,
};
pub use deadlines::HoldDeadlines;
pub use error::{Error, Result};
pub use first::{Committed, Op, Txn};
pub use kv::*;
pub use limits::{Limits, SessionLimits};
pub use list::{ListPositions, index_range};
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use machine::fuzzing;
pub use machine::{
    BackupCopy, BackupExpiry, BackupFeed, BackupKey, BackupLease, BackupRequest, BackupSummary, LevelMachine,
    LevelOptions, read_backup,
};
pub use machine::{DataSize, SizeFeed};
pub use memory::MemoryKv;
pub use pipeline::{KvPipeline, Pipeline};
pub use range::KeyRange;
pub use ranking::{Ranked, RankedScan, RankingKeys, Score};
pub use sublevel::{Sublevel, SublevelChange, SublevelChanges, SublevelPath, SublevelWatch, Typed};
pub use update::*;
pub use user::{User, UserChange, UserCommand, UserFeed, UserId, UserRole, UserTable, Users};
pub use watch::{Change, ChangeStream, Changes, WatchSpec, ended_watch};

/// The low-level store interface.
pub mod store {
    pub use crate::{Answer, Call, Kv, Pipeline, backend::Backend};
}

#[doc(hidden)]
pub mod wire {
    pub use crate::command::{Decode, EncodedCall, encode_call};
}
