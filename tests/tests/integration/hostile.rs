//! Invalid bytes on any port: the node closes the connection and logs the reason. Its memory does not grow, and the
//! cluster is not affected.
#![allow(clippy::print_stdout, reason = "the measurements are shown with --nocapture")]

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::{
        Client, ClientOptions,
        pb::{self, key_value_store_client::KeyValueStoreClient},
        status,
    },
    core::{ClusterId, GroupId, Incarnation, NodeId},
    level::{
        Error,
        machine::wire::{Op, Txn},
        store::KvExt,
    },
    transport::{GroupHello, Hello, PROTOCOL_VERSION},
};
use coracle_tests::{
    cluster::Cluster,
    http,
    node::Node,
    peer::{handshake, preamble, read_until_closed, send_until_closed},
    scope::skip,
    wait::{TIMEOUT, eventually_correct},
};
use serde_json::Value;

/// Maximum growth of a node's memory. The connections together announce far more than this, and allocators keep far
/// less.
const GROWTH_MAX: u64 = 48 << 20;
const ROUNDS: usize = 50;

/// Writes a value, waits until the status of `node` includes it, and returns the state that must not change from then
/// on.
async fn write_and_settle(cluster: &Cluster, node: usize) -> [Value; 3] {
    let op = Op::Put { key: Bytes::from("key"), value: Bytes::from("value") };
    let revision = cluster.client(TIMEOUT).commit(Txn { ops: vec![op] }, None).await.unwrap().revision.0;
    eventually_correct("the node shows the write", || {
        let status = cluster.status(node);
        // The status may be slightly out of date.
        let is_applied = ["last", "commit", "applied"].iter().all(|field| status[field] == revision);
        if is_applied { Ok(()) } else { Err(format!("{revision}: {status:#}")) }
    });
    raft_state(cluster, node)
}

/// Returns the state that invalid bytes must not change: term, leader and last index.
fn raft_state(cluster: &Cluster, node: usize) -> [Value; 3] {
    let status = cluster.status(node);
    ["term", "leader", "last"].map(|field| status[field].clone())
}

fn id(status: &Value, field: &str) -> u64 {
    u64::from_str_radix(status[field].as_str().unwrap(), 16).unwrap()
}

/// Returns a valid hello of a process with this identity.
fn hello(name: &str, cluster: Option<u64>, node: u64, incarnation: u64) -> Hello {
    let group = GroupHello {
        group: GroupId(1),
        cluster_name: name.to_owned(),
        cluster: cluster.map(ClusterId),
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    };
    Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 7, groups: vec![group] }
}

