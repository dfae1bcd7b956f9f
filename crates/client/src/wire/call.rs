//! Conversions between store calls and `KeyValueStore` messages.

use std::time::Duration;

use coracle_level::{
    Error, KeyRange, LeaseId, Outcome, ReadAt, Result, Revision, StepResult, Transaction, Versioned,
    handle::Committed,
    store::{
        Answer, Call, IdempotencyKey, ReadRequest, ReadResponse, ScanPage, ScanSpec, SessionId, WriteRequest,
        WriteResponse,
    },
};

use super::{
    contained_to_wire, history, lease_from_wire, lease_to_wire, range_from_wire, range_to_wire, read_at_from_wire,
    read_at_to_wire,
    transaction::{results_from_wire, results_to_wire, transaction_from_wire, transaction_to_wire},
    ttl_ms, ttls_from_wire, ttls_to_wire, unknown, unsupported_call, values_from_wire, values_to_wire, whole_ms,
};
use crate::{
    pb::{self, pipeline_call::Request, pipeline_reply::Response},
    status,
};

/// Converts a call to its `KeyValueStore` request.
///
/// # Errors
/// [`Error::Unsupported`] for calls that cannot be pipelined, such as opening a session or a snapshot.
pub fn request_to_wire(call: Call) -> Result<Request> {
    let at = call.read_at().map(read_at_to_wire).transpose()?;
    let scan_request = |ScanSpec { from, to, reverse, limit, values }, snapshot| {
        let range = Some(range_to_wire(KeyRange { from, to }));
        Request::Scan(pb::ScanRequest { at, range, reverse, limit, keys_only: !values, snapshot })
    };
    Ok(match call {
        Call::GetMany { keys, .. } => Request::GetMany(pb::GetManyRequest { at, keys }),
        Call::ContainsMany { keys, .. } => Request::ContainsMany(pb::ContainsManyRequest { at, keys }),
        Call::Page { scan, .. } => scan_request(scan, None),
        Call::Lookup { lookup, .. } => match lookup {
            ReadRequest::Open { scan, hold } => {
                scan_request(scan, Some(pb::SnapshotRequest { hold_ms: whole_ms(hold) }))
            }
            ReadRequest::Count(range) => Request::Count(pb::CountRequest { at, range: Some(range_to_wire(range)) }),
            ReadRequest::TimesToLive(keys) => Request::GetTtl(pb::GetTtlRequest { at, keys, log_time: false }),
            ReadRequest::Deadlines(keys) => Request::GetTtl(pb::GetTtlRequest { at, keys, log_time: true }),
            ReadRequest::Lease(LeaseId(lease)) => Request::GetLease(pb::GetLeaseRequest { at, lease }),
            ReadRequest::Leases { from, limit } => {
                Request::ListLeases(pb::ListLeasesRequest { at, from: from.0, limit: Some(limit) })
            }
            ReadRequest::Range(query) => {
                Request::Query(pb::QueryRequest { at, query: Some(history::query_to_wire(*query)) })
            }
            ReadRequest::Events(query) | ReadRequest::ManyEvents { query, .. } => {
                Request::ListEvents(history::event_query_to_wire(at, query))
            }
            ReadRequest::History => Request::GetHistory(pb::GetHistoryRequest { at }),
            _ => return Err(unsupported_call()),
        },
        Call::Commit { txn, once } => {
            let transaction = Some(transaction_to_wire(txn.into()));
            Request::Transact(pb::TransactRequest { transaction, idempotency_key: once.map(key_to_wire), blind: true })
        }
        Call::Update { update, once } => write_to_wire(update, once.map(key_to_wire))?,
        _ => return Err(unsupported_call()),
    })
}

