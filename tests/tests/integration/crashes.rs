//! All nodes are killed repeatedly while clients write. Each acknowledged write survives, and takes effect once.

use std::{
    collections::BTreeMap,
    env,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::Client,
    level::{
        Error, Level,
        machine::wire::{Op, Txn},
        store::KvExt,
    },
};
use coracle_tests::{cluster::Cluster, node::Node, state, wait::eventually};

/// Number of crashes, unless `CORACLE_CRASHES` sets another one.
const CRASHES: usize = 5;
const RETRYING_WRITERS: usize = 3;
const ONE_SHOT_WRITERS: usize = 3;
const READ_KEYS: usize = 500;

/// Results of all writes, from which the expected state follows.
#[derive(Default)]
struct Expected {
    is_over: AtomicBool,
    /// Number of acknowledged writes.
    acknowledged: AtomicUsize,
    /// Values that each later read has to return.
    present: Mutex<BTreeMap<String, String>>,
    /// Keys of writes that had no effect.
    absent: Mutex<Vec<String>>,
    /// Minimum and maximum value of each counter.
    sums: Mutex<BTreeMap<String, (i64, i64)>>,
}

impl Expected {
    fn put(&self, key: String, value: String) {
        self.present.lock().unwrap().insert(key, value);
        self.acknowledged.fetch_add(1, Ordering::SeqCst);
    }

    fn sum(&self, key: &str, by: (i64, i64)) {
        let mut sums = self.sums.lock().unwrap();
        let sum = sums.entry(key.to_owned()).or_default();
        *sum = (sum.0 + by.0, sum.1 + by.1);
        self.acknowledged.fetch_add(1, Ordering::SeqCst);
    }

    fn is_running(&self) -> bool {
        !self.is_over.load(Ordering::SeqCst)
    }
}

/// Writes in a session and retries until there is a reply, so that each write takes effect exactly once.
async fn write_with_retries(level: Level, name: String, expected: Arc<Expected>) {
    let sum = format!("sum/{name}");
    let mut count = 0;
    while expected.is_running() {
        let (key, value) = (format!("key/{name}/{count:06}"), format!("value {count} of {name}"));
        level.put(&key, &value).await.unwrap();
        expected.put(key, value);
        count += 1;
        let reply = level.increment(&sum, 1).await.unwrap();
        assert_eq!(reply, count, "{sum}: an increment was lost or took effect twice");
        expected.sum(&sum, (1, 1));
    }
}

/// Writes without a session and without retries, so that some outcomes stay unknown.
async fn write_once(client: Client, name: String, expected: Arc<Expected>) {
    let sum = format!("sum/{name}");
    let mut count = 0;
    while expected.is_running() {
        let (key, value) = (format!("key/{name}/{count:06}"), format!("value {count} of {name}"));
        count += 1;
        let put = Op::Put { key: Bytes::from(key.clone()), value: Bytes::from(value.clone()) };
        let increment = Op::Increment { key: Bytes::from(sum.clone()), by: 1 };
        match client.commit(Txn { ops: vec![put, increment] }, None).await {
            Ok(_) => {
                expected.sum(&sum, (1, 1));
                expected.put(key, value);
            }
            Err(Error::Unknown(_)) => expected.sum(&sum, (0, 1)),
            // All other errors mean that the write had no effect.
            Err(_) => expected.absent.lock().unwrap().push(key),
        }
    }
}

/// Checks with linearizable reads that all writes acknowledged so far are present.
async fn check(level: &Level, expected: &Expected) {
    let present: Vec<(String, String)> = expected.present.lock().unwrap().clone().into_iter().collect();
    for some in present.chunks(READ_KEYS) {
        let found = level.get_many(some.iter().map(|(key, _)| key)).await.unwrap();
        for ((key, value), found) in some.iter().zip(found) {
            assert_eq!(found.as_deref(), Some(value.as_bytes()), "the write of {key} was acknowledged");
        }
    }
    let sums = expected.sums.lock().unwrap().clone();
    for (key, (least, _)) in sums {
        let found = sum(level, &key).await;
        assert!(found >= least, "{key} is {found}, but {least} increments were acknowledged");
    }
}

async fn sum(level: &Level, key: &str) -> i64 {
    let found = level.get(key).await.unwrap();
    found.map_or(0, |bytes| String::from_utf8_lossy(&bytes).parse().unwrap())
}

/// Checks the final state after all writers have ended. Only writes with an unknown outcome may be present or absent.
async fn check_final(level: &Level, expected: &Expected) {
    check(level, expected).await;
    let sums = expected.sums.lock().unwrap().clone();
    for (key, (least, most)) in sums {
        let found = sum(level, &key).await;
        assert!((least..=most).contains(&found), "{key} is {found}, expected {least} to {most}");
        if key.contains("retrying") {
            assert_eq!(least, most);
        }
    }
    let absent = expected.absent.lock().unwrap().clone();
    for some in absent.chunks(READ_KEYS) {
        let found = level.get_many(some).await.unwrap();
        let effect = some.iter().zip(found).find(|(_, found)| found.is_some());
        assert_eq!(effect, None, "a rejected write took effect");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_crashes_of_all_nodes() {
    let crashes =
        env::var("CORACLE_CRASHES").map_or(CRASHES, |text| text.parse().expect("CORACLE_CRASHES is a number"));
    let mut cluster = Cluster::start(&[]);
    let expected = Arc::new(Expected::default());
    let retrying = (0..RETRYING_WRITERS)
        .map(|n| tokio::spawn(write_with_retries(cluster.level(), format!("retrying-{n}"), expected.clone())));
    let client = || cluster.client(Duration::from_secs(5));
    let one_shot =
        (0..ONE_SHOT_WRITERS).map(|n| tokio::spawn(write_once(client(), format!("one-shot-{n}"), expected.clone())));
    let writers: Vec<_> = retrying.chain(one_shot).collect();
    let reader = cluster.level();
    for crash in 0..crashes {
        // The number varies, so that crashes happen in different situations.
        let goal = expected.acknowledged.load(Ordering::SeqCst) + 40 + crash * 37 % 101;
        eventually(&format!("{goal} writes before crash {crash}"), || {
            assert!(!writers.iter().any(tokio::task::JoinHandle::is_finished), "a writer has ended");
            let count = expected.acknowledged.load(Ordering::SeqCst);
            if count >= goal { Ok(()) } else { Err(format!("{count} were acknowledged")) }
        });
        cluster.kill_all();
        if crash % 3 == 2 {
            // Another crash follows during recovery, elections and retries of clients.
            cluster.nodes.iter_mut().for_each(Node::start);
            cluster.nodes[crash % 2].expect_ready();
            cluster.kill_all();
        }
        cluster.restart_all();
        check(&reader, &expected).await;
    }
    expected.is_over.store(true, Ordering::SeqCst);
    for writer in writers {
        writer.await.unwrap();
    }
    check_final(&reader, &expected).await;
    let state: state::State = reader.prefix("").collect_all().await.unwrap().into_iter().collect();
    let nodes: Vec<Client> = (0..3).map(|node| cluster.client_at(node)).collect();
    state::wait_for_all(&nodes, &state).await;
    let (present, absent) = (expected.present.lock().unwrap().len(), expected.absent.lock().unwrap().len());
    let unknown: i64 = expected.sums.lock().unwrap().values().map(|(least, most)| most - least).sum();
    println!(
        "{crashes} crashes of all nodes: {present} acknowledged keys are present, {absent} rejected ones are absent, {unknown} outcomes are unknown"
    );
}
