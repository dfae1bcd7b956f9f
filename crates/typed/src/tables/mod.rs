//! Ordered tables that a state machine keeps on the node's storage.
//!
//! A state whose fields are [`Table`], [`Single`] and [`Timers`](crate::Timers) derives `Tables` instead of serde's
//! traits. It may then be larger than memory, and each command is a transaction.

pub(crate) mod calls;
pub(crate) mod dump;
pub(crate) mod failure;
mod fields;
mod initial;
mod key;
pub(crate) mod layout;
mod ledger_rows;
mod range;
mod reclaim;
mod slot;
mod space;
pub(crate) mod stored;
mod table;
pub(crate) mod timers;

pub use bytes::Bytes;
pub use coracle_level::{
    Error as KeyError, Prefix,
    codec::{Codec, Encode, EncodeRange, KeyCodec, PrefixCodec},
};

pub use self::{
    fields::{Field, Fields},
    key::TableKey,
    range::Range,
    space::{KEY_BYTES_MAX, ROW_BYTES_MAX, WORK_BYTES_MAX},
    table::{Single, Table},
};
