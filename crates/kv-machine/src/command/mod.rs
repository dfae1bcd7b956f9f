//! The state machine's commands and queries, and their encodings. Later additions are in the `update` module.
//!
//! Each encoding is a version byte followed by bincode with fixed-size little-endian integers, with no trailing bytes.

use bytes::Bytes;
pub use coracle_tables::encoding::MESSAGE_BYTES_MAX;
pub(crate) use coracle_tables::encoding::encode;
use coracle_tables::encoding::{self, append, format};
use serde::{Deserialize, Serialize};

mod borrowed;
mod call;
mod cap;
mod order;
mod request;
mod space;
mod update;
mod user;

use borrowed::{CommandRef, OpRef};
pub(crate) use borrowed::{ValueRef, encode_value, read_command, read_key, read_put};
pub use call::{Decode, EncodedCall, encode_call};
pub(crate) use cap::{apply_cap, cap_exceeded, split_cap};
use coracle_kv::{
    Committed, Error, IdempotencyKey, Op, Result, Revision, ScanPage, ScanSpec, SessionId, SessionLimits, Txn, UserId,
    Value, Versioned,
};
pub use order::encode_ordered;
pub(crate) use order::split_previous;
pub(crate) use request::{Request, decode_request, put_step};
pub(crate) use space::{decode_quota, is_quota};
pub use space::{encode_quota, growth};
pub(crate) use update::{Outline, is_update, outline, unsupported};
pub use update::{
    decode_found, decode_lookup, decode_update, decode_updated, encode_found, encode_lookup, encode_update,
    encode_update_of, encode_updated,
};
pub use user::{decode_administered, encode_lookup_of, encode_query_of, encode_user_command, is_user_command};
pub(crate) use user::{decode_user_command, encode_administered, encode_failure, split_user};

/// Initial buffer size for messages whose length is not computed in advance.
pub(super) const BUFFER_BYTES: usize = 64;

/// Version byte that starts each encoding in this file.
const VERSION: u8 = 1;

/// A state machine command, replicated as a log entry's payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Commits a transaction. Each needs its own entry, because the entry's index is its revision.
    Txn {
        /// The transaction.
        txn: Txn,
        /// The transaction's idempotency key.
        once: Option<IdempotencyKey>,
    },
    /// Opens a session, whose ID is the entry's index.
    OpenSession {
        /// Session table limits, as configured on the proposing node.
        limits: SessionLimits,
    },
    /// Closes a session. An unknown session is not an error.
    CloseSession {
        /// The session.
        session: SessionId,
    },
}

/// A command's result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandReply {
    /// Result of `Txn`.
    Committed(Committed),
    /// Result of `OpenSession`.
    SessionOpened(SessionId),
    /// Result of `CloseSession`.
    SessionClosed,
}

/// A query to one replica's state machine. Queries are not replicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Reads keys.
    GetMany {
        /// A pinned revision, or `None` for the latest.
        at: Option<Revision>,
        /// Keys to read.
        keys: Vec<Bytes>,
    },
    /// Returns whether keys exist.
    ContainsMany {
        /// A pinned revision, or `None` for the latest.
        at: Option<Revision>,
        /// Keys to check.
        keys: Vec<Bytes>,
    },
    /// Reads one scan page.
    Page {
        /// A pinned revision, or `None` for the latest.
        at: Option<Revision>,
        /// Range, direction and page size.
        scan: ScanSpec,
    },
    /// Pins the latest revision on this replica. Pins are reference-counted.
    ///
    /// A pin lasts until its `Release`, or until the replica restarts or installs a snapshot.
    Hold,
    /// Releases one pin on a revision. Releasing an unpinned revision is not an error.
    Release(Revision),
    /// Like [`Query::Hold`], but never waits for expired keys to be deleted, since a procedure omits them itself.
    HoldForProcedure,
}

