//! The check and repair of damaged collections.

use std::sync::Arc;

use bytes::Bytes;
use coracle::testing::TestCluster;
use coracle_level::{Level, MemoryKv, Step, Transaction, procedure::CollectionHead, store::Kv};
use coracle_redis::check::{check, repair};

use crate::{
    common::{Client, start},
    lists::expect,
    migration::OldCluster,
};

async fn serve(kv: Arc<dyn Kv>) -> (Level, Client) {
    (Level::new(kv.clone()), Client::connect(start(kv).await).await)
}

/// Serves a cluster in format 9, where even the smallest collection has rows.
async fn serve_rows() -> (TestCluster, Level, Client) {
    let cluster = TestCluster::start_with(1, |_, builder| builder.options(|it| it.replica.format_max = 9)).await;
    let (db, client) = serve(cluster.node(0).kv()).await;
    (cluster, db, client)
}

async fn run(client: &mut Client, requests: &str) {
    for request in requests.split("; ") {
        assert!(!client.ask(request).await.starts_with('-'), "{request}");
    }
}

/// Returns the rows of the collection with a one-letter key, in the versioned layout.
async fn rows(db: &Level, key: &str) -> Vec<(Bytes, Bytes)> {
    db.prefix(format!("!redis!s+1:{key}")).collect_all().await.unwrap()
}

async fn write(db: &Level, then: impl IntoIterator<Item = Step>) {
    db.transact(Transaction { then: then.into_iter().collect(), ..Transaction::default() }).await.unwrap();
}

/// Runs `second` on the newest head and on the rows from before `first`, as the executor of 0.1.2 could. The store
/// then receives the changes of both.
async fn run_on_stale_rows(db: &Level, client: &mut Client, key: &str, first: &str, second: &str) {
    let replace = async |old: &[(Bytes, Bytes)], new: &[(Bytes, Bytes)]| {
        let deleted = old.iter().filter(|(row, _)| !new.iter().any(|(other, _)| row == other));
        let put = new.iter().filter(|row| !old.contains(row)).map(|(row, value)| Step::put(row.clone(), value.clone()));
        write(db, deleted.map(|(row, _)| Step::del(row.clone())).chain(put)).await;
    };
    let before = rows(db, key).await;
    run(client, first).await;
    let after = rows(db, key).await;
    replace(&after, &before).await;
    run(client, second).await;
    let last = rows(db, key).await;
    replace(&last, &after).await;
    replace(&before, &last).await;
}

/// Repairs everything, and returns the keys that were damaged.
async fn repair_all(db: &Level) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for (name, problems) in check(db).await.unwrap().damaged {
        let repair = repair(db, &name).await.unwrap();
        assert_eq!((repair.repaired, repair.remaining), (problems, Vec::new()));
        keys.push(name.key);
    }
    assert_eq!(check(db).await.unwrap().damaged, []);
    keys
}

async fn add_members(client: &mut Client, count: usize) {
    client.ask_long("ZADD z", (0..count).flat_map(|number| [number.to_string(), format!("m{number}")])).await;
}

#[tokio::test]
async fn no_sequence_of_commands_counts_as_damage() {
    let requests = "HSET h f# 1; HDEL h f#; HEXPIRE h 100# FIELDS 1 f#; HPEXPIRE h 1 FIELDS 1 f#; HPERSIST h FIELDS 1 f#; \
        SADD s #; SPOP s; LPUSH l # #; RPOP l; LREM l 0 #; LINSERT l BEFORE # x; ZADD z # n#; ZPOPMIN z 3; \
        ZREMRANGEBYRANK z # 1#; ZINCRBY z 100 m1#; XADD t * f v; XADD t MAXLEN 9 * f v; XGROUP CREATE t g# 0 MKSTREAM; \
        XREADGROUP GROUP g# c# COUNT 2 STREAMS t >; XAUTOCLAIM t g# c# 0 0; XGROUP DELCONSUMER t g# c#; \
        XGROUP DESTROY t g#; XGROUP SETID t g# 0; COPY z k# REPLACE; COPY t k# REPLACE; COPY h k# DB 3 REPLACE; DEL k#";
    let requests: Vec<&str> = requests.split("; ").collect();
    let old = OldCluster::start().await;
    for kind in ["list", "hash", "set", "zset"] {
        old.add(kind, &kind[..1], 0..9).await;
    }
    let report = check(&old.db()).await.unwrap();
    assert_eq!((report.damaged, report.collections), (Vec::new(), 4));
    let old = old.upgrade().await;
    for (kv, rounds) in [(Arc::new(MemoryKv::new()) as Arc<dyn Kv>, 30), (old.node(0).kv(), 5)] {
        let ((db, mut client), mut random) = (serve(kv).await, fastrand::Rng::with_seed(1));
        add_members(&mut client, 300).await;
        client.ask_long("SADD s", ["x".repeat(50_000)]).await;
        for _ in 0..rounds {
            for _ in 0..25 {
                let request = random.choice(&requests).unwrap().chars();
                client
                    .ask(&request.map(|it| if it == '#' { random.char('1'..'4') } else { it }).collect::<String>())
                    .await;
            }
            let report = check(&db).await.unwrap();
            assert_eq!((report.damaged, report.collections > 0), (Vec::new(), true));
        }
    }
}

