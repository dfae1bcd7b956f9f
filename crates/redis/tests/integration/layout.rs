//! Packed collections, and large ones whose rows wait for the sweeper.

use std::sync::Arc;

use bytes::Bytes;
use coracle::testing::TestCluster;
use coracle_level::{
    Level, MemoryKv,
    auth::{UserChange, UserCommand, UserRole},
    store::Kv,
    store::Limits,
};
use coracle_test_scope::{has_redis_7_0, require};

use crate::{
    common::{Client, RedisServer, new_client, start},
    events::cluster_in,
    hashes::{start_follower, wait_for_no_rows},
    lists::expect,
};

const LEN: usize = 1500;

/// Returns a store whose sweeper does not run, and a client that has added a large sorted set under `old`.
async fn with_large_set() -> (Arc<dyn Kv>, Level, Client) {
    add_large_set(Arc::new(MemoryKv::new())).await
}

async fn add_large_set(kv: Arc<dyn Kv>) -> (Arc<dyn Kv>, Level, Client) {
    let mut client = Client::connect(start_follower(kv.clone()).await).await;
    client.ask_long("ZADD old", (0..LEN).flat_map(|number| [number.to_string(), format!("m{number}")])).await;
    (kv.clone(), Level::new(kv), client)
}

async fn count_rows(db: &Level, key: &str) -> usize {
    db.prefix(format!("!redis!s+{}:{key}", key.len())).keys().collect_all().await.unwrap().len()
}

#[tokio::test]
async fn small_collections_have_the_order_of_redis() {
    require!(has_redis_7_0());
    let server = RedisServer::start();
    let (mut redis, mut ours) = (server.connect().await, new_client().await);
    let requests = "HSET h z 1 a 2 m 3; HSET h a 4; HDEL h z; HSET h z 5; HGETALL h; HKEYS h; HVALS h; HSCAN h 0 COUNT 1; \
        COPY h c; RENAME c d; HSCAN d 0 MATCH [az]; ZADD z 2 a 1 c 3 b; ZSCAN z 0 COUNT 1; SADD s 10 9 -1; SSCAN s 0";
    for request in requests.split("; ") {
        assert_eq!(ours.ask(request).await, redis.ask(request).await, "{request}");
    }
    for client in [&mut ours, &mut redis] {
        client.ask_long("SADD s", (11..400).map(|number| number.to_string())).await;
        client.ask_long("HSET h", (0..1000).rev().map(|number| format!("f{number}"))).await;
    }
    for request in ["SSCAN s 0", "HKEYS h", "HSCAN h 0"] {
        assert_eq!(ours.ask(request).await, redis.ask(request).await, "{request}");
    }
}

