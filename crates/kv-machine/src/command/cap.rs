//! Encodes a query whose answer must fit the memory that its caller has reserved. Queries never enter the log, so this
//! needs no cluster format.
//!
//! The encoding is the byte 8, the maximum answer size (u32), and any query without side effects.

use bytes::Bytes;
use coracle_kv::{Call, Error};
use coracle_storage::Queried;

use super::{encode_answer, encode_found, is_update, split_user};

/// Tag byte for a capped query.
const CAPPED: u8 = 8;

pub(super) fn encode_capped(bytes_max: usize, query: &[u8]) -> Bytes {
    [&[CAPPED][..], &u32::try_from(bytes_max).unwrap_or(u32::MAX).to_le_bytes(), query].concat().into()
}

/// Splits a query into its maximum answer size, if it has one, and the inner query.
pub(crate) fn split_cap(bytes: &[u8]) -> (Option<usize>, &[u8]) {
    if let Some((&CAPPED, rest)) = bytes.split_first()
        && let Some((bytes_max, query)) = rest.split_first_chunk()
    {
        return (Some(u32::from_le_bytes(*bytes_max) as usize), query);
    }
    (None, bytes)
}

/// Replaces an answer above `bytes_max` with an error that names its size. An unfinished read counts as `job_bytes`.
pub(crate) fn apply_cap(queried: Queried, query: &[u8], bytes_max: usize, job_bytes: usize) -> Queried {
    let bytes = if let Queried::Answer(answer) = &queried { answer.len() } else { job_bytes };
    if bytes <= bytes_max {
        return queried;
    }
    let error = cap_exceeded(bytes_max, bytes);
    Queried::Answer(if is_update(split_user(query).1) { encode_found(&Err(error)) } else { encode_answer(&Err(error)) })
}

/// Returns the error that tells the caller to reserve `bytes`, and to read again.
pub(crate) fn cap_exceeded(bytes_max: usize, bytes: usize) -> Error {
    Error::LimitExceeded { limit: Call::CAP.to_owned(), max: bytes_max as u64, got: bytes as u64 }
}