#[tokio::test]
async fn staged_and_collectable_rows_are_not_damage() {
    let (db, mut client) = serve(Arc::new(MemoryKv::new())).await;
    run(&mut client, "SADD s a b").await;
    let guard = CollectionHead { version: u64::from_be_bytes(*b"staged.s"), body: b"" }.encode();
    let other_rows = ["!redis!s+1:sstaged.sec", "!redis!s+1:sgarbagesed", "!redis!s1:sdead"];
    let head = Step::put("s", db.get("s").await.unwrap().unwrap());
    write(&db, other_rows.map(|row| Step::put(row, "")).into_iter().chain([Step::put("!redis!gs", guard), head])).await;
    let report = check(&db).await.unwrap();
    assert_eq!((report.collections, report.damaged), (1, Vec::new()));
}

#[tokio::test]
async fn damage_from_stale_rows_is_repaired_in_each_type() {
    let (_cluster, db, mut client) = serve_rows().await;
    add_members(&mut client, 300).await;
    run(&mut client, "HSET h a 1 b 2; HEXPIRE h 1000 FIELDS 1 a; SADD s a b c; XADD t 1 f v; XADD t 2 f v").await;
    run(&mut client, "XGROUP CREATE t g 0; RPUSH l a b c d; ZADD y 1 a 2 b; EXPIRE z 1000").await;
    let read = |consumer| format!("XREADGROUP GROUP g {consumer} COUNT 1 STREAMS t >");
    for (key, first, second) in [
        ("h", "HEXPIRE h 2000 FIELDS 1 a; HSET h c 1", "HEXPIRE h 3000 FIELDS 1 a; HSET h c 2"),
        ("s", "SREM s a", "SREM s a"),
        ("t", &read("one"), &read("two")),
        ("y", "ZADD y 5 a", "ZREM y a"),
        ("z", "ZINCRBY z 1000 m0; ZREM z m1", "ZINCRBY z 2000 m0; ZREM z m1"),
    ] {
        run_on_stale_rows(&db, &mut client, key, first, second).await;
    }
    let list = rows(&db, "l").await;
    write(&db, [0, 2].map(|index| Step::del(list[index].0.clone()))).await;

    assert_eq!(repair_all(&db).await, ["h", "l", "s", "t", "y", "z"]);
    let script = r#"
        HLEN h -> :3
        LRANGE l 0 -1 -> ["b", "d"]
        SCARD s -> :2
        XPENDING t g -> [:1, "1-0", "1-0", [["two", "1"]]]
        XREADGROUP GROUP g one STREAMS t 0 -> [["t", []]]
        ZRANGE y 0 -1 WITHSCORES -> ["b", "2", "a", "5"]
        ZSCORE y a -> "5"
        ZCARD z -> :299
        ZRANK z m0 -> :298
        ZRANGE z 150 150 -> ["m152"]
        PERSIST z -> :1
        HPERSIST h FIELDS 2 a b -> [:1, :-1]
    "#;
    expect(&mut client, script).await;
}

