//! Conversions of the messages in `store.proto`.
//!
//! Both sides may be newer than the other. A kind of message that the interface does not have becomes an empty oneof, which the other side reports as an error.

use std::time::Duration;

use coracle_level::{
    Answer, Call, Change, Changes, Condition, Error, Expiry, IdempotencyKey, KeyRange, LeaseId, LeaseStatus, Outcome,
    ReadAt, ReadRequest, ReadResponse, Result, Revision, Step, StepResult, Transaction, Versioned, WatchSpec,
    WriteRequest, WriteResponse,
};

use super::{
    bound_from_wire, bound_to_wire, once_from_wire, once_to_wire, page_from_wire, page_to_wire, read_at_from_wire,
    read_at_to_wire, scan_from_wire, scan_to_wire, value_from_wire, value_to_wire, whole_ms,
};
use crate::{
    pb::{
        self, change::Change as PbChange, condition::Condition as PbCondition, lookup_request::Lookup as PbLookup,
        lookup_response::Found as PbFound, put_step::Expiry as PbExpiry, step::Step as PbStep,
        step_result::StepResult as PbStepResult, store_answer::Answer as PbAnswer, store_call::Call as PbCall,
        update_request::Update as PbUpdate, update_response::Updated as PbUpdated,
    },
    status,
};

/// Converts an update and its idempotency key to a request.
pub fn update_to_wire(update: WriteRequest, once: Option<IdempotencyKey>) -> pb::UpdateRequest {
    let update = match update {
        WriteRequest::Transaction(transaction) => Some(PbUpdate::Transaction(transaction_to_wire(transaction))),
        WriteRequest::Grant(ttl) => Some(PbUpdate::Grant(pb::GrantLease { ttl_ms: ttl_ms(ttl) })),
        WriteRequest::KeepAlive(leases) => {
            let leases = leases.into_iter().map(|lease| lease.0).collect();
            Some(PbUpdate::KeepAlive(pb::KeepAlive { leases }))
        }
        WriteRequest::Revoke(lease) => Some(PbUpdate::Revoke(lease.0)),
        WriteRequest::Pin { hold, revision } => {
            Some(PbUpdate::Pin(pb::Pin { hold_ms: ttl_ms(hold), revision: revision.map(|revision| revision.0) }))
        }
        WriteRequest::Unpin(revision) => Some(PbUpdate::Unpin(revision.0)),
        _ => None,
    };
    pb::UpdateRequest { once: once.map(once_to_wire), update }
}

/// Converts an update and its idempotency key from a request.
///
/// # Errors
/// [`Error::Unsupported`] if the kind of the update, or of one of its conditions or steps, is unknown.
pub fn update_from_wire(request: pb::UpdateRequest) -> Result<(WriteRequest, Option<IdempotencyKey>)> {
    let update = match request.update {
        Some(PbUpdate::Transaction(transaction)) => WriteRequest::Transaction(transaction_from_wire(transaction)?),
        Some(PbUpdate::Grant(grant)) => WriteRequest::Grant(Duration::from_millis(grant.ttl_ms)),
        Some(PbUpdate::KeepAlive(keep)) => WriteRequest::KeepAlive(keep.leases.into_iter().map(LeaseId).collect()),
        Some(PbUpdate::Revoke(lease)) => WriteRequest::Revoke(LeaseId(lease)),
        Some(PbUpdate::Pin(pin)) => {
            WriteRequest::Pin { hold: Duration::from_millis(pin.hold_ms), revision: pin.revision.map(Revision) }
        }
        Some(PbUpdate::Unpin(revision)) => WriteRequest::Unpin(Revision(revision)),
        _ => return Err(unknown("update")),
    };
    Ok((update, request.once.map(once_from_wire)))
}

