//! The JSON gateway over HTTP/1.1, and requests that are refused.

use coracle_etcd::pb;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::common::{Etcd, put};

/// Returns the status and the body of the response.
async fn post(etcd: &Etcd, path: &str, headers: &str, body: &str) -> (u16, Value) {
    let mut stream = TcpStream::connect(etcd.address).await.unwrap();
    let head = format!("POST {path} HTTP/1.0\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
    stream.write_all([head.as_bytes(), body.as_bytes()].concat().as_slice()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    (response[9..12].parse().unwrap(), serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap())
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
