//! Compares the replies to all commands with those of a real Redis server, through a file that has both.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use coracle_level::{
    Level, MemoryKv, ReadAt,
    store::{Kv, KvExt, ReadRequest, ReadResponse},
};
use coracle_test_scope::{has_redis_7_0, require};
use tokio::{
    task::yield_now,
    time::{self, sleep, timeout},
};

use crate::{
    common::{Client, DEADLINE, RedisServer, new_client, start},
    slow_store::SlowStore,
};

/// Requests after `>`, and the reply of Redis 7.0 to each. `~` before a request means that the items of the reply have
/// no order.
const COMMANDS: &str = include_str!("commands.txt");

async fn check(mut client: Client) {
    let mut lines = COMMANDS.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    while let Some(line) = lines.next() {
        let line = line.strip_prefix("> ").unwrap();
        let request = line.strip_prefix('~').unwrap_or(line);
        let (mut reply, expected) = (client.ask(request).await, lines.next().unwrap());
        if request != line {
            reply = sorted(&reply);
        }
        if !is_shortly_before(request, &reply, expected) {
            assert_eq!(reply, expected, "{request}");
        }
    }
}

/// Returns an array with its items in order.
fn sorted(array: &str) -> String {
    let items = array.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(array);
    let mut items: Vec<&str> = items.split(", ").collect();
    items.sort_unstable();
    format!("[{}]", items.join(", "))
}

/// Returns whether a reply to TTL differs only by the time that a slow machine needs between two requests.
fn is_shortly_before(request: &str, reply: &str, expected: &str) -> bool {
    let seconds = |reply: &str| reply.strip_prefix(':').and_then(|number| number.parse::<i64>().ok());
    match (seconds(reply), seconds(expected)) {
        (Some(ttl), Some(first)) => request.starts_with("TTL ") && first > 0 && (first - 20..=first).contains(&ttl),
        _ => false,
    }
}

#[tokio::test]
async fn replies_are_those_of_redis() {
    check(new_client().await).await;
}

#[tokio::test]
async fn file_has_the_replies_of_a_real_server() {
    require!(has_redis_7_0());
    let server = RedisServer::start();
    check(server.connect().await).await;
}

#[tokio::test]
async fn unsupported_commands_are_named() {
    let mut client = new_client().await;
    for command in ["REPLICAOF no one", "debug sleep 0", "Bgsave"] {
        let reply = client.ask(command).await;
        let name = command.split(' ').next().unwrap();
        assert_eq!(reply, format!("-ERR the command '{name}' is not supported by Coracle"));
    }
}

#[tokio::test]
async fn keys_and_values_of_the_server_itself_are_reserved() {
    let mut client = new_client().await;
    assert_eq!(client.ask("SET !redis!h1:af 1").await, "-ERR keys starting with !redis! are reserved");
    assert_eq!(client.ask("GET !redis!").await, "-ERR keys starting with !redis! are reserved");
    let reply = client.ask("SET a \"\\x00redis hash\\x00\"").await;
    assert_eq!(reply, "-ERR this value is reserved as a collection marker");
}

#[tokio::test]
async fn too_many_random_members_are_an_error() {
    let mut client = new_client().await;
    client.ask("SADD s a").await;
    for count in [-100_000_000, -i64::MAX] {
        let reply = client.ask(&format!("SRANDMEMBER s {count}")).await;
        assert!(reply.contains("bytes read per command: got ") && reply.ends_with("maximum 268435456"), "{reply}");
    }
}

#[tokio::test]
async fn locks_are_released_only_by_their_owner() {
    let mut client = new_client().await;
    assert_eq!(client.ask("SET lock me NX PX 60000").await, "+OK");
    assert_eq!(client.ask("SET lock other NX PX 60000").await, "nil");
    assert_eq!(client.ask("DELIFEQ lock other").await, ":0");
    assert_eq!(client.ask("SET lock me IFEQ other").await, "nil");
    assert_eq!(client.ask("SET lock me IFEQ me PX 60000").await, "+OK");
    assert_eq!(client.ask("DELEX lock IFEQ me").await, ":1");
    assert_eq!(client.ask("EXISTS lock").await, ":0");
}

#[tokio::test]
async fn other_clients_of_the_store_see_strings() {
    let kv = Arc::new(MemoryKv::new());
    let db = Level::new(kv.clone());
    db.put("from level", "1").await.unwrap();
    let mut client = Client::connect(start(kv).await).await;
    assert_eq!(client.ask("INCR \"from level\"").await, ":2");
    assert_eq!(client.ask("SET \"from redis\" x").await, "+OK");
    let values = db.get_many(["from level", "from redis"]).await.unwrap();
    assert_eq!(values, [Some(Bytes::from("2")), Some(Bytes::from("x"))]);
}

#[tokio::test]
async fn write_to_a_key_of_another_type_changes_nothing() {
    let kv = Arc::new(MemoryKv::new());
    let db = Level::new(kv.clone());
    let mut client = Client::connect(start(kv).await).await;
    client.ask("SET text 1").await;
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value";
    let requests =
        ["HSET text a 1 b 2", "HSETNX text a 1", "HINCRBY text a 1", "SADD text a b", "RPUSH text a", "ZADD text 1 a"];
    for request in requests {
        assert_eq!(client.ask(request).await, wrong, "{request}");
        // GETSET reads the store first, so that the server collects the writes of the transaction.
        for first in ["GET text", "GETSET text 1"] {
            for request in ["MULTI", first, request] {
                client.ask(request).await;
            }
            assert_eq!(client.ask("EXEC").await, format!("[\"1\", {wrong}]"), "{request} after {first}");
        }
        let keys: Vec<Bytes> = db.prefix("").keys().collect_all().await.unwrap();
        assert_eq!(keys, ["text"], "{request}");
    }
}