/// Converts the result of an update to its response.
pub fn updated_to_wire(updated: WriteResponse) -> pb::UpdateResponse {
    let updated = match updated {
        WriteResponse::Transaction(outcome) => Some(PbUpdated::Transaction(outcome_to_wire(outcome))),
        WriteResponse::Granted(lease) => Some(PbUpdated::Granted(lease.0)),
        WriteResponse::KeptAlive(renewed) => Some(PbUpdated::KeptAlive(pb::KeptAlive { renewed })),
        WriteResponse::Revoked(keys) => Some(PbUpdated::Revoked(keys)),
        WriteResponse::Pinned(revision) => Some(PbUpdated::Pinned(revision.0)),
        WriteResponse::Unpinned => Some(PbUpdated::Unpinned(pb::Empty {})),
        _ => None,
    };
    pb::UpdateResponse { updated }
}

/// Converts the result of an update from its response.
///
/// # Errors
/// [`Error::Unknown`] if the response has an unknown kind of result. The update took effect.
pub fn updated_from_wire(response: pb::UpdateResponse) -> Result<WriteResponse> {
    Ok(match response.updated {
        Some(PbUpdated::Transaction(outcome)) => WriteResponse::Transaction(outcome_from_wire(outcome)?),
        Some(PbUpdated::Granted(lease)) => WriteResponse::Granted(LeaseId(lease)),
        Some(PbUpdated::KeptAlive(kept)) => WriteResponse::KeptAlive(kept.renewed),
        Some(PbUpdated::Revoked(keys)) => WriteResponse::Revoked(keys),
        Some(PbUpdated::Pinned(revision)) => WriteResponse::Pinned(Revision(revision)),
        Some(PbUpdated::Unpinned(pb::Empty {})) => WriteResponse::Unpinned,
        _ => return Err(unknown_result()),
    })
}

fn transaction_to_wire(transaction: Transaction) -> pb::Transaction {
    let Transaction { conditions, then, otherwise } = transaction;
    let steps = |steps: Vec<Step>| steps.into_iter().map(|step| pb::Step { step: step_to_wire(step) }).collect();
    let conditions = conditions.into_iter().map(|it| pb::Condition { condition: condition_to_wire(it) });
    pb::Transaction { conditions: conditions.collect(), then: steps(then), otherwise: steps(otherwise) }
}

fn transaction_from_wire(transaction: pb::Transaction) -> Result<Transaction> {
    let steps = |steps: Vec<pb::Step>| steps.into_iter().map(step_from_wire).collect::<Result<_>>();
    Ok(Transaction {
        conditions: transaction.conditions.into_iter().map(condition_from_wire).collect::<Result<_>>()?,
        then: steps(transaction.then)?,
        otherwise: steps(transaction.otherwise)?,
    })
}

fn condition_to_wire(condition: Condition) -> Option<PbCondition> {
    Some(match condition {
        Condition::Exists(key) => PbCondition::Exists(key),
        Condition::Absent(key) => PbCondition::Absent(key),
        Condition::RevisionIs(key, revision) => PbCondition::RevisionIs(pb::KeyRevision { key, revision: revision.0 }),
        Condition::ValueIs(key, value) => PbCondition::ValueIs(pb::KeyValue { key, value }),
        Condition::Unchanged(range, revision) => {
            PbCondition::Unchanged(pb::RangeRevision { range: Some(range_to_wire(range)), revision: revision.0 })
        }
        _ => return None,
    })
}

fn condition_from_wire(condition: pb::Condition) -> Result<Condition> {
    Ok(match condition.condition {
        Some(PbCondition::Exists(key)) => Condition::Exists(key),
        Some(PbCondition::Absent(key)) => Condition::Absent(key),
        Some(PbCondition::RevisionIs(is)) => Condition::RevisionIs(is.key, Revision(is.revision)),
        Some(PbCondition::ValueIs(is)) => Condition::ValueIs(is.key, is.value),
        Some(PbCondition::Unchanged(since)) => {
            Condition::Unchanged(range_from_wire(since.range), Revision(since.revision))
        }
        _ => return Err(unknown("condition")),
    })
}

