//! Limits the items of a request for the key-value store.
//!
//! Responses are not limited: a client accepts as many items as it asked for.

use std::any::TypeId;

use prost::Message;
use tonic::Status;

use crate::{
    client::{self, error::Detail},
    fields::{Fields, Malformed, count_nested},
};

/// Maximum number of items in a request: `Limits::CEILING` of `coracle-level`, the most that a node can be configured
/// to accept.
const ITEMS_MAX: usize = 100_000;
/// Bytes of the smallest item: its key and its length.
const ITEM_BYTES_MIN: usize = 2;

/// The repeated fields of a request.
#[derive(Debug, PartialEq, Eq)]
struct Repeated {
    /// For each repeated field, the numbers of the fields that lead to it, outermost first.
    paths: &'static [&'static [u64]],
    /// The limit's name in errors.
    limit: &'static str,
}

/// Ends a path at a transaction, whose conditions and steps count, including the nested ones.
const NESTING: u64 = 0;
/// Number of the field of a step that holds a nested transaction.
const NESTED_STEP: u64 = 7;

const KEYS: Repeated = Repeated { paths: &[&[2]], limit: "keys per request" };
/// The conditions and steps of a `TransactRequest`.
const TRANSACTION: Repeated = Repeated { paths: &[&[1, NESTING]], limit: "conditions and steps per request" };
/// The calls of a message, the keys in their reads, and the conditions and steps in their transactions.
const PIPELINE: Repeated = Repeated {
    paths: &[&[1], &[1, 2, 2], &[1, 3, 2], &[1, 6, 2], &[1, 7, 1, NESTING]],
    limit: "calls, conditions, steps and keys per message",
};
/// The watches to open. Numbers of watches to close take no more memory than they have bytes.
const WATCHES: Repeated = Repeated { paths: &[&[1]], limit: "watches per request" };
const WAITS: Repeated = Repeated { limit: "waits per message", ..WATCHES };
const TYPED_CALLS: Repeated = Repeated { paths: &[&[1]], limit: "calls per message" };
const ROLES: Repeated = Repeated { paths: &[&[2, 1]], limit: "roles per request" };

/// Returns the repeated fields of a request type; `None` for a message without any, and for responses.
fn repeated(message: TypeId) -> Option<Repeated> {
    let table = [
        (TypeId::of::<client::TransactRequest>(), TRANSACTION),
        (TypeId::of::<client::GetTtlRequest>(), KEYS),
        (TypeId::of::<client::PipelineRequest>(), PIPELINE),
        (TypeId::of::<client::GetManyRequest>(), KEYS),
        (TypeId::of::<client::ContainsManyRequest>(), KEYS),
        (TypeId::of::<client::WatchManyRequest>(), WATCHES),
        (TypeId::of::<client::SetUserRequest>(), ROLES),
        (TypeId::of::<client::TypedPipelineRequest>(), TYPED_CALLS),
        (TypeId::of::<client::TypedWaitRequest>(), WAITS),
    ];
    table.into_iter().find(|(request, _)| *request == message).map(|(_, repeated)| repeated)
}

/// Checks that a request has no more items than a node can accept.
pub(crate) fn check(message: TypeId, bytes: &[u8]) -> Result<(), Status> {
    if bytes.len() / ITEM_BYTES_MIN <= ITEMS_MAX {
        // It is too short to have too many items.
        return Ok(());
    }
    let Some(Repeated { paths, limit }) = repeated(message) else { return Ok(()) };
    match count(bytes, paths)? {
        items if items > ITEMS_MAX => Err(limit_exceeded(limit, items)),
        _ => Ok(()),
    }
}

/// Counts the fields at the ends of all `paths`.
fn count(bytes: &[u8], paths: &[&[u64]]) -> Result<usize, Malformed> {
    let mut found = 0;
    for field in Fields(bytes) {
        let (number, content) = field?;
        for path in paths.iter().filter(|path| path.first() == Some(&number)) {
            found += match &path[1..] {
                [] => 1,
                [NESTING] => count_nested(content, NESTED_STEP, 0)?,
                rest => count(content, &[rest])?,
            };
        }
    }
    Ok(found)
}