/// Returns invalid or unwanted messages for the peer port, each with the reason that the node has to log.
fn invalid_messages(node: &Value, other: &Value) -> Vec<(Vec<u8>, &'static str)> {
    let (cluster, member) = (id(node, "cluster"), id(other, "id"));
    let start = preamble(PROTOCOL_VERSION);
    let oversized = |len: u32| [&start[..], &len.to_be_bytes(), &[1; 64]].concat();
    let malformed = [&start[..], &[0, 0, 0, 3, 1, 0xc1, 0xc1]].concat();
    vec![
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(), "does not speak MessagePack over TCP"),
        ((0..=255).cycle().take(1 << 20).collect(), "does not speak MessagePack over TCP"),
        (oversized(u32::MAX), "4294967294 bytes announced"),
        (oversized(1 << 30), "1073741823 bytes announced"),
        (malformed, "malformed packet"),
        (preamble(PROTOCOL_VERSION + 1), "refused the peer: protocol version"),
        (handshake(&hello("other", None, 7, 7)), "the node belongs to \\\"other\\\""),
        (handshake(&hello("coracle", Some(7), 7, 7)), "another cluster with the same name"),
        (handshake(&hello("coracle", Some(cluster), 7, 7)), "is not a member of this cluster"),
        (handshake(&hello("coracle", Some(cluster), member, 7)), "is a member with a different incarnation"),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_peer_connections_are_closed_with_a_logged_reason() {
    // In JSON, the quotation marks in the reasons are always escaped.
    let cluster = Cluster::start(&["--log-format", "json"]);
    let leader = cluster.leader();
    let attacked = [leader, cluster.others(leader)[0]];
    for node in attacked {
        let other = cluster.others(node)[1];
        let messages = invalid_messages(&cluster.status(node), &cluster.status(other));
        let before = write_and_settle(&cluster, node).await;
        let port = cluster.nodes[node].peer_port;
        for (bytes, reason) in &messages {
            send_until_closed(port, bytes);
            cluster.nodes[node].wait_for_log(reason);
        }
        // This connection sends nothing, and is closed after some time. Its reason would take one of the few log lines
        // above.
        let mut silent = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let resident = cluster.nodes[node].resident_bytes();
        for (bytes, _) in messages.iter().cycle().take(ROUNDS * messages.len()) {
            send_until_closed(port, bytes);
        }
        check_memory(&cluster, node, resident);
        assert_eq!(read_until_closed(&mut silent), b"");
        assert_eq!(raft_state(&cluster, node), before, "term, leader and last index of node {node}");
    }
    cluster.cli(&["put", "key", "value"]).expect(0);
}

#[test]
fn rejected_peer_gets_the_reason() {
    let cluster = Cluster::with_nodes(1, &[]);
    let port = cluster.nodes[0].peer_port;
    let response = send_until_closed(port, &handshake(&hello("other", None, 7, 7)));
    let text = String::from_utf8_lossy(&response);
    assert!(text.contains("Refused") && text.contains("ClusterName") && text.contains("coracle"), "{text}");
    let response = send_until_closed(port, &preamble(9));
    assert!(
        response.starts_with(&preamble(PROTOCOL_VERSION)),
        "the response does not begin with the node's version: {response:?}"
    );
}

fn check_memory(cluster: &Cluster, node: usize, before: Option<u64>) {
    check_growth(before, cluster.nodes[node].resident_bytes());
}

fn check_growth(before: Option<u64>, after: Option<u64>) {
    let (Some(before), Some(after)) = (before, after) else {
        return skip("procfs", "this system does not report the memory of processes");
    };
    println!("{} KiB before, {} KiB after", before >> 10, after >> 10);
    assert!(after < before + GROWTH_MAX, "the memory grew from {before} to {after} bytes");
}

/// Returns an HTTP/2 frame.
fn http2(kind: u8, flags: u8, stream: u32, len: u32, body: &[u8]) -> Vec<u8> {
    [&len.to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), body].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_bytes_on_the_client_port_do_no_harm() {
    let cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let before = write_and_settle(&cluster, leader).await;
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let settings = http2(4, 0, 0, 0, b"");
    let start = [PREFACE, &settings].concat();
    let messages: Vec<Vec<u8>> = vec![
        (0..=255).cycle().take(1 << 20).collect(),
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(),
        [&start[..], &http2(0, 0, 1, 0xff_ffff, &[0; 64])].concat(),
        [&start[..], &http2(1, 4, 1, 64, &[0xff; 64])].concat(),
        [&start[..], &http2(9, 0, 3, 8, &[0; 8])].concat(),
        [&start[..], &http2(0xee, 0xff, 5, 8, &[0xff; 8]), &[0xff; 4096]].concat(),
        handshake(&hello("coracle", None, 7, 7)),
    ];
    send_often(&cluster.nodes[leader], &cluster.nodes[leader].endpoint(), &messages);
    assert_eq!(raft_state(&cluster, leader), before, "term, leader and last index");
    assert_eq!(cluster.cli_at(leader, &["get", "key"]).expect(0).stdout, "value");
}

/// Sends bytes, closes this side of the connection, and returns everything that the node sends.
fn send(address: &str, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).unwrap();
    // The node may close the connection early, or wait for more bytes. Both are allowed.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(std::net::Shutdown::Write);
    // Ignore the error that macOS returns for a closed connection, where reads cannot block.
    let _ = stream.set_read_timeout(Some(Duration::from_secs(5)));
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    response
}

