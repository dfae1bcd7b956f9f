//! Messages for the `KeyValueStore` and `Store` gRPC services: transactions, leases, reads, watches and their results.

use std::{fmt::Debug, ops::Bound, time::Duration};

use bytes::Bytes;
use coracle_client::{
    pb::{self, pipeline_call::Request, store_call::Call as PbCall},
    wire,
};
use coracle_level::{
    Change, Changes, Condition, Error, Expiry, KeyRange, LeaseId, Outcome, ReadAt, Result, Revision, Step, StepResult,
    Transaction, Value, Versioned,
    handle::LeaseStatus,
    store::{
        Answer, Call, IdempotencyKey, ReadRequest, ReadResponse, ScanPage, ScanSpec, SessionId, WatchSpec,
        WriteRequest, WriteResponse,
    },
};
use prost::Message;

use crate::{client::of, source::Source};

/// Checks requests and responses. The first byte selects the type. A decoded message has to stay the same after it is
/// encoded again.
pub(crate) fn messages(data: &[u8]) {
    let mut source = Source::new(data);
    match source.below(9) {
        0 => check(source.rest(), wire::update_from_wire, |(update, once)| wire::update_to_wire(update, once)),
        1 => check(source.rest(), wire::updated_from_wire, wire::updated_to_wire),
        2 => check(source.rest(), wire::lookup_from_wire, |(at, lookup)| lookup_to_wire(at, lookup)),
        3 => check(source.rest(), wire::found_from_wire, wire::found_to_wire),
        4 => check(source.rest(), |watch| Ok(wire::watch_from_wire(watch)), wire::watch_to_wire),
        5 => check(source.rest(), wire::changes_from_wire, changes_to_wire),
        6 => check(source.rest(), |call: pb::StoreCall| wire::store_call_from_wire(call.call), call_to_wire),
        7 => check(source.rest(), pipeline_call_from_wire, pipeline_call_to_wire),
        _ => pipeline_reply(source.rest()),
    }
}

fn pipeline_call_from_wire(call: pb::PipelineCall) -> Result<Call> {
    wire::request_from_wire(call.request.ok_or(Error::Closed)?)
}

fn pipeline_call_to_wire(call: Call) -> pb::PipelineCall {
    pb::PipelineCall { id: 1, request: wire::request_to_wire(call).ok() }
}

/// Checks a reply against each kind of request that changes how it is decoded.
fn pipeline_reply(data: &[u8]) {
    let scan = pb::ScanRequest { snapshot: Some(pb::SnapshotRequest::default()), ..pb::ScanRequest::default() };
    let blind = pb::TransactRequest { blind: true, ..pb::TransactRequest::default() };
    for request in [Request::Scan(scan), Request::Transact(blind), Request::Transact(pb::TransactRequest::default())] {
        let from = |reply: pb::PipelineReply| wire::response_from_wire(&request, reply.response.ok_or(Error::Closed)?);
        check(data, from, pipeline_reply_to_wire);
    }
}

fn pipeline_reply_to_wire(answer: Answer) -> pb::PipelineReply {
    pb::PipelineReply { id: 1, response: wire::response_to_wire(answer).ok() }
}

fn check<M: Message + Default, T: Clone + PartialEq + Debug>(
    data: &[u8],
    from: impl Fn(M) -> Result<T>,
    to: impl Fn(T) -> M,
) {
    let Ok(message) = M::decode(data) else { return };
    let Ok(value) = from(message) else { return };
    let bytes = to(value.clone()).encode_to_vec();
    let Ok(again) = M::decode(bytes.as_slice()) else { panic!("the encoding of {value:?} cannot be decoded") };
    assert_eq!(from(again), Ok(value));
}

fn lookup_to_wire(at: ReadAt, lookup: ReadRequest) -> pb::LookupRequest {
    wire::lookup_to_wire(at, lookup).unwrap_or_else(|error| panic!("a decoded lookup cannot be encoded: {error}"))
}

fn changes_to_wire(Changes { revision, changes }: Changes) -> pb::Changes {
    let changes = changes.into_iter().map(wire::change_to_wire).collect();
    pb::Changes { revision: revision.0, changes, ..Default::default() }
}

