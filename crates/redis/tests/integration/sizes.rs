//! Commands and background work whose method depends on the size of the data.

use std::sync::Arc;

use coracle::testing::TestCluster;
use coracle_level::{
    Change, KeyRange, Level, MemoryKv,
    history::{HistoryCommand, Retention},
    procedure::CLAIMS,
    store::{KvExt, WriteRequest},
};
use coracle_redis::check::check;
use coracle_test_scope::{require, runs_long_tests};
use tokio::time::timeout;

use crate::{
    common::{Client, DEADLINE, start},
    hashes::{start_follower, wait_for_no_rows},
};

/// Runs a command in one script, for each `i` from 1 to `count`.
async fn repeat(client: &mut Client, count: usize, arguments: &str) {
    let reply = client.ask(&format!(r#"EVAL "for i = 1, {count} do redis.call({arguments}) end" 0"#)).await;
    assert_eq!(reply, "nil", "{arguments}");
}

#[tokio::test]
async fn c33_small_changes_to_many_packed_hashes_fit_into_one_entry() {
    for format in [15, 19] {
        let cluster = TestCluster::start_with(1, move |_, builder| {
            builder.options(|it| {
                it.replica.format_max = format;
                it.replica.command_bytes_max = 2200 << 10;
            })
        })
        .await;
        let mut client = Client::connect(start(cluster.node(0).kv()).await).await;
        for first in [0, 300] {
            repeat(&mut client, 300, &format!("'HSET', {first} + i, 'z', 9, 'y', '', 'a', string.rep('v', 4000)"))
                .await;
        }
        repeat(&mut client, 600, "'HINCRBY', i, 'z', 1").await;
        repeat(&mut client, 600, "'HDEL', i, 'y'").await;
        // Without edits, the hashes are unpacked.
        assert_eq!(client.ask("HKEYS 600").await, if format == 19 { r#"["z", "a"]"# } else { r#"["a", "z"]"# });
        repeat(&mut client, 600, "'HSET', i, 'b', string.rep('v', 100)").await;
        assert_eq!(client.ask("HMGET 1 z y").await, r#"["10", nil]"#);
        assert_eq!(client.ask("HSTRLEN 600 a").await, ":4000");
        assert_eq!(check(&Level::new(cluster.node(0).kv())).await.unwrap().damaged, []);
    }
}

/// Returns a store with history and without a sweeper, whose key `k` has `count` elements of 1.5 MB.
async fn with_large_elements(add: &str, count: usize) -> (Arc<MemoryKv>, Client) {
    let kv = Arc::new(MemoryKv::new());
    let mut client = Client::connect(start_follower(kv.clone()).await).await;
    for number in 1..=count {
        client.ask_long(&add.replace('#', &number.to_string()), ["v".repeat(1_500_000)]).await;
    }
    kv.update(WriteRequest::History(HistoryCommand::Enable(Retention::default())), None).await.unwrap();
    (kv, client)
}

fn numbers(count: usize) -> String {
    Vec::from_iter((1..=count).map(|number| number.to_string())).join(" ")
}

#[tokio::test]
async fn large_expired_fields_are_purged_in_several_entries() {
    let (kv, mut client) = with_large_elements("HSET k #", 4).await;
    client.ask(&format!("HPEXPIRE k 1 FIELDS 4 {}", numbers(4))).await;
    let mut heads = Level::new(kv.clone()).watch(KeyRange::key("k")).await.unwrap();
    start(kv).await;
    let mut next = async || timeout(DEADLINE, heads.next()).await.unwrap().unwrap().unwrap().changes;
    assert!(matches!(next().await[..], [Change::Put { .. }]), "the first entry leaves a field");
    assert!(matches!(next().await[..], [Change::Deleted { .. }]));
}

#[tokio::test]
async fn c33_trim_of_a_few_large_elements_leaves_their_rows_to_the_sweeper() {
    let (kv, mut client) = with_large_elements("RPUSH k", 14).await;
    let db = Level::new(kv);
    assert_eq!(client.ask("LTRIM k 12 -1").await, "+OK");
    assert_eq!(client.ask("LLEN k").await, ":2");
    assert_eq!(db.prefix(CLAIMS).keys().collect_all().await.unwrap().len(), 1);
    assert_eq!(check(&db).await.unwrap().damaged, []);
}

#[tokio::test]
async fn expired_fields_beyond_the_read_limit_are_purged() {
    require!(runs_long_tests());
    let (kv, mut client) = with_large_elements("HSET k #", 92).await;
    client.ask(&format!("HPEXPIRE k 1 FIELDS 92 {}", numbers(92))).await;
    start(kv).await;
    client.ask_until("EXISTS k", ":0").await;
}

#[tokio::test]
async fn c33_trim_beyond_the_read_limit_keeps_the_ttl() {
    require!(runs_long_tests());
    let (kv, mut client) = with_large_elements("RPUSH k", 92).await;
    client.ask("EXPIRE k 9999").await;
    assert_eq!(client.ask("LTRIM k 90 -1").await, "+OK");
    assert_eq!(client.ask("LLEN k").await, ":2");
    assert_eq!(client.ask("PERSIST k").await, ":1");
    assert_eq!(check(&Level::new(kv)).await.unwrap().damaged, []);
}

#[tokio::test]
async fn c33_removal_of_a_few_large_fields_stays_within_the_read_limit() {
    // With history, an entry cannot replace 90 of them.
    let (kv, mut client) = with_large_elements("HSET k #", 92).await;
    client.ask("EXPIRE k 9999").await;
    assert_eq!(client.ask(&format!("HDEL k {}", numbers(90))).await, ":90");
    assert_eq!(client.ask("HLEN k").await, ":2");
    assert_eq!(client.ask("PERSIST k").await, ":1");
    assert_eq!(check(&Level::new(kv)).await.unwrap().damaged, []);
}

#[tokio::test]
async fn damaged_hash_does_not_stop_the_purging_of_others() {
    let kv = Arc::new(MemoryKv::new());
    let db = Level::new(kv.clone());
    let mut client = Client::connect(start_follower(kv.clone()).await).await;
    for request in
        ["HSET old f v", "HEXPIRE old 9999 FIELDS 1 f", "RENAME old a", "HSET b f v", "HPEXPIRE b 1 FIELDS 1 f"]
    {
        client.ask(request).await;
    }
    // The hash loses its claims and its alarm.
    for prefix in ["!redis!tw", "!redis!taa"] {
        for row in db.prefix(prefix).keys().collect_all().await.unwrap() {
            db.del(row).await.unwrap();
        }
    }
    start(kv).await;
    wait_for_no_rows(&db, "b").await;
}
