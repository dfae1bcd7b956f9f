//! Tests of calls on a shared stream.

use std::sync::atomic::Ordering;

use crate::common::{Mode, Node, Streams, leader, put};
use bytes::Bytes;
use coracle_client::{Client, ClientOptions, status};
use coracle_level::{
    Error, ReadAt, Revision,
    machine::wire::{Op, Txn},
    store::{IdempotencyKey, KvExt, SessionId},
};
use coracle_wait::until_async;
use tonic::Status;

fn txn() -> Txn {
    Txn { ops: vec![put("k", "v")] }
}

fn once() -> Option<IdempotencyKey> {
    Some(IdempotencyKey { session: SessionId(3), sequence: 1, floor: 0 })
}

async fn connect(node: &Node) -> Client {
    Client::connect([node.address()], ClientOptions::default()).await.unwrap()
}

fn messages(node: &Node) -> Vec<usize> {
    node.state.messages.lock().unwrap().clone()
}

/// Commits `count` transactions concurrently.
async fn commit_concurrently(client: &Client, count: usize) {
    let commits: Vec<_> = (0..count)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.commit(txn(), None).await })
        })
        .collect();
    for commit in commits {
        assert_eq!(commit.await.unwrap().unwrap().revision, Revision(7));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn concurrent_calls_share_messages() {
    let node = Node::start();
    let client = connect(&node).await;
    client.commit(txn(), None).await.unwrap();
    commit_concurrently(&client, 64).await;
    let messages = messages(&node);
    assert_eq!((node.exchanges(), messages.iter().sum::<usize>(), messages[0]), (1, 65, 1));
    assert!(messages.len() < 30, "{messages:?}");
}

#[tokio::test]
async fn slow_call_does_not_delay_others() {
    let node = Node::start();
    let client = connect(&node).await;
    let slow = tokio::spawn({
        let client = client.clone();
        async move { client.commit(Txn { ops: vec![put("slow", "v")] }, None).await }
    });
    until_async("the slow commit has arrived", async || node.commits() == 1).await;
    commit_concurrently(&client, 3).await;
    let keys = vec![Bytes::from_static(b"k")];
    let read = client.get_many(ReadAt::Linearizable, keys).await.unwrap();
    assert_eq!(read.value[0].as_ref().unwrap().value, "v");
    assert!(!slow.is_finished());
    node.state.slow.notify_one();
    assert_eq!(slow.await.unwrap().unwrap().revision, Revision(7));
    assert_eq!(node.exchanges(), 1);
}

#[tokio::test]
async fn error_ends_its_own_call_only() {
    let node = Node::start();
    let client = connect(&node).await;
    let slow = tokio::spawn({
        let client = client.clone();
        async move { client.commit(Txn { ops: vec![put("slow", "v")] }, None).await }
    });
    until_async("the slow commit has arrived", async || node.commits() == 1).await;
    let error = Error::NotAnInteger { key: "k".to_owned() };
    node.set(Mode::Fail(error.clone()));
    assert_eq!(client.commit(txn(), None).await, Err(error));
    node.state.slow.notify_one();
    slow.await.unwrap().unwrap();
    assert_eq!(node.exchanges(), 1);
}

#[tokio::test]
async fn node_without_streams_gets_single_requests() {
    let node = Node::start().without_pipeline();
    let client = connect(&node).await;
    for _ in 0..3 {
        client.commit(txn(), None).await.unwrap();
    }
    assert_eq!(node.take_paths(), ["Pipeline", "Transact", "Transact", "Transact"]);
}

#[tokio::test]
async fn large_call_becomes_a_single_request() {
    let node = Node::start();
    let client = connect(&node).await;
    let op = Op::Put { key: Bytes::from_static(b"k"), value: vec![0; 100_000].into() };
    client.commit(Txn { ops: vec![op] }, None).await.unwrap();
    assert_eq!((node.commits(), node.exchanges()), (1, 0));
}

/// Connects with a limit on the size of messages.
async fn connect_with_limit(node: &Node, message_bytes_max: usize) -> Client {
    let mut options = ClientOptions::default();
    options.message_bytes_max = message_bytes_max;
    Client::connect([node.address()], options).await.unwrap()
}

#[tokio::test]
async fn answer_over_the_limit_ends_its_own_call_only() {
    let node = Node::start();
    node.state.data.lock().unwrap().insert(Bytes::from_static(b"large"), vec![0; 5000].into());
    let client = connect_with_limit(&node, 1000).await;
    let slow = tokio::spawn({
        let client = client.clone();
        async move { client.commit(Txn { ops: vec![put("slow", "v")] }, None).await }
    });
    until_async("the slow commit has arrived", async || node.commits() == 1).await;
    let error = client.get_many(ReadAt::Linearizable, vec![Bytes::from_static(b"large")]).await.unwrap_err();
    assert!(matches!(&error, Error::Protocol(why) if why.contains("too large")), "{error:?}");
    assert_eq!(node.reads(), 1, "a retry would give the same answer");
    node.state.slow.notify_one();
    assert_eq!(slow.await.unwrap().unwrap().revision, Revision(7));
    assert_eq!(node.exchanges(), 1);
    // The response to a single request gives the same error.
    let node = Node::start().without_pipeline();
    node.state.data.lock().unwrap().insert(Bytes::from_static(b"large"), vec![0; 5000].into());
    let client = connect_with_limit(&node, 1000).await;
    let error = client.get_many(ReadAt::Linearizable, vec![Bytes::from_static(b"large")]).await.unwrap_err();
    assert!(matches!(&error, Error::Protocol(why) if why.contains("too large")), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn messages_of_calls_respect_the_limit() {
    let node = Node::start();
    let client = connect_with_limit(&node, 200).await;
    client.commit(txn(), None).await.unwrap();
    commit_concurrently(&client, 64).await;
    let messages = messages(&node);
    assert_eq!((node.exchanges(), messages.iter().sum::<usize>()), (1, 65));
    // A commit takes 10 bytes and its overhead.
    assert!(messages.iter().all(|calls| *calls <= 5), "{messages:?}");
    // A commit that reaches the limit with its overhead becomes a single request.
    let value = Bytes::from(vec![0; 180]);
    let op = Op::Put { key: Bytes::from_static(b"k"), value };
    client.commit(Txn { ops: vec![op] }, None).await.unwrap();
    assert_eq!((node.commits(), node.exchanges()), (66, 1));
    assert_eq!(self::messages(&node).iter().sum::<usize>(), 65);
}

#[tokio::test]
async fn c21_calls_ignored_by_an_orderly_end_of_the_stream_are_repeated() {
    let node = Node::start();
    *node.state.streams.lock().unwrap() = Streams::End(status::from_error(&Error::Closed));
    let client = connect(&node).await;
    // This commit has no idempotency key, so the client repeats it only if it had no effect.
    client.commit(txn(), None).await.unwrap();
    assert_eq!((node.commits(), node.exchanges(), messages(&node)), (1, 1, vec![1]));
}

#[tokio::test]
async fn c21_broken_stream_leaves_the_outcome_of_its_calls_unknown() {
    let statuses = [
        Status::unavailable("a proxy"),
        Status::out_of_range("too large"),
        Status::unimplemented("half-way"),
        Status::ok(""),
    ];
    for status in statuses {
        let node = Node::start();
        *node.state.streams.lock().unwrap() = Streams::End(status);
        let client = connect(&node).await;
        let error = client.commit(txn(), None).await.unwrap_err();
        assert!(matches!(error, Error::Unknown(_)), "{error:?}");
        assert_eq!((node.commits(), node.exchanges()), (0, 1));
        *node.state.streams.lock().unwrap() = Streams::Serve;
        client.commit(txn(), None).await.unwrap();
        assert_eq!((node.commits(), node.exchanges()), (1, 2));
    }
}

#[tokio::test]
async fn c21_unreadable_answers_leave_the_outcome_of_their_calls_unknown() {
    let node = Node::start();
    *node.state.streams.lock().unwrap() = Streams::Compressed;
    let client = connect(&node).await;
    // The status resembles that of a node without support for streams, which had executed nothing.
    let error = client.commit(txn(), None).await.unwrap_err();
    assert!(matches!(error, Error::Unknown(_)), "{error:?}");
    until_async("the commit took effect", async || node.commits() == 1).await;
}

#[tokio::test]
async fn c22_commit_with_a_session_is_repeated_after_its_stream_broke() {
    let node = Node::start();
    *node.state.streams.lock().unwrap() = Streams::End(Status::unavailable("a proxy"));
    let client = connect(&node).await;
    let commit = tokio::spawn(async move { client.commit(txn(), once()).await });
    until_async("the stream broke twice", async || node.exchanges() > 1).await;
    *node.state.streams.lock().unwrap() = Streams::Serve;
    commit.await.unwrap().unwrap();
}

#[tokio::test]
async fn cancelled_calls_do_not_break_the_stream() {
    let node = Node::start();
    node.set_status(leader(1, 1));
    let client = connect(&node).await;
    node.set(Mode::Hang);
    for arrived in 1..4 {
        let dropped = tokio::spawn({
            let client = client.clone();
            async move { client.commit(txn(), None).await }
        });
        until_async("the commit has arrived", async || node.commits() == arrived).await;
        dropped.abort();
        assert!(dropped.await.unwrap_err().is_cancelled());
    }
    node.set(Mode::Serve);
    commit_concurrently(&client, 10).await;
    assert_eq!(node.exchanges(), 1);
}

#[tokio::test]
async fn dropped_client_closes_its_stream() {
    let node = Node::start();
    let client = connect(&node).await;
    client.commit(txn(), None).await.unwrap();
    drop(client);
    until_async("the stream is closed", async || node.state.closed_streams.load(Ordering::SeqCst) == 1).await;
}