fn step_to_wire(step: Step) -> Option<PbStep> {
    Some(match step {
        Step::Get(key) => PbStep::Get(key),
        Step::Put { key, value, expiry } => {
            let expiry = match expiry {
                Expiry::Never => None,
                Expiry::After(ttl) => Some(PbExpiry::TtlMs(ttl_ms(ttl))),
                Expiry::Lease(lease) => Some(PbExpiry::Lease(lease.0)),
                // Without its expiry, the key would stay forever.
                _ => return None,
            };
            PbStep::Put(pb::PutStep { key, value, expiry })
        }
        Step::Delete(key) => PbStep::Delete(key),
        Step::Increment(key, by) => PbStep::Increment(pb::Increment { key, by }),
        Step::Clear { range, limit, reverse } => {
            PbStep::Clear(pb::ClearStep { range: Some(range_to_wire(range)), limit, reverse })
        }
        _ => return None,
    })
}

fn step_from_wire(step: pb::Step) -> Result<Step> {
    Ok(match step.step {
        Some(PbStep::Get(key)) => Step::Get(key),
        Some(PbStep::Put(pb::PutStep { key, value, expiry })) => {
            let expiry = match expiry {
                None => Expiry::Never,
                Some(PbExpiry::TtlMs(ttl)) => Expiry::After(Duration::from_millis(ttl)),
                Some(PbExpiry::Lease(lease)) => Expiry::Lease(LeaseId(lease)),
                Some(_) => return Err(unknown("expiry")),
            };
            Step::Put { key, value, expiry }
        }
        Some(PbStep::Delete(key)) => Step::Delete(key),
        Some(PbStep::Increment(pb::Increment { key, by })) => Step::Increment(key, by),
        Some(PbStep::Clear(pb::ClearStep { range, limit, reverse })) => {
            Step::Clear { range: range_from_wire(range), limit, reverse }
        }
        _ => return Err(unknown("step")),
    })
}

fn outcome_to_wire(outcome: Outcome) -> pb::TransactionOutcome {
    let result = |result: StepResult| {
        let step_result = match result {
            StepResult::Done => Some(PbStepResult::Done(pb::Empty {})),
            StepResult::Value(value) => Some(PbStepResult::Value(pb::MaybeValue { value: value.map(value_to_wire) })),
            StepResult::Removed(keys) => Some(PbStepResult::Removed(keys)),
            StepResult::Integer(sum) => Some(PbStepResult::Integer(sum)),
            _ => None,
        };
        pb::StepResult { step_result }
    };
    let results = outcome.results.into_iter().map(result).collect();
    pb::TransactionOutcome { revision: outcome.revision.0, held: outcome.held, results }
}

fn outcome_from_wire(outcome: pb::TransactionOutcome) -> Result<Outcome> {
    let result = |result: pb::StepResult| {
        Ok(match result.step_result {
            Some(PbStepResult::Done(pb::Empty {})) => StepResult::Done,
            Some(PbStepResult::Value(value)) => StepResult::Value(value.value.map(value_from_wire)),
            Some(PbStepResult::Removed(keys)) => StepResult::Removed(keys),
            Some(PbStepResult::Integer(sum)) => StepResult::Integer(sum),
            _ => return Err(unknown_result()),
        })
    };
    let results = outcome.results.into_iter().map(result).collect::<Result<_>>()?;
    Ok(Outcome { revision: Revision(outcome.revision), held: outcome.held, results })
}

