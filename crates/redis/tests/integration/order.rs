//! Many commands in flight on one connection.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use coracle_level::{MemoryKv, ReadAt, Revision, store::KvExt};
use coracle_test_scope::quick_or_full;

use crate::{
    common::{Client, start},
    slow_store::SlowStore,
};

#[tokio::test]
async fn pipelined_commands_take_effect_in_their_order() {
    let mut client = Client::connect(start(Arc::new(SlowStore::new(10_000))).await).await;
    let (mut requests, mut expected) = (String::new(), Vec::new());
    let (mut number, mut log) = (0, 0);
    // All sequences of this length, one after the other.
    let length = quick_or_full(3, 5);
    for sequence in 0..4_u32.pow(length) {
        for place in 0..length {
            let (request, reply) = match sequence / 4_u32.pow(place) % 4 {
                0 => {
                    number += 1;
                    ("INCR n", format!(":{number}"))
                }
                1 if number == 0 => ("GET n", "nil".to_owned()),
                1 => ("GET n", format!("\"{number}\"")),
                // These two read the store before they reply.
                2 => ("EXISTS n n", if number == 0 { ":0" } else { ":2" }.to_owned()),
                _ => {
                    log += 1;
                    ("APPEND log x", format!(":{log}"))
                }
            };
            requests.push_str(request);
            requests.push_str("\r\n");
            expected.push((request, reply));
        }
    }
    client.send(&requests).await;
    for (at, (request, reply)) in expected.into_iter().enumerate() {
        assert_eq!(client.reply().await, reply, "{request}, number {at}");
    }
}

#[tokio::test]
async fn each_write_has_a_revision_of_its_own() {
    let kv = Arc::new(MemoryKv::new());
    let mut client = Client::connect(start(kv.clone()).await).await;
    let requests: String = (0..100).map(|number| format!("SET key{number} x\r\n")).collect();
    client.send(&requests).await;
    for _ in 0..100 {
        assert_eq!(client.reply().await, "+OK");
    }
    let keys = (0..100).map(|number| Bytes::from(format!("key{number}"))).collect();
    let values = kv.get_many(ReadAt::Linearizable, keys).await.unwrap().value;
    let revisions: Vec<Revision> = values.into_iter().map(|value| value.unwrap().modified).collect();
    assert!(revisions.is_sorted_by(|one, other| one < other), "{revisions:?}");
}

#[tokio::test]
async fn pipelined_reads_are_few_requests() {
    let kv = Arc::new(SlowStore::new(0));
    let mut client = Client::connect(start(kv.clone()).await).await;
    client.send("GET a\r\n".repeat(200)).await;
    for _ in 0..200 {
        assert_eq!(client.reply().await, "nil");
    }
    let requests = kv.reads.load(Ordering::Relaxed);
    assert!(requests < 50, "200 reads were {requests} requests");
}

#[tokio::test]
async fn pipelined_reads_see_the_writes_of_other_clients_in_order() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut client, mut writer) = (Client::connect(address).await, Client::connect(address).await);
    assert_eq!(client.ask("HSET h n 0").await, ":1");
    writer.send("HINCRBY h n 1\r\n".repeat(1000)).await;
    client.send("HGET h n\r\nHVALS h\r\nHVALS h\r\nHGET h n\r\n".repeat(250)).await;
    let mut last = 0;
    for at in 0..1000 {
        let reply = client.reply().await;
        let number = reply.trim_matches(|byte: char| !byte.is_ascii_digit()).parse::<u64>();
        let number = number.unwrap_or_else(|_| panic!("{reply}"));
        assert!(number >= last, "reply {at} is {number} after {last}");
        last = number;
    }
}

#[tokio::test]
async fn simple_commands_need_no_transactions_of_the_store() {
    let kv = Arc::new(SlowStore::new(100));
    kv.is_first_version.store(true, Ordering::Relaxed);
    let mut client = Client::connect(start(kv).await).await;
    client.send("SET a 1\r\nGET a\r\nINCR a\r\nGET a\r\nSET a 5\r\n").await;
    for expected in ["+OK", "\"1\"", ":2", "\"2\"", "+OK"] {
        assert_eq!(client.reply().await, expected);
    }
    let reply = client.ask("HSET h f 1").await;
    assert!(reply.contains("format 1"), "{reply}");
}

#[tokio::test]
async fn read_of_many_keys_before_a_write_does_not_go_through_the_log() {
    let kv = Arc::new(SlowStore::new(100));
    let mut client = Client::connect(start(kv.clone()).await).await;
    assert_eq!(client.ask("SET a 1").await, "+OK");
    let before = kv.writes.load(Ordering::Relaxed);
    client.send(format!("MGET{}\r\nSET a 2\r\n", " a".repeat(9))).await;
    assert_eq!(client.reply().await, format!("[{}]", ["\"1\""; 9].join(", ")));
    assert_eq!(client.reply().await, "+OK");
    assert_eq!(kv.writes.load(Ordering::Relaxed) - before, 1, "only SET is an entry in the log");
}
