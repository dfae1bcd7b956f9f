//! Writes and watches while nodes crash, are partitioned, compact their history and install snapshots.

use std::{
    collections::{BTreeSet, HashMap},
    sync::atomic::{AtomicBool, AtomicI64, Ordering},
};

use coracle::testing::TestCluster;
use coracle_etcd::{
    internal::Client,
    pb::{self, compare::TargetUnion, request_op::Request},
};
use coracle_test_scope::quick_or_full;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::task::yield_now;
use tonic::{Code, Status};

use crate::common::{Etcd, Watch, all, bytes, compact, put, range, revision, watch_all};

/// The clients' observations of one counter, whose value always equals its version.
#[derive(Default)]
struct Shared {
    nodes: Mutex<HashMap<usize, Etcd>>,
    /// The values of the acknowledged increments.
    acknowledged: Mutex<BTreeSet<i64>>,
    /// The revision up to which each watcher has seen everything.
    watched: [AtomicI64; 3],
    is_over: AtomicBool,
}

impl Shared {
    fn client(&self, node: usize) -> Option<Client> {
        self.nodes.lock().get(&node).map(|etcd| etcd.client.clone())
    }

    fn highest(&self) -> i64 {
        self.acknowledged.lock().last().copied().unwrap_or(0)
    }

    async fn increment(&self, client: &Client) -> Result<(), Status> {
        let before = self.highest();
        let counter = range(client, all()).await?.kvs.remove(0);
        assert!(counter.version >= before, "a read shows {} after {before} was acknowledged", counter.version);
        let (key, value) = (bytes("counter"), bytes((counter.version + 1).to_string()));
        let target_union = Some(TargetUnion::ModRevision(counter.mod_revision));
        let compare = vec![pb::Compare { key: key.clone(), target: 2, target_union, ..Default::default() }];
        let request = Some(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }));
        let txn = pb::TxnRequest { compare, success: vec![pb::RequestOp { request }], failure: Vec::new() };
        if client.call::<pb::TxnResponse>("kv/txn", txn).await?.succeeded {
            assert!(self.acknowledged.lock().insert(counter.version + 1), "two increments of {}", counter.version);
        }
        Ok(())
    }

    async fn write(&self, node: usize) {
        while !self.is_over.load(Ordering::Relaxed) {
            if let Some(client) = self.client(node) {
                let _ = self.increment(&client).await;
            }
            yield_now().await;
        }
    }

    /// Follows the counter on one node, and resumes as etcd's clients do. Returns the last version.
    async fn watch(&self, node: usize, mut seen: i64) -> i64 {
        let mut version = 1;
        loop {
            yield_now().await;
            let Some(client) = self.client(node) else { continue };
            let Ok(mut watch) = Watch::open(&client, watch_all(seen + 1)).await else { continue };
            while let Ok(response) = watch.next().await {
                assert!(!response.canceled, "{response:?}");
                if response.watch_id == -1 {
                    assert!(revision(response.header) >= seen, "progress goes back from {seen}: {response:?}");
                    seen = revision(response.header);
                }
                for pb::Event { kv, prev_kv, .. } in response.events {
                    let (kv, previous) = (kv.unwrap(), prev_kv.unwrap());
                    assert!(kv.mod_revision > seen, "{kv:?} follows revision {seen}");
                    assert_eq!((previous.version, kv.version), (version, version + 1));
                    (version, seen) = (kv.version, kv.mod_revision);
                    if kv.value == "end" {
                        return version;
                    }
                    assert_eq!(kv.value, version.to_string());
                    watch.request_progress();
                }
                self.watched[node].store(seen, Ordering::Relaxed);
            }
        }
    }
}

#[tokio::test]
async fn c22_increments_and_their_events_happen_once_and_in_order_under_faults() {
    let (cluster, shared) = (TestCluster::start(3).await, Shared::default());
    for node in 0..3 {
        let etcd = Etcd::serve(&cluster.node(node)).await;
        shared.nodes.lock().insert(node, etcd);
    }
    let first = put(&shared.client(0).unwrap(), "counter", "1").await.unwrap();
    let advance = async || {
        let goal = shared.highest() + 10;
        cluster.wait_until("the counter advances", async || shared.highest() >= goal).await;
    };
    let disturb = async {
        for round in 0..quick_or_full(2, 6) {
            advance().await;
            let victim = cluster.leader().await;
            if round % 2 == 0 {
                shared.nodes.lock().remove(&victim);
                cluster.crash(victim).await;
            } else {
                cluster.isolate(victim);
            }
            advance().await;
            let watched = shared.watched.iter().map(|it| it.load(Ordering::Relaxed)).min().unwrap();
            let compacted = compact(&shared.client((victim + 1) % 3).unwrap(), watched).await;
            assert!(compacted.as_ref().err().is_none_or(|status| status.code() == Code::OutOfRange), "{compacted:?}");
            for node in [1, 2] {
                cluster.node((victim + node) % 3).snapshot().await.unwrap();
            }
            cluster.heal();
            if round % 2 == 0 {
                let etcd = Etcd::serve(&cluster.restart(victim).await).await;
                shared.nodes.lock().insert(victim, etcd);
            }
        }
        shared.is_over.store(true, Ordering::Relaxed);
    };
    let write = async {
        tokio::join!(disturb, join_all((0..3).map(|node| shared.write(node))));
        let client = shared.client(0).unwrap();
        put(&client, "counter", "end").await.unwrap();
        range(&client, all()).await.unwrap().kvs[0].version
    };
    let (last, versions) = tokio::join!(write, join_all((0..3).map(|node| shared.watch(node, first))));
    assert_eq!(versions, [last; 3]);
    // Each crash can lose the response to one increment.
    assert!((2..=8).contains(&(last as usize - shared.acknowledged.lock().len())));
}

#[tokio::test]
async fn write_on_a_follower_survives_an_election_without_an_error() {
    let cluster = TestCluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let etcd = Etcd::serve(&cluster.node(follower)).await;
    put(&etcd.client, "key", "").await.unwrap();
    let (written, ()) = tokio::join!(join_all((0..20).map(|_| put(&etcd.client, "key", ""))), cluster.crash(leader));
    assert_eq!(written.into_iter().collect::<Result<BTreeSet<_>, _>>().unwrap().len(), 20);
    assert_eq!(range(&etcd.client, all()).await.unwrap().kvs[0].version, 21);
}