/// Converts a lookup to a request.
///
/// # Errors
/// [`Error::Protocol`] if the gRPC interface does not support the consistency `at`.
pub fn lookup_to_wire(at: ReadAt, lookup: ReadRequest) -> Result<pb::LookupRequest> {
    let lookup = match lookup {
        ReadRequest::Count(range) => Some(PbLookup::Count(range_to_wire(range))),
        ReadRequest::TimesToLive(keys) => Some(PbLookup::TimesToLive(pb::Keys { keys })),
        ReadRequest::Lease(lease) => Some(PbLookup::Lease(lease.0)),
        ReadRequest::Open { scan, hold } => {
            let page = pb::PageRequest { at: None, ..scan_to_wire(ReadAt::Linearizable, scan)? };
            Some(PbLookup::Open(pb::OpenScan { page: Some(page), hold_ms: whole_ms(hold) }))
        }
        _ => None,
    };
    Ok(pb::LookupRequest { at: Some(read_at_to_wire(at)?), lookup })
}

/// Converts a lookup from a request.
///
/// # Errors
/// [`Error::Unsupported`] if the kind of the lookup is unknown. [`Error::Protocol`] if the consistency is unknown or contradictory.
pub fn lookup_from_wire(request: pb::LookupRequest) -> Result<(ReadAt, ReadRequest)> {
    let lookup = match request.lookup {
        Some(PbLookup::Count(range)) => ReadRequest::Count(range_from_wire(Some(range))),
        Some(PbLookup::TimesToLive(keys)) => ReadRequest::TimesToLive(keys.keys),
        Some(PbLookup::Lease(lease)) => ReadRequest::Lease(LeaseId(lease)),
        Some(PbLookup::Open(pb::OpenScan { page: Some(pb::PageRequest { at: Some(_), .. }), .. })) => {
            return Err(Error::Protocol("the page of an opened scan cannot have an `at` of its own".to_owned()));
        }
        Some(PbLookup::Open(open)) => ReadRequest::Open {
            scan: scan_from_wire(open.page.unwrap_or_default()),
            hold: Duration::from_millis(open.hold_ms),
        },
        _ => return Err(unknown("lookup")),
    };
    Ok((read_at_from_wire(request.at)?, lookup))
}

/// Converts the result of a lookup to its response.
pub fn found_to_wire(read: Versioned<ReadResponse>) -> pb::LookupResponse {
    let revision = read.revision;
    let found = match read.value {
        ReadResponse::Count(keys) => Some(PbFound::Count(keys)),
        ReadResponse::TimesToLive(keys) => {
            let time = |key: Option<Option<Duration>>| pb::TimeToLive {
                exists: key.is_some(),
                remaining_ms: key.flatten().map(whole_ms),
            };
            Some(PbFound::TimesToLive(pb::TimesToLive { keys: keys.into_iter().map(time).collect() }))
        }
        ReadResponse::Lease(status) => {
            let lease = status.map(|LeaseStatus { ttl, remaining, keys }| pb::LeaseStatus {
                ttl_ms: whole_ms(ttl),
                remaining_ms: whole_ms(remaining),
                keys,
            });
            Some(PbFound::Lease(pb::MaybeLease { lease }))
        }
        ReadResponse::Opened(page) => Some(PbFound::Page(page_to_wire(Versioned { value: page, revision }))),
        _ => None,
    };
    pb::LookupResponse { revision: revision.0, found }
}

/// Converts the result of a lookup from its response.
///
/// # Errors
/// [`Error::Protocol`] if the response has an unknown kind of result.
pub fn found_from_wire(response: pb::LookupResponse) -> Result<Versioned<ReadResponse>> {
    let value = match response.found {
        Some(PbFound::Count(keys)) => ReadResponse::Count(keys),
        Some(PbFound::TimesToLive(times)) => {
            let time = |key: pb::TimeToLive| key.exists.then(|| key.remaining_ms.map(Duration::from_millis));
            ReadResponse::TimesToLive(times.keys.into_iter().map(time).collect())
        }
        Some(PbFound::Lease(lease)) => ReadResponse::Lease(lease.lease.map(|lease| LeaseStatus {
            ttl: Duration::from_millis(lease.ttl_ms),
            remaining: Duration::from_millis(lease.remaining_ms),
            keys: lease.keys,
        })),
        Some(PbFound::Page(page)) => ReadResponse::Opened(page_from_wire(page).value),
        _ => return Err(Error::Protocol("the response to a lookup has an unknown kind of result".to_owned())),
    };
    Ok(Versioned { value, revision: Revision(response.revision) })
}

