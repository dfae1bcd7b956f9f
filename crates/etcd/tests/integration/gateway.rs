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
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

use crate::common::{DEADLINE, Etcd, Watch, grant, put, watch_all};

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

/// A streaming response, read like etcd3gw does: each HTTP chunk is parsed on its own.
pub(crate) struct Chunks(BufReader<TcpStream>);

impl Chunks {
    async fn open(etcd: &Etcd, path: &str, body: &str) -> Chunks {
        Chunks::over(TcpStream::connect(etcd.address).await.unwrap(), path, body).await
    }

    pub(crate) async fn over(stream: TcpStream, path: &str, body: &str) -> Chunks {
        let mut stream = BufReader::new(stream);
        let request =
            format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).await.unwrap(), 0, "{head}");
        }
        Chunks(stream)
    }

    /// Waits until the next chunk begins to arrive.
    pub(crate) async fn wait_for_data(&mut self) {
        timeout(DEADLINE, self.0.fill_buf()).await.unwrap().unwrap();
    }

    pub(crate) async fn next(&mut self) -> Value {
        let mut len = String::new();
        timeout(DEADLINE, self.0.read_line(&mut len)).await.unwrap().unwrap();
        let mut chunk = vec![0; usize::from_str_radix(len.trim_end(), 16).unwrap() + 2];
        self.0.read_exact(&mut chunk).await.unwrap();
        serde_json::from_slice::<Value>(&chunk).expect("a chunk is not one message")["result"].take()
    }

    async fn expect_events(&mut self, mut count: usize) {
        while count > 0 {
            count -= self.next().await["events"].as_array().map_or(0, Vec::len);
        }
    }
}

#[tokio::test]
async fn each_chunk_of_a_watch_is_one_message() {
    let (_cluster, etcd) = Etcd::start().await;
    // The responses for two watchers become ready together.
    let mut live = Chunks::open(&etcd, "/v3/watch", &r#"{"create_request": {"key": "YQ=="}}"#.repeat(2)).await;
    assert_eq!([&live.next().await["created"], &live.next().await["created"]], [true, true]);
    for bytes in [1, 13_000, 1_000_000, 1] {
        put(&etcd.client, "a", vec![7; bytes]).await.unwrap();
    }
    live.expect_events(8).await;

    let first = put(&etcd.client, "b", "0").await.unwrap();
    for _ in 1..200 {
        put(&etcd.client, "b", "1").await.unwrap();
    }
    let resume = json!({ "create_request": { "key": "Yg==", "start_revision": first } });
    Chunks::open(&etcd, "/v3/watch", &resume.to_string()).await.expect_events(200).await;
}

#[tokio::test]
async fn each_chunk_of_renewals_and_of_an_election_is_one_message() {
    let (_cluster, etcd) = Etcd::start().await;
    let lease = grant(&etcd.client, 600).await;
    let mut renewals = Chunks::open(&etcd, "/v3/lease/keepalive", &json!({ "ID": lease }).to_string().repeat(3)).await;
    for _ in 0..3 {
        assert_eq!(renewals.next().await["ID"], lease.to_string());
    }
    let value = "AAAA".repeat(10_000);
    let campaign = json!({ "name": "ZQ==", "lease": lease, "value": value });
    assert_eq!(post(&etcd, "/v3/election/campaign", "", &campaign.to_string()).await.0, 200);
    let mut leaders = Chunks::open(&etcd, "/v3/election/observe", r#"{"name": "ZQ=="}"#).await;
    assert_eq!(leaders.next().await["kv"]["value"], value);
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
