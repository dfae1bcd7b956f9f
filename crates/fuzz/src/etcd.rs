//! Unary key-value and lease requests from etcd clients.

use std::sync::Arc;

use bytes::Bytes;
use coracle_etcd::{Server, SingleNode, pb};
use coracle_level::MemoryKv;
use coracle_proto::etcd::count_operations;
use http_body_util::{BodyExt, Full};
use prost::Message;
use tokio::runtime::Builder;
use tonic::{body::Body, codegen::http::Request};

/// Each method's gRPC and JSON path.
const METHODS: [(&str, &str); 9] = [
    ("/etcdserverpb.KV/Range", "/v3/kv/range"),
    ("/etcdserverpb.KV/Put", "/v3/kv/put"),
    ("/etcdserverpb.KV/DeleteRange", "/v3/kv/deleterange"),
    ("/etcdserverpb.KV/Txn", "/v3/kv/txn"),
    ("/etcdserverpb.KV/Compact", "/v3/kv/compaction"),
    ("/etcdserverpb.Lease/LeaseGrant", "/v3/lease/grant"),
    ("/etcdserverpb.Lease/LeaseRevoke", "/v3/lease/revoke"),
    ("/etcdserverpb.Lease/LeaseTimeToLive", "/v3/lease/timetolive"),
    ("/etcdserverpb.Lease/LeaseLeases", "/v3/lease/leases"),
];

/// The first byte selects a method, which receives the remaining bytes as a gRPC message and as JSON.
pub(crate) fn requests(data: &[u8]) {
    let Some((&method, message)) = data.split_first() else { return };
    if let (Ok(count), Ok(txn)) = (count_operations(message), pb::TxnRequest::decode(message)) {
        assert!(count >= txn.compare.len() + txn.success.len() + txn.failure.len(), "operations were not counted");
    }
    let (grpc, json) = METHODS[usize::from(method) % METHODS.len()];
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes()[..], message].concat();
    Builder::new_current_thread().enable_time().build().expect("a runtime").block_on(async {
        let server = Server::new(Arc::new(MemoryKv::new()), Arc::new(SingleNode));
        assert!(post(&server, "/v3/lease/grant", br#"{"TTL":3600,"ID":7}"#).await);
        assert!(post(&server, "/v3/kv/put", br#"{"key":"aw==","lease":7}"#).await);
        post(&server, grpc, &frame).await;
        post(&server, json, message).await;
        assert!(post(&server, "/v3/kv/range", br#"{"key":"aw=="}"#).await, "the store no longer serves reads");
    });
}

/// Reads the whole response, and returns whether it succeeded at the HTTP level.
async fn post(server: &Server, path: &str, body: &[u8]) -> bool {
    let request = Request::post(path).body(Body::new(Full::new(Bytes::copy_from_slice(body)))).expect("a valid path");
    let (head, body) = server.respond(request, None).await.into_parts();
    body.collect().await.is_ok() && head.status.is_success()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![
        b"\x00\x0a\x01k".to_vec(),
        b"\x00{\"key\":\"aw==\",\"revision\":1}".to_vec(),
        b"\x01\x0a\x01k\x12\x01v\x18\x07".to_vec(),
        b"\x02\x0a\x01k".to_vec(),
        b"\x03\x12\x09\"\x07\x12\x05\x12\x03\x0a\x01k".to_vec(),
        b"\x03{\"compare\":[{\"key\":\"aw==\"}],\"failure\":[{\"request_put\":{\"key\":\"aw==\"}}]}".to_vec(),
        b"\x04\x08\x02".to_vec(),
        b"\x05{\"TTL\":60,\"ID\":8}".to_vec(),
        b"\x06\x08\x07".to_vec(),
        b"\x07\x08\x07\x10\x01".to_vec(),
        b"\x08".to_vec(),
    ]
}
