//! Messages of the gRPC services `Kv` and `TypedMachine` between clients and nodes, and errors.

use bytes::Bytes;
use coracle_client::{
    Refusal, RefusalKind,
    pb::{self, call::Call as PbCall, typed_call::Request},
    status,
    typed::internal::{consistency_from_wire, key_from_wire, outcome_from_wire, outcome_to_wire},
    wire,
};
use coracle_level::{
    Error, ReadAt, Revision, Value, Versioned,
    handle::Committed,
    store::{Call, IdempotencyKey, ScanPage, SessionId},
    wire::{Op, Txn},
};
use prost::Message;
use tonic::{Code, Status};

use crate::source::Source;

/// Checks requests and responses. The first byte selects the type. A decoded message has to stay the same after it is
/// encoded again.
pub(crate) fn messages(data: &[u8]) {
    let mut source = Source::new(data);
    match source.below(11) {
        0 => commit(source.rest()),
        1 => page_request(source.rest()),
        2 => read_at(source.rest()),
        3 => round_trip(source.rest(), wire::values_from_wire, wire::values_to_wire),
        4 => round_trip(source.rest(), wire::page_from_wire, wire::page_to_wire),
        5 => round_trip(source.rest(), wire::committed_from_wire, wire::committed_to_wire),
        6 => failure(source.rest()),
        7 => drop(pb::StatusResponse::decode(source.rest())),
        8 => call(source.rest()),
        9 => typed_calls(source.rest()),
        _ => typed_response(source.rest()),
    }
}

fn commit(data: &[u8]) {
    let Ok(request) = pb::CommitRequest::decode(data) else { return };
    let Ok((txn, once)) = wire::commit_from_wire(request) else { return };
    let again = wire::commit_from_wire(wire::commit_to_wire(txn.clone(), once));
    assert_eq!(again, Ok((txn, once)));
}

fn page_request(data: &[u8]) {
    let Ok(request) = pb::PageRequest::decode(data) else { return };
    let Ok(at) = wire::read_at_from_wire(request.at) else { return };
    let scan = wire::scan_from_wire(request);
    let Ok(wire) = wire::scan_to_wire(at, scan.clone()) else { panic!("{at:?} cannot be encoded") };
    assert_eq!(wire::read_at_from_wire(wire.at), Ok(at));
    assert_eq!(wire::scan_from_wire(wire), scan);
}

fn read_at(data: &[u8]) {
    let Ok(request) = pb::GetManyRequest::decode(data) else { return };
    let Ok(at) = wire::read_at_from_wire(request.at) else { return };
    assert_eq!(wire::read_at_to_wire(at).and_then(|it| wire::read_at_from_wire(Some(it))), Ok(at));
}

/// Checks a call on a stream.
fn call(data: &[u8]) {
    let Ok(message) = pb::Call::decode(data) else { return };
    let Ok(call) = wire::call_from_wire(message.call) else { return };
    assert_eq!(wire::call_from_wire(Some(call_to_wire(call.clone()))), Ok(call));
}

fn call_to_wire(call: Call) -> PbCall {
    match call {
        Call::Commit { txn, once } => PbCall::Commit(wire::commit_to_wire(txn, once)),
        Call::GetMany { at, keys } => PbCall::GetMany(pb::GetManyRequest { at: wire::read_at_to_wire(at).ok(), keys }),
        Call::ContainsMany { at, keys } => {
            PbCall::ContainsMany(pb::ContainsManyRequest { at: wire::read_at_to_wire(at).ok(), keys })
        }
        Call::Page { at, scan } => PbCall::Page(wire::scan_to_wire(at, scan).unwrap_or_default()),
        other => panic!("the service `Kv` has no such call: {other:?}"),
    }
}

fn typed_calls(data: &[u8]) {
    let Ok(message) = pb::TypedPipelineRequest::decode(data) else { return };
    for request in message.calls.into_iter().filter_map(|call| call.request) {
        if let Request::Propose(propose) = &request {
            let sequence = key_from_wire(propose.idempotency_key).ok().map(|key| key.sequence);
            assert_eq!(sequence, propose.idempotency_key.map(|key| key.sequence));
        }
        if let Request::Query(query) = request
            && consistency_from_wire(query.at).is_ok()
        {
            assert!(!matches!(wire::read_at_from_wire(query.at), Ok(ReadAt::Revision(_)) | Err(_)));
        }
    }
}

