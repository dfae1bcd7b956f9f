//! Clients of several servers with the same store, as if these were the nodes of a cluster.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use coracle_level::{
    KeyRange, Level, MemoryKv,
    machine::wire::{Op, Txn},
    store::{Kv, KvExt},
};

use crate::common::{Client, start};

#[tokio::test]
async fn scan_continues_on_any_node_and_returns_each_key_once() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let mut clients = [Client::connect(start(kv.clone()).await).await, Client::connect(start(kv.clone()).await).await];
    // Some keys come before the reserved ones in the store, and some after them.
    let keys: Vec<String> = (0..250).flat_map(|number| [format!("!a{number}"), format!("k{number}")]).collect();
    let requests: String = keys.iter().map(|key| format!("SET {key} x\r\n")).collect();
    clients[0].send(&requests).await;
    for _ in &keys {
        assert_eq!(clients[0].reply().await, "+OK");
    }
    clients[0].ask("HSET !b f1 1 f2 2").await;
    let (mut found, mut cursor) = (Vec::new(), "0".to_owned());
    for turn in 0.. {
        let reply = clients[turn % 2].ask(&format!("SCAN {cursor} COUNT 7")).await;
        let (next, page) = reply.strip_prefix("[\"").unwrap().split_once("\", [").unwrap();
        let page = page.strip_suffix("]]").unwrap();
        found.extend(page.split(", ").filter(|key| !key.is_empty()).map(|key| key.trim_matches('"').to_owned()));
        cursor = next.to_owned();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found.len(), 501);
    let expected: BTreeSet<String> = keys.into_iter().chain(["!b".to_owned()]).collect();
    assert_eq!(found.into_iter().collect::<BTreeSet<String>>(), expected);
    assert_eq!(clients[1].ask("DBSIZE").await, ":501");
    assert_eq!(clients[1].ask("KEYS !?24[89]").await, "[\"!a248\", \"!a249\"]");
}

/// Adds to a counter, as long as no other client changes it in between.
async fn count(mut client: Client, times: u32) {
    for _ in 0..times {
        loop {
            client.ask("WATCH n").await;
            let value: u32 = client.ask("GET n").await.trim_matches('"').parse().unwrap_or(0);
            client.ask("MULTI").await;
            client.ask(&format!("SET n {}", value + 1)).await;
            if client.ask("EXEC").await == "[+OK]" {
                break;
            }
        }
    }
}

#[tokio::test]
async fn transactions_with_watched_keys_count_exactly() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let addresses = [start(kv.clone()).await, start(kv).await];
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..6 {
        clients.spawn(count(Client::connect(addresses[number % 2]).await, 20));
    }
    clients.join_all().await;
    assert_eq!(Client::connect(addresses[0]).await.ask("GET n").await, "\"120\"");
}

async fn append_often(address: SocketAddr) {
    let mut client = Client::connect(address).await;
    client.send("APPEND log x\r\n".repeat(50)).await;
    for _ in 0..50 {
        let reply = client.reply().await;
        assert!(reply.starts_with(':'), "{reply}");
    }
}

#[tokio::test]
async fn commands_that_read_first_lose_no_update() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let addresses = [start(kv.clone()).await, start(kv).await];
    tokio::join!(append_often(addresses[0]), append_often(addresses[1]));
    assert_eq!(Client::connect(addresses[0]).await.ask("STRLEN log").await, ":100");
}

/// Removes more keys than the store remembers.
async fn remove_many(kv: &Arc<dyn Kv>) {
    for part in ["a", "b"] {
        let put = |number: u32| Op::Put { key: format!("old {part}{number}").into(), value: Bytes::new() };
        kv.commit(Txn { ops: (0..6000).map(put).collect() }, None).await.unwrap();
    }
    assert_eq!(Level::new(kv.clone()).clear(KeyRange::prefix("old ")).await, Ok(12_000));
}

#[tokio::test]
async fn aborted_transaction_shows_only_certain_changes() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let mut client = Client::connect(start(kv.clone()).await).await;
    for (is_written, expected) in [(false, "-TRYAGAIN "), (true, "nil array")] {
        client.ask("WATCH request").await;
        remove_many(&kv).await;
        if is_written {
            client.ask("SET request 1").await;
        }
        client.ask("MULTI").await;
        client.ask("INCR n").await;
        let reply = client.ask("EXEC").await;
        assert!(reply.starts_with(expected), "{reply}");
    }
    assert_eq!(client.ask("EXISTS n").await, ":0");
}
