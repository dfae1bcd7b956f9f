//! `DUMP` and `RESTORE`, together with a real server.

use std::time::{SystemTime, UNIX_EPOCH};

use coracle_test_scope::{has_redis_7_0, require};

use crate::common::{Client, RedisServer, new_client};

/// Returns a key's payload as a quoted word for an inline command.
async fn dump(client: &mut Client, key: &str) -> String {
    client.ask(&format!("DUMP {key}")).await
}

fn quoted(payload: &[u8]) -> String {
    format!("\"{}\"", payload.escape_ascii())
}

#[tokio::test]
async fn every_type_moves_from_redis_and_back() {
    require!(has_redis_7_0());
    let server = RedisServer::start();
    let (mut real, mut ours) = (server.connect().await, new_client().await);
    let long = "long".repeat(40);
    for request in [
        "CONFIG SET sanitize-dump-payload yes",
        &format!("SET string {long}"),
        &format!("RPUSH list b -70000 {long} b"),
        "SADD set 3 -1 70000",
        "ZADD zset inf a -1.5 b 2 7",
        &format!("HSET hash f {long}"),
        "XADD stream 1-5 a 1",
        "XADD stream 2-0 a 2",
        &format!("XADD stream 3-0 b {long} c 4"),
        "XGROUP CREATE stream g 0",
        "XGROUP CREATE stream unused $",
        "XREADGROUP GROUP g c COUNT 2 STREAMS stream >",
        "XGROUP CREATECONSUMER stream g idle",
        "XDEL stream 2-0",
    ] {
        assert!(!real.ask(request).await.starts_with('-'), "{request}");
    }
    // The sizes of the radix tree come first, and are Redis's own.
    let content = |reply: String| reply.rsplit("radix-tree-nodes").next().unwrap().to_owned();
    for (key, read) in [
        ("string", "GET string"),
        ("list", "LRANGE list 0 -1"),
        ("set", "SORT set"),
        ("zset", "ZRANGE zset 0 -1 WITHSCORES"),
        ("hash", "HGETALL hash"),
        ("stream", "XINFO STREAM stream FULL"),
    ] {
        let (expected, payload) = (content(real.ask(read).await), dump(&mut real, key).await);
        assert_eq!(ours.ask(&format!("RESTORE {key} 0 {payload}")).await, "+OK");
        let payload = dump(&mut ours, key).await;
        assert_eq!(real.ask(&format!("RESTORE {key} 0 {payload} REPLACE")).await, "+OK");
        assert_eq!(content(real.ask(read).await), expected);
    }
}

#[tokio::test]
async fn options_and_errors_are_those_of_redis() {
    require!(has_redis_7_0());
    let server = RedisServer::start();
    let (mut real, mut ours) = (server.connect().await, new_client().await);
    let value = quoted(&coracle_rdb::Value::String("v".into()).dump());
    let empty = quoted(&coracle_rdb::Value::List(Vec::new()).dump());
    let repeated = quoted(&coracle_rdb::Value::Set(vec!["a".into(), "a".into()]).dump());
    for request in [
        "DUMP a",
        "RESTORE a 0 VALUE",
        "RESTORE a 0 VALUE",
        "RESTORE a x x",
        "RESTORE b x VALUE",
        "RESTORE b -1 VALUE",
        "RESTORE b 0 \"\\x00\\x01v\\x06\\x0012345678\"",
        "RESTORE b 0 EMPTY",
        "RESTORE b 0 REPEATED",
        "RESTORE b 0 VALUE IDLETIME -1",
        "RESTORE b 0 VALUE FREQ 256",
        "RESTORE b 0 VALUE FREQ 1 IDLETIME 1",
        "RESTORE b 0 VALUE IDLETIME",
        "EXISTS b",
        "RESTORE a 0 REPEATED REPLACE",
        "GET a",
        "RESTORE-ASKING b 4000000000000 VALUE IDLETIME 5 ABSTTL",
        "PERSIST b",
        "RESTORE b 100000 VALUE REPLACE FREQ 5",
        "PERSIST b",
        "RESTORE b 1 VALUE REPLACE ABSTTL",
        "EXISTS b",
    ] {
        let line = request.replace("VALUE", &value).replace("EMPTY", &empty).replace("REPEATED", &repeated);
        assert_eq!(ours.ask(&line).await, real.ask(&line).await, "{request}");
    }
}

#[tokio::test]
async fn field_ttls_survive_and_expired_fields_are_dropped() {
    let (mut client, now) =
        (new_client().await, SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64);
    let field =
        |name: &'static str, expires_at| coracle_rdb::Field { name: name.into(), value: "v".into(), expires_at };
    let hash = coracle_rdb::Value::Hash(vec![field("a", None), field("b", Some(now + 1_000_000)), field("c", Some(1))]);
    assert_eq!(client.ask(&format!("RESTORE first 0 {}", quoted(&hash.dump()))).await, "+OK");
    let payload = dump(&mut client, "first").await;
    assert_eq!(client.ask(&format!("RESTORE second 0 {payload}")).await, "+OK");
    assert_eq!(client.ask("HEXPIRE second 900 GT FIELDS 3 a b c").await, "[:0, :0, :-2]");
    assert_eq!(client.ask("HEXPIRE second 1100 GT FIELDS 2 a b").await, "[:0, :1]");
}

#[tokio::test]
async fn restore_emits_only_its_own_event() {
    let address = crate::common::start(std::sync::Arc::new(coracle_level::MemoryKv::new())).await;
    let (mut client, mut subscriber) = (Client::connect(address).await, Client::connect(address).await);
    client.ask("CONFIG SET notify-keyspace-events KA").await;
    subscriber.ask("SUBSCRIBE __keyspace@0__:set").await;
    client.ask(&format!("RESTORE set 0 {}", quoted(&coracle_rdb::Value::Set(vec!["a".into()]).dump()))).await;
    assert_eq!(subscriber.reply().await, r#"["message", "__keyspace@0__:set", "restore"]"#);
}