fn write_to_wire(write: WriteRequest, idempotency_key: Option<pb::IdempotencyKey>) -> Result<Request> {
    Ok(match write {
        WriteRequest::Transaction(transaction) => {
            let transaction = Some(transaction_to_wire(transaction));
            Request::Transact(pb::TransactRequest { transaction, idempotency_key, blind: false })
        }
        WriteRequest::Grant(ttl) => write_to_wire(WriteRequest::GrantWithId(LeaseId(0), ttl), idempotency_key)?,
        WriteRequest::GrantWithId(LeaseId(lease), ttl) => {
            Request::GrantLease(pb::GrantLeaseRequest { ttl_ms: ttl_ms(ttl), idempotency_key, lease })
        }
        WriteRequest::History(command) => {
            let change = Some(history::command_to_wire(command)?);
            Request::ChangeHistory(pb::ChangeHistoryRequest { change, idempotency_key })
        }
        WriteRequest::KeepAlive(leases) => {
            let leases = leases.into_iter().map(|lease| lease.0).collect();
            Request::RenewLeases(pb::RenewLeasesRequest { leases, idempotency_key })
        }
        WriteRequest::Revoke(LeaseId(lease)) => Request::RevokeLease(pb::RevokeLeaseRequest { lease, idempotency_key }),
        WriteRequest::Pin { hold, revision } => {
            let revision = revision.map(|revision| revision.0);
            Request::PinRevision(pb::PinRevisionRequest { ttl_ms: ttl_ms(hold), revision, idempotency_key })
        }
        WriteRequest::Unpin(Revision(revision)) => {
            Request::UnpinRevision(pb::UnpinRevisionRequest { revision, idempotency_key })
        }
        _ => return Err(unsupported_call()),
    })
}

/// Converts a `KeyValueStore` request to its call.
///
/// # Errors
/// [`Error::Unsupported`] if the request contains an unknown oneof variant, and [`Error::Protocol`] if it is invalid.
pub fn request_from_wire(request: Request) -> Result<Call> {
    let read = |at, lookup| Ok(Call::Lookup { at: read_at_from_wire(at)?, lookup });
    let write = |update, key: Option<_>| Ok(Call::Update { update, once: key.map(key_from_wire) });
    match request {
        Request::GetMany(get) => Ok(Call::GetMany { at: read_at_from_wire(get.at)?, keys: get.keys }),
        Request::ContainsMany(get) => Ok(Call::ContainsMany { at: read_at_from_wire(get.at)?, keys: get.keys }),
        Request::Scan(scan) => Ok(scan_from_wire(read_at_from_wire(scan.at)?, scan)),
        Request::Count(count) => read(count.at, ReadRequest::Count(range_from_wire(count.range))),
        Request::GetTtl(get) if get.log_time => read(get.at, ReadRequest::Deadlines(get.keys)),
        Request::GetTtl(get) => read(get.at, ReadRequest::TimesToLive(get.keys)),
        Request::GetLease(get) => read(get.at, ReadRequest::Lease(LeaseId(get.lease))),
        Request::ListLeases(list) => {
            read(list.at, ReadRequest::Leases { from: LeaseId(list.from), limit: list.limit.unwrap_or(u32::MAX) })
        }
        Request::Query(get) => {
            read(get.at, ReadRequest::Range(history::query_from_wire(get.query.unwrap_or_default())?))
        }
        Request::ListEvents(list) => read(list.at, ReadRequest::Events(history::event_query_from_wire(list))),
        Request::GetHistory(get) => read(get.at, ReadRequest::History),
        Request::ChangeHistory(request) => {
            write(WriteRequest::History(history::command_from_wire(request.change)?), request.idempotency_key)
        }
        Request::Transact(pb::TransactRequest { transaction, idempotency_key, blind }) => {
            let transaction = transaction_from_wire(transaction.unwrap_or_default())?;
            if blind {
                return blind_write(transaction, idempotency_key.map(key_from_wire));
            }
            write(WriteRequest::Transaction(transaction), idempotency_key)
        }
        Request::GrantLease(pb::GrantLeaseRequest { ttl_ms, idempotency_key, lease }) => {
            let ttl = Duration::from_millis(ttl_ms);
            let grant =
                if lease == 0 { WriteRequest::Grant(ttl) } else { WriteRequest::GrantWithId(LeaseId(lease), ttl) };
            write(grant, idempotency_key)
        }
        Request::RenewLeases(renew) => {
            write(WriteRequest::KeepAlive(renew.leases.into_iter().map(LeaseId).collect()), renew.idempotency_key)
        }
        Request::RevokeLease(revoke) => write(WriteRequest::Revoke(LeaseId(revoke.lease)), revoke.idempotency_key),
        Request::PinRevision(pin) => {
            let hold = Duration::from_millis(pin.ttl_ms);
            let revision = pin.revision.map(Revision);
            write(WriteRequest::Pin { hold, revision }, pin.idempotency_key)
        }
        Request::UnpinRevision(unpin) => write(WriteRequest::Unpin(Revision(unpin.revision)), unpin.idempotency_key),
        _ => Err(unknown("call")),
    }
}

