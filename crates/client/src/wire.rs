//! Conversions between gRPC messages and [`coracle_level`] types, for writing your own client or server.
//!
//! Either side may be newer than the other, so an unknown or empty oneof is an error, never a default.

mod call;
mod history;
#[cfg(test)]
mod tests;
pub(crate) mod transaction;

use std::{ops::Bound, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Change, Changes, Error, KeyRange, ReadAt, Result, Revision, Value, Versioned, handle::LeaseStatus, store::WatchSpec,
};

pub use self::call::{request_from_wire, request_to_wire, response_from_wire, response_to_wire};
pub use crate::codec::decode;
use crate::pb::{self, Consistency, change::Change as PbChange};

/// Converts a consistency level to its message.
///
/// # Errors
/// [`Error::Protocol`] if the level is not supported over gRPC.
pub fn read_at_to_wire(at: ReadAt) -> Result<pb::ReadAt> {
    let wire = pb::ReadAt::default();
    let (consistency, wire) = match at {
        ReadAt::Linearizable => (Consistency::Linearizable, wire),
        ReadAt::Lease => (Consistency::Lease, wire),
        // Rounding down keeps the state at least as fresh as requested.
        ReadAt::Bounded(max_age) => (Consistency::Bounded, pb::ReadAt { max_age_ms: whole_ms(max_age), ..wire }),
        ReadAt::Stale => (Consistency::Stale, wire),
        ReadAt::Revision(revision) => (Consistency::Revision, pb::ReadAt { revision: revision.0, ..wire }),
        _ => return Err(Error::Protocol("this consistency level is not supported over gRPC".to_owned())),
    };
    Ok(pb::ReadAt { consistency: consistency.into(), ..wire })
}

pub(crate) fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a message to its consistency level, which defaults to linearizable.
///
/// # Errors
/// [`Error::Protocol`] if the level is unknown, or the message sets a revision or maximum age that the level does not
/// use.
pub fn read_at_from_wire(at: Option<pb::ReadAt>) -> Result<ReadAt> {
    let Some(pb::ReadAt { consistency, revision, max_age_ms }) = at else { return Ok(ReadAt::Linearizable) };
    let at = match Consistency::try_from(consistency) {
        Ok(Consistency::Unspecified | Consistency::Linearizable) => ReadAt::Linearizable,
        Ok(Consistency::Lease) => ReadAt::Lease,
        Ok(Consistency::Bounded) => ReadAt::Bounded(Duration::from_millis(max_age_ms)),
        Ok(Consistency::Stale) => ReadAt::Stale,
        Ok(Consistency::Revision) => ReadAt::Revision(Revision(revision)),
        Err(_) => return Err(Error::Protocol(format!("unknown consistency {consistency}, expected 0 to 5"))),
    };
    // The read would otherwise return a different state than the client expects.
    let contradiction = if revision != 0 && !matches!(at, ReadAt::Revision(_)) {
        "`revision` requires CONSISTENCY_REVISION"
    } else if max_age_ms != 0 && !matches!(at, ReadAt::Bounded(_)) {
        "`max_age_ms` requires CONSISTENCY_BOUNDED"
    } else {
        return Ok(at);
    };
    Err(Error::Protocol(contradiction.to_owned()))
}

pub(crate) fn bound_to_wire(bound: Bound<Bytes>) -> Option<pb::Bound> {
    match bound {
        Bound::Included(key) => Some(pb::Bound { key, exclusive: false }),
        Bound::Excluded(key) => Some(pb::Bound { key, exclusive: true }),
        Bound::Unbounded => None,
    }
}

pub(crate) fn bound_from_wire(bound: Option<pb::Bound>) -> Bound<Bytes> {
    match bound {
        Some(pb::Bound { key, exclusive: false }) => Bound::Included(key),
        Some(pb::Bound { key, exclusive: true }) => Bound::Excluded(key),
        None => Bound::Unbounded,
    }
}

/// Converts values to a `GetMany` response.
pub fn values_to_wire(read: Versioned<Vec<Option<Value>>>) -> pb::GetManyResponse {
    let values = read.value.into_iter().map(|value| pb::MaybeValue { value: value.map(value_to_wire) }).collect();
    pb::GetManyResponse { values, revision: read.revision.0 }
}

/// Extracts the values from a `GetMany` response.
pub fn values_from_wire(response: pb::GetManyResponse) -> Versioned<Vec<Option<Value>>> {
    let value = response.values.into_iter().map(|value| value.value.map(value_from_wire)).collect();
    Versioned { value, revision: Revision(response.revision) }
}

fn value_to_wire(value: Value) -> pb::Value {
    let Value { value, created, modified, version } = value;
    pb::Value { value, created: created.0, modified: modified.0, version }
}

