//! Conversions for the deprecated `Kv` and `Store` services' messages.
#![allow(missing_docs, clippy::missing_errors_doc, reason = "only reachable through hidden re-exports")]

use std::time::Duration;

use coracle_kv::{
    Error, LeaseId, Outcome, ReadAt, Result, Revision, Versioned,
    api::{Op, Txn},
    handle::Committed,
    store::{
        Answer, Call, IdempotencyKey, ReadRequest, ReadResponse, ScanPage, ScanSpec, SessionId, WriteRequest,
        WriteResponse,
    },
};
use prost::Message;

use crate::{
    pb::{
        self, lookup_request::Lookup as PbLookup, lookup_response::Found as PbFound, store_answer::Answer as PbAnswer,
        store_call::Call as PbCall, update_request::Update as PbUpdate, update_response::Updated as PbUpdated,
    },
    status,
    wire::{
        bound_from_wire, bound_to_wire, contained_to_wire, lease_from_wire, lease_to_wire, range_from_wire,
        range_to_wire, read_at_from_wire, read_at_to_wire,
        transaction::{results_from_wire, results_to_wire, transaction_from_wire, transaction_to_wire},
        ttl_ms, ttls_from_wire, ttls_to_wire, unknown, unknown_result, values_to_wire, whole_ms,
    },
};

pub fn scan_to_wire(at: ReadAt, scan: ScanSpec) -> Result<pb::PageRequest> {
    Ok(pb::PageRequest {
        at: Some(read_at_to_wire(at)?),
        from: bound_to_wire(scan.from),
        to: bound_to_wire(scan.to),
        reverse: scan.reverse,
        limit: scan.limit,
        keys_only: !scan.values,
    })
}

pub fn scan_from_wire(page: pb::PageRequest) -> ScanSpec {
    ScanSpec {
        from: bound_from_wire(page.from),
        to: bound_from_wire(page.to),
        reverse: page.reverse,
        limit: page.limit,
        values: !page.keys_only,
    }
}

pub fn page_to_wire(page: Versioned<ScanPage>) -> pb::PageResponse {
    let entries = page.value.entries.into_iter().map(|(key, value)| pb::KeyValue { key, value }).collect();
    pb::PageResponse { entries, more: page.value.more, revision: page.revision.0 }
}

pub fn page_from_wire(page: pb::PageResponse) -> Versioned<ScanPage> {
    let entries = page.entries.into_iter().map(|entry| (entry.key, entry.value)).collect();
    Versioned { value: ScanPage { entries, more: page.more }, revision: Revision(page.revision) }
}

pub fn commit_to_wire(txn: Txn, once: Option<IdempotencyKey>) -> pb::CommitRequest {
    let ops = txn.ops.into_iter().map(|op| pb::Op { op: Some(op_to_wire(op)) }).collect();
    pb::CommitRequest { ops, once: once.map(once_to_wire) }
}

fn once_to_wire(once: IdempotencyKey) -> pb::Once {
    pb::Once { session: once.session.0, sequence: once.sequence, floor: once.floor }
}

fn once_from_wire(once: pb::Once) -> IdempotencyKey {
    IdempotencyKey { session: SessionId(once.session), sequence: once.sequence, floor: once.floor }
}

pub fn commit_from_wire(commit: pb::CommitRequest) -> Result<(Txn, Option<IdempotencyKey>)> {
    let ops = commit.ops.into_iter().enumerate().map(|(at, op)| op_from_wire(at, op)).collect::<Result<_>>()?;
    Ok((Txn { ops }, commit.once.map(once_from_wire)))
}

fn op_to_wire(op: Op) -> pb::op::Op {
    match op {
        Op::Put { key, value } => pb::op::Op::Put(pb::Put { key, value }),
        Op::Delete { key } => pb::op::Op::Delete(pb::Delete { key }),
        Op::Increment { key, by } => pb::op::Op::Increment(pb::Increment { key, by }),
    }
}

fn op_from_wire(at: usize, op: pb::Op) -> Result<Op> {
    match op.op {
        Some(pb::op::Op::Put(pb::Put { key, value })) => Ok(Op::Put { key, value }),
        Some(pb::op::Op::Delete(pb::Delete { key })) => Ok(Op::Delete { key }),
        Some(pb::op::Op::Increment(pb::Increment { key, by })) => Ok(Op::Increment { key, by }),
        None => Err(Error::Protocol(format!("unknown operation at position {at}, expected put, delete or increment"))),
    }
}

pub fn committed_to_wire(committed: Committed) -> pb::CommitResponse {
    pb::CommitResponse { revision: committed.revision.0, integers: committed.integers }
}

pub fn committed_from_wire(response: pb::CommitResponse) -> Committed {
    Committed { revision: Revision(response.revision), integers: response.integers }
}

pub fn call_from_wire(call: Option<pb::call::Call>) -> Result<Call> {
    match call {
        Some(pb::call::Call::Commit(commit)) => {
            let (txn, once) = commit_from_wire(commit)?;
            Ok(Call::Commit { txn, once })
        }
        Some(pb::call::Call::GetMany(get)) => Ok(Call::GetMany { at: read_at_from_wire(get.at)?, keys: get.keys }),
        Some(pb::call::Call::ContainsMany(contains)) => {
            Ok(Call::ContainsMany { at: read_at_from_wire(contains.at)?, keys: contains.keys })
        }
        Some(pb::call::Call::Page(page)) => {
            Ok(Call::Page { at: read_at_from_wire(page.at)?, scan: scan_from_wire(page) })
        }
        None => Err(Error::Protocol("unknown call, expected get_many, contains_many, page or commit".to_owned())),
    }
}

