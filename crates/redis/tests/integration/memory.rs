//! Commands on a node with little client memory, and beside a large flush.

use std::{future::pending, net::SocketAddr, sync::Arc, thread, time::Duration};

use coracle::testing::TestCluster;
use coracle_level::{MemoryKv, WriteBatch, store::Kv};
use coracle_listener::Budget;
use coracle_redis::Server;
use coracle_test_scope::{is_linux, require};
use futures_util::future::join_all;
use tokio::net::TcpListener;

use crate::{
    common::{Client, start, wait_for_clients},
    follower::Follower,
};

async fn serve(budget: &Budget) -> SocketAddr {
    serve_store(Arc::new(MemoryKv::new()), budget).await
}

async fn serve_store(kv: Arc<dyn Kv>, budget: &Budget) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(Server::new(kv).budget(budget.clone()).serve(listener, pending()));
    address
}

async fn connect(budget: &Budget) -> Client {
    Client::connect(serve(budget).await).await
}

#[tokio::test]
async fn c34_reply_that_cannot_fit_fails_before_it_is_built() {
    let budget = Budget::new(64 << 20);
    let mut client = connect(&budget).await;
    client.ask(&format!("SADD s {}", "x".repeat(1000))).await;
    let reply = client.ask("SRANDMEMBER s -200000").await;
    assert!(reply.starts_with("-ERR ") && reply.contains("client_memory"), "{reply:.80}");
    assert!(client.ask("SRANDMEMBER s -5000").await.len() > 5_000_000);
    assert_eq!(client.ask("SCARD s").await, ":1");
    assert!(budget.bytes() < 1 << 20, "{budget:?}");
}

#[tokio::test]
async fn c34_script_runs_again_with_a_larger_heap_and_writes_once() {
    let mut client = connect(&Budget::new(160 << 20)).await;
    let script = |mib: usize| format!("EVAL \"redis.call('INCR', 'n') return #('x'):rep({mib} * 2^20)\" 0");
    assert_eq!(client.ask(&script(20)).await, format!(":{}", 20 << 20));
    let reply = client.ask(&script(60)).await;
    assert!(reply.contains("client_memory"), "{reply:.80}");
    assert_eq!(client.ask("GET n").await, "\"1\"");
}

#[tokio::test]
async fn flush_in_steps_stays_within_the_read_limit() {
    let mut client = connect(&Budget::default()).await;
    for key in 0..70 {
        client.ask(&format!("SETRANGE {key} 1000000 x")).await;
    }
    let reply = client.ask("EVAL \"return redis.call('FLUSHDB')\" 0").await;
    assert!(reply.contains("send the command on its own"), "{reply}");
    assert_eq!([client.ask("FLUSHDB").await, client.ask("DBSIZE").await], ["+OK", ":0"]);
}

#[tokio::test]
async fn c34_subscriber_and_blocked_reader_outlast_a_flush_that_hides_its_keys() {
    let cluster = TestCluster::start(1).await;
    let (db, address) = (cluster.node(0).db(), start(cluster.node(0).kv()).await);
    for part in 0..11 {
        let mut batch = WriteBatch::new();
        (0..10_000).for_each(|number| _ = batch.put(format!("{part}-{number}"), ""));
        db.write(batch).await.unwrap();
    }
    let (mut client, mut reader) = (Client::connect(address).await, Client::connect(address).await);
    let mut subscriber = Client::connect(address).await;
    client.ask("CONFIG SET notify-keyspace-events KEA").await;
    subscriber.ask("SUBSCRIBE __keyspace@0__:z").await;
    reader.send("XREAD BLOCK 0 STREAMS z 0\r\n").await;
    wait_for_clients(&mut client, "blocked_clients", 1).await;
    assert_eq!([client.ask("FLUSHDB").await, client.ask("XADD z 1-1 f v").await], ["+OK", "\"1-1\""]);
    assert!(reader.reply().await.contains("1-1"));
    assert!(subscriber.reply().await.contains("xadd"));
}