fn scan_from_wire(at: ReadAt, request: pb::ScanRequest) -> Call {
    let KeyRange { from, to } = range_from_wire(request.range);
    let scan = ScanSpec { from, to, reverse: request.reverse, limit: request.limit, values: !request.keys_only };
    match request.snapshot.map(|snapshot| Duration::from_millis(snapshot.hold_ms)) {
        Some(hold) => Call::Lookup { at, lookup: ReadRequest::Open { scan, hold } },
        None => Call::Page { at, scan },
    }
}

fn blind_write(transaction: Transaction, once: Option<IdempotencyKey>) -> Result<Call> {
    let Transaction { conditions, then, otherwise } = transaction;
    match Call::write(then, once) {
        call @ Call::Commit { .. } if conditions.is_empty() && otherwise.is_empty() => Ok(call),
        _ => Err(Error::Protocol(
            "a blind write can only put (without expiry), delete and increment unconditionally; unset `blind`"
                .to_owned(),
        )),
    }
}

/// Converts a call's answer to its `KeyValueStore` response.
///
/// # Errors
/// [`Error::Unknown`] for answers to calls that cannot be pipelined.
pub fn response_to_wire(answer: Answer) -> Result<Response> {
    let unexpected = || Error::Unknown("unexpected response type".to_owned());
    let scanned = |ScanPage { entries, more }, revision| {
        let entries = entries.into_iter().map(|(key, value)| pb::KeyValue { key, value }).collect();
        Response::Scan(pb::ScanResponse { entries, more, revision })
    };
    let transacted = |Revision(revision), succeeded, results| {
        Response::Transact(pb::TransactResponse { revision, succeeded, results })
    };
    Ok(match answer {
        Answer::Values(values) => Response::GetMany(values_to_wire(values)),
        Answer::Contained(present) => Response::ContainsMany(contained_to_wire(present)),
        Answer::Page(page) => scanned(page.value, page.revision.0),
        Answer::Found(Versioned { value, revision: Revision(revision) }) => match value {
            ReadResponse::Opened(page) => scanned(page, revision),
            ReadResponse::Count(count) => Response::Count(pb::CountResponse { count, revision }),
            ReadResponse::TimesToLive(ttls) => {
                Response::GetTtl(pb::GetTtlResponse { ttls: ttls_to_wire(ttls), revision, log_time_ms: None })
            }
            ReadResponse::Deadlines { now, mut keys } => {
                keys.iter_mut().flatten().flatten().for_each(|deadline| *deadline = deadline.saturating_sub(now));
                let ttls = ttls_to_wire(keys);
                let log_time_ms = Some(whole_ms(now));
                Response::GetTtl(pb::GetTtlResponse { ttls, revision, log_time_ms })
            }
            ReadResponse::Lease(lease) => {
                Response::GetLease(pb::GetLeaseResponse { lease: lease.map(lease_to_wire), revision })
            }
            ReadResponse::Leases(leases) => {
                let listed = |(LeaseId(lease), status)| pb::ListedLease { lease, status: Some(lease_to_wire(status)) };
                Response::ListLeases(pb::ListLeasesResponse {
                    leases: leases.into_iter().map(listed).collect(),
                    revision,
                })
            }
            ReadResponse::Range(page) => {
                Response::Query(pb::QueryResponse { page: Some(history::page_to_wire(page)), revision })
            }
            ReadResponse::Events(page) => Response::ListEvents(history::events_to_wire(page, revision)),
            ReadResponse::History(status) => {
                Response::GetHistory(pb::GetHistoryResponse { history: status.map(history::status_to_wire), revision })
            }
            _ => return Err(unexpected()),
        },
        Answer::Committed(Committed { revision, integers }) => {
            transacted(revision, true, results_to_wire(integers.into_iter().map(StepResult::Integer)))
        }
        Answer::Updated(response) => match response {
            WriteResponse::Transaction(outcome) => {
                transacted(outcome.revision, outcome.held, results_to_wire(outcome.results))
            }
            WriteResponse::Granted(LeaseId(lease)) => Response::GrantLease(pb::GrantLeaseResponse { lease }),
            WriteResponse::KeptAlive(renewed) => Response::RenewLeases(pb::RenewLeasesResponse { renewed }),
            WriteResponse::Revoked(deleted) => Response::RevokeLease(pb::RevokeLeaseResponse { deleted }),
            WriteResponse::Pinned(Revision(revision)) => Response::PinRevision(pb::PinRevisionResponse { revision }),
            WriteResponse::Unpinned => Response::UnpinRevision(pb::UnpinRevisionResponse {}),
            WriteResponse::History(status) => {
                Response::ChangeHistory(pb::ChangeHistoryResponse { history: status.map(history::status_to_wire) })
            }
            _ => return Err(unexpected()),
        },
        _ => return Err(unexpected()),
    })
}

