//! The first layout before cluster format 9, and its conversion afterwards.

use bytes::Bytes;
use coracle::testing::TestCluster;
use coracle_level::{Level, procedure::CollectionHead};

use crate::{
    common::{Client, new_client, start},
    hashes::wait_for_no_rows,
    lists::expect,
};

/// Starts a cluster with format 3.
async fn start_old_cluster() -> (TestCluster, Client) {
    let cluster = TestCluster::start_with(1, |_, builder| builder.options(|it| it.replica.format_max = 3)).await;
    let client = Client::connect(start(cluster.node(0).kv()).await).await;
    (cluster, client)
}

#[tokio::test]
async fn both_layouts_give_the_same_replies() {
    let ((_cluster, mut old), mut new) = (start_old_cluster().await, new_client().await);
    let requests = "RPUSH k a b c d e; LPUSH k z; LPOP k; RPOP k 2; LPOP k 0; LPOP k x; LINSERT k AFTER a y; LREM k 1 b; \
        LRANGE k 0 -1; SADD k a; HDEL k a; LTRIM k 1 -1; LPOP k 9; LPOP k; RPOP k 1; HSET k a 1 b 2 a 3; HMSET k c x; \
        HSET k a; HINCRBY k a 2; HINCRBY k c 1; HLEN k; RPOP k; DEL k; HDEL k a; HSET k b 1; HGETALL k; HDEL k a b; \
        SADD k a b a; SREM k a x; SCARD k; SUNIONSTORE k k; ZADD k 1 a; SPOP k; ZADD k 1 a 2 b 3 a; ZADD k NX 9 a; \
        ZADD k x a; ZRANGE k 0 -1 WITHSCORES; ZREM k a x; ZREM k b; GET k";
    for request in requests.split("; ") {
        assert_eq!(old.ask(request).await, new.ask(request).await, "{request}");
    }
    old.ask("HSET k a 1").await;
    assert!(old.ask("HEXPIRE k 10 FIELDS 1 a").await.contains("require cluster format 9"));
}

#[tokio::test]
async fn c26_collections_are_converted_after_the_switch_and_dead_rows_are_deleted() {
    let (cluster, mut client) = start_old_cluster().await;
    client.ask_long("ZADD z", (0..300).flat_map(|number| [number.to_string(), format!("m{number}")])).await;
    client.ask_long("SADD dead", (0..2500).map(|number| number.to_string())).await;
    for request in ["HSET h a 1 b 2", "EXPIRE h 1000", "RPUSH l b c", "LPUSH l a", "SET dead text"] {
        client.ask(request).await;
    }
    assert_eq!(Level::new(cluster.node(0).kv()).get("h").await.unwrap().unwrap(), "\0redis hash\0");

    cluster.reconfigure(|_, builder| builder);
    cluster.stop(0).await;
    let kv = cluster.restart(0).await.kv();
    let (db, mut client) = (Level::new(kv.clone()), Client::connect(start(kv).await).await);
    for key in ["h", "l", "z"] {
        let is_head = |value: Option<Bytes>| value.is_some_and(|value| CollectionHead::parse(&value).is_some());
        cluster.wait_until("the conversion", async || db.get(key).await.is_ok_and(is_head)).await;
    }
    for prefix in ["!redis!s4:dead", "!redis!h1:h", "!redis!l1:l", "!redis!z1:z", "!redis!tw"] {
        wait_for_no_rows(&db, prefix).await;
    }
    assert!(!db.prefix("!redis!s+1:z").keys().collect_all().await.unwrap().is_empty(), "no rank index");
    let script = r#"
        HLEN h -> :2
        PERSIST h -> :1
        RPUSH l d -> :4
        LRANGE l 0 -1 -> ["a", "b", "c", "d"]
        ZRANK z m250 -> :250
        GET dead -> "text"
    "#;
    expect(&mut client, script).await;
}
