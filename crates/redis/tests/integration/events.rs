//! Keyspace events.

use std::sync::Arc;

use coracle::testing::TestCluster;
use coracle_level::{Level, MemoryKv, store::Kv};

use crate::{
    common::{Client, start},
    messages::two_clients,
};

/// Sends requests, which are separated by semicolons.
async fn run(client: &mut Client, requests: &str) {
    for request in requests.split("; ") {
        let reply = client.ask(request).await;
        assert!(!reply.starts_with('-'), "{request}: {reply}");
    }
}

/// Checks the next messages on `__keyevent@` channels, given as in `0 set a; 1 del b`.
async fn expect(subscriber: &mut Client, events: &str) {
    for event in events.split("; ") {
        let [database, name, key] = Vec::from_iter(event.split(' '))[..] else { panic!("invalid event {event}") };
        let message = subscriber.reply().await;
        assert!(message.ends_with(&format!(r#""__keyevent@{database}__:{name}", "{key}"]"#)), "{event}: {message}");
    }
}

/// Starts a node in a cluster format.
pub(crate) async fn cluster_in(format: u32) -> TestCluster {
    let cluster =
        TestCluster::start_with(1, move |_, builder| builder.options(|it| it.replica.format_max = format)).await;
    cluster.wait_until("the format is active", async || cluster.node(0).format() == format).await;
    cluster.converge().await;
    cluster
}

#[tokio::test]
async fn no_events_are_sent_until_they_are_configured() {
    let cluster = cluster_in(coracle::core::FORMAT_MAX).await;
    let address = start(cluster.node(0).kv()).await;
    let mut subscriber = Client::connect(address).await;
    let mut client = Client::connect(address).await;
    assert_eq!(client.ask("CONFIG GET notify-keyspace-events").await, r#"["notify-keyspace-events", ""]"#);
    subscriber.ask("PSUBSCRIBE __keyevent@*").await;
    run(&mut client, "SET a 1; RPUSH l x; DEL a").await;
    assert!(client.ask("CONFIG SET notify-keyspace-events EAm").await.contains("keymiss events are not supported"));
    run(&mut client, "SET b 1; CONFIG SET notify-keyspace-events EA; RPUSH l y").await;
    expect(&mut subscriber, "0 rpush l").await;
}

#[tokio::test]
async fn events_of_format_19_describe_changes_until_they_are_configured() {
    let cluster = cluster_in(19).await;
    let address = start(cluster.node(0).kv()).await;
    let mut subscriber = Client::connect(address).await;
    let mut client = Client::connect(address).await;
    assert_eq!(client.ask("CONFIG GET notify-keyspace-events").await, r#"["notify-keyspace-events", "AKE"]"#);
    run(&mut client, "SET before 1").await;
    subscriber.ask("PSUBSCRIBE __keyevent@*").await;
    run(&mut client, "SET a 1; INCR a; HSET h f 1; SADD s m; RPUSH l x y; LPOP l; LPOP l; ZADD z 1 m 2 n").await;
    expect(&mut subscriber, "0 set a; 0 set a; 0 hset h; 0 sadd s; 0 lpush l; 0 lpop l; 0 lpop l; 0 del l").await;
    run(&mut client, "ZREM z m; DEL a h; PUBLISH a x; SELECT 3; XADD x 1 f v; XDEL x 1; SET b 1 PX 1").await;
    expect(&mut subscriber, "0 zadd z; 0 zrem z; 0 del a; 0 del h; 3 xadd x; 3 xdel x; 3 set b; 3 expired b").await;
    subscriber.ask("PUNSUBSCRIBE").await;
    subscriber.ask("SUBSCRIBE __keyspace@3__:a").await;
    run(&mut client, "SET a 2").await;
    assert_eq!(subscriber.reply().await, r#"["message", "__keyspace@3__:a", "set"]"#);
}

#[tokio::test]
async fn configured_events_are_named_after_their_commands() {
    let (mut subscriber, mut client) = two_clients().await;
    run(&mut subscriber, "CONFIG SET notify-keyspace-events KEA; PSUBSCRIBE __keyevent@*").await;
    run(&mut client, "SET a 1; EXPIRE a 100; INCR a; RPUSH l x; RPOP l; RENAME a b; HINCRBY h f 1").await;
    expect(&mut subscriber, "0 set a; 0 expire a; 0 incrby a; 0 rpush l; 0 rpop l; 0 del l").await;
    expect(&mut subscriber, "0 rename_from a; 0 rename_to b; 0 hincrby h").await;
    run(&mut client, "MULTI; SET z 1; SELECT 2; SET y 1; DEL y; EXEC; SET x 1 PX 1").await;
    expect(&mut subscriber, "0 set z; 2 set y; 2 del y; 2 set x; 2 expire x; 2 expired x").await;
}

#[tokio::test]
async fn bitfield_notifies_if_any_write_changes_a_field() {
    let (mut subscriber, mut client) = two_clients().await;
    run(&mut client, "MSET same a undone a").await;
    run(&mut subscriber, "CONFIG SET notify-keyspace-events E$; PSUBSCRIBE __keyevent@*").await;
    run(&mut client, "BITFIELD same SET u8 0 97 GET u8 8; BITFIELD failed OVERFLOW FAIL INCRBY u2 0 4").await;
    run(&mut client, "BITFIELD undone INCRBY u8 0 1 INCRBY u8 0 -1; BITFIELD grown SET u8 0 0").await;
    expect(&mut subscriber, "0 setbit undone; 0 setbit grown").await;
    run(&mut client, "WATCH undone; BITFIELD undone INCRBY u8 0 1 INCRBY u8 0 -1; MULTI").await;
    assert_eq!(client.ask("EXEC").await, "nil array");
}

#[tokio::test]
async fn setting_selects_classes_and_channels_on_all_nodes() {
    let (mut subscriber, mut client) = two_clients().await;
    let get = "CONFIG GET notify-keyspace-events";
    run(&mut client, "CONFIG SET notify-keyspace-events E$n").await;
    assert!(client.ask("CONFIG SET notify-keyspace-events Kq").await.contains("Invalid event class character"));
    assert_eq!(subscriber.ask(get).await, r#"["notify-keyspace-events", "$nE"]"#);
    subscriber.ask("PSUBSCRIBE __key*").await;
    run(&mut client, "SET a 1; EXPIRE a 100; HSET h f 1; DEL a").await;
    run(&mut client, r#"CONFIG SET notify-keyspace-events ""; SET b 1"#).await;
    expect(&mut subscriber, "0 new a; 0 set a; 0 new h").await;
    run(&mut client, "CONFIG SET notify-keyspace-events Kg; SET c 1; DEL c").await;
    assert_eq!(subscriber.reply().await, r#"["pmessage", "__key*", "__keyspace@0__:c", "del"]"#);
}

#[tokio::test]
async fn pattern_for_all_channels_receives_events_only_once_they_are_configured() {
    let address = start(Arc::new(MemoryKv::new())).await;
    let (mut subscriber, mut client) = (Client::connect(address).await, Client::connect(address).await);
    subscriber.ask("PSUBSCRIBE *").await;
    run(&mut client, "SET a 1; CONFIG SET notify-keyspace-events EA; SET b 1").await;
    expect(&mut subscriber, "0 set b").await;
}

#[tokio::test]
async fn writes_through_other_interfaces_have_events() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let (mut subscriber, db) = (Client::connect(start(kv.clone()).await).await, Level::new(kv));
    run(&mut subscriber, "CONFIG SET notify-keyspace-events EA; PSUBSCRIBE __key*").await;
    db.put("a", "1").await.unwrap();
    db.del("a").await.unwrap();
    expect(&mut subscriber, "0 set a; 0 del a").await;
}

#[tokio::test]
async fn events_of_a_large_command_arrive_in_order() {
    let (mut subscriber, mut client) = two_clients().await;
    run(&mut subscriber, "CONFIG SET notify-keyspace-events E$; PSUBSCRIBE __key*").await;
    run(&mut client, "MULTI").await;
    let keys: Vec<String> = (0..100).rev().map(|number| format!("{number:02000}")).collect();
    for key in &keys {
        run(&mut client, &format!("SET {key} 1")).await;
    }
    run(&mut client, "EXEC").await;
    for key in &keys {
        expect(&mut subscriber, &format!("0 set {key}")).await;
    }
}

#[tokio::test]
async fn clearing_everything_keeps_the_setting() {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let mut client = Client::connect(start(kv.clone()).await).await;
    run(&mut client, "CONFIG SET notify-keyspace-events El; SELECT 1; RPUSH l x").await;
    for range in coracle_redis::copy::reserved() {
        Level::new(kv.clone()).clear(range).await.unwrap();
    }
    assert_eq!(client.ask("DBSIZE").await, ":0");
    assert_eq!(client.ask("CONFIG GET notify-keyspace-events").await, r#"["notify-keyspace-events", "lE"]"#);
}