#[tokio::test]
async fn small_hash_with_a_long_value_is_scanned_in_pages() {
    let mut client = new_client().await;
    client.ask(&format!("HSET h a 1 b {}", "x".repeat(65))).await;
    let page = client.ask("HSCAN h 0 COUNT 1").await;
    assert!(page.ends_with(r#", ["a", "1"]]"#) && !page.starts_with(r#"["0""#), "{page}");
}

#[tokio::test]
async fn small_collection_has_no_rows() {
    let (_, db, mut client) = with_large_set().await;
    for request in ["HSET a f v", "RPUSH b x y", "SADD c m", "ZADD d 1 m"] {
        client.ask(request).await;
    }
    assert_eq!(db.prefix("!redis!s+1:").keys().collect_all().await.unwrap().len(), 0);
}

#[tokio::test]
async fn range_that_exceeds_a_log_entry_is_removed() {
    let mut client = new_client().await;
    for first in (0..8000).step_by(1000) {
        client
            .ask_long(
                "ZADD z",
                (first..first + 1000).flat_map(|it| [it.to_string(), format!("{:0<1000}", format!("{it}:"))]),
            )
            .await;
    }
    expect(&mut client, "ZREMRANGEBYSCORE z 1 7000 -> :7000\nZCOUNT z -inf +inf -> :1000").await;
}

#[tokio::test]
async fn renamed_collection_survives_a_new_value_under_its_old_key_and_moves_home() {
    let (kv, db, mut client) = with_large_set().await;
    let rows = count_rows(&db, "old").await;
    expect(&mut client, "EXPIRE old 1000 -> :1\nRENAME old new -> +OK\nSET old text -> +OK").await;
    // The store collects garbage in order, so it has passed the old key once these rows are gone.
    client.ask_long("SADD later", (0..200).map(|number| number.to_string())).await;
    client.ask("DEL later").await;
    wait_for_no_rows(&db, "!redis!s+5:later").await;
    assert_eq!((count_rows(&db, "old").await, count_rows(&db, "new").await), (rows, 0));

    start(kv).await;
    wait_for_no_rows(&db, "!redis!tw").await;
    assert_eq!((count_rows(&db, "old").await, count_rows(&db, "new").await), (0, rows));
    expect(&mut client, "ZRANK new m1000 -> :1000\nPERSIST new -> :1").await;
}

#[tokio::test]
async fn collection_that_is_deleted_before_it_has_moved_leaves_no_rows() {
    let (kv, db, mut client) = with_large_set().await;
    expect(&mut client, "RENAME old new -> +OK\nZREMRANGEBYRANK new 0 999 -> :1000\nZADD new 1 a -> :1\nDEL new -> :1")
        .await;
    start(kv).await;
    wait_for_no_rows(&db, "!redis!tw").await;
    wait_for_no_rows(&db, "!redis!s+").await;
}

#[tokio::test]
async fn clients_that_add_and_trim_cannot_outrun_the_sweeper() {
    let (_, db, mut client) = with_large_set().await;
    for _ in 0..10 {
        client.ask_long("RPUSH l", (0..1000).map(|number| number.to_string())).await;
        expect(&mut client, "LTRIM l -200 -1 -> +OK").await;
    }
    assert_eq!(count_rows(&db, "l").await, 1200);
}

#[tokio::test]
async fn rows_do_not_stay_under_a_key_with_other_roles() {
    let (kv, db, mut client) = with_large_set().await;
    for (name, role) in [("admin", UserRole::Admin), ("reader", UserRole::Read(Bytes::from("old")))] {
        let change = UserChange { roles: Some(vec![role]), has_certificate: Some(true), ..UserChange::default() };
        kv.users().unwrap().administer(UserCommand::Set { name: name.to_owned(), change }).await.unwrap();
    }
    expect(&mut client, "RENAME old older -> +OK").await;
    assert_eq!(count_rows(&db, "older").await, 0);
    expect(&mut client, "RENAME older secret -> +OK").await;
    assert!(count_rows(&db, "secret").await > 2 * LEN);
}

#[tokio::test]
async fn copied_head_gives_no_access_to_the_rows_of_a_renamed_collection() {
    let (_, db, mut client) = with_large_set().await;
    client.ask("RENAME old new").await;
    db.put("forged", db.get("new").await.unwrap().unwrap()).await.unwrap();
    for request in ["ZRANGE forged 0 1", "ZADD forged 1 m2", "RENAME forged other"] {
        assert!(client.ask(request).await.starts_with('-'), "{request}");
    }
    expect(&mut client, "DEL forged -> :1\nZSCORE new m2 -> \"2\"").await;
}

#[tokio::test]
async fn changes_without_rows_at_home_have_events_and_the_sweeper_has_none() {
    let cluster = cluster_in(19).await;
    let (kv, db, mut client) = add_large_set(cluster.node(0).kv()).await;
    let mut subscriber = Client::connect(start_follower(kv.clone()).await).await;
    subscriber.ask("PSUBSCRIBE __keyspace@0__:*").await;
    for request in ["ZREMRANGEBYRANK old 0 499", "RENAME old new", "ZADD new 1 a", "HSET h a 1", "EXPIRE h 1000"] {
        client.ask(request).await;
    }
    start(kv).await;
    wait_for_no_rows(&db, "!redis!tw").await;
    client.ask("SET end 1").await;
    for (key, event) in
        [("old", "zrem"), ("new", "zadd"), ("old", "del"), ("new", "zadd"), ("h", "hset"), ("end", "set")]
    {
        let message = subscriber.reply().await;
        assert!(message.ends_with(&format!(r#":{key}", "{event}"]"#)), "{key} {event}: {message}");
    }
}

#[tokio::test]
async fn c30_move_that_finds_no_room_does_not_hold_up_deletions() {
    let cluster = TestCluster::start(1).await;
    let (kv, long) = (cluster.node(0).kv(), "k".repeat(3000));
    let (db, mut client) = (Level::new(kv.clone()), Client::connect(start_follower(kv.clone()).await).await);
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        client.ask_long(&format!("RPUSH {key}"), (0..LEN).map(|number| number.to_string())).await;
    }
    for key in ["a", "b", "c", "d"] {
        expect(&mut client, &format!("RENAME {key} {key}{long} -> +OK")).await;
    }
    cluster.node(0).set_quota(cluster.node(0).data_size().map(|size| size.bytes)).await.unwrap();
    for key in ["e", "f", "g", "h"] {
        expect(&mut client, &format!("LTRIM {key} -1 -1 -> +OK")).await;
    }
    start(kv).await;
    for key in ["e", "f", "g", "h"] {
        cluster.wait_until("the trimmed rows are deleted", async || count_rows(&db, key).await == 1).await;
    }
    assert!(count_rows(&db, "a").await > 0);
}

#[tokio::test]
async fn small_value_limit_restricts_only_the_elements() {
    let limits = Limits { value_bytes_max: 1 << 10, ..Limits::default() };
    let kv = Arc::new(MemoryKv::with_limits(limits, Default::default()));
    let mut client = Client::connect(start(kv.clone()).await).await;
    for number in 0..100 {
        for request in ["HSET h {} 1", "SADD s {}", "ZADD z 1 {}", "RPUSH l {}"] {
            let reply = client.ask(&request.replace("{}", &format!("{number:040}"))).await;
            assert!(reply.starts_with(':'), "{request} with {number}: {reply}");
        }
    }
    // The entry lists the changed keys, for keyspace events.
    let script = "for i = 1, 300 do redis.call('sadd', 'small:' .. i, i) end";
    assert_eq!(client.ask(&format!("EVAL \"{script}\" 0")).await, "nil");
    let long = "k".repeat(1100);
    assert!(client.ask(&format!("HSET new field {long}")).await.starts_with("-ERR value too large"));
    // The new head and the claims contain the long key.
    assert_eq!(client.ask_long(&format!("SADD {long}"), (0..300).map(|it| it.to_string())).await, ":300");
    expect(&mut client, &format!("RENAME {long} {long}2 -> +OK\nSCARD {long}2 -> :300\nHLEN h -> :100")).await;
    wait_for_no_rows(&Level::new(kv), "!redis!s+1100:").await;
}

#[tokio::test]
async fn c30_rename_is_refused_if_the_rows_would_not_fit_under_the_new_key() {
    let cluster = TestCluster::start(1).await;
    let (node, long) = (cluster.node(0), "k".repeat(4000));
    let mut client = Client::connect(start(node.kv()).await).await;
    client.ask_long("RPUSH list", (0..LEN).map(|number| number.to_string())).await;
    node.set_quota(node.data_size().map(|size| size.bytes)).await.unwrap();
    let reply = client.ask(&format!("RENAME list {long}")).await;
    assert!(reply.starts_with("-OOM the collection needs"), "{reply}");
    expect(&mut client, &format!("RENAME list longer -> +OK\nLLEN longer -> :{LEN}")).await;
}
