//! Large requests and many watchers, on a node with little client memory.

use coracle::{level::WriteBatch, testing::TestCluster};
use coracle_etcd::pb::{self, request_op::Request, response_op::Response, watch_request::RequestUnion};
use coracle_service::{Port, Server};
use futures_util::stream;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::timeout,
};

use crate::{
    common::{DEADLINE, Etcd, Watch, all, bytes, compact, connect, grant, put, range, revision, watch_all},
    gateway::{Chunks, post},
};

async fn start() -> (TestCluster, Etcd) {
    let cluster = TestCluster::start(1).await;
    let etcd = Etcd::serve_with(&cluster.node(0), 48 << 20).await;
    (cluster, etcd)
}

fn watch_key(key: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: bytes(key), start_revision, ..Default::default() }
}

#[tokio::test]
async fn c34_list_larger_than_the_client_memory_arrives_whole() {
    let (_cluster, etcd) = start().await;
    let mut last = 0;
    for number in 0..60 {
        last = put(&etcd.client, &format!("key{number:02}"), vec![number; 1_000_000]).await.unwrap();
    }
    let list = range(&etcd.client, all()).await.unwrap();
    assert_eq!((revision(list.header), list.count, list.more), (last, 60, false));
    assert!(list.kvs.iter().map(|kv| (kv.value[0], kv.value.len())).eq((0..60).map(|number| (number, 1_000_000))));
    let (status, list) = post(&etcd, "/v3/kv/range", "", r#"{"key": "AA==", "range_end": "AA==", "limit": 9}"#).await;
    assert_eq!((status, list["kvs"].as_array().unwrap().len()), (200, 9));
    assert_eq!((&list["count"], &list["more"]), (&"60".into(), &true.into()));
    // Sorting needs all values at once.
    let refusal = range(&etcd.client, pb::RangeRequest { sort_target: 4, ..all() }).await.unwrap_err();
    assert!(refusal.message().contains("client_memory"), "{refusal:?}");
}

#[tokio::test]
async fn c34_list_of_several_pages_arrives_with_the_least_client_memory() {
    let cluster = TestCluster::start(1).await;
    let etcd = Etcd::serve_with(&cluster.node(0), 16 << 20).await;
    for number in 0..6 {
        put(&etcd.client, &format!("key{number}"), vec![number; 1_000_000]).await.unwrap();
    }
    assert_eq!(range(&etcd.client, all()).await.unwrap().kvs.len(), 6);
}

#[tokio::test]
async fn c34_read_only_transaction_needs_no_log_entry() {
    let cluster = TestCluster::start(3).await;
    let follower = cluster.follower().await;
    let etcd = Etcd::serve(&cluster.node(follower)).await;
    put(&etcd.client, "a", "1").await.unwrap();
    cluster.isolate(follower);
    let read = pb::RequestOp { request: Some(Request::RequestRange(pb::RangeRequest { serializable: true, ..all() })) };
    let is_absent = pb::Compare { key: bytes("a"), ..Default::default() };
    let request = pb::TxnRequest { compare: vec![is_absent], success: Vec::new(), failure: vec![read] };
    let response: pb::TxnResponse = etcd.client.call("kv/txn", request).await.unwrap();
    let Some(Response::ResponseRange(list)) = &response.responses[0].response else { panic!("{response:?}") };
    assert_eq!((response.succeeded, &list.kvs[0].value[..]), (false, &b"1"[..]));
}

#[tokio::test]
async fn resumed_watchers_each_get_exactly_their_events() {
    const WATCHERS: usize = 100;
    let (_cluster, etcd) = start().await;
    let mut revisions = Vec::new();
    for number in 0..15 * WATCHERS {
        revisions.push(put(&etcd.client, &format!("key{}", number % WATCHERS), [0; 3000]).await.unwrap());
    }
    // They start at different revisions, and each misses a different number of its key's changes.
    let request = |number: usize| watch_key(&format!("key{number}"), revisions[7 * number]);
    let mut watch = Watch::open(&etcd.client, request(0)).await.unwrap();
    (1..WATCHERS).for_each(|number| watch.send(RequestUnion::CreateRequest(request(number))));
    watch.request_progress();
    let mut seen = vec![Vec::new(); WATCHERS];
    while let response = watch.next().await.unwrap()
        && response.watch_id != -1
    {
        seen[response.watch_id as usize].extend(response.events.into_iter().map(|it| it.kv.unwrap().mod_revision));
    }
    for (number, seen) in seen.iter().enumerate() {
        let own = revisions.iter().skip(number).step_by(WATCHERS);
        assert!(seen.iter().eq(own.filter(|revision| **revision >= revisions[7 * number])), "{number}: {seen:?}");
    }
}

#[tokio::test]
async fn serializable_list_survives_a_compaction() {
    let (_cluster, etcd) = start().await;
    for number in 0..40 {
        put(&etcd.client, &format!("key{number:02}"), vec![1; 1_000_000]).await.unwrap();
    }
    let request = stream::iter([pb::RangeRequest { serializable: true, ..all() }]);
    // The node cannot finish this response while it is not read.
    let mut list = etcd.client.stream::<_, pb::RangeResponse>("kv/range", request).await.unwrap();
    let other = connect(etcd.address);
    compact(&other, put(&other, "key39", "2").await.unwrap()).await.unwrap();
    let listed = timeout(DEADLINE, list.message()).await.unwrap().unwrap().unwrap();
    assert_eq!(Vec::from_iter(listed.kvs.iter().map(|kv| kv.value.len())), [1_000_000; 40]);
}

#[tokio::test]
async fn hidden_range_has_one_event_per_key_before_later_puts() {
    const KEYS: usize = 9000;
    let (cluster, etcd) = start().await;
    let mut watch = Watch::open(&etcd.client, watch_all(0)).await.unwrap();
    assert!(watch.next().await.unwrap().created);
    let mut batch = WriteBatch::new();
    (0..KEYS).for_each(|number| _ = batch.put(format!("key{number}"), "old"));
    cluster.node(0).db().write(batch).await.unwrap();
    assert_eq!(watch.next().await.unwrap().events.len(), KEYS);
    let delete = pb::DeleteRangeRequest { key: bytes("k"), range_end: bytes("l"), prev_kv: false };
    let deleted: pb::DeleteRangeResponse = etcd.client.call("kv/deleterange", delete).await.unwrap();
    let last = put(&etcd.client, "key8999", "new").await.unwrap();
    assert_eq!((deleted.deleted, range(&etcd.client, all()).await.unwrap().count), (KEYS as i64, 1));
    watch.request_progress();
    let mut events = Vec::new();
    while let response = watch.next().await.unwrap()
        && response.watch_id != -1
    {
        events.extend(response.events);
    }
    assert_eq!((events.len(), events.pop().unwrap().kv.unwrap().mod_revision), (KEYS + 1, last));
    assert!(events.iter().all(|event| event.prev_kv.as_ref().unwrap().value == "old"));
}

#[tokio::test]
async fn thousands_of_renewals_at_once_are_all_answered() {
    const RENEWALS: usize = 5000;
    let (_cluster, etcd) = start().await;
    let request = pb::LeaseKeepAliveRequest { id: grant(&etcd.client, 600).await };
    // The client then sends each message in its own frame.
    let requests = stream::unfold(0, move |count| async move {
        tokio::task::yield_now().await;
        (count < RENEWALS).then_some((request, count + 1))
    });
    let mut responses = etcd.client.stream::<_, pb::LeaseKeepAliveResponse>("lease/keepalive", requests).await.unwrap();
    for _ in 0..RENEWALS {
        assert_eq!(timeout(DEADLINE, responses.message()).await.unwrap().unwrap().unwrap().ttl, 600);
    }
}

/// Returns the reserved client memory from the metrics.
async fn client_memory(http: std::net::SocketAddr) -> f64 {
    let mut stream = TcpStream::connect(http).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text.lines().find_map(|line| line.strip_prefix("coracle_client_memory_bytes ")).unwrap().parse().unwrap()
}

#[tokio::test]
async fn c34_json_message_stays_charged_until_its_client_reads_it() {
    const VALUE_BYTES: usize = 1_020_000;
    let cluster = TestCluster::start(1).await;
    let server = Server::builder().grpc("127.0.0.1:0").http("127.0.0.1:0").etcd(true);
    let server = server.serve(&cluster.node(0)).await.unwrap();
    let [api, http] = [Port::Grpc, Port::Http].map(|port| server.address(port).unwrap());
    // One message holds the whole revision, and is larger than the socket buffers.
    let mut batch = WriteBatch::new();
    (0..4).for_each(|number| _ = batch.put(format!("a{number}"), vec![7; VALUE_BYTES]));
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    let body = r#"{"create_request": {"key": "YQ==", "range_end": "Yg=="}}"#;
    let mut watch = Chunks::over(socket.connect(api).await.unwrap(), "/v3/watch", body).await;
    assert_eq!(watch.next().await["created"], true);

    cluster.node(0).db().write(batch).await.unwrap();

    watch.wait_for_data().await;
    let json_bytes = (4 * VALUE_BYTES / 3 * 4) as f64;
    assert!(client_memory(http).await > json_bytes);
    assert_eq!(watch.next().await["events"].as_array().unwrap().len(), 4);
    cluster.wait_until("the message is released", async || client_memory(http).await < json_bytes).await;
}