/// Returns the same error as a node that applies its own limits.
fn limit_exceeded(limit: &str, items: usize) -> Status {
    const CODE: &str = "LEVEL_LIMIT_EXCEEDED";
    let (max, got) = (ITEMS_MAX as u64, items as u64);
    let message = format!("limit exceeded for {limit}: got {got}, maximum {max}");
    let text = format!("{CODE}: {message}");
    let detail = Detail::LimitExceeded(client::LimitExceeded { limit: limit.to_owned(), max, got });
    let error = client::Error { code: CODE.to_owned(), message, detail: Some(detail) };
    Status::with_details(tonic::Code::InvalidArgument, text, error.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use coracle_test_scope::quick_or_full;
    use tonic::Code;

    use super::*;
    use crate::codec::decode;

    fn items(number: u8, count: usize) -> Bytes {
        [number << 3 | 2, 0].repeat(count).into()
    }

    fn steps(count: usize) -> Bytes {
        let transaction = client::Transaction { then: vec![client::Step::default(); count], ..Default::default() };
        client::TransactRequest { transaction: Some(transaction), ..Default::default() }.encode_to_vec().into()
    }

    /// Returns the limit's name and the number of items of a refused request; `None` if it is decoded.
    fn refused<U: Message + Default + 'static>(bytes: Bytes) -> Option<(String, usize)> {
        let status = decode::<U>(bytes).err()?;
        let error = client::Error::decode(status.details()).unwrap();
        let Some(Detail::LimitExceeded(exceeded)) = error.detail else { panic!("{error:?}") };
        assert_eq!((status.code(), exceeded.max), (Code::InvalidArgument, ITEMS_MAX as u64));
        Some((exceeded.limit, exceeded.got as usize))
    }

    #[test]
    fn p9_requests_with_more_items_than_any_node_accepts_are_not_decoded() {
        let too_many = |limit: &str, items| Some((limit.to_owned(), items));
        assert_eq!(refused::<client::GetManyRequest>(items(2, 4 << 20)), too_many("keys per request", 4 << 20));
        let next = ITEMS_MAX + 1;
        assert_eq!(refused::<client::TransactRequest>(steps(next)), too_many(TRANSACTION.limit, next));
        assert_eq!(refused::<client::GetManyRequest>(items(2, next)), too_many("keys per request", next));
        assert_eq!(refused::<client::ContainsManyRequest>(items(2, next)), too_many("keys per request", next));
        assert_eq!(refused::<client::WatchManyRequest>(items(1, next)), too_many("watches per request", next));
        assert_eq!(refused::<client::TypedPipelineRequest>(items(1, next)), too_many("calls per message", next));
        assert_eq!(refused::<client::TypedWaitRequest>(items(1, next)), too_many("waits per message", next));
    }

    #[test]
    fn requests_at_the_limit_are_decoded() {
        let request = decode::<client::TransactRequest>(steps(ITEMS_MAX)).unwrap();
        assert_eq!(request.transaction.unwrap().then.len(), ITEMS_MAX);
        // The other field makes the request large enough to be counted.
        let at = client::ReadAt { revision: 1 << 60, ..Default::default() };
        let keys = vec![Bytes::from_static(b"key"); ITEMS_MAX];
        let request = client::GetManyRequest { at: Some(at), keys };
        assert_eq!(decode::<client::GetManyRequest>(request.encode_to_vec().into()).unwrap(), request);
        let value = Bytes::from(vec![b'v'; 1 << 20]);
        let put = client::Step { step: Some(client::step::Step::Put(client::PutStep { value, ..Default::default() })) };
        let transaction = Some(client::Transaction { then: vec![put], ..Default::default() });
        let request = client::TransactRequest { transaction, ..Default::default() };
        assert_eq!(decode::<client::TransactRequest>(request.encode_to_vec().into()).unwrap(), request);
    }

    #[test]
    fn responses_are_not_limited() {
        let values = decode::<client::GetManyResponse>(items(1, 2 * ITEMS_MAX)).unwrap().values;
        assert_eq!(values.len(), 2 * ITEMS_MAX);
    }

    #[test]
    fn malformed_requests_are_refused_before_their_items_are_decoded() {
        // A group, a length beyond the end, an endless key, a truncated number.
        for end in [&[0x0b][..], &[0x0a, 5, 0], &[0xff; 11], &[0x0d, 0, 0]] {
            let bytes = [&items(1, quick_or_full(2 * ITEMS_MAX, 4 << 20))[..], end].concat();
            assert_eq!(decode::<client::PipelineRequest>(bytes.into()).unwrap_err().code(), Code::Internal, "{end:?}");
        }
    }

    #[test]
    fn pipelined_calls_count_together_with_their_steps_and_keys() {
        use client::pipeline_call::Request;
        let transaction = Some(client::Transaction {
            conditions: vec![client::Condition::default(); 3],
            then: vec![client::Step::default(); 4],
            otherwise: vec![client::Step::default(); 5],
        });
        let transact = client::TransactRequest { transaction, ..Default::default() };
        assert_eq!(count(&transact.encode_to_vec(), TRANSACTION.paths), Ok(3 + 4 + 5));
        let keys = |count| vec![Bytes::new(); count];
        let calls = [
            Request::Transact(transact),
            Request::GetMany(client::GetManyRequest { at: None, keys: keys(6) }),
            Request::ContainsMany(client::ContainsManyRequest { at: None, keys: keys(7) }),
            Request::GetTtl(client::GetTtlRequest { at: None, keys: keys(8), log_time: false }),
        ];
        let calls = calls.map(|request| client::PipelineCall { id: 1, request: Some(request) }).into();
        assert_eq!(count(&client::PipelineRequest { calls }.encode_to_vec(), PIPELINE.paths), Ok(4 + 12 + 6 + 7 + 8));
        let too_many = Some((PIPELINE.limit.to_owned(), ITEMS_MAX + 1));
        assert_eq!(refused::<client::PipelineRequest>(items(1, ITEMS_MAX + 1)), too_many);
    }

    #[test]
    fn nested_transactions_count() {
        let inner = client::Transaction { conditions: vec![client::Condition::default(); 3], ..Default::default() };
        let nest = |inner| {
            let step = client::Step { step: Some(client::step::Step::Nested(inner)) };
            client::Transaction { otherwise: vec![step; 2], ..Default::default() }
        };
        let request = client::TransactRequest { transaction: Some(nest(nest(inner))), ..Default::default() };
        assert_eq!(count(&request.encode_to_vec(), TRANSACTION.paths), Ok(2 + 4 + 4 * 3));
    }

    /// Returns whether a message, or another one in it, has a repeated field.
    fn has_items(code: &str, message: &str) -> bool {
        let Some((_, fields)) = code.split_once(&format!("\npub struct {message} {{")) else { return false };
        let fields = fields.split_once('}').expect("the end of the message").0;
        let oneofs = code.split_once(&format!("in `{message}`.\npub mod ")).map_or("", |(_, oneofs)| oneofs);
        let oneofs = oneofs.split("\n}").next().unwrap_or_default();
        let types = fields.split('<').chain(oneofs.split("super::"));
        let mut types = types.filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric()).next());
        fields.contains(", repeated, ") || types.any(|other| has_items(code, other))
    }

    #[test]
    fn every_request_with_a_repeated_field_is_limited() {
        let code = include_str!("pb/client.rs");
        let arguments = code.split("request: impl tonic::Into").skip(1);
        let requests: BTreeSet<_> = arguments
            .filter_map(|rest| rest.split_once("super::")?.1.split(|c: char| !c.is_alphanumeric()).next())
            .collect();
        assert!(requests.contains("ScanRequest") && requests.contains("JoinRequest"), "{requests:?}");
        let with_items: Vec<_> = requests.into_iter().filter(|request| has_items(code, request)).collect();
        let limited = [
            "ContainsManyRequest",
            "GetManyRequest",
            "GetTtlRequest",
            "PipelineRequest",
            // Needs no limit: lease IDs take no more memory than they have bytes.
            "RenewLeasesRequest",
            "SetUserRequest",
            "TransactRequest",
            "TypedPipelineRequest",
            "TypedWaitRequest",
            "WatchManyRequest",
        ];
        assert_eq!(with_items, limited, "add the request to `repeated`");
        assert_eq!(repeated(TypeId::of::<client::TransactRequest>()), Some(TRANSACTION));
        assert_eq!(repeated(TypeId::of::<client::ContainsManyRequest>()), Some(KEYS));
        assert_eq!(repeated(TypeId::of::<client::GetManyResponse>()), None);
    }
}
