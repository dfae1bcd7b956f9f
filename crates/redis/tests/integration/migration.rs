//! Collections that cluster format 3 has stored, and their conversion.

use std::time::Duration;

use bytes::Bytes;
use coracle::testing::TestCluster;
use coracle_level::{Expiry, Level, Step, Transaction, collections::Score, procedure::CollectionHead};

use crate::{
    common::{Client, new_client, start},
    hashes::wait_for_no_rows,
    lists::expect,
};

/// A cluster in format 3, which takes collections in the first layout.
pub(crate) struct OldCluster(TestCluster);

impl OldCluster {
    pub(crate) async fn start() -> OldCluster {
        OldCluster(TestCluster::start_with(1, |_, builder| builder.options(|it| it.replica.format_max = 3)).await)
    }

    pub(crate) fn db(&self) -> Level {
        Level::new(self.0.node(0).kv())
    }

    /// Stores a collection with the steps that the Redis port used. A sorted set's scores are its members' positions.
    pub(crate) async fn add(&self, kind: &str, key: &str, names: impl IntoIterator<Item = impl ToString>) {
        let prefix = format!("!redis!{}{}:{key}", &kind[..1], key.len());
        let element = |(position, name): (u32, String)| match kind {
            "list" => Step::Push { list: prefix.clone().into(), value: name.into(), front: false },
            "zset" => {
                let score = Some(Score::new(position.into()));
                Step::Rank { ranking: prefix.clone().into(), name: name.into(), score }
            }
            "hash" => Step::put(format!("{prefix}{name}"), position.to_string()),
            _ => Step::put(format!("{prefix}{name}"), ""),
        };
        let marker = Step::put(key, format!("\0redis {kind}\0"));
        let elements = (0..).zip(names.into_iter().map(|name| name.to_string())).map(element);
        let then = [marker].into_iter().chain(elements).collect();
        self.db().transact(Transaction { then, ..Transaction::default() }).await.unwrap();
    }

    /// Restarts the node with this version.
    pub(crate) async fn upgrade(self) -> TestCluster {
        self.0.reconfigure(|_, builder| builder);
        self.0.stop(0).await;
        self.0.restart(0).await;
        self.0
    }
}

#[tokio::test]
async fn both_layouts_give_the_same_replies() {
    let cluster = OldCluster::start().await;
    for kind in ["list", "hash", "set", "zset"] {
        cluster.add(kind, &kind[..1], ["a", "b", "c", "d"]).await;
    }
    let cluster = cluster.upgrade().await;
    let mut old = Client::connect(start(cluster.node(0).kv()).await).await;
    let mut new = new_client().await;
    for request in ["RPUSH l a b c d", "HSET h a 0 b 1 c 2 d 3", "SADD s a b c d", "ZADD z 0 a 1 b 2 c 3 d"] {
        new.ask(request).await;
    }
    let requests = "LRANGE l 0 -1; SADD l a; LPUSH l z; RPOP l 2; LINSERT l AFTER a y; LREM l 1 b; LTRIM l 1 -1; \
        LPOP l 9; LPOP l; HLEN h; RPOP h; HINCRBY h a 2; HEXPIRE h 100 FIELDS 1 b; HDEL h c x; HGETALL h; HDEL h a b d; \
        SCARD s; SREM s a x; SUNIONSTORE s s; ZADD s 1 a; ZRANK z c; ZADD z NX 9 a; ZADD z 7 a 4 e; \
        ZRANGE z 0 -1 WITHSCORES; ZREM z a x; EXISTS l h s z";
    for request in requests.split("; ") {
        assert_eq!(old.ask(request).await, new.ask(request).await, "{request}");
    }
}

#[tokio::test]
async fn c26_collections_are_converted_after_the_switch_and_dead_rows_are_deleted() {
    let old = OldCluster::start().await;
    old.add("zset", "z", (0..300).map(|number| format!("m{number}"))).await;
    old.add("set", "dead", 0..2500).await;
    old.add("hash", "h", ["a", "b"]).await;
    old.add("list", "l", ["a", "b", "c"]).await;
    old.db().put_with("h", "\0redis hash\0", Expiry::After(Duration::from_secs(1000))).await.unwrap();
    old.db().put("dead", "text").await.unwrap();

    let cluster = old.upgrade().await;
    let kv = cluster.node(0).kv();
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
