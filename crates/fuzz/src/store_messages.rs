//! Messages for the `KeyValueStore` gRPC service: transactions, leases, reads, watches and their results.

use std::{fmt::Debug, ops::Bound, time::Duration};

use bytes::Bytes;
use coracle_client::{
    pb::{self, pipeline_call::Request},
    wire,
};
use coracle_level::{
    Change, Changes, Condition, Error, Expiry, KeyRange, LeaseId, Outcome, ReadAt, Result, Revision, Step, StepResult,
    Transaction, Value, Versioned,
    handle::LeaseStatus,
    machine::wire::{Op, Txn},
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
    match source.below(4) {
        0 => check(source.rest(), |watch| Ok(wire::watch_from_wire(watch)), wire::watch_to_wire),
        1 => check(source.rest(), wire::changes_from_wire, changes_to_wire),
        2 => check(source.rest(), pipeline_call_from_wire, pipeline_call_to_wire),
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

fn changes_to_wire(Changes { revision, changes }: Changes) -> pb::Changes {
    let changes = changes.into_iter().map(wire::change_to_wire).collect();
    pb::Changes { revision: revision.0, changes, ..Default::default() }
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
    let ops = vec![
        Op::Put { key: key(), value: Bytes::new() },
        Op::Delete { key: key() },
        Op::Increment { key: key(), by: -3 },
    ];
    let calls = [
        Call::Commit { txn: Txn { ops }, once: Some(once()) },
        Call::GetMany { at: ReadAt::Stale, keys: vec![key()] },
        Call::ContainsMany { at: ReadAt::Lease, keys: vec![key(), Bytes::new()] },
    ];
    let writes = some_updates().into_iter().map(|update| Call::Update { update, once: Some(once()) });
    let reads = some_lookups().into_iter().map(|lookup| Call::Lookup { at: ReadAt::Lease, lookup });
    let requests = calls.into_iter().chain(writes).chain(reads).map(|call| of(2, &pipeline_call_to_wire(call)));
    let found = some_found().into_iter().map(|value| Answer::Found(Versioned { value, revision: Revision(4) }));
    let answers = some_results().into_iter().map(Answer::Updated).chain(found);
    let replies = answers.map(|answer| of(3, &pipeline_reply_to_wire(answer)));
    watches.iter().map(|watch| of(0, watch)).chain([of(1, &changes)]).chain(requests).chain(replies).collect()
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