fn typed_response(data: &[u8]) {
    let Ok(response) = pb::TypedResponse::decode(data) else { return };
    match outcome_to_wire(outcome_from_wire(response.clone())) {
        Ok(again) => assert_eq!(again, response),
        Err(error) => assert!(response.outcome.is_none(), "{error}"),
    }
}

/// Checks the details of a status, which contain the reason of a failure.
fn failure(details: &[u8]) {
    let status = Status::with_details(Code::Unavailable, "", Bytes::copy_from_slice(details));
    if let Some(error) = status::to_error(&status) {
        let again = status::to_error(&status::from_error(&error));
        assert!(again.is_some(), "{error:?} is not an error after encoding");
    }
    if let Some(refusal) = Refusal::from_status(&status) {
        let again = Refusal::from_status(&refusal.to_status());
        assert_eq!(again.map(|it| it.kind), Some(refusal.kind));
    }
}

fn round_trip<M: Message + Default, T: Clone + PartialEq + std::fmt::Debug>(
    data: &[u8],
    from: impl Fn(M) -> T,
    to: impl Fn(T) -> M,
) {
    let Ok(message) = M::decode(data) else { return };
    let value = from(message);
    let Ok(again) = M::decode(to(value.clone()).encode_to_vec().as_slice()) else {
        panic!("the encoding of {value:?} cannot be decoded")
    };
    assert_eq!(from(again), value);
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let key = || Bytes::from_static(b"k\xff");
    let ops = vec![
        Op::Put { key: key(), value: Bytes::new() },
        Op::Delete { key: key() },
        Op::Increment { key: key(), by: -3 },
    ];
    let once = IdempotencyKey { session: SessionId(1), sequence: 2, floor: 1 };
    let at = wire::read_at_to_wire(ReadAt::Revision(Revision(9))).unwrap_or_default();
    let bound = |exclusive| Some(pb::Bound { key: key(), exclusive });
    let page = pb::PageRequest { at: Some(at), from: bound(false), to: bound(true), limit: 7, ..Default::default() };
    let value = Value { value: key(), created: Revision(1), modified: Revision(2), version: 3 };
    let values = Versioned { value: vec![None, Some(value)], revision: Revision(4) };
    let scanned =
        Versioned { value: ScanPage { entries: vec![(key(), Bytes::new())], more: true }, revision: Revision(5) };
    let committed = Committed { revision: Revision(6), integers: vec![i64::MIN, 0, i64::MAX] };
    let failures = [
        status::from_error(&Error::LimitExceeded { limit: "key_bytes_max".to_owned(), max: 4, got: 5 }),
        status::from_error(&Error::NotLeader { leader: Some("127.0.0.1:9490".to_owned()) }),
        Refusal::new(RefusalKind::NotMember, "because").to_status(),
    ];
    let failures = failures.iter().map(|status| [&[6], status.details()].concat());
    let messages = [
        of(0, &wire::commit_to_wire(Txn { ops }, Some(once))),
        of(1, &page),
        of(2, &pb::GetManyRequest { at: Some(at), keys: vec![key(), Bytes::new()] }),
        of(3, &wire::values_to_wire(values)),
        of(4, &wire::page_to_wire(scanned)),
        of(5, &wire::committed_to_wire(committed)),
    ];
    let calls = [
        Call::GetMany { at: ReadAt::Stale, keys: vec![key()] },
        Call::ContainsMany { at: ReadAt::Lease, keys: vec![key(), Bytes::new()] },
    ];
    let calls = calls.map(|call| of(8, &pb::Call { number: 1, call: Some(call_to_wire(call)) }));
    messages.into_iter().chain(failures).chain(calls).chain(typed_seeds()).collect()
}

fn typed_seeds() -> [Vec<u8>; 2] {
    let idempotency_key = Some(pb::IdempotencyKey { session: 1, sequence: 2, floor: 1 });
    let propose = pb::TypedProposeRequest { idempotency_key, version: 1, ..Default::default() };
    let query = pb::TypedQueryRequest { at: wire::read_at_to_wire(ReadAt::Lease).ok(), ..Default::default() };
    let requests = [Request::Propose(propose), Request::Query(query)];
    let calls = requests.map(|request| pb::TypedCall { id: 1, request: Some(request) }).into();
    let response = outcome_to_wire(Ok(Bytes::from_static(b"reply"))).unwrap_or_default();
    [of(9, &pb::TypedPipelineRequest { calls }), of(10, &response)]
}

/// Returns an input of a target whose first byte selects the type.
pub(crate) fn of(which: u8, message: &impl Message) -> Vec<u8> {
    let mut out = vec![which];
    out.extend(message.encode_to_vec());
    out
}
