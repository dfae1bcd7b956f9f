//! The longest keys, names and replies that clients can cause stop no node, on any built-in store (C34).

use bytes::Bytes;
use coracle::{
    MemoryNetwork,
    level::store::KvExt,
    level::{
        Error, Expiry, HandleOptions, Level, Step, Transaction,
        collections::{Ranked, Score},
        history::{HistoryCommand, Retention},
        machine::read_backup,
        store::{IdempotencyKey, Limits, SessionLimits, WriteRequest},
    },
};
use coracle_core::FORMAT_MAX;
use coracle_tests::{
    cluster::Cluster,
    redis::Redis,
    scope::{has_redis, require, runs_long_tests},
    wait::TIMEOUT,
};

use crate::{format_hold::connect, rolling_upgrade::restart_with};

/// Commands that build rows from the key `K`, the name `N` and the stream group or consumer `G`. Most run twice, so
/// that the history keeps a row.
const WRITES: [&str; 18] = [
    "SADD K1 N other",
    "SREM K1 N",
    "SADD K1 N",
    "HSET K2 N 1",
    "HINCRBY K2 N 1",
    "HEXPIRE K2 3600 FIELDS 1 N",
    "ZADD K3 1 N",
    "ZINCRBY K3 1 N",
    "RPUSH K4 N N",
    "LPOP K4",
    "XADD K5 1-1 N N",
    "XGROUP CREATE K5 G 0",
    "XREADGROUP GROUP G G STREAMS K5 >",
    "XACK K5 G 1-1",
    "COPY K3 K6",
    "RENAME K6 K7",
    "SUNIONSTORE K8 K1",
    "EXPIRE K8 3600",
];
const READS: [(&str, u64); 6] =
    [("SISMEMBER K8 N", 1), ("HGET K2 N", 2), ("ZSCORE K7 N", 2), ("ZRANK K3 N", 0), ("LLEN K4", 1), ("XLEN K5", 1)];
/// Name sizes around sled's row size, and around the size above which names are hashed.
const NAME_BYTES: [usize; 4] = [1, 7000, 48 << 10, (48 << 10) + 1];

/// Builds a command from zero bytes, which take the most room in the history.
fn command(line: &str, name_bytes: usize) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    for word in line.split(' ') {
        command.arg(match word {
            "N" => vec![0; name_bytes],
            "G" => vec![0; name_bytes.min(16 << 10)],
            key if key.starts_with('K') => format!("{:\0>4096}", format!("{key}-{name_bytes}")).into_bytes(),
            word => word.into(),
        });
    }
    command
}

async fn enable_history(db: &Level) {
    db.change_history(HistoryCommand::Enable(Retention::default())).await.unwrap();
}

async fn check_collections(storage: &str) {
    let mut cluster =
        Cluster::configured(1, &["--redis", "127.0.0.1:0"], |nodes| nodes[0].storage = Some(storage.to_owned()));
    enable_history(&cluster.level()).await;
    let mut redis = connect(&cluster.nodes[0]);
    for bytes in NAME_BYTES {
        for line in WRITES {
            assert_eq!(command(line, bytes).exec(&mut redis), Ok(()), "{line}, {bytes} bytes");
        }
    }
    cluster.cli(&["snapshot", "--timeout=50s"]).expect(0);
    if storage != "memory:" {
        restart_with(&mut cluster, 0, None);
    }
    cluster.cli(&["verify", "--timeout=50s"]).expect(0);
    let mut redis = connect(&cluster.nodes[0]);
    for bytes in NAME_BYTES {
        for (line, expected) in READS {
            assert_eq!(command(line, bytes).query(&mut redis), Ok(expected), "{line}, {bytes} bytes");
        }
    }
}

/// Starts a node with the highest limits that an application can set.
async fn embed(storage: &str, format: u32) -> coracle::Node {
    let builder = coracle::Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage(storage);
    let builder = builder.limits(Limits::CEILING, SessionLimits::default()).command_timeout(TIMEOUT);
    let builder = builder.handle_options(HandleOptions { deadline: TIMEOUT, ..HandleOptions::default() });
    builder.hold_format(format).build().await.unwrap()
}

async fn check_keys(storage: &str) {
    let node = embed(storage, FORMAT_MAX).await;
    let db = node.db();
    enable_history(&db).await;
    let key = Bytes::from(vec![0; Limits::CEILING.key_bytes_max]);
    let value = Bytes::from(vec![7; 5 << 20]);
    db.put_with(key.clone(), "old", Expiry::After(100 * TIMEOUT)).await.unwrap();
    db.put(key.clone(), value.clone()).await.unwrap();
    node.snapshot().await.unwrap();
    assert!(db.prefix("").collect_all().await.unwrap() == [(key.clone(), value)]);
    db.del(key.clone()).await.unwrap();
    assert_eq!(db.get(key).await, Ok(None));
    node.shutdown().await;
}

async fn check(storage: impl Fn(&str) -> String) {
    check_collections(&storage("collections")).await;
    check_keys(&storage("keys")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c34_longest_rows_fit_in_files() {
    let folder = tempfile::tempdir().unwrap();
    check(|name| format!("file:{}/{name}", folder.path().display())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c34_longest_rows_fit_in_sled() {
    let folder = tempfile::tempdir().unwrap();
    check(|name| format!("sled:{}/{name}", folder.path().display())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c34_longest_rows_fit_in_memory() {
    check(|_| "memory:".to_owned()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c34_longest_rows_fit_in_redis() {
    require!(has_redis());
    let redis = Redis::start();
    check(|name| redis.url(name)).await;
}

/// Fills a ranking with 600 names of 60 KB, and asks for all of them while removing them in a session.
async fn remove_huge_ranking(node: &coracle::Node) -> Error {
    let request = |then| WriteRequest::Transaction(Transaction { then, ..Transaction::default() });
    for part in 0..10_u8 {
        let rank = |number| {
            let name = [&[part, number][..], &[7; 60_000]].concat().into();
            Step::Rank { ranking: "r".into(), name, score: Some(Score::new(1.0)) }
        };
        node.kv().update(request((0..60).map(rank).collect()), None).await.unwrap();
    }
    let once = IdempotencyKey { session: node.kv().open_session().await.unwrap(), sequence: 1, floor: 0 };
    let step = Step::Unrank { ranking: "r".into(), members: Ranked::Ranks(0, -1), values: true };
    node.kv().update(request(vec![step]), Some(once)).await.map(drop).unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_no_reply_can_hold_are_not_removed() {
    require!(runs_long_tests());
    let node = embed("memory:", FORMAT_MAX).await;
    let error = remove_huge_ranking(&node).await;
    assert!(matches!(error, Error::LimitExceeded { .. }), "{error}");
    assert_eq!(node.db().get("r").await.unwrap().unwrap(), "600");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_backup_with_a_huge_reply_from_format_15_is_readable() {
    require!(runs_long_tests());
    let node = embed("memory:", 15).await;
    remove_huge_ranking(&node).await;
    let found = node.db().get("r").await;
    assert!(!matches!(found, Err(Error::Unavailable(_))), "deadline missed: the entry is applied: {found:?}");
    assert_eq!(found, Ok(None), "the entry keeps its result");
    let mut backup = Vec::new();
    let mut source = node.kv().backup().await.unwrap();
    while let Some(piece) = source.read(1 << 20).unwrap() {
        backup.extend_from_slice(&piece);
    }
    assert!(backup.len() > 36_000_000);
    read_backup(&mut &backup[..], |_| Ok(())).unwrap();
}