#[tokio::test]
async fn c34_reset_ends_a_connection_that_has_stopped_reading() {
    require!(is_linux("an empty write is only known to report a reset on Linux"));
    let address = serve(&Budget::default()).await;
    let stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.set_zero_linger().unwrap();
    let (mut departing, mut client) = (Client::new(stream), Client::connect(address).await);
    departing.send(format!("BLPOP jobs 0\r\n{}", "GET a\r\n".repeat(15_000))).await;
    wait_for_clients(&mut client, "blocked_clients", 1).await;
    drop(departing);
    wait_for_clients(&mut client, "connected_clients", 1).await;
    assert_eq!([client.ask("RPUSH jobs a").await, client.ask("LLEN jobs").await], [":1", ":1"]);
}

#[tokio::test]
async fn c34_throttled_client_keeps_its_turn_among_blocked_clients() {
    let budget = Budget::default();
    let address = serve(&budget).await;
    let [mut first, mut second, mut producer] =
        [Client::connect(address).await, Client::connect(address).await, Client::connect(address).await];
    first.ask_long("SADD bulk", (0..10_000).map(|member| format!("m{member}"))).await;
    for (count, consumer) in [(1, &mut first), (2, &mut second)] {
        consumer.send("BLPOP jobs 0\r\n").await;
        wait_for_clients(&mut producer, "blocked_clients", count).await;
    }
    budget.throttle();
    producer.ask("RPUSH jobs one two").await;
    assert!(first.reply().await.contains("one") && second.reply().await.contains("two"));
}

#[tokio::test]
async fn c34_burst_of_large_writes_waits_instead_of_losing_connections() {
    let address = serve(&Budget::new(64 << 20)).await;
    let value = "x".repeat(1_000_000);
    let set = async |key: usize| {
        let mut client = Client::connect(address).await;
        client.send(format!("*3\r\n$3\r\nSET\r\n$2\r\n{key:02}\r\n${}\r\n{value}\r\n", value.len())).await;
        client.reply().await
    };
    assert_eq!(join_all((0..60).map(set)).await, ["+OK"; 60]);
}

#[tokio::test]
async fn c34_closed_connection_leaves_no_backlog_of_procedures() {
    let (follower, address) = Follower::start().await;
    // A slow disk.
    follower.on_read(|_| thread::sleep(Duration::from_millis(50)));
    let (mut greedy, mut next) = (Client::connect(address).await, Client::connect(address).await);
    greedy.send((1..=200).map(|key| format!("HSET {key} field 1\r\n")).collect::<String>()).await;
    assert_eq!(greedy.reply().await, ":1");
    drop(greedy);
    assert_eq!(next.ask("HSETNX 200 field 1").await, ":1");
}

#[tokio::test]
async fn c22_forwarded_procedures_run_exactly_once_on_a_leader_with_little_memory() {
    let (cluster, budget) = (TestCluster::start(3).await, Budget::new(32 << 20));
    let leader = cluster.leader().await;
    let mut blocker = Client::connect(serve_store(cluster.node(leader).kv(), &budget).await).await;
    let follower = start(cluster.node((leader + 1) % 3).kv()).await;
    // A follower runs its first procedures itself.
    for _ in 0..3 {
        Client::connect(follower).await.ask("LPOP nothing").await;
    }
    blocker.send("EVAL \"for i = 1, 4e6 do end\" 0\r\n").await;
    let value = "x".repeat(1_000_000);
    let push = async |_| {
        let mut client = Client::connect(follower).await;
        client.send(format!("*3\r\n$5\r\nRPUSH\r\n$1\r\nl\r\n${}\r\n{value}\r\n", value.len())).await;
        client.reply().await[1..].parse::<u32>().unwrap()
    };
    let mut lengths = join_all((0..12).map(push)).await;
    lengths.sort_unstable();
    assert_eq!(lengths, Vec::from_iter(1..=12));
}
