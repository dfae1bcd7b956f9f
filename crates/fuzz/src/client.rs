//! Reads, statuses, errors and the messages of the gRPC service `TypedMachine`.

use bytes::Bytes;
use coracle_client::{
    Refusal, RefusalKind,
    pb::{self, typed_call::Request},
    status,
    typed::internal::{consistency_from_wire, key_from_wire, outcome_from_wire, outcome_to_wire},
    wire,
};
use coracle_level::{Error, ReadAt, Revision, Value, Versioned};
use prost::Message;
use tonic::{Code, Status};

use crate::source::Source;

/// Checks requests and responses. The first byte selects the type. A decoded message has to stay the same after it is
/// encoded again.
pub(crate) fn messages(data: &[u8]) {
    let mut source = Source::new(data);
    match source.below(6) {
        0 => read_at(source.rest()),
        1 => round_trip(source.rest(), wire::values_from_wire, wire::values_to_wire),
        2 => failure(source.rest()),
        3 => drop(pb::StatusResponse::decode(source.rest())),
        4 => typed_calls(source.rest()),
        _ => typed_response(source.rest()),
    }
}

fn read_at(data: &[u8]) {
    let Ok(request) = pb::GetManyRequest::decode(data) else { return };
    let Ok(at) = wire::read_at_from_wire(request.at) else { return };
    assert_eq!(wire::read_at_to_wire(at).and_then(|it| wire::read_at_from_wire(Some(it))), Ok(at));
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
    let at = wire::read_at_to_wire(ReadAt::Revision(Revision(9))).unwrap_or_default();
    let value = Value { value: key(), created: Revision(1), modified: Revision(2), version: 3 };
    let values = Versioned { value: vec![None, Some(value)], revision: Revision(4) };
    let failures = [
        status::from_error(&Error::LimitExceeded { limit: "key_bytes_max".to_owned(), max: 4, got: 5 }),
        status::from_error(&Error::NotLeader { leader: Some("127.0.0.1:9490".to_owned()) }),
        Refusal::new(RefusalKind::NotMember, "because").to_status(),
    ];
    let failures = failures.iter().map(|status| [&[2], status.details()].concat());
    let messages = [
        of(0, &pb::GetManyRequest { at: Some(at), keys: vec![key(), Bytes::new()] }),
        of(1, &wire::values_to_wire(values)),
    ];
    messages.into_iter().chain(failures).chain(typed_seeds()).collect()
}

fn typed_seeds() -> [Vec<u8>; 2] {
    let idempotency_key = Some(pb::IdempotencyKey { session: 1, sequence: 2, floor: 1 });
    let propose = pb::TypedProposeRequest { idempotency_key, version: 1, ..Default::default() };
    let query = pb::TypedQueryRequest { at: wire::read_at_to_wire(ReadAt::Lease).ok(), ..Default::default() };
    let requests = [Request::Propose(propose), Request::Query(query)];
    let calls = requests.map(|request| pb::TypedCall { id: 1, request: Some(request) }).into();
    let response = outcome_to_wire(Ok(Bytes::from_static(b"reply"))).unwrap_or_default();
    [of(4, &pb::TypedPipelineRequest { calls }), of(5, &response)]
}

/// Returns an input of a target whose first byte selects the type.
pub(crate) fn of(which: u8, message: &impl Message) -> Vec<u8> {
    let mut out = vec![which];
    out.extend(message.encode_to_vec());
    out
}