/// Converts a watch to a request.
pub fn watch_to_wire(watch: WatchSpec) -> pb::WatchRequest {
    let WatchSpec { range, after, values } = watch;
    pb::WatchRequest { range: Some(range_to_wire(range)), after: after.map(|after| after.0), keys_only: !values }
}

/// Converts a watch from a request.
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

/// Converts the changes of a log entry from their message.
///
/// # Errors
/// [`Error::Protocol`] if the kind of a change is unknown.
pub fn changes_from_wire(changes: pb::Changes) -> Result<Changes> {
    let change = |pb::Change { key, change }| match change {
        Some(PbChange::Put(value)) => Ok(Change::Put { key, value: value_from_wire(value) }),
        Some(PbChange::Deleted(pb::Empty {})) => Ok(Change::Deleted { key }),
        Some(PbChange::Expired(pb::Empty {})) => Ok(Change::Expired { key }),
        _ => Err(Error::Protocol("a watch reports an unknown kind of change".to_owned())),
    };
    let revision = Revision(changes.revision);
    Ok(Changes { revision, changes: changes.changes.into_iter().map(change).collect::<Result<_>>()? })
}

/// Converts a call on a stream of the service `Store`.
///
/// # Errors
/// As for [`update_from_wire`] and [`lookup_from_wire`]. [`Error::Unsupported`] if the kind of the call is unknown.
pub fn store_call_from_wire(call: Option<PbCall>) -> Result<Call> {
    match call {
        Some(PbCall::Update(request)) => {
            let (update, once) = update_from_wire(request)?;
            Ok(Call::Update { update, once })
        }
        Some(PbCall::Lookup(request)) => {
            let (at, lookup) = lookup_from_wire(request)?;
            Ok(Call::Lookup { at, lookup })
        }
        _ => Err(unknown("call")),
    }
}

/// Converts the result of a call to an answer on a stream of the service `Store`.
pub fn store_answer_to_wire(answer: Result<Answer>) -> PbAnswer {
    match answer {
        Ok(Answer::Updated(updated)) => PbAnswer::Update(updated_to_wire(updated)),
        Ok(Answer::Found(read)) => PbAnswer::Lookup(found_to_wire(read)),
        Ok(_) => {
            let error = Error::Unknown("the service does not support this kind of answer".to_owned());
            PbAnswer::Error(status::to_wire(&error))
        }
        Err(error) => PbAnswer::Error(status::to_wire(&error)),
    }
}

fn range_to_wire(range: KeyRange) -> pb::KeyRange {
    pb::KeyRange { from: bound_to_wire(range.from), to: bound_to_wire(range.to) }
}

fn range_from_wire(range: Option<pb::KeyRange>) -> KeyRange {
    let pb::KeyRange { from, to } = range.unwrap_or_default();
    KeyRange { from: bound_from_wire(from), to: bound_from_wire(to) }
}

/// Rounds a time to live up to milliseconds, so that nothing ends early. A time below 1 ms becomes 0, which is as invalid.
fn ttl_ms(ttl: Duration) -> u64 {
    let whole = whole_ms(ttl);
    if whole > 0 && ttl > Duration::from_millis(whole) { whole.saturating_add(1) } else { whole }
}

fn unknown(kind: &str) -> Error {
    Error::Unsupported(format!("the request has an unknown kind of {kind}, perhaps of a newer version"))
}

fn unknown_result() -> Error {
    Error::Unknown("the update took effect, and the response has an unknown kind of result".to_owned())
}

#[cfg(test)]
mod tests;
