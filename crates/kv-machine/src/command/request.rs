//! Decodes a client's command, in any encoding, into the steps or the update that the state machine executes.

use bytes::Bytes;
use coracle_kv::{Expiry, IdempotencyKey, Result, SessionId, SessionLimits, Step, WriteRequest};

use super::{CommandRef, OpRef, decode_update, is_update, read_command, read_put};

/// A client's command.
pub(crate) enum Request<'a> {
    Update(WriteRequest, Option<IdempotencyKey>),
    /// An unconditional write in the compact encoding, which has its own reply.
    Plain(Vec<Step>, Option<IdempotencyKey>),
    /// A plain write of one key and value. Most commands are, and it needs no allocation.
    Put(&'a [u8], &'a [u8], Option<IdempotencyKey>),
    OpenSession(SessionLimits),
    CloseSession(SessionId),
}

/// Decodes `command`, a slice of `entry`. A plain write's keys and values share the entry's memory.
pub(crate) fn decode_request<'a>(entry: &Bytes, command: &'a [u8]) -> Result<Request<'a>> {
    if let Some((key, value, once)) = read_put(command) {
        return Ok(Request::Put(key, value, once));
    }
    if is_update(command) {
        return decode_update(command).map(|(update, once)| Request::Update(update, once));
    }
    let step = |op| match op {
        OpRef::Put { key, value } => put_step(entry, key, value),
        OpRef::Delete { key } => Step::Delete(entry.slice_ref(key)),
        OpRef::Increment { key, by } => Step::Increment(entry.slice_ref(key), by),
    };
    Ok(match read_command(command)? {
        CommandRef::Txn { ops, once } => Request::Plain(ops.into_iter().map(step).collect(), once),
        CommandRef::OpenSession { limits } => Request::OpenSession(limits),
        CommandRef::CloseSession { session } => Request::CloseSession(session),
    })
}

/// Returns the step for a key and a value that are slices of `entry`.
pub(crate) fn put_step(entry: &Bytes, key: &[u8], value: &[u8]) -> Step {
    Step::Put { key: entry.slice_ref(key), value: entry.slice_ref(value), expiry: Expiry::Never }
}
