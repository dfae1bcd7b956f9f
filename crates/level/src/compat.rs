//! Names and paths from earlier releases. They are re-exports, because a type alias cannot construct or match every
//! type.

#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `IdempotencyKey`")]
pub use crate::api::IdempotencyKey as Once;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `ReadRequest`")]
pub use crate::api::ReadRequest as Lookup;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `ReadResponse`")]
pub use crate::api::ReadResponse as Found;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `Versioned`")]
pub use crate::api::Versioned as Read;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `WriteRequest`")]
pub use crate::api::WriteRequest as Update;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "renamed to `WriteResponse`")]
pub use crate::api::WriteResponse as Updated;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "moved to `auth`")]
pub use crate::auth::{User, UserChange, UserCommand, UserId, UserRole, UserTable, Users};
#[cfg(feature = "json")]
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "moved to `codec`")]
pub use crate::codec::Json;
#[cfg(feature = "msgpack")]
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "moved to `codec`")]
pub use crate::codec::Msgpack;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "moved to `codec`")]
pub use crate::codec::{Codec, Counter, Encode, EncodeRange, KeyCodec, PrefixCodec};
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "moved to `collections`")]
pub use crate::collections::{ListPositions, Ranked, RankingKeys, Score};
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "moved to `handle`")]
pub use crate::handle::{
    Clear, Committed, Keys, LeaseStatus, PendingWrite, Pinned, Projection, Sessions, SublevelChange, SublevelChanges,
    SublevelPath, SublevelWatch, TransactionAttempt, Typed, Values, Written,
};
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "an implementation detail")]
pub use crate::internal::{Backoff, BackupRequest, HoldDeadlines, RankedScan, index_range};
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub use crate::machine::fuzzing;
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "moved to `machine`")]
pub use crate::machine::{
    BackupExpiry, BackupFeed, BackupKey, BackupLease, BackupSummary, ChangeFeed, LevelMachine, LevelOptions, UserFeed,
    read_backup,
};
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "moved to `store`")]
pub use crate::store::{
    Answer, Call, ChangeStream, Kv, KvPipeline, Limits, Pipeline, ScanPage, ScanSpec, SessionId, SessionLimits,
    WatchSpec, ended_watch,
};
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "an implementation detail")]
pub use crate::wire::{
    Command, CommandReply, MESSAGE_BYTES_MAX, Query, QueryReply, decode_administered, decode_answer, decode_command,
    decode_found, decode_lookup, decode_query, decode_reply, decode_update, decode_updated, encode_answer,
    encode_command, encode_command_of, encode_found, encode_lookup, encode_query, encode_reply, encode_update,
    encode_update_of, encode_updated, encode_user_command,
};
#[doc(hidden)]
#[deprecated(since = "0.1.2", note = "use `Step` and `Transaction`")]
pub use crate::wire::{Op, Txn};

// Auto traits that these types had in earlier releases, and that their fields no longer imply.
impl std::panic::UnwindSafe for crate::machine::BackupFeed {}
impl std::panic::RefUnwindSafe for crate::machine::BackupFeed {}
impl std::panic::UnwindSafe for crate::machine::ChangeFeed {}
impl std::panic::RefUnwindSafe for crate::machine::ChangeFeed {}
impl std::panic::UnwindSafe for crate::MemoryKv {}
impl std::panic::RefUnwindSafe for crate::MemoryKv {}
impl std::panic::UnwindSafe for crate::machine::UserFeed {}
impl std::panic::RefUnwindSafe for crate::machine::UserFeed {}
