//! Decodes every command encoding into the single form that the state machine executes.

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};

use super::{CommandRef, OpRef, decode_update, is_update, read_command, read_put};
use crate::api::{Expiry, IdempotencyKey, Result, SessionId, SessionLimits, Step, WriteRequest};

/// A client's command.
pub(crate) enum Request {
    Update(WriteRequest, Option<IdempotencyKey>),
    /// An unconditional write in the compact encoding, which has its own reply.
    Plain(SmallVec<[Step; 1]>, Option<IdempotencyKey>),
    OpenSession(SessionLimits),
    CloseSession(SessionId),
}

/// Decodes `command`, a slice of `entry`. A plain write's keys and values share the entry's memory.
pub(crate) fn decode_request(entry: &Bytes, command: &[u8]) -> Result<Request> {
    let put =
        |key, value| Step::Put { key: entry.slice_ref(key), value: entry.slice_ref(value), expiry: Expiry::Never };
    if let Some((key, value, once)) = read_put(command) {
        return Ok(Request::Plain(smallvec![put(key, value)], once));
    }
    if is_update(command) {
        return decode_update(command).map(|(update, once)| Request::Update(update, once));
    }
    let step = |op| match op {
        OpRef::Put { key, value } => put(key, value),
        OpRef::Delete { key } => Step::Delete(entry.slice_ref(key)),
        OpRef::Increment { key, by } => Step::Increment(entry.slice_ref(key), by),
    };
    Ok(match read_command(command)? {
        CommandRef::Txn { ops, once } => Request::Plain(ops.into_iter().map(step).collect(), once),
        CommandRef::OpenSession { limits } => Request::OpenSession(limits),
        CommandRef::CloseSession { session } => Request::CloseSession(session),
    })
}