pub fn answer_to_wire(answer: Result<Answer>) -> pb::answer::Answer {
    match answer {
        Ok(Answer::Committed(committed)) => pb::answer::Answer::Commit(committed_to_wire(committed)),
        Ok(Answer::Values(read)) => pb::answer::Answer::GetMany(values_to_wire(read)),
        Ok(Answer::Contained(read)) => pb::answer::Answer::ContainsMany(contained_to_wire(read)),
        Ok(Answer::Page(page)) => pb::answer::Answer::Page(page_to_wire(page)),
        Ok(_) => {
            let error = Error::Protocol("unexpected response type".to_owned());
            pb::answer::Answer::Error(status::to_wire(&error))
        }
        Err(error) => pb::answer::Answer::Error(status::to_wire(&error)),
    }
}

pub fn answer_len(answer: &pb::Answer) -> usize {
    answer.encoded_len()
}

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

pub fn updated_to_wire(updated: WriteResponse) -> pb::UpdateResponse {
    let updated = match updated {
        WriteResponse::Transaction(outcome) => {
            let Outcome { revision, held, results } = outcome;
            Some(PbUpdated::Transaction(pb::TransactionOutcome {
                revision: revision.0,
                held,
                results: results_to_wire(results),
            }))
        }
        WriteResponse::Granted(lease) => Some(PbUpdated::Granted(lease.0)),
        WriteResponse::KeptAlive(renewed) => Some(PbUpdated::KeptAlive(pb::KeptAlive { renewed })),
        WriteResponse::Revoked(keys) => Some(PbUpdated::Revoked(keys)),
        WriteResponse::Pinned(revision) => Some(PbUpdated::Pinned(revision.0)),
        WriteResponse::Unpinned => Some(PbUpdated::Unpinned(pb::Empty {})),
        _ => None,
    };
    pb::UpdateResponse { updated }
}

pub fn updated_from_wire(response: pb::UpdateResponse) -> Result<WriteResponse> {
    Ok(match response.updated {
        Some(PbUpdated::Transaction(outcome)) => {
            let pb::TransactionOutcome { revision, held, results } = outcome;
            WriteResponse::Transaction(Outcome {
                revision: Revision(revision),
                held,
                results: results_from_wire(results)?,
            })
        }
        Some(PbUpdated::Granted(lease)) => WriteResponse::Granted(LeaseId(lease)),
        Some(PbUpdated::KeptAlive(kept)) => WriteResponse::KeptAlive(kept.renewed),
        Some(PbUpdated::Revoked(keys)) => WriteResponse::Revoked(keys),
        Some(PbUpdated::Pinned(revision)) => WriteResponse::Pinned(Revision(revision)),
        Some(PbUpdated::Unpinned(pb::Empty {})) => WriteResponse::Unpinned,
        _ => return Err(unknown_result()),
    })
}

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

pub fn lookup_from_wire(request: pb::LookupRequest) -> Result<(ReadAt, ReadRequest)> {
    let lookup = match request.lookup {
        Some(PbLookup::Count(range)) => ReadRequest::Count(range_from_wire(Some(range))),
        Some(PbLookup::TimesToLive(keys)) => ReadRequest::TimesToLive(keys.keys),
        Some(PbLookup::Lease(lease)) => ReadRequest::Lease(LeaseId(lease)),
        Some(PbLookup::Open(pb::OpenScan { page: Some(pb::PageRequest { at: Some(_), .. }), .. })) => {
            return Err(Error::Protocol("`open.page` must not set `at`; set it on the request".to_owned()));
        }
        Some(PbLookup::Open(open)) => ReadRequest::Open {
            scan: scan_from_wire(open.page.unwrap_or_default()),
            hold: Duration::from_millis(open.hold_ms),
        },
        _ => return Err(unknown("lookup")),
    };
    Ok((read_at_from_wire(request.at)?, lookup))
}

pub fn found_to_wire(read: Versioned<ReadResponse>) -> pb::LookupResponse {
    let revision = read.revision;
    let found = match read.value {
        ReadResponse::Count(keys) => Some(PbFound::Count(keys)),
        ReadResponse::TimesToLive(ttls) => Some(PbFound::TimesToLive(pb::TimesToLive { keys: ttls_to_wire(ttls) })),
        ReadResponse::Lease(status) => Some(PbFound::Lease(pb::MaybeLease { lease: status.map(lease_to_wire) })),
        ReadResponse::Opened(page) => Some(PbFound::Page(page_to_wire(Versioned { value: page, revision }))),
        _ => None,
    };
    pb::LookupResponse { revision: revision.0, found }
}

pub fn found_from_wire(response: pb::LookupResponse) -> Result<Versioned<ReadResponse>> {
    let value = match response.found {
        Some(PbFound::Count(keys)) => ReadResponse::Count(keys),
        Some(PbFound::TimesToLive(ttls)) => ReadResponse::TimesToLive(ttls_from_wire(ttls.keys)),
        Some(PbFound::Lease(status)) => ReadResponse::Lease(status.lease.map(lease_from_wire)),
        Some(PbFound::Page(page)) => ReadResponse::Opened(page_from_wire(page).value),
        _ => return Err(Error::Protocol("unknown result type in the response".to_owned())),
    };
    Ok(Versioned { value, revision: Revision(response.revision) })
}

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

pub fn store_answer_to_wire(answer: Result<Answer>) -> PbAnswer {
    match answer {
        Ok(Answer::Updated(updated)) => PbAnswer::Update(updated_to_wire(updated)),
        Ok(Answer::Found(read)) => PbAnswer::Lookup(found_to_wire(read)),
        Ok(_) => {
            let error = Error::Unknown("unexpected response type".to_owned());
            PbAnswer::Error(status::to_wire(&error))
        }
        Err(error) => PbAnswer::Error(status::to_wire(&error)),
    }
}
