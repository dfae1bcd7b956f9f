//! Encodings for updates and lookups, which require cluster format 3.
//!
//! Each is a version byte, 2, then bincode as in the first version:
//!
//! | Message | Contents |
//! |---|---|
//! | Command | [`WriteRequest`], `Option<IdempotencyKey>` |
//! | Reply to a command | `Result<WriteResponse>` |
//! | Query | `Option<Revision>`, [`ReadRequest`] |
//! | Answer to a query | `Result<Versioned<ReadResponse>>` |

use bytes::Bytes;
use coracle_kv::{
    Effect, Effects, Error, IdempotencyKey, ReadRequest, ReadResponse, Result, Revision, Transaction, UserId,
    Versioned, WriteRequest, WriteResponse, limits::fields, packed,
};
use serde::de::DeserializeOwned;

use super::{BUFFER_BYTES, append, borrowed::split_bytes, decode, encode, user};

/// Version byte that starts these encodings.
const VERSION: u8 = 2;
/// Maximum encoded length per condition or step, excluding keys and values.
const STEP_BYTES: usize = 48;

/// Returns whether a command or query uses this module's encoding.
pub(crate) fn is_update(bytes: &[u8]) -> bool {
    bytes.first() == Some(&VERSION)
}

/// Returns the error for operations that the cluster's format does not allow yet.
pub(crate) fn unsupported() -> Error {
    Error::Unsupported(coracle_kv::unsupported::UPDATES.to_owned())
}

/// Encodes an update and its idempotency key, for the log.
pub fn encode_update(update: &WriteRequest, once: Option<IdempotencyKey>) -> Bytes {
    encode_update_of(None, update, once)
}

/// Encodes an update and its idempotency key on a user's behalf, for the log. From cluster format 3 on, replicas
/// execute it only if the user is authorized.
pub fn encode_update_of(user: Option<UserId>, update: &WriteRequest, once: Option<IdempotencyKey>) -> Bytes {
    let bytes = match update {
        WriteRequest::Transaction(transaction) => transaction_bytes(transaction),
        WriteRequest::Effects(effects) => effects_bytes(effects),
        WriteRequest::Signal(data) => data.len(),
        _ => 0,
    };
    append(user::begin(user, BUFFER_BYTES + bytes), VERSION, &(update, once))
}

/// Decodes an update and its idempotency key.
///
/// # Errors
/// [`Error::Protocol`] if the bytes are not exactly one update of this version.
pub fn decode_update(bytes: &[u8]) -> Result<(WriteRequest, Option<IdempotencyKey>)> {
    decode(VERSION, "update", bytes)
}

/// Cost information taken from an encoded update's prefix.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outline {
    /// [`Effects`] without conditions.
    Effects {
        writes: usize,
        key_bytes: usize,
        expected: usize,
    },
    Signal,
}

/// Outlines the updates that procedures send most often, in constant time. Returns `None` for all others.
pub(crate) fn outline(bytes: &[u8]) -> Option<Outline> {
    // The version, and the variant of `WriteRequest`.
    match bytes.split_first_chunk()? {
        ([VERSION, 6, 0, 0, 0], rest) => {
            let (packed, rest) = split_bytes(rest)?;
            let (writes, key_bytes, _) = packed::split_totals(packed)?;
            let expected = u64::from_le_bytes(*rest.strip_prefix(&[0; 8])?.first_chunk()?);
            Some(Outline::Effects { writes, key_bytes, expected: usize::try_from(expected).ok()? })
        }
        ([VERSION, 7, 0, 0, 0], _) => Some(Outline::Signal),
        _ => None,
    }
}

/// Encodes the reply to an update.
pub fn encode_updated(reply: &Result<WriteResponse>) -> Bytes {
    encode(VERSION, reply, BUFFER_BYTES)
}

/// Decodes the reply to an update.
///
/// # Errors
/// The error in the reply, or [`Error::Protocol`] if the bytes are not a reply.
pub fn decode_updated(bytes: &[u8]) -> Result<WriteResponse> {
    decode_result("reply to an update", bytes)
}

/// Encodes a lookup at a pinned revision, or at the latest revision.
pub fn encode_lookup(at: Option<Revision>, lookup: &ReadRequest) -> Bytes {
    encode(VERSION, &(at, lookup), BUFFER_BYTES)
}

/// Decodes a lookup and its revision.
///
/// # Errors
/// [`Error::Protocol`] if the bytes are not exactly one lookup of this version.
pub fn decode_lookup(bytes: &[u8]) -> Result<(Option<Revision>, ReadRequest)> {
    decode(VERSION, "lookup", bytes)
}

/// Encodes the answer to a lookup.
pub fn encode_found(answer: &Result<Versioned<ReadResponse>>) -> Bytes {
    encode(VERSION, answer, BUFFER_BYTES)
}

/// Decodes the answer to a lookup.
///
/// # Errors
/// The error in the answer, or [`Error::Protocol`] if the bytes are not an answer.
pub fn decode_found(bytes: &[u8]) -> Result<Versioned<ReadResponse>> {
    decode_result("answer to a lookup", bytes)
}

fn decode_result<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T> {
    // A node running an older release sends its rejection in the first encoding.
    if bytes.first() == Some(&super::VERSION)
        && let Err(Error::Protocol(_)) = super::decode_reply(bytes)
    {
        return Err(unsupported());
    }
    decode::<Result<T>>(VERSION, what, bytes)?
}

/// Estimates a transaction's encoded length, so that its buffer rarely grows.
fn transaction_bytes(transaction: &Transaction) -> usize {
    let steps = transaction.then.len() + transaction.otherwise.len();
    let fields = fields(transaction).flatten().map(|(_, key, value)| key + value).sum::<usize>();
    STEP_BYTES * (transaction.conditions.len() + steps) + fields
}

/// Estimates the effects' encoded length, so that their buffer rarely grows.
fn effects_bytes(effects: &Effects) -> usize {
    let value = |effect: &Effect| if let Effect::Put(value, _) = effect { value.len() } else { 0 };
    let writes = effects.writes.iter().map(|(key, effect)| key.len().min(STEP_BYTES) + 8 + value(effect));
    let expected = effects.expected.iter().map(|expected| STEP_BYTES + expected.key.len());
    STEP_BYTES + effects.reply.len() + writes.chain(expected).sum::<usize>()
}

#[cfg(test)]
mod tests;
