//! A running node whose key-value data gets flipped bits repairs itself, and never gives a wrong answer (P7, C31).

use std::{fs, io::Read, os::unix::fs::FileExt, path::Path};

use bytes::Bytes;
use coracle::{
    StoreOptions,
    level::{
        Level, Prefix, ReadAt,
        store::{Kv, KvExt},
    },
};
use coracle_tests::{
    cli::coracle,
    cluster::Cluster,
    http,
    load::Load,
    wait::{TIMEOUT, eventually},
};
use tokio::time::{Instant, timeout};

/// The data is several times larger than the cache of the smallest memory budget, so reads reach the file.
const KEYS: usize = 64;
const VALUE_BYTES: usize = 60_000;
const MARKER: &[u8] = b"the middle of a value";
const SMALL: [&str; 6] = ["--memory-budget", "1MiB", "--log-entries-max", "20", "--http", "127.0.0.1:0"];

fn key(number: usize) -> String {
    format!("key-{number:02}")
}

fn value(number: usize) -> Bytes {
    let half = vec![number as u8; VALUE_BYTES / 2];
    [&half[..], MARKER, &half[..]].concat().into()
}

async fn fill(level: &Level) {
    for number in 0..KEYS {
        level.put(key(number), value(number)).await.unwrap();
    }
}

/// Flips one bit in each value in the database file and its value log, while the node has them open.
fn flip_bits(directory: &Path) {
    let segments = fs::read_dir(directory.join("state.redb.values")).into_iter().flatten();
    let mut flipped = 0;
    for path in segments.map(|entry| entry.unwrap().path()).chain([directory.join("state.redb")]) {
        // The node may have collected the segment.
        let Ok(mut file) = fs::OpenOptions::new().read(true).write(true).open(&path) else { continue };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        for at in (0..bytes.len()).filter(|at| bytes[*at] == MARKER[0] && bytes[*at..].starts_with(MARKER)) {
            file.write_all_at(&[MARKER[0] ^ 1], at as u64).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped >= KEYS / 2, "only {flipped} values are in the files");
}

/// Reads all keys from one node. Returns whether it answered every read, and panics at a wrong answer.
async fn answers_all(node: &dyn Kv, at: ReadAt) -> bool {
    for number in 0..KEYS {
        let Ok(read) = node.get_many(at, vec![key(number).into()]).await else { return false };
        assert!(read.value[0].as_ref().is_some_and(|found| found.value == value(number)), "wrong {}", key(number));
    }
    true
}

#[tokio::test(flavor = "multi_thread")]
async fn p07_damaged_leader_and_follower_repair_themselves_under_load() {
    let mut cluster = Cluster::start(&SMALL);
    fill(&cluster.level()).await;
    let load = Load::start(cluster.level(), "counter");
    let first = cluster.leader();
    for damaged in [first, cluster.others(first)[0]] {
        let (node, client) = (&cluster.nodes[damaged], cluster.client_at(damaged));
        // From here on, even a stale read must see every key.
        let filled = cluster.status(cluster.leader())["commit"].as_u64().unwrap();
        eventually("the node has applied and flushed all keys", || {
            let status = cluster.status(damaged);
            if status["base"].as_u64().unwrap() >= filled { Ok(()) } else { Err(status.to_string()) }
        });
        flip_bits(&node.data);
        let deadline = Instant::now() + TIMEOUT;
        while !node.log().contains("rebuilt the damaged state") {
            assert!(Instant::now() < deadline, "deadline missed: no rebuild: {}", node.log_tail());
            answers_all(&client, ReadAt::Stale).await;
            answers_all(&client, ReadAt::Linearizable).await;
        }
        assert!(answers_all(&client, ReadAt::Stale).await);
        assert!(node.data.join("state.aside").exists(), "the damaged data is kept");
        let metrics = http::get(&http::address_of(node), "/metrics");
        assert!(metrics.lines().any(|line| line.starts_with("coracle_state_rebuilds_total") && line.ends_with(" 1")));
        load.wait_for_progress();
    }
    load.stop().await;
    let file = cluster.folder().join("backup").display().to_string();
    cluster.cli(&["backup", &file]).expect(0);
    assert_eq!(coracle(["backup", "--verify", &file, "--json"]).expect(0).json()["keys"], KEYS + 1);
    assert!(cluster.nodes.iter_mut().all(|node| node.exit_status().is_none()), "a process has exited");
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuilding_node_raises_the_corrupt_alarm_until_it_has_finished() {
    let cluster = Cluster::start(&[&SMALL[..], &["--etcd"]].concat());
    fill(&cluster.level()).await;
    eventually("the node has flushed most keys", || {
        let status = cluster.status(0);
        if status["base"].as_u64().unwrap() >= 40 { Ok(()) } else { Err(status.to_string()) }
    });
    // Without its peers, the node cannot finish.
    cluster.nodes[1..].iter().for_each(|node| node.signal("STOP"));
    flip_bits(&cluster.nodes[0].data);
    let (client, deadline) = (cluster.client_at(0), Instant::now() + TIMEOUT);
    while !cluster.nodes[0].log().contains("the state is damaged") {
        assert!(Instant::now() < deadline, "deadline missed: no rebuild: {}", cluster.nodes[0].log_tail());
        let _ = timeout(TIMEOUT / 100, answers_all(&client, ReadAt::Stale)).await;
    }
    http::wait_for_etcd_health(&cluster.nodes[0], "ALARM CORRUPT");
    cluster.nodes[1..].iter().for_each(|node| node.signal("CONT"));
    cluster.nodes.iter().for_each(|node| http::wait_for_etcd_health(node, ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn p07_single_node_without_its_whole_log_fails_the_backup_and_names_the_next_step() {
    let mut cluster = Cluster::with_nodes(1, &SMALL);
    fill(&cluster.level()).await;
    eventually("the node has flushed most keys", || {
        let status = cluster.status(0);
        if status["base"].as_u64().unwrap() >= 40 { Ok(()) } else { Err(status.to_string()) }
    });
    flip_bits(&cluster.nodes[0].data);
    let file = cluster.folder().join("backup");
    assert_ne!(cluster.cli(&["backup", &file.display().to_string()]).code, Some(0));
    assert!(!file.exists(), "an incomplete backup was published");
    assert_eq!(cluster.nodes[0].wait().code(), Some(65));
    let log = cluster.nodes[0].log();
    assert!(log.contains("cannot rebuild the damaged state") && log.contains("\n  coracle restore"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c31_embedded_node_replays_its_log_and_keeps_its_handles_and_watches() {
    let folder = tempfile::tempdir().unwrap();
    let start = || {
        let builder =
            coracle::Node::builder().address("/memory/7331").storage(format!("file:{}", folder.path().display()));
        builder.store_options(StoreOptions::default().memory_budget(1 << 20)).build()
    };
    let node = start().await.unwrap();
    fill(&node.db()).await;
    // A shutdown flushes the state, and leaves the log as it is.
    node.shutdown().await;
    drop(node);
    let node = start().await.unwrap();
    let db = node.db();
    let mut watch = db.watch(Prefix("watched")).await.unwrap();
    flip_bits(folder.path());
    for number in 0..KEYS {
        assert!(db.get(key(number)).await.unwrap() == Some(value(number)), "wrong {}", key(number));
    }
    assert_eq!(node.measurements().state_rebuilds, 1);
    db.put("watched", "v").await.unwrap();
    let changes = timeout(TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(changes.changes[0].key(), "watched");
    node.shutdown().await;
}
