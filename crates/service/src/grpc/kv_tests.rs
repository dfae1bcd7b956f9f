//! Tests `KeyValueStore` through its generated stub.

use std::sync::Arc;

use bytes::Bytes;
use coracle::{
    client::{
        CLUSTER_ID_HEADER, Client, ClientOptions, Credentials,
        pb::{
            self, key_value_store_client::KeyValueStoreClient, pipeline_call, pipeline_reply, put_request::Expiry,
            step::Step, step_result::StepResult,
        },
    },
    level::MemoryKv,
};
use futures_util::stream;
use tonic::{Code, Request, Status, transport::Channel};

use super::{
    ApiLimits,
    protocol_tests::error_in,
    tests::{Served, start_with},
};

type Stub = KeyValueStoreClient<Channel>;

async fn start() -> (Served, Stub) {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
    let stub = Stub::connect(format!("http://{}", served.address)).await.unwrap();
    (served, stub)
}

fn put(key: &'static str, value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn get(key: &'static str) -> pb::GetRequest {
    pb::GetRequest { at: None, key: key.into() }
}

fn at(revision: u64) -> Option<pb::ReadAt> {
    Some(pb::ReadAt { consistency: pb::Consistency::Revision.into(), revision, max_age_ms: 0 })
}

async fn value(stub: &mut Stub, request: pb::GetRequest) -> Option<Bytes> {
    stub.get(request).await.unwrap().into_inner().value.map(|value| value.value)
}

fn increment(key: &'static str) -> pb::TransactRequest {
    let then = vec![pb::Step { step: Some(Step::Increment(pb::Increment { key: key.into(), by: 1 })) }];
    pb::TransactRequest { transaction: Some(pb::Transaction { then, ..Default::default() }), ..Default::default() }
}

/// Returns the code in a failed call's details, which must have the standard form.
fn code<T>(result: Result<T, Status>) -> String {
    error_in(&result.err().expect("the call fails")).code
}

#[tokio::test]
async fn one_stub_reads_writes_and_swaps() {
    let (_served, mut stub) = start().await;
    let revision = stub.put(put("a", "1")).await.unwrap().into_inner().revision;
    let unchanged = pb::condition::Condition::RevisionIs(pb::KeyRevision { key: "a".into(), revision });
    let transaction = pb::Transaction {
        conditions: vec![pb::Condition { condition: Some(unchanged) }],
        ..increment("a").transaction.unwrap()
    };
    let swap = pb::TransactRequest { transaction: Some(transaction), ..Default::default() };
    for expected in [true, false] {
        assert_eq!(stub.transact(swap.clone()).await.unwrap().into_inner().succeeded, expected);
    }
    assert_eq!(value(&mut stub, get("a")).await.unwrap(), "2");
    stub.delete(pb::DeleteRequest { key: "a".into(), idempotency_key: None }).await.unwrap();
    assert_eq!(value(&mut stub, get("a")).await, None);
}

#[tokio::test]
async fn keys_expire_with_a_ttl_or_a_lease() {
    let (_served, mut stub) = start().await;
    let grant = pb::GrantLeaseRequest { ttl_ms: 600_000, idempotency_key: None, lease: 0 };
    let lease = stub.grant_lease(grant).await.unwrap().into_inner().lease;
    stub.put(pb::PutRequest { expiry: Some(Expiry::Lease(lease)), ..put("a", "") }).await.unwrap();
    stub.put(pb::PutRequest { expiry: Some(Expiry::TtlMs(600_000)), ..put("b", "") }).await.unwrap();
    let ttls = stub
        .get_ttl(pb::GetTtlRequest { at: None, keys: vec!["b".into(), "c".into()], log_time: false })
        .await
        .unwrap();
    let ttls = ttls.into_inner().ttls;
    assert!(ttls[0].remaining_ms.is_some() && !ttls[1].exists, "{ttls:?}");
    let renew = pb::RenewLeasesRequest { leases: vec![lease, lease + 1000], idempotency_key: None };
    assert_eq!(stub.renew_leases(renew).await.unwrap().into_inner().renewed, [true, false]);
    let status = stub.get_lease(pb::GetLeaseRequest { at: None, lease }).await.unwrap().into_inner().lease;
    assert_eq!(status.unwrap().keys, ["a"]);
    let revoke = pb::RevokeLeaseRequest { lease, idempotency_key: None };
    assert_eq!(stub.revoke_lease(revoke).await.unwrap().into_inner().deleted, 1);
    assert_eq!(stub.count(pb::CountRequest::default()).await.unwrap().into_inner().count, 1);
}

#[tokio::test]
async fn scans_snapshots_and_pins_keep_their_revision() {
    let (_served, mut stub) = start().await;
    stub.put(put("a", "old")).await.unwrap();
    stub.put(put("b", "old")).await.unwrap();
    assert_eq!(stub.scan(pb::ScanRequest::default()).await.unwrap().into_inner().entries.len(), 2);
    let first_page = pb::ScanRequest { limit: 1, snapshot: Some(Default::default()), ..Default::default() };
    let scanned = stub.scan(first_page).await.unwrap().into_inner().revision;
    stub.put(put("c", "")).await.unwrap();
    let snapshot = stub.open_snapshot(pb::SnapshotRequest::default()).await.unwrap().into_inner().revision;
    stub.put(put("d", "")).await.unwrap();
    let pin = pb::PinRevisionRequest { ttl_ms: 600_000, ..Default::default() };
    let pinned = stub.pin_revision(pin).await.unwrap().into_inner().revision;
    stub.put(put("b", "new")).await.unwrap();
    for revision in [scanned, snapshot, pinned] {
        assert_eq!(value(&mut stub, pb::GetRequest { at: at(revision), ..get("b") }).await.unwrap(), "old");
    }
    stub.release_snapshot(pb::ReleaseRequest { revision: snapshot }).await.unwrap();
    stub.unpin_revision(pb::UnpinRevisionRequest { revision: pinned, idempotency_key: None }).await.unwrap();
    for revision in [snapshot, pinned] {
        assert_eq!(code(stub.get(pb::GetRequest { at: at(revision), ..get("b") }).await), "LEVEL_SNAPSHOT_NOT_OPEN");
    }
}

