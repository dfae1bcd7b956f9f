//! Hash commands and field expiry.

use std::{future::pending, net::SocketAddr, sync::Arc};

use coracle_level::{Level, MemoryKv};
use coracle_redis::{Options, Status, serve};
use tokio::{net::TcpListener, task::yield_now, time::timeout};

use crate::{
    common::{Client, DEADLINE, new_client, start},
    lists::expect,
};

/// Serves a store as a follower, whose sweeper does nothing.
pub(crate) async fn start_follower(kv: Arc<dyn coracle_level::store::Kv>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, options) =
        (listener.local_addr().unwrap(), Options { status: Arc::new(Status::default), ..Options::default() });
    tokio::spawn(serve(listener, kv, options, pending()));
    address
}

/// Waits until the store has no rows with this prefix.
pub(crate) async fn wait_for_no_rows(db: &Level, prefix: &str) {
    let emptied = async {
        while !db.prefix(prefix).keys().collect_all().await.unwrap().is_empty() {
            yield_now().await;
        }
    };
    timeout(DEADLINE, emptied).await.unwrap_or_else(|_| panic!("rows remain under {prefix}"));
}

#[tokio::test]
async fn fields_are_counted_and_incremented() {
    let script = r#"
        HSET h a 1 b x a 2 -> :2
        HSETNX h a 3 -> :0
        HINCRBY h a 9223372036854775807 -> -ERR increment or decrement would overflow
        HINCRBY h b 1 -> -ERR hash value is not an integer
        HINCRBYFLOAT h a 0.5 -> "2.5"
        HMGET h a c -> ["2.5", nil]
        HLEN h -> :2
        HGETDEL h FIELDS 2 b c -> ["x", nil]
        HRANDFIELD h -2 WITHVALUES -> ["a", "2.5", "a", "2.5"]
        HDEL h a a -> :1
        GET h -> nil
    "#;
    expect(&mut new_client().await, script).await;
}

#[tokio::test]
async fn deadlines_follow_their_conditions_and_end_with_a_new_value() {
    let script = r#"
        HSET h a 1 b 2 c 3 -> :3
        HEXPIRE h 1000 XX FIELDS 2 a x -> [:0, :-2]
        HEXPIRE h 1000 GT FIELDS 1 a -> [:0]
        HEXPIRE h 1000 LT FIELDS 2 a b -> [:1, :1]
        HEXPIRE h 2000 NX FIELDS 2 a c -> [:0, :1]
        HEXPIRE h 1500 GT FIELDS 2 a c -> [:1, :0]
        HINCRBY h a 1 -> :2
        HSET h b 2 -> :0
        HSETEX h FXX KEEPTTL FIELDS 1 c 4 -> :1
        HPERSIST h FIELDS 4 a b c x -> [:1, :-1, :1, :-2]
        HSETEX h FNX EX 10 FIELDS 2 a 1 x 1 -> :0
        HEXPIREAT h 4102444800 FIELDS 1 a -> [:1]
        HEXPIREAT h 4102444900 LT FIELDS 1 a -> [:0]
        HGETEX h PERSIST FIELDS 1 a -> ["2"]
        HTTL h FIELDS 2 a x -> [:-1, :-2]
        HEXPIRE h 1 FIELDS 2 a -> -ERR The `numfields` parameter must match the number of arguments
        HEXPIRE h 9223372036854775 FIELDS 1 a -> -ERR invalid expire time in 'hexpire' command
        HGETEX h PXAT 1 FIELDS 1 c -> ["4"]
        HEXPIRE h 0 FIELDS 2 a b -> [:2, :2]
        GET h -> nil
    "#;
    expect(&mut new_client().await, script).await;
}

#[tokio::test]
async fn c27_due_fields_are_gone_for_every_reader_and_a_new_leader_purges_them() {
    let kv = Arc::new(MemoryKv::new());
    let mut client = Client::connect(start_follower(kv.clone()).await).await;
    client.ask("HSET h kept 1").await;
    let fields = (0..1500).flat_map(|number| [number.to_string(), "5".to_owned()]);
    assert_eq!(client.ask_long("HSETEX h PX 1 FIELDS 1500", fields).await, ":1");
    client.ask_until("HLEN h", ":1").await;
    let script = r#"
        HGETALL h -> ["kept", "1"]
        HGET h 0 -> nil
        HRANDFIELD h 9 -> ["kept"]
        HPERSIST h FIELDS 1 0 -> [:-2]
        HDEL h 0 -> :0
        HINCRBY h 1 1 -> :1
        HTTL h FIELDS 1 1 -> [:-1]
        HDEL h 1 kept -> :2
    "#;
    expect(&mut client, script).await;
    start(kv.clone()).await;
    client.ask_until("GET h", "nil").await;
    wait_for_no_rows(&Level::new(kv), "!redis!t").await;
}

#[tokio::test]
async fn idle_hash_is_purged_with_events_and_a_deleted_one_loses_its_timer() {
    let kv = Arc::new(MemoryKv::new());
    let address = start(kv.clone()).await;
    let (mut client, mut subscriber) = (Client::connect(address).await, Client::connect(address).await);
    client.ask("CONFIG SET notify-keyspace-events KA").await;
    subscriber.ask("SUBSCRIBE __keyspace@0__:h").await;
    for request in ["MULTI", "HSETEX deleted EX 1000 FIELDS 1 a 1", "SET deleted x", "DEL deleted", "EXEC"] {
        client.ask(request).await;
    }
    // The second round finds the sweeper watching.
    for _ in 0..2 {
        client.ask("HSETEX h PX 1 FIELDS 1 a 1").await;
        for event in ["hset", "hexpire", "hexpired", "del"] {
            assert_eq!(subscriber.reply().await, format!(r#"["message", "__keyspace@0__:h", "{event}"]"#));
        }
    }
    wait_for_no_rows(&Level::new(kv), "!redis!t").await;
}