#[tokio::test]
async fn keys_end_after_their_time_to_live() {
    let mut client = new_client().await;
    client.ask("SET a 1 PX 20").await;
    client.ask("HSET h f 1").await;
    client.ask("PEXPIRE h 20").await;
    client.ask_until("EXISTS a h", ":0").await;
    assert_eq!(client.ask("HGET h f").await, "nil");
}

/// Returns the time of the log at which a key expires.
async fn deadline(kv: &dyn Kv, key: &'static str) -> Duration {
    match kv.lookup(ReadAt::Linearizable, ReadRequest::Deadlines(vec![Bytes::from(key)])).await.unwrap().value {
        ReadResponse::Deadlines { keys, .. } => keys[0].unwrap().unwrap(),
        other => panic!("expected a deadline: {other:?}"),
    }
}

#[tokio::test]
async fn renamed_key_keeps_its_time_to_live() {
    // The permit is for SET.
    let kv = Arc::new(SlowStore::new(1));
    let mut client = Client::connect(start(kv.clone()).await).await;
    assert_eq!(client.ask("SET a 1 PX 100000").await, "+OK");
    let before = deadline(&*kv, "a").await;
    client.send("RENAME a b\r\n").await;
    let is_in_flight = async {
        while kv.writes.load(Ordering::Relaxed) < 2 {
            yield_now().await;
        }
    };
    timeout(DEADLINE, is_in_flight).await.unwrap();
    // The time of the log advances between the look at the old key and the write.
    time::pause();
    time::advance(Duration::from_millis(200)).await;
    time::resume();
    kv.permits.add_permits(100);
    assert_eq!(client.reply().await, "+OK");
    assert_eq!(deadline(&*kv, "b").await, before);

    for request in ["MULTI", "COPY b c", "EXPIRE c 1000 LT", "EXPIRE b 50", "RENAME b a", "TTL a"] {
        client.ask(request).await;
    }
    assert_eq!(client.ask("EXEC").await, "[:1, :0, :1, +OK, :50]");
    assert_eq!(deadline(&*kv, "c").await, before);
}

#[tokio::test]
async fn ttl_above_ten_years_is_kept() {
    let mut client = new_client().await;
    let seconds = 70 * 365 * 86_400;
    let end = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + seconds;
    for request in [
        format!("SET a 1 EX {seconds}"),
        format!("SET a 1 EXAT {end}"),
        format!("SETEX a {seconds} 1"),
        format!("EXPIRE a {seconds}"),
        format!("GETEX a EXAT {end}"),
    ] {
        client.ask("SET a 1").await;
        client.ask(&request).await;
        let ttl: u64 = client.ask("TTL a").await.trim_start_matches(':').parse().unwrap();
        assert!(ttl.abs_diff(seconds) < 600, "{request}: {ttl}");
    }
    assert_eq!(client.ask(&format!("PEXPIREAT a {}", i64::MAX)).await, ":1");
    let end: i64 = client.ask("PEXPIRETIME a").await.trim_start_matches(':').parse().unwrap();
    assert!(end > i64::MAX - 600_000, "{end}");
}

#[tokio::test]
async fn end_of_a_key_stays_the_same() {
    let mut client = new_client().await;
    let end = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() + 100_000;
    client.ask("SET a 1").await;
    assert_eq!(client.ask(&format!("PEXPIREAT a {end}")).await, ":1");
    let first = client.ask("PEXPIRETIME a").await;
    // The time of the log advances several times meanwhile.
    for _ in 0..30 {
        assert_eq!(client.ask("PEXPIRETIME a").await, first);
        for option in ["GT", "LT"] {
            let same = first.trim_start_matches(':');
            assert_eq!(client.ask(&format!("PEXPIREAT a {same} {option}")).await, ":0", "{option}");
        }
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(client.ask(&format!("PEXPIREAT a {} GT", end + 1000)).await, ":1");
    assert_eq!(client.ask(&format!("PEXPIREAT a {end} LT")).await, ":1");
}

#[tokio::test]
async fn transaction_keeps_the_last_member_of_a_set_with_long_names() {
    let mut client = new_client().await;
    // Together, the names exceed the size of a page of the store.
    let members: Vec<String> = (0..2700).map(|number| format!("{number:0400}")).collect();
    let request = |command: &str, members: &[String]| {
        let words = [command, "s"].into_iter().chain(members.iter().map(String::as_str));
        let words: String = words.map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        format!("*{}\r\n{words}", members.len() + 2)
    };
    client.send(request("SADD", &members)).await;
    assert_eq!(client.reply().await, ":2700");
    client.ask("MULTI").await;
    // GETSET reads the store first, and so do all other commands of its transaction.
    client.ask("GETSET a 1").await;
    client.send(request("SREM", &members[..2699])).await;
    assert_eq!(client.reply().await, "+QUEUED");
    assert_eq!(client.ask("EXEC").await, "[nil, :2699]");
    assert_eq!(client.ask("SMEMBERS s").await, format!("[\"{}\"]", members[2699]));
}
