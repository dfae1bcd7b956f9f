//! Tests that one connection cannot starve the others.

use std::{sync::atomic::AtomicBool, thread};

use coracle_level::MemoryKv;
use coracle_listener::{Activity, Purpose};
use futures_util::FutureExt;
use tokio::{
    io::{DuplexStream, duplex},
    time::sleep,
};

use super::*;
use crate::{Options, pubsub::Topic};

/// Returns a client, and its connection with a new node. Each direction has room for `buffer` bytes.
fn connect(buffer: usize) -> (DuplexStream, Connection<DuplexStream>) {
    let node = Arc::new(Node::new(Arc::new(MemoryKv::new()), Options::default()));
    let (client, stream) = duplex(buffer);
    (client, Connection::new(stream, None, &node))
}

#[tokio::test]
async fn long_pipeline_lets_other_connections_run() {
    const REQUESTS: usize = 5000;
    let (mut client, connection) = connect(1 << 20);
    client.write_all("PING\r\n".repeat(REQUESTS).as_bytes()).await.unwrap();
    let node = connection.node.clone();
    let mut running = pin!(connection.run());
    // The connection has everything that it needs for all replies.
    assert!(running.as_mut().now_or_never().is_none());
    let done = node.stats.commands_total();
    assert!(done < 1000, "a connection has executed {done} requests without a pause");
    let mut replies = vec![0; "+PONG\r\n".len() * REQUESTS];
    tokio::select! {
        ended = running => panic!("the connection has ended: {ended:?}"),
        read = client.read_exact(&mut replies) => assert!(read.is_ok()),
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_does_not_read_its_replies_gives_way() {
    let (mut client, connection) = connect(64);
    let usage = connection.client.usage.clone();
    let running = tokio::spawn(connection.run());
    client.write_all(format!("ECHO {}\r\n", "x".repeat(1000)).as_bytes()).await.unwrap();
    // The paused clock advances only once the connection is stuck in its write.
    sleep(Duration::from_secs(5)).await;
    assert!(usage.idle_since().is_some());
    usage.evict();
    let error = running.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("does not read its replies"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn c34_large_request_stops_waiting_for_memory_when_its_client_is_gone() {
    let (mut client, connection) = connect(1 << 20);
    let budget = &connection.node.budget;
    let _held = budget.account("test", None).try_reserve(Purpose::Write, budget.bytes_max() / 8 * 5).unwrap();
    client.write_all(format!("*2\r\n$4\r\nECHO\r\n$900000\r\n{}", "x".repeat(500_000)).as_bytes()).await.unwrap();
    drop(client);
    assert_eq!(connection.run().await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
}

/// Sends requests on a new connection, and reads all replies. Returns whether the connection was offloaded.
async fn is_offloaded(node: &Arc<Node>, requests: &[u8]) -> bool {
    let (mut client, stream) = duplex(16 << 20);
    client.write_all(requests).await.unwrap();
    client.shutdown().await.unwrap();
    let runtime = thread::current().id();
    let offloaded = Arc::new(AtomicBool::new(false));
    let mut running = Box::pin(Connection::new(stream, None, node).run());
    let seen = offloaded.clone();
    let task = poll_fn(move |cx| {
        seen.fetch_or(thread::current().id() != runtime, Ordering::Relaxed);
        running.as_mut().poll(cx).map(Result::unwrap)
    });
    node.budget.scheduler().clone().run(Box::pin(task)).await;
    offloaded.load(Ordering::Relaxed)
}

#[tokio::test]
async fn only_expensive_requests_leave_the_runtime_thread() {
    let node = Arc::new(Node::new(Arc::new(MemoryKv::new()), Options::default()));
    let members: String = (0..8000).map(|number| format!(" {number}")).collect();
    let long = "a".repeat(1000);
    let slow = format!("*[{}]", "b".repeat(1000));
    is_offloaded(&node, format!("SADD s {members}\r\nSADD one {long}\r\nSET {long} 1\r\n").as_bytes()).await;
    is_offloaded(&node, b"SETRANGE big 1200000 x\r\n").await;
    let mut mailbox = Mailbox::new(node.services.hub.clone(), 0);
    for topic in [Topic::Pattern(slow.clone().into()), Topic::Channel(long.clone().into())] {
        mailbox.subscribe(&node.caller.access, topic).await.unwrap();
    }
    for cheap in [
        "GET a\r\nSET a 1\r\n".repeat(50),
        "MULTI\r\nGETSET a 1\r\nINCR n\r\nEXEC".to_owned(),
        "EVAL \"if redis.call('get', KEYS[1]) == ARGV[1] then redis.call('del', KEYS[1]) end\" 1 a 1".to_owned(),
        "KEYS a*\r\nPUBLISH news x".to_owned(),
        "GET big".to_owned(),
    ] {
        assert!(!is_offloaded(&node, format!("{cheap}\r\n").as_bytes()).await, "{cheap}");
    }
    for expensive in [format!("PUBSUB CHANNELS {slow}"), format!("HMGET {long} {members}"), "MGET big big".into()] {
        assert!(is_offloaded(&node, format!("{expensive}\r\n").as_bytes()).await, "{expensive:.40}");
    }
}