fn call_to_wire(call: Call) -> pb::StoreCall {
    let call = match call {
        Call::Update { update, once } => PbCall::Update(wire::update_to_wire(update, once)),
        Call::Lookup { at, lookup } => PbCall::Lookup(lookup_to_wire(at, lookup)),
        other => panic!("the service `Store` has no such call: {other:?}"),
    };
    pb::StoreCall { number: 1, call: Some(call) }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let watches = [(None, true), (Some(Revision(0)), false)]
        .map(|(after, values)| wire::watch_to_wire(WatchSpec { range: KeyRange::key(key()), after, values }));
    let changes = vec![
        Change::Put { key: key(), value: value() },
        Change::Deleted { key: Bytes::new() },
        Change::Expired { key: key() },
    ];
    let changes = changes_to_wire(Changes { revision: Revision(4), changes });
    let calls = [
        Call::Update { update: WriteRequest::Unpin(Revision(3)), once: Some(once()) },
        Call::Lookup { at: ReadAt::Stale, lookup: ReadRequest::Lease(LeaseId(2)) },
    ];
    let updates = some_updates().into_iter().map(|update| of(0, &wire::update_to_wire(update, Some(once()))));
    let results = some_results().into_iter().map(|updated| of(1, &wire::updated_to_wire(updated)));
    let lookups = some_lookups().into_iter().map(|lookup| of(2, &lookup_to_wire(ReadAt::Lease, lookup)));
    let found =
        some_found().into_iter().map(|value| of(3, &wire::found_to_wire(Versioned { value, revision: Revision(4) })));
    let others = watches.iter().map(|watch| of(4, watch)).chain([of(5, &changes)]);
    let calls = calls.into_iter().map(|call| of(6, &call_to_wire(call)));
    let writes = some_updates().into_iter().map(|update| Call::Update { update, once: Some(once()) });
    let requests = writes.take(2).map(|call| of(7, &pipeline_call_to_wire(call)));
    let replies = some_results().into_iter().take(2).map(|it| of(8, &pipeline_reply_to_wire(Answer::Updated(it))));
    let released = updates.chain(results).chain(lookups).chain(found).chain(others).chain(calls);
    released.chain(requests).chain(replies).collect()
}

fn key() -> Bytes {
    Bytes::from_static(b"k\xff")
}

fn value() -> Value {
    Value { value: key(), created: Revision(1), modified: Revision(2), version: 3 }
}

fn once() -> IdempotencyKey {
    IdempotencyKey { session: SessionId(1), sequence: 2, floor: 1 }
}

fn some_updates() -> Vec<WriteRequest> {
    let second = Duration::from_secs(1);
    let open = KeyRange { from: Bound::Excluded(key()), to: Bound::Unbounded };
    let put = |expiry| Step::Put { key: key(), value: Bytes::new(), expiry };
    let transaction = Transaction {
        conditions: vec![
            Condition::Exists(key()),
            Condition::Absent(Bytes::new()),
            Condition::RevisionIs(key(), Revision(4)),
            Condition::ValueIs(key(), key()),
            Condition::Unchanged(open.clone(), Revision(5)),
        ],
        then: vec![
            Step::Get(key()),
            put(Expiry::Never),
            put(Expiry::After(second)),
            put(Expiry::Lease(LeaseId(6))),
            Step::Delete(key()),
        ],
        otherwise: vec![Step::Increment(key(), -1), Step::Clear { range: open, limit: Some(0), reverse: true }],
    };
    vec![
        WriteRequest::Transaction(transaction),
        WriteRequest::Grant(second),
        WriteRequest::KeepAlive(vec![LeaseId(1), LeaseId(2)]),
        WriteRequest::Revoke(LeaseId(3)),
        WriteRequest::Pin { hold: second, revision: Some(Revision(7)) },
        WriteRequest::Unpin(Revision(7)),
    ]
}

fn some_results() -> Vec<WriteResponse> {
    let results = vec![
        StepResult::Done,
        StepResult::Value(None),
        StepResult::Value(Some(value())),
        StepResult::Removed(9),
        StepResult::Integer(-1),
    ];
    vec![
        WriteResponse::Transaction(Outcome { revision: Revision(8), held: true, results }),
        WriteResponse::Granted(LeaseId(1)),
        WriteResponse::KeptAlive(vec![true, false]),
        WriteResponse::Revoked(2),
        WriteResponse::Pinned(Revision(3)),
        WriteResponse::Unpinned,
    ]
}

fn some_lookups() -> Vec<ReadRequest> {
    let from = Bound::Included(key());
    let to = Bound::Unbounded;
    let scan = ScanSpec { from, to, reverse: true, limit: 7, values: true };
    vec![
        ReadRequest::Count(KeyRange::all()),
        ReadRequest::TimesToLive(vec![key(), Bytes::new()]),
        ReadRequest::Lease(LeaseId(1)),
        ReadRequest::Open { scan, hold: Duration::from_secs(1) },
    ]
}

fn some_found() -> Vec<ReadResponse> {
    let second = Duration::from_secs(1);
    let status = LeaseStatus { ttl: second, remaining: second, keys: vec![key()] };
    vec![
        ReadResponse::Count(5),
        ReadResponse::TimesToLive(vec![None, Some(None), Some(Some(second))]),
        ReadResponse::Lease(Some(status)),
        ReadResponse::Opened(ScanPage { entries: vec![(key(), Bytes::new())], more: true }),
    ]
}
