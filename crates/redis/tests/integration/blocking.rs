//! Clients that wait for elements of lists.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use coracle_level::{MemoryKv, store::Kv};
use coracle_redis::{Options, serve};
use tokio::{
    net::TcpListener,
    sync::oneshot,
    task::{JoinSet, yield_now},
    time::timeout,
};

use crate::common::{Client, DEADLINE, new_client, start, wait_for_clients};

/// Takes elements until it gets `end`. Returns the others, and adds their number to `taken`.
async fn consume(address: SocketAddr, taken: Arc<AtomicUsize>) -> Vec<String> {
    let (mut client, mut elements) = (Client::connect(address).await, Vec::new());
    loop {
        let reply = client.ask("BLPOP urgent jobs 0").await;
        if reply == "[\"jobs\", \"end\"]" {
            return elements;
        }
        elements.push(reply);
        taken.fetch_add(1, Ordering::Relaxed);
    }
}

async fn produce(address: SocketAddr, list: &'static str) {
    let mut client = Client::connect(address).await;
    for number in 0..100 {
        let reply = client.ask(&format!("RPUSH {list} {number}")).await;
        assert!(reply.starts_with(':'), "{reply}");
    }
}

#[tokio::test]
async fn each_element_reaches_one_of_the_waiting_clients() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let addresses = [start(kv.clone()).await, start(kv).await];
    let (mut consumers, taken) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    for number in 0..6 {
        consumers.spawn(consume(addresses[number % 2], taken.clone()));
    }
    tokio::join!(produce(addresses[0], "jobs"), produce(addresses[1], "urgent"));
    let are_taken = async {
        while taken.load(Ordering::Relaxed) < 200 {
            yield_now().await;
        }
    };
    timeout(DEADLINE, are_taken).await.expect("elements are left");
    let mut client = Client::connect(addresses[0]).await;
    for _ in 0..6 {
        client.ask("RPUSH jobs end").await;
    }
    let elements: Vec<String> = consumers.join_all().await.into_iter().flatten().collect();
    assert_eq!(elements.into_iter().collect::<BTreeSet<String>>().len(), 200);
}

#[tokio::test]
async fn later_commands_of_the_connection_wait_for_the_element() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut waiting, mut other) = (Client::connect(address).await, Client::connect(address).await);
    waiting.send("BRPOPLPUSH jobs running 0\r\nINCR n\r\nGET n\r\n").await;
    assert_eq!(other.ask("GET n").await, "nil");
    // A list appears also when a key is renamed.
    other.ask("RPUSH prepared x").await;
    assert_eq!(other.ask("RENAME prepared jobs").await, "+OK");
    for expected in ["\"x\"", ":1", "\"1\""] {
        assert_eq!(waiting.reply().await, expected);
    }
    assert_eq!(other.ask("LRANGE running 0 -1").await, "[\"x\"]");
}

#[tokio::test]
async fn wait_ends_with_its_connection() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut waiting, mut other) = (Client::connect(address).await, Client::connect(address).await);
    waiting.send("BLPOP jobs 0\r\n").await;
    drop(waiting);
    wait_for_clients(&mut other, "connected_clients", 1).await;
    assert_eq!(other.ask("RPUSH jobs x").await, ":1");
    assert_eq!(other.ask("BLPOP jobs 0").await, "[\"jobs\", \"x\"]");
}

#[tokio::test]
async fn server_that_stops_does_not_wait_for_elements() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = async { stopped.await.unwrap() };
    let server = tokio::spawn(serve(listener, Arc::new(MemoryKv::new()), Options::default(), stopped));
    let mut client = Client::connect(address).await;
    client.send("PING\r\nBLPOP jobs 0\r\n").await;
    assert_eq!(client.reply().await, "+PONG");
    stop.send(()).unwrap();
    assert_eq!(client.reply().await, "closed");
    timeout(DEADLINE, server).await.unwrap().unwrap();
}

#[tokio::test]
async fn command_waits_for_a_limited_number_of_lists() {
    let mut client = new_client().await;
    let reply = client.ask(&format!("BLPOP{} 0", " list".repeat(1001))).await;
    assert_eq!(reply, "-ERR too many keys for a blocking command, maximum 1000");
}