/// Sends each message many times, and checks that the node's memory does not grow.
fn send_often(node: &Node, address: &str, messages: &[Vec<u8>]) {
    let send_all = || messages.iter().for_each(|bytes| drop(send(address, bytes)));
    send_all();
    let resident = node.resident_bytes();
    (0..ROUNDS).for_each(|_| send_all());
    check_growth(resident, node.resident_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_bytes_on_the_redis_and_http_ports_do_no_harm() {
    let cluster = Cluster::with_nodes(1, &["--redis", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    let node = &cluster.nodes[0];
    let (redis, http) = (http::address(node, "redis"), http::address_of(node));
    let before = write_and_settle(&cluster, 0).await;
    let noise: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
    let request = |rest: &str| format!("GET / HTTP/1.1\r\nHost: {http}\r\n{rest}").into_bytes();
    let messages = [
        noise.clone(),
        vec![b'x'; 1 << 20],
        request("\r\n"),
        b"*1\r\n:5\r\n".to_vec(),
        b"SET \"key\r\n".to_vec(),
        b"*1000000000\r\n".to_vec(),
        b"*3\r\n$3\r\nSET\r\n$9000000\r\nkey".to_vec(),
        b"*3\r\n$3\r\nSET\r\n$9223372036854775807\r\nkey".to_vec(),
    ];
    send_often(node, &redis, &messages);
    let messages = [
        noise,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        b"PING\r\n".to_vec(),
        request(&"a: b\r\n".repeat(1 << 17)),
        request("Content-Length: 18446744073709551616\r\n\r\n"),
        request("Content-Length: 1000000000\r\n\r\nx"),
        request("Transfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\nx"),
    ];
    send_often(node, &http, &messages);
    assert_eq!(raft_state(&cluster, 0), before, "term, leader and last index");
    assert_eq!(send(&redis, b"GET key\r\n"), b"$5\r\nvalue\r\n");
    assert_eq!(http::get(&http, "/health/ready"), "ok\n");
}

/// Each item takes two to four bytes in the request, but dozens in memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p9_requests_with_too_many_items_are_rejected_before_they_take_memory() {
    const COUNT: usize = 1 << 20;
    let cluster = Cluster::with_nodes(1, &[]);
    // This client sends no pings. In a debug build on a busy machine, so many items would delay a ping until the
    // connection ends.
    let mut client = KeyValueStoreClient::connect(format!("http://{}", cluster.endpoints())).await.unwrap();
    let commit = |step, count| {
        let transaction = pb::Transaction { then: vec![pb::Step { step: Some(step) }; count], ..Default::default() };
        pb::TransactRequest { transaction: Some(transaction), idempotency_key: None, blind: true }
    };
    // A large valid request first, so that the measured growth does not include the buffers of any large request.
    let large = pb::step::Step::Put(pb::PutStep { key: "key".into(), value: vec![b'v'; 1 << 20].into(), expiry: None });
    client.transact(commit(large, 3)).await.unwrap();
    let before = write_and_settle(&cluster, 0).await;
    let peak = cluster.nodes[0].peak_bytes();
    let limit = |name: &str, got: usize| Error::LimitExceeded { limit: name.to_owned(), max: 100_000, got: got as u64 };
    let rejected = client.transact(commit(pb::step::Step::Delete(Bytes::new()), COUNT)).await.unwrap_err();
    assert_eq!(status::to_error(&rejected), Some(limit("conditions and steps per request", COUNT)), "{rejected}");
    let keys = vec![Bytes::new(); 2 * COUNT];
    let rejections = [
        client.get_many(pb::GetManyRequest { at: None, keys: keys.clone() }).await.unwrap_err(),
        client.contains_many(pb::ContainsManyRequest { at: None, keys }).await.unwrap_err(),
    ];
    for rejected in rejections {
        assert_eq!(status::to_error(&rejected), Some(limit("keys per request", 2 * COUNT)), "{rejected}");
    }
    check_growth(peak, cluster.nodes[0].peak_bytes());
    assert_eq!(raft_state(&cluster, 0), before, "term, leader and last index");
}

async fn put_error(client: &Client, key: usize, value: usize) -> Error {
    let put = Op::Put { key: vec![b'k'; key].into(), value: vec![b'v'; value].into() };
    client.commit(Txn { ops: vec![put] }, None).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h45_writes_over_a_limit_are_rejected_before_replication() {
    let cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    // A follower also rejects the write itself, instead of forwarding it.
    for node in [leader, cluster.others(leader)[0]] {
        let client = cluster.client_at(node);
        let put = Op::Put { key: vec![b'k'; 4096].into(), value: Bytes::from(vec![b'v'; 1 << 20]) };
        client.commit(Txn { ops: vec![put] }, None).await.unwrap();
        let before = write_and_settle(&cluster, node).await;
        let limit = |name: &str, max, got| Error::LimitExceeded { limit: name.to_owned(), max, got };
        assert_eq!(put_error(&client, 4097, 1).await, limit("key_bytes_max", 4096, 4097));
        assert_eq!(put_error(&client, 1, (3 << 19) + 1).await, limit("value_bytes_max", 3 << 19, (3 << 19) + 1));
        let mut options = ClientOptions::default();
        options.message_bytes_max = 64 << 20;
        let unlimited = Client::connect_lazy(client.endpoints(), options).unwrap();
        let error = put_error(&unlimited, 1, 16 << 20).await;
        assert!(matches!(error, Error::Protocol(_) | Error::LimitExceeded { .. }), "{error:?}");
        assert_eq!(raft_state(&cluster, node), before, "term, leader and last index of node {node}");
    }
}

#[test]
fn command_reports_the_exceeded_limit() {
    let cluster = Cluster::with_nodes(1, &[]);
    let endpoint = cluster.endpoints();
    let value = vec![b'v'; (3 << 19) + 1];
    let output = coracle_tests::cli::coracle_with(["--endpoints", &endpoint, "put", "key", "-"], &value);
    output.expect(77).stderr_has(&["bytes, maximum 1572864", "1572865"]);
    cluster.cli(&["get", "key"]).expect(1);
}