#[tokio::test]
async fn c22_retried_write_applies_once() {
    let (_served, mut stub) = start().await;
    let session = stub.open_session(pb::OpenSessionRequest {}).await.unwrap().into_inner().session;
    for (sequence, blind) in [(1, true), (1, true), (2, false), (2, false)] {
        let idempotency_key = Some(pb::IdempotencyKey { session, sequence, floor: 0 });
        let results = stub.transact(pb::TransactRequest { idempotency_key, blind, ..increment("n") }).await.unwrap();
        assert_eq!(results.into_inner().results[0].step_result, Some(StepResult::Integer(sequence as i64)));
    }
    assert_eq!(value(&mut stub, get("n")).await.unwrap(), "2");
    stub.close_session(pb::CloseSessionRequest { session }).await.unwrap();
}

#[tokio::test]
async fn pipeline_answers_each_call_with_its_id() {
    let (_served, mut stub) = start().await;
    stub.put(put("text", "x")).await.unwrap();
    let requests = [
        Some(pipeline_call::Request::Scan(pb::ScanRequest::default())),
        Some(pipeline_call::Request::Transact(increment("text"))),
        None,
    ];
    let calls = (0..).zip(requests).map(|(id, request)| pb::PipelineCall { id, request }).collect();
    let mut stream = stub.pipeline(stream::iter([pb::PipelineRequest { calls }])).await.unwrap().into_inner();
    let mut replies = Vec::new();
    while let Some(message) = stream.message().await.unwrap() {
        replies.extend(message.replies);
    }
    replies.sort_by_key(|reply| reply.id);
    let describe = |reply: pb::PipelineReply| match reply.response {
        Some(pipeline_reply::Response::Scan(page)) => format!("{} key", page.entries.len()),
        Some(pipeline_reply::Response::Error(error)) => error.code,
        other => panic!("{other:?}"),
    };
    let replies: Vec<_> = replies.into_iter().map(describe).collect();
    assert_eq!(replies, ["1 key", "LEVEL_NOT_AN_INTEGER", "LEVEL_UNSUPPORTED"]);
}

#[tokio::test]
async fn oversized_response_and_wrong_cluster_are_rejected() {
    let (_served, mut stub) = start().await;
    stub.put(pb::PutRequest { value: vec![0; 1 << 20].into(), ..put("k", "") }).await.unwrap();
    let status = stub.get_many(pb::GetManyRequest { at: None, keys: vec!["k".into(); 4] }).await.unwrap_err();
    assert_eq!((status.code(), &error_in(&status).code[..]), (Code::ResourceExhausted, "LEVEL_LIMIT_EXCEEDED"));
    let mut request = Request::new(get("k"));
    request.metadata_mut().insert(CLUSTER_ID_HEADER, "bad".parse().unwrap());
    assert_eq!(code(stub.get(request).await), "LEVEL_UNAVAILABLE");
}

#[tokio::test]
async fn calls_need_credentials_and_a_role_for_their_keys() {
    const ADMIN: &str = "0123456789abcdef0123456789abcdef";
    const WEB: &str = "fedcba9876543210fedcba9876543210";
    fn as_web<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", format!("Bearer {WEB}").parse().unwrap());
        request
    }
    let (served, mut stub) = start().await;
    let options = ClientOptions::default().with_credentials(Credentials::Token(ADMIN.to_owned()));
    let admin = Client::connect_lazy([&served.address], options).unwrap();
    for (name, token, right, prefix) in [("ada", ADMIN, pb::Right::Admin, ""), ("web", WEB, pb::Right::Write, "a/")] {
        let roles =
            Some(pb::UserRoles { roles: vec![pb::UserRole { right: right.to_string(), prefix: prefix.into() }] });
        let user = pb::SetUserRequest { name: name.into(), token: Some(token.into()), roles, ..Default::default() };
        admin.set_user(user).await.unwrap();
    }
    assert_eq!(code(stub.get(get("a/1")).await), "LEVEL_UNAUTHENTICATED");
    assert_eq!(code(stub.watch(pb::WatchRequest::default()).await), "LEVEL_UNAUTHENTICATED");
    assert_eq!(code(stub.pipeline(stream::empty()).await), "LEVEL_UNAUTHENTICATED");
    stub.put(as_web(put("a/1", ""))).await.unwrap();
    assert_eq!(code(stub.put(as_web(put("b", ""))).await), "LEVEL_PERMISSION_DENIED");
    assert_eq!(code(stub.count(as_web(pb::CountRequest::default())).await), "LEVEL_PERMISSION_DENIED");
    let mut watch = stub.watch(as_web(pb::WatchRequest::default())).await.unwrap().into_inner();
    assert_eq!(code(watch.message().await), "LEVEL_PERMISSION_DENIED");
}
