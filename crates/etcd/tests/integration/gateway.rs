//! The JSON gateway over HTTP/1.1, and requests that are refused.

use coracle::{
    Detail, NodeEvent, Observation,
    level::{KeyRange, store::WatchSpec},
    testing::TestCluster,
};
use coracle_etcd::pb;
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::common::{DEADLINE, Etcd, Watch, put, watch_all};

/// Returns the status and the body of the response.
pub(crate) async fn post(etcd: &Etcd, path: &str, headers: &str, body: &str) -> (u16, Value) {
    let (status, text) = send(etcd, &format!("POST {path}"), headers, body).await;
    (status, serde_json::from_str(&text).unwrap())
}

pub(crate) async fn get(etcd: &Etcd, path: &str) -> (u16, String) {
    send(etcd, &format!("GET {path}"), "", "").await
}

pub(crate) async fn send(etcd: &Etcd, request: &str, headers: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(etcd.address).await.unwrap();
    let head = format!("{request} HTTP/1.0\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
    stream.write_all([head.as_bytes(), body.as_bytes()].concat().as_slice()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

#[tokio::test]
async fn json_has_numbers_as_text_and_omits_defaults() {
    let (_cluster, etcd) = Etcd::start().await;
    let (_, lease) = post(&etcd, "/v3/lease/grant", "", r#"{"TTL": 30, "ID": "-1", "unknown": null}"#).await;
    assert_eq!([&lease["ID"], &lease["TTL"]], ["-1", "30"]);
    let (_, written) = post(&etcd, "/v3beta/kv/put", "", r#"{"key": "YQ==", "lease": -1}"#).await;
    let (_, read) = post(&etcd, "/v3/kv/range", "", r#"{"key": "YQ=="}"#).await;
    let at = &written["header"]["revision"];
    let kv = json!({ "key": "YQ==", "create_revision": at, "mod_revision": at, "version": "1", "lease": "-1" });
    assert_eq!(read, json!({ "header": written["header"], "kvs": [kv], "count": "1" }));
    let (_, renewed) = post(&etcd, "/v3/lease/keepalive", "", r#"{"ID": 5}"#).await;
    assert_eq!(renewed, json!({ "result": { "header": written["header"], "ID": "5" } }));
    assert_eq!(post(&etcd, "/health", "", "").await.1["health"], "true");
}

#[tokio::test]
async fn only_calls_that_require_a_leader_end_without_one() {
    const REQUIRED: &str = "Grpc-Metadata-Hasleader: true\r\n";
    let cluster = TestCluster::start(3).await;
    let (leader, key) = (cluster.leader().await, r#"{"key": "YQ==", "serializable": true}"#);
    let follower = (leader + 1) % 3;
    let (etcd, mut events) =
        (Etcd::serve(&cluster.node(follower)).await, cluster.node(follower).observe(Detail::Changes));
    put(&etcd.client, "a", "1").await.unwrap();
    let mut patient = Watch::open(&etcd.client, watch_all(0)).await.unwrap();
    assert!(patient.next().await.unwrap().created);
    let (mut stream, body) =
        (TcpStream::connect(etcd.address).await.unwrap(), r#"{"create_request": {"key": "YQ=="}}"#);
    let request = format!("POST /v3/watch HTTP/1.0\r\nContent-Length: {}\r\n{REQUIRED}\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_exact(&mut [0; 12]).await.unwrap();
    // This watch ends when the store gives up on its leader, which the patient one has to outlast.
    let mut native =
        cluster.node(follower).kv().watch(WatchSpec { range: KeyRange::new("a".."b"), after: None, values: false });

    cluster.isolate(follower);
    let mut rest = String::new();
    timeout(DEADLINE, stream.read_to_string(&mut rest)).await.unwrap().unwrap();
    assert!(rest.contains("etcdserver: no leader"), "{rest}");
    assert_eq!(post(&etcd, "/v3/kv/range", REQUIRED, key).await.1["message"], "etcdserver: no leader");
    assert_eq!(post(&etcd, "/v3/kv/range", "", key).await.0, 200);
    timeout(DEADLINE, async { while native.next().await.unwrap().is_ok() {} }).await.unwrap();

    cluster.heal();
    cluster
        .wait_until("the node has a leader", async || post(&etcd, "/v3/kv/range", REQUIRED, key).await.0 == 200)
        .await;
    let revision = put(&etcd.client, "a", "2").await.unwrap();
    assert_eq!(patient.next().await.unwrap().events[0].kv.as_ref().unwrap().mod_revision, revision);
    for expected in [Observation::Warning(NodeEvent::QuorumLost), Observation::Event(NodeEvent::QuorumRestored)] {
        timeout(DEADLINE, async { while events.next().await.unwrap() != expected {} }).await.unwrap();
    }
}

#[tokio::test]
async fn invalid_and_unsupported_requests_get_their_reason() {
    let (_cluster, etcd) = Etcd::start().await;
    for (path, headers, body, status, reason) in [
        ("/v3/kv/put", "", r#"{"key": "YQ==", "lease": 9}"#, 404, "etcdserver: requested lease not found"),
        ("/v3/kv/put", "", "{", 400, "invalid JSON"),
        ("/v3/kv/put", "", "", 400, "etcdserver: key is not provided"),
        ("/v3/kv/put", "Origin: http://example.com\r\n", r#"{"key": "YQ=="}"#, 403, "Origin"),
        ("/v3/cluster/member/add", "", "{}", 501, "`coracle join`"),
        ("/v3/auth/user/add", "", "{}", 501, "`coracle user`"),
    ] {
        let (code, error) = post(&etcd, path, headers, body).await;
        assert!(code == status && error["message"].as_str().unwrap().contains(reason), "{path}: {code} {error}");
    }
    put(&etcd.client, "key", vec![0; 3 << 19]).await.unwrap();
    for bytes in [2 << 20, 9 << 20] {
        assert_eq!(
            put(&etcd.client, "key", vec![0; bytes]).await.unwrap_err().message(),
            "etcdserver: request is too large"
        );
    }
    let endless = pb::TxnRequest { compare: vec![pb::Compare::default(); 100_000], ..Default::default() };
    let refused = etcd.client.call::<pb::TxnResponse>("kv/txn", endless).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: too many operations in txn request");
}