fn value_from_wire(value: pb::Value) -> Value {
    let pb::Value { value, created, modified, version } = value;
    Value { value, created: Revision(created), modified: Revision(modified), version }
}

/// Converts existence flags to a `ContainsMany` response.
pub fn contained_to_wire(read: Versioned<Vec<bool>>) -> pb::ContainsManyResponse {
    pb::ContainsManyResponse { present: read.value, revision: read.revision.0 }
}

/// Converts a watch to a request.
pub fn watch_to_wire(watch: WatchSpec) -> pb::WatchRequest {
    let WatchSpec { range, after, values } = watch;
    pb::WatchRequest { range: Some(range_to_wire(range)), after: after.map(|after| after.0), keys_only: !values }
}

/// Converts a request to its watch.
pub fn watch_from_wire(request: pb::WatchRequest) -> WatchSpec {
    let after = request.after.map(Revision);
    WatchSpec { range: range_from_wire(request.range), after, values: !request.keys_only }
}

/// Converts a change to its message.
pub fn change_to_wire(change: Change) -> pb::Change {
    let key = change.key().clone();
    let change = match change {
        Change::Put { value, .. } => Some(PbChange::Put(value_to_wire(value))),
        Change::Deleted { .. } => Some(PbChange::Deleted(pb::Empty {})),
        Change::Expired { .. } => Some(PbChange::Expired(pb::Empty {})),
        _ => None,
    };
    pb::Change { key, change }
}

/// Converts a message to one log entry's changes.
///
/// # Errors
/// [`Error::Protocol`] if a change has an unknown type.
pub fn changes_from_wire(changes: pb::Changes) -> Result<Changes> {
    let revision = Revision(changes.revision);
    Ok(Changes { revision, changes: changes.changes.into_iter().map(change_from_wire).collect::<Result<_>>()? })
}

fn change_from_wire(pb::Change { key, change }: pb::Change) -> Result<Change> {
    match change {
        Some(PbChange::Put(value)) => Ok(Change::Put { key, value: value_from_wire(value) }),
        Some(PbChange::Deleted(pb::Empty {})) => Ok(Change::Deleted { key }),
        Some(PbChange::Expired(pb::Empty {})) => Ok(Change::Expired { key }),
        _ => Err(Error::Protocol("unknown change type in a watch event".to_owned())),
    }
}

pub(crate) fn range_to_wire(range: KeyRange) -> pb::KeyRange {
    pb::KeyRange { from: bound_to_wire(range.from), to: bound_to_wire(range.to) }
}

pub(crate) fn range_from_wire(range: Option<pb::KeyRange>) -> KeyRange {
    let pb::KeyRange { from, to } = range.unwrap_or_default();
    KeyRange { from: bound_from_wire(from), to: bound_from_wire(to) }
}

/// Rounds a TTL up to milliseconds, so that nothing expires early. A TTL below 1 ms becomes 0, which is equally
/// invalid.
pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    let whole = whole_ms(ttl);
    if whole > 0 && ttl > Duration::from_millis(whole) { whole.saturating_add(1) } else { whole }
}

pub(crate) fn unknown(kind: &str) -> Error {
    Error::Unsupported(format!("missing or unknown {kind} type; it may require a newer version"))
}

pub(crate) fn unknown_result() -> Error {
    Error::Unknown("the write was applied, but its result has an unknown type".to_owned())
}

pub(crate) fn ttls_to_wire(ttls: Vec<Option<Option<Duration>>>) -> Vec<pb::TimeToLive> {
    let convert = |ttl: Option<Option<Duration>>| pb::TimeToLive {
        exists: ttl.is_some(),
        remaining_ms: ttl.flatten().map(whole_ms),
    };
    ttls.into_iter().map(convert).collect()
}

pub(crate) fn ttls_from_wire(ttls: Vec<pb::TimeToLive>) -> Vec<Option<Option<Duration>>> {
    ttls.into_iter().map(|ttl| ttl.exists.then(|| ttl.remaining_ms.map(Duration::from_millis))).collect()
}

pub(crate) fn lease_to_wire(LeaseStatus { ttl, remaining, keys }: LeaseStatus) -> pb::LeaseStatus {
    pb::LeaseStatus { ttl_ms: whole_ms(ttl), remaining_ms: whole_ms(remaining), keys }
}

pub(crate) fn lease_from_wire(pb::LeaseStatus { ttl_ms, remaining_ms, keys }: pb::LeaseStatus) -> LeaseStatus {
    LeaseStatus { ttl: Duration::from_millis(ttl_ms), remaining: Duration::from_millis(remaining_ms), keys }
}

pub(crate) fn unsupported_call() -> Error {
    Error::Unsupported("this call is not available over gRPC".to_owned())
}