/// Converts the `KeyValueStore` response to `request` to its answer.
///
/// # Errors
/// The error in the response, or [`Error::Unknown`] if the response contains an unknown oneof variant.
pub fn response_from_wire(request: &Request, response: Response) -> Result<Answer> {
    let found = |value, revision| Answer::Found(Versioned { value, revision: Revision(revision) });
    Ok(match response {
        Response::GetMany(values) => Answer::Values(values_from_wire(values)),
        Response::ContainsMany(pb::ContainsManyResponse { present, revision }) => {
            Answer::Contained(Versioned { value: present, revision: Revision(revision) })
        }
        Response::Scan(pb::ScanResponse { entries, more, revision }) => {
            let page = ScanPage { entries: entries.into_iter().map(|entry| (entry.key, entry.value)).collect(), more };
            match request {
                Request::Scan(pb::ScanRequest { snapshot: Some(_), .. }) => found(ReadResponse::Opened(page), revision),
                _ => Answer::Page(Versioned { value: page, revision: Revision(revision) }),
            }
        }
        Response::Count(counted) => found(ReadResponse::Count(counted.count), counted.revision),
        Response::GetTtl(pb::GetTtlResponse { ttls, revision, log_time_ms: Some(now) }) => {
            let now = Duration::from_millis(now);
            let mut keys = ttls_from_wire(ttls);
            keys.iter_mut().flatten().flatten().for_each(|ttl| *ttl = now.saturating_add(*ttl));
            found(ReadResponse::Deadlines { now, keys }, revision)
        }
        Response::GetTtl(read) => found(ReadResponse::TimesToLive(ttls_from_wire(read.ttls)), read.revision),
        Response::GetLease(read) => found(ReadResponse::Lease(read.lease.map(lease_from_wire)), read.revision),
        Response::ListLeases(read) => {
            let listed = |it: pb::ListedLease| (LeaseId(it.lease), lease_from_wire(it.status.unwrap_or_default()));
            found(ReadResponse::Leases(read.leases.into_iter().map(listed).collect()), read.revision)
        }
        Response::Query(read) => {
            found(ReadResponse::Range(history::page_from_wire(read.page.unwrap_or_default())), read.revision)
        }
        Response::ListEvents(read @ pb::ListEventsResponse { revision, .. }) => {
            found(ReadResponse::Events(history::events_from_wire(read)?), revision)
        }
        Response::GetHistory(read) => {
            found(ReadResponse::History(read.history.map(history::status_from_wire)), read.revision)
        }
        Response::ChangeHistory(changed) => {
            Answer::Updated(WriteResponse::History(changed.history.map(history::status_from_wire)))
        }
        Response::Transact(pb::TransactResponse { revision, succeeded, results }) => {
            let outcome =
                Outcome { revision: Revision(revision), held: succeeded, results: results_from_wire(results)? };
            match request {
                Request::Transact(pb::TransactRequest { blind: true, .. }) => {
                    Answer::Committed(Committed::from(&outcome))
                }
                _ => Answer::Updated(WriteResponse::Transaction(outcome)),
            }
        }
        Response::GrantLease(granted) => Answer::Updated(WriteResponse::Granted(LeaseId(granted.lease))),
        Response::RenewLeases(leases) => Answer::Updated(WriteResponse::KeptAlive(leases.renewed)),
        Response::RevokeLease(revoked) => Answer::Updated(WriteResponse::Revoked(revoked.deleted)),
        Response::PinRevision(pinned) => Answer::Updated(WriteResponse::Pinned(Revision(pinned.revision))),
        Response::UnpinRevision(_) => Answer::Updated(WriteResponse::Unpinned),
        Response::Error(error) => return Err(status::from_wire(&error)),
        _ => return Err(Error::Unknown("unknown response type".to_owned())),
    })
}

fn key_to_wire(IdempotencyKey { session, sequence, floor }: IdempotencyKey) -> pb::IdempotencyKey {
    pb::IdempotencyKey { session: session.0, sequence, floor }
}

fn key_from_wire(pb::IdempotencyKey { session, sequence, floor }: pb::IdempotencyKey) -> IdempotencyKey {
    IdempotencyKey { session: SessionId(session), sequence, floor }
}