/// A query's result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply {
    /// Result of `GetMany`, in request order.
    Values(Versioned<Vec<Option<Value>>>),
    /// Result of `ContainsMany`, in request order.
    Contained(Versioned<Vec<bool>>),
    /// Result of `Page`.
    Page(Versioned<ScanPage>),
    /// Result of `Hold`.
    Held(Revision),
    /// Result of `Release`.
    Released,
}

/// Encodes a command, for the log.
pub fn encode_command(command: &Command) -> Bytes {
    encode_command_of(None, command)
}

/// Encodes a command on a user's behalf, for the log. From cluster format 3 on, replicas execute it only if the user is
/// authorized.
pub fn encode_command_of(user: Option<UserId>, command: &Command) -> Bytes {
    append(user::begin(user, command_bytes(command)), VERSION, command)
}

/// Returns the exact length of an encoded command, so that its buffer never grows.
fn command_bytes(command: &Command) -> usize {
    match command {
        Command::Txn { txn, once } => {
            14 + if once.is_some() { 24 } else { 0 } + txn.ops.iter().map(op_bytes).sum::<usize>()
        }
        Command::OpenSession { .. } | Command::CloseSession { .. } => 13,
    }
}

/// Returns an operation's encoded length: its tag plus its length-prefixed fields.
fn op_bytes(op: &Op) -> usize {
    match op {
        Op::Put { key, value } => 20 + key.len() + value.len(),
        Op::Delete { key } => 12 + key.len(),
        Op::Increment { key, .. } => 20 + key.len(),
    }
}

/// Decodes a command.
///
/// # Errors
/// [`Error::Protocol`] if the bytes are not exactly one command of this version.
pub fn decode_command(bytes: &[u8]) -> Result<Command> {
    decode(VERSION, "command", bytes)
}

/// Encodes the reply to a command.
pub fn encode_reply(reply: &Result<CommandReply>) -> Bytes {
    let bytes = match reply {
        Ok(CommandReply::Committed(committed)) => 25 + 8 * committed.integers.len(),
        _ => BUFFER_BYTES,
    };
    encode(VERSION, reply, bytes)
}

/// Decodes the reply to a command.
///
/// # Errors
/// The error in the reply, or [`Error::Protocol`] if the bytes are not a reply.
pub fn decode_reply(bytes: &[u8]) -> Result<CommandReply> {
    decode::<Result<CommandReply>>(VERSION, "reply", bytes)?
}

/// Encodes a query.
pub fn encode_query(query: &Query) -> Bytes {
    encode(VERSION, query, query_bytes(query))
}

/// Returns the exact encoded length for key queries, and a typical length for others.
fn query_bytes(query: &Query) -> usize {
    match query {
        Query::GetMany { at, keys } | Query::ContainsMany { at, keys } => {
            14 + if at.is_some() { 8 } else { 0 } + keys.iter().map(|key| 8 + key.len()).sum::<usize>()
        }
        Query::Page { .. } | Query::Hold | Query::HoldForProcedure | Query::Release(_) => BUFFER_BYTES,
    }
}

/// Decodes a query.
///
/// # Errors
/// [`Error::Protocol`] if the bytes are not exactly one query of this version.
pub fn decode_query(bytes: &[u8]) -> Result<Query> {
    decode(VERSION, "query", bytes)
}

/// Encodes the answer to a query.
pub fn encode_answer(answer: &Result<QueryReply>) -> Bytes {
    encode(VERSION, answer, BUFFER_BYTES)
}

/// Decodes the answer to a query.
///
/// # Errors
/// The error in the answer, or [`Error::Protocol`] if the bytes are not an answer.
pub fn decode_answer(bytes: &[u8]) -> Result<QueryReply> {
    decode::<Result<QueryReply>>(VERSION, "answer", bytes)?
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(version: u8, what: &str, bytes: &'a [u8]) -> Result<T> {
    encoding::decode(version, what, bytes).map_err(Error::Protocol)
}

#[cfg(test)]
mod tests;