#[tokio::test]
async fn key_without_elements_is_removed_and_undecodable_rows_stay() {
    let (_cluster, db, mut client) = serve_rows().await;
    run(&mut client, "ZADD z 1 a; SELECT 2; SADD s a").await;
    let set = db.prefix("!redis!s+11:!redis!d2:s").keys().collect_all().await.unwrap();
    write(&db, [Step::del(set[0].clone()), Step::put(rows(&db, "z").await[0].0.clone(), "bad")]).await;
    let (before, mut left) = (rows(&db, "z").await, Vec::new());
    for (name, _) in check(&db).await.unwrap().damaged {
        left.push((name.database, repair(&db, &name).await.unwrap().remaining.len()));
    }
    assert_eq!((left, rows(&db, "z").await), (vec![(0, 1), (2, 0)], before));
    assert_eq!(client.ask("EXISTS s").await, ":0");
}

#[tokio::test]
async fn first_layout_is_repaired_before_and_after_the_switch() {
    let old = OldCluster::start().await;
    let damage = async |db: &Level| {
        let list = db.prefix("!redis!l1:l").keys().collect_all().await.unwrap();
        write(db, [Step::del(list[2].clone()), Step::put("!redis!z1:z", "7")]).await;
    };
    old.add("list", "l", ["a", "b", "c", "d"]).await;
    old.add("zset", "z", ["a", "b"]).await;
    damage(&old.db()).await;
    assert_eq!(repair_all(&old.db()).await, ["l", "z"]);

    damage(&old.db()).await;
    let cluster = old.upgrade().await;
    let kv = cluster.node(0).kv();
    assert_eq!(repair_all(&Level::new(kv.clone())).await, ["l", "z"]);
    expect(&mut serve(kv).await.1, "LRANGE l 0 -1 -> [\"a\", \"d\"] \n ZCARD z -> :2").await;
}

#[tokio::test]
async fn repair_in_several_transactions_loses_no_concurrent_write() {
    let cluster = TestCluster::start(1).await;
    let (db, mut client) = serve(cluster.node(0).kv()).await;
    client.ask_long("RPUSH l", (0..4500).map(|number| number.to_string())).await;
    write(&db, [Step::del(rows(&db, "l").await[1].0.clone())]).await;
    let (name, _) = check(&db).await.unwrap().damaged.remove(0);
    let mut changes = db.watch(coracle_level::KeyRange::key("l")).await.unwrap();
    let push = async {
        for number in 4500..4503 {
            // The first change is a part of the repair, so the pushes arrive in the middle of it.
            futures_util::StreamExt::next(&mut changes).await.unwrap().unwrap();
            run(&mut client, &format!("RPUSH l {number}")).await;
        }
    };
    let (repaired, ()) = tokio::join!(repair(&db, &name), push);
    assert!(repaired.unwrap().changed_rows > 0);
    repair_all(&db).await;
    let expected: Vec<String> = (0..4503).filter(|number| *number != 1).map(|number| format!("\"{number}\"")).collect();
    assert!(client.ask("LRANGE l 0 -1").await == format!("[{}]", expected.join(", ")));
}

#[tokio::test]
async fn command_on_a_damaged_collection_names_the_check() {
    let (_cluster, db, mut client) = serve_rows().await;
    run(&mut client, "RPUSH l a b c").await;
    write(&db, [Step::del(rows(&db, "l").await[0].0.clone())]).await;
    let reply = client.ask("RPOPLPUSH l l").await + &client.ask("LPOP l 3").await;
    assert!(reply.contains("-ERR") && reply.contains("coracle verify"), "{reply}");
    assert_eq!(repair_all(&db).await, ["l"]);
    assert_eq!(client.ask("LLEN l").await, ":2");
}

#[tokio::test]
async fn list_with_gaps_keeps_them_and_gets_a_new_index() {
    let (db, mut client) = serve(Arc::new(MemoryKv::new())).await;
    client.ask_long("RPUSH l", (0..300).map(|number| number.to_string())).await;
    run(&mut client, "LREM l 1 100; LINSERT l AFTER 200 new").await;
    assert_eq!(check(&db).await.unwrap().damaged, []);
    write(&db, [Step::del(rows(&db, "l").await[5].0.clone())]).await;
    assert_eq!(repair_all(&db).await, ["l"]);
    expect(&mut client, "LLEN l -> :299\nLINDEX l 199 -> \"new\"").await;
}
