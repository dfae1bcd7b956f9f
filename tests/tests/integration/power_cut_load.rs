//! The power of a whole cluster is cut under a load of large values. All nodes start again, and each acknowledged write
//! survives.

use std::{
    env,
    io::{self, Write},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle::level::Level;
use coracle_tests::{cluster::Cluster, files, node::Node, power::Rig, rng::SeededRng, scope::skip};
use tokio::{task::JoinHandle, time};

/// Number of power cuts, unless `CORACLE_POWER_CUTS` sets another one. With that variable, the test fails on machines
/// that do not support it.
const CUTS: usize = 4;
const DISK_BYTES: u64 = 4 << 30;
/// Maximum time from the growth of a file, or the start of a transfer, to the cut.
const GROWTH_MS: usize = 300;
/// Names of the key-value data: in the default storage, in that of version 0.1.0, and in sled.
const DATA: [&str; 4] = ["state.redb", "state.redb.values", "state", "db"];
/// Number of values that are checked after a cut. Reading more would take most of the time.
const CHECKED: usize = 8000;

/// Nodes whose power is cut, and the load on them.
struct Load {
    nodes: usize,
    writers: usize,
    /// Number of keys of each writer. All values together are larger than any buffer.
    keys: usize,
    value_bytes: usize,
    /// The log's limits are low, so that there are many snapshots and flushes.
    log_entries_max: &'static str,
    log_bytes_max: usize,
    /// Maximum time before a cut.
    pause_ms: usize,
}

/// After a second, a node that has restarted needs a snapshot.
const CLUSTER: Load = Load {
    nodes: 3,
    writers: 32,
    keys: 250,
    value_bytes: 7000,
    log_entries_max: "500",
    log_bytes_max: 2_000_000,
    pause_ms: 2500,
};
/// Large writes to the log lead to few commits of the file system, which would also make unsynced changes of other
/// files durable.
const SINGLE: Load = Load { nodes: 1, writers: 512, keys: 117, log_bytes_max: 16 << 20, pause_ms: 900, ..CLUSTER };
/// Flushes with this many rows go through the journal, and are merged in several transactions.
const SMALL_VALUES: Load = Load { keys: 1000, value_bytes: 200, log_entries_max: "20000", ..SINGLE };
const SMALL_CLUSTER: Load = Load { writers: 128, keys: 1000, value_bytes: 200, ..CLUSTER };

/// Small values need a release build and many cuts to write enough rows.
fn has_small_values() -> bool {
    env::var("CORACLE_POWER_VALUES").is_ok_and(|values| values == "small")
}

/// Number of the last attempted and of the last acknowledged write to a key.
#[derive(Clone, Copy, Debug, Default)]
struct Written {
    attempted: u64,
    acknowledged: u64,
}

type Ledger = Arc<Mutex<Vec<Written>>>;

fn key(writer: usize, key: usize) -> String {
    format!("{writer:03}/{key:05}")
}

/// Returns a value that contains the number of its write. No part of it occurs in another value.
fn value(writer: usize, key: usize, write: u64, bytes: usize) -> Bytes {
    let mut value = format!("{write} {writer} {key} ").into_bytes();
    let mut state = (write << 32) ^ ((writer as u64) << 24) ^ key as u64;
    while value.len() < bytes {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        value.extend_from_slice(&state.to_le_bytes());
    }
    value.into()
}

/// Writes to random keys until it is aborted.
async fn write(level: Level, writer: usize, ledger: Ledger, mut state: u64, value_bytes: usize) {
    loop {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let (chosen, next) = {
            let mut ledger = ledger.lock().unwrap();
            let chosen = (state >> 33) as usize % ledger.len();
            ledger[chosen].attempted += 1;
            (chosen, ledger[chosen].attempted)
        };
        level.put(key(writer, chosen), value(writer, chosen, next, value_bytes)).await.unwrap();
        ledger.lock().unwrap()[chosen].acknowledged = next;
    }
}

/// Checks that each key has its last acknowledged value, or one from a later attempt.
/// With many keys, it checks other writers after each cut, and all of them after the last one.
async fn check(level: &Level, ledgers: &[Ledger], value_bytes: usize, cut: usize, is_last: bool) {
    let parts = (ledgers.len() * ledgers[0].lock().unwrap().len()).div_ceil(CHECKED);
    let parts = if is_last { 1 } else { parts };
    for (writer, ledger) in ledgers.iter().enumerate().filter(|(writer, _)| (writer + cut).is_multiple_of(parts)) {
        let found = level.prefix(format!("{writer:03}/")).collect_all().await.unwrap();
        let mut found = found.into_iter().peekable();
        for (number, written) in ledger.lock().unwrap().iter_mut().enumerate() {
            let entry = found.next_if(|(found, _)| *found == key(writer, number));
            let write = entry.map_or(0, |(_, found)| {
                let write = found.split(|byte| *byte == b' ').next().unwrap();
                let write = std::str::from_utf8(write).unwrap().parse().unwrap();
                assert!(
                    found == value(writer, number, write, value_bytes),
                    "cut {cut}: key {number} of {writer} is damaged"
                );
                write
            });
            assert!(
                (written.acknowledged..=written.attempted).contains(&write),
                "cut {cut}: key {number} of {writer} has write {write}, expected {written:?}"
            );
            written.acknowledged = write;
        }
        assert!(found.next().is_none(), "cut {cut}: there are keys that were never written");
    }
}

/// Stores the nodes' data on the disk whose power is cut. `CORACLE_POWER_STORAGE=sled` uses sled instead of files, for
/// comparison.
fn store_on(rig: &Rig, nodes: &mut [Node]) {
    for node in nodes {
        node.store_in_files(rig.folder().join(&node.name), "");
        if env::var("CORACLE_POWER_STORAGE").is_ok_and(|storage| storage == "sled") {
            node.store_in_sled();
        }
    }
}

/// Waits for up to a second until the file with the key-value data grows. Returns whether it has.
///
/// This is the worst moment for a cut. A store that overwrites the old copies of moved data, although it has not synced
/// the new length of the file, loses both.
async fn wait_for_growth(node: &Node) -> bool {
    let len = || DATA.iter().map(|name| files::total_len(&node.data.join(name))).sum::<u64>();
    let (before, end) = (len(), Instant::now() + Duration::from_secs(1));
    while len() <= before && Instant::now() < end {
        time::sleep(Duration::from_millis(1)).await;
    }
    len() > before
}

/// Returns whether the node has begun to receive a snapshot, and has not installed it yet.
fn is_receiving(node: &Node) -> bool {
    let log = node.log_since_start();
    log.rfind("receiving a snapshot") > log.rfind("installed a snapshot")
}

/// Waits for the moment of a cut. Meanwhile, kills one of several nodes and starts it again.
/// Returns whether that node is receiving a snapshot, or the data of a single node has grown.
async fn wait_for_moment(cluster: &mut Cluster, pause: Duration, rng: &mut SeededRng) -> bool {
    let restarted = rng.below(cluster.nodes.len());
    if cluster.nodes.len() == 1 {
        time::sleep(pause).await;
        let has_grown = wait_for_growth(&cluster.nodes[0]).await;
        time::sleep(Duration::from_millis(rng.below(GROWTH_MS) as u64)).await;
        return has_grown;
    }
    time::sleep(pause / 2).await;
    cluster.nodes[restarted].kill();
    cluster.nodes[restarted].wait();
    time::sleep(Duration::from_millis(500)).await;
    let node = &mut cluster.nodes[restarted];
    node.start();
    // The cut may happen during the start, or later. In half of the rounds, it interrupts a snapshot if there is one.
    let (is_aimed, end) = (rng.below(2) == 0, Instant::now() + pause / 2);
    let end = if is_aimed { end + Duration::from_secs(2) } else { end };
    while Instant::now() < end && !(is_aimed && is_receiving(node)) {
        time::sleep(Duration::from_millis(5)).await;
    }
    time::sleep(Duration::from_millis(rng.below(GROWTH_MS) as u64)).await;
    is_receiving(node)
}

/// Cuts the power again and again, in part at the moments of [`wait_for_moment`], and checks the data after each cut.
/// Skips this on machines that do not support it.
async fn cut_power(load: Load) {
    let Load { nodes, writers, keys, value_bytes, log_entries_max, log_bytes_max, pause_ms } = load;
    let mut rig = match Rig::with_disk(DISK_BYTES) {
        Ok(rig) => rig,
        Err(missing) => {
            assert!(env::var_os("CORACLE_POWER_CUTS").is_none(), "this machine does not support power cuts: {missing}");
            return skip("loop-mounts", &missing);
        }
    };
    let cuts = env::var("CORACLE_POWER_CUTS").map_or(CUTS, |cuts| cuts.parse().unwrap());
    let log_bytes = log_bytes_max.to_string();
    let limits = ["--log-entries-max", log_entries_max, "--log-bytes-max", &log_bytes];
    let mut rng = SeededRng::from_env();
    let mut cluster = Cluster::configured(nodes, &limits, |nodes| store_on(&rig, nodes));
    let ledgers: Vec<Ledger> = (0..writers).map(|_| Arc::new(Mutex::new(vec![Written::default(); keys]))).collect();
    let mut at_moment = 0;
    for cut in 0..cuts {
        let level = cluster.level();
        let start = |(writer, ledger): (usize, &Ledger)| {
            tokio::spawn(write(level.clone(), writer, ledger.clone(), (cut * writers + writer) as u64, value_bytes))
        };
        let writing: Vec<JoinHandle<()>> = ledgers.iter().enumerate().map(start).collect();
        let pause = Duration::from_millis(rng.below(pause_ms + 1) as u64);
        at_moment += usize::from(wait_for_moment(&mut cluster, pause, &mut rng).await);
        // After the cut, the processes run for a moment and acknowledge writes that are lost. These do not count.
        let before: Vec<Vec<Written>> = ledgers.iter().map(|ledger| ledger.lock().unwrap().clone()).collect();
        rig.cut(|| cluster.kill_all());
        for writer in writing {
            writer.abort();
            assert!(writer.await.unwrap_err().is_cancelled(), "a writer failed before the cut");
        }
        for (ledger, before) in ledgers.iter().zip(before) {
            for (written, before) in ledger.lock().unwrap().iter_mut().zip(before) {
                written.acknowledged = before.acknowledged;
            }
        }
        store_on(&rig, &mut cluster.nodes);
        cluster.restart_all();
        check(&cluster.level(), &ledgers, value_bytes, cut, cut + 1 == cuts).await;
    }
    let written: u64 =
        ledgers.iter().flat_map(|ledger| ledger.lock().unwrap().clone()).map(|key| key.acknowledged).sum();
    let _ = writeln!(
        io::stderr(),
        "{cuts} power cuts, {at_moment} of them while a node was receiving a snapshot, or after its data had grown; {written} acknowledged writes"
    );
    assert!(nodes > 1 || at_moment > 0, "the data did not grow");
    assert!(written > 100 * cuts as u64, "the writers made too little progress: {written}");
}

#[tokio::test(flavor = "multi_thread")]
async fn p01_cluster_keeps_acknowledged_writes_after_power_cuts_under_load() {
    cut_power(if has_small_values() { SMALL_CLUSTER } else { CLUSTER }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p01_node_keeps_acknowledged_writes_after_power_cuts_while_its_data_grows() {
    cut_power(if has_small_values() { SMALL_VALUES } else { SINGLE }).await;
}
