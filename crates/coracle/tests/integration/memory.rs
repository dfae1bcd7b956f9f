//! Clusters in one process, with the network and the stores in memory.
#![cfg(feature = "memory")]

use std::{
    future::poll_fn,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::common::{DEADLINE, build_all, get, leader};
use coracle::{
    BuildError, Builder, Detail, FoundingRefusal, MemoryNetwork, Node, Observation, RequestError, StartError,
    StopReason,
    core::{RejectReason, Role},
    level::{
        Error, ReadAt,
        machine::wire::{Op, Txn},
        store::{Answer, Call, KvExt, Pipeline, ScanSpec},
    },
    prelude::*,
    storage::Store,
};
use coracle_storage_memory::MemoryStore;
use coracle_wait::until;
use futures_util::FutureExt;

/// Returns a builder of the node at `/memory/AT` in a cluster of `of` nodes.
fn builder(network: &MemoryNetwork, store: &MemoryStore, at: u64, of: u64) -> Builder {
    Node::builder()
        .address(format!("/memory/{at}"))
        .peers((1..=of).map(|peer| format!("/memory/{peer}")))
        .client_address(format!("client-{at}"))
        .network(network)
        .store(Arc::new(store.clone()))
}

async fn cluster(network: &MemoryNetwork, stores: &[MemoryStore]) -> Vec<Node> {
    let of = stores.len() as u64;
    build_all(stores.iter().zip(1..).map(|(store, at)| builder(network, store, at, of)).collect()).await
}

fn stores(count: usize) -> Vec<MemoryStore> {
    (0..count).map(|_| MemoryStore::new()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_reads_and_writes_until_its_shutdown() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(1)).await;
    let db = nodes[0].db();
    db.put("boat", "coracle").await.unwrap();
    assert_eq!(get(&db, "boat").await.as_deref(), Some("coracle"));
    assert_eq!(nodes[0].shutdown().await, StopReason::Shutdown);
    assert!(matches!(nodes[0].kv().snapshot(Duration::from_secs(1)).await, Err(Error::Closed)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_works_on_every_node() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    for node in &nodes {
        let kv = node.kv();
        let mut pipeline = kv.pipeline().unwrap();
        let key = |number: u64| bytes::Bytes::from(format!("key-{number}"));
        for number in 0..100 {
            let txn = Txn { ops: vec![Op::Put { key: key(number), value: key(number) }] };
            pipeline.push(number, Call::Commit { txn, once: None });
        }
        let long = vec![bytes::Bytes::from(vec![b'k'; 5000])];
        pipeline.push(100, Call::GetMany { at: ReadAt::Linearizable, keys: long });
        pipeline.submit();
        let written = answers(&mut *pipeline, 101).await;
        for (number, answer) in &written {
            match answer {
                Ok(Answer::Committed(_)) => assert!(*number < 100),
                Err(Error::LimitExceeded { got: 5000, .. }) => assert_eq!(*number, 100),
                other => panic!("{number}: {other:?}"),
            }
        }
        let keys: Vec<_> = (0..100).map(key).collect();
        pipeline.push(1, Call::GetMany { at: ReadAt::Linearizable, keys: keys.clone() });
        pipeline.push(2, Call::ContainsMany { at: ReadAt::Linearizable, keys: vec![key(1), key(1000)] });
        pipeline.push(3, Call::Page { at: ReadAt::Linearizable, scan: scan(7) });
        pipeline.submit();
        for (number, answer) in answers(&mut *pipeline, 3).await {
            match answer.unwrap() {
                Answer::Values(read) => assert!(read.value.iter().all(Option::is_some) && number == 1),
                Answer::Contained(read) => assert_eq!((read.value, number), (vec![true, false], 2)),
                Answer::Page(page) => assert_eq!((page.value.entries.len(), number), (7, 3)),
                other => panic!("{other:?}"),
            }
        }
    }
}

fn scan(limit: u32) -> ScanSpec {
    ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit, values: true }
}

/// Returns the next `count` answers, in the order of their arrival.
async fn answers(pipeline: &mut dyn Pipeline, count: usize) -> Vec<(u64, Result<Answer, Error>)> {
    let mut all = Vec::new();
    while all.len() < count {
        let polled = poll_fn(|cx| pipeline.poll_answers(cx, &mut all));
        tokio::time::timeout(DEADLINE, polled).await.unwrap();
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn p02_every_node_reads_the_writes_of_every_node() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    for (at, node) in nodes.iter().enumerate() {
        let key = format!("key-{at}");
        node.db().put(&key, "value").await.unwrap();
        for other in &nodes {
            assert_eq!(get(&other.db(), &key).await.as_deref(), Some("value"), "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_takes_effect_on_every_node() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    let db = nodes[0].db();
    db.put("old", "1").await.unwrap();
    let mut batch = db.batch();
    batch.put("a", "1").put("b", "2").del("old");
    db.write(batch).await.unwrap();
    for node in &nodes {
        node.read_barrier().await.unwrap();
        // A stale read shows the node's own state, and not that of the leader.
        let own = node.db().reading_at(ReadAt::Stale);
        assert_eq!(own.get_many(["a", "b", "old"]).await.unwrap(), [Some("1".into()), Some("2".into()), None]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_handle_leaves_the_node_and_other_handles_open() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(1)).await;
    let (closed, other) = (nodes[0].db(), nodes[0].db());
    closed.put("boat", "coracle").await.unwrap();
    closed.close().await.unwrap();
    drop(closed);
    assert!(nodes[0].is_running());
    other.put("boat", "canoe").await.unwrap();
    assert_eq!(get(&other, "boat").await.as_deref(), Some("canoe"));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_increments_on_all_nodes_add_up() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    let clients: Vec<_> = (0..12)
        .map(|client| {
            let db = nodes[client % 3].db();
            tokio::spawn(async move {
                for _ in 0..50 {
                    db.increment("count", 1).await.unwrap();
                }
            })
        })
        .collect();
    for client in clients {
        client.await.unwrap();
    }
    assert_eq!(get(&nodes[0].db(), "count").await.as_deref(), Some("600"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_goes_on_without_its_leader() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    let first = leader(&nodes).await;
    let others: Vec<Node> = nodes.iter().enumerate().filter(|(at, _)| *at != first).map(|(_, n)| n.clone()).collect();
    others[0].db().put("before", "1").await.unwrap();
    let reason = nodes[first].shutdown().await;
    assert_eq!(reason, StopReason::Shutdown);
    assert!(nodes[first].status().stopped.is_some());
    for node in &others {
        node.db().put("after", "2").await.unwrap();
        assert_eq!(get(&node.db(), "before").await.as_deref(), Some("1"));
        assert_eq!(get(&node.db(), "after").await.as_deref(), Some("2"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c14_a_leader_transfers_its_leadership_at_shutdown() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    let first = leader(&nodes).await;
    let others: Vec<Node> = nodes.iter().enumerate().filter(|(at, _)| *at != first).map(|(_, n)| n.clone()).collect();
    others[0].db().put("before", "1").await.unwrap();
    let mut events: Vec<_> = others.iter().map(|node| node.observe(Detail::Changes)).collect();
    let term = nodes[first].status().term;
    nodes[first].shutdown().await;
    until("another node is the leader", || others.iter().any(|node| node.status().role == "leader")).await;
    let next = others.iter().position(|node| node.status().role == "leader").unwrap();
    let mut roles = Vec::new();
    while roles.len() < 2
        && let Some(event) = events[next].next().await
    {
        if let Observation::RoleChanged { role, term: at } = event {
            roles.push((role, at));
        }
    }
    // The old leader started this election: there was no timeout and no pre-vote, and the term is the next one.
    assert_eq!(roles, [(Role::Candidate, term.next()), (Role::Leader, term.next())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_go_on_without_an_isolated_leader_which_then_catches_up() {
    let network = MemoryNetwork::new();
    let nodes = cluster(&network, &stores(3)).await;
    let first = leader(&nodes).await;
    network.isolate(first as u64 + 1);
    let other = nodes[(first + 1) % 3].db();
    for n in 0..20 {
        other.put(format!("key-{n}"), "value").await.unwrap();
    }
    network.heal();
    assert_eq!(get(&nodes[first].db(), "key-19").await.as_deref(), Some("value"));
    until("all nodes have applied the same index", || {
        let applied: Vec<_> = nodes.iter().map(|node| node.status().applied_index).collect();
        applied.iter().all(|index| *index == applied[0])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_no_request_succeeds() {
    let network = MemoryNetwork::new();
    let nodes = cluster(&network, &stores(3)).await;
    leader(&nodes).await;
    nodes[0].shutdown().await;
    nodes[1].shutdown().await;
    let written = nodes[2].propose("anything").await;
    let read = nodes[2].query("anything", Consistency::Linearizable).await;
    assert!(written.is_err() && read.is_err(), "{written:?} {read:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_keeps_its_data_after_a_restart() {
    let network = MemoryNetwork::new();
    let stores = stores(3);
    let nodes = cluster(&network, &stores).await;
    let before = nodes[0].status();
    nodes[0].db().put("boat", "coracle").await.unwrap();
    for node in &nodes {
        node.shutdown().await;
    }
    drop(nodes);
    let nodes = cluster(&network, &stores).await;
    assert_eq!(get(&nodes[2].db(), "boat").await.as_deref(), Some("coracle"));
    let after = nodes[0].status();
    assert_eq!((before.id, before.cluster), (after.id, after.cluster));
}

#[tokio::test(flavor = "multi_thread")]
async fn h54_a_wiped_node_is_refused_while_the_others_go_on() {
    let network = MemoryNetwork::new();
    let stores = stores(3);
    let nodes = cluster(&network, &stores).await;
    let member = nodes[0].id();
    nodes[0].shutdown().await;
    let refused = builder(&network, &MemoryStore::new(), 1, 3).build();
    let refused = tokio::time::timeout(DEADLINE, refused).await.expect("the start ends in time").unwrap_err();
    let BuildError::Start(StartError::Refused(refusal)) = &refused else { panic!("expected a refusal: {refused:?}") };
    assert_eq!(*refusal, FoundingRefusal::Wiped { member });
    assert!(refused.to_string().contains("the data directory is new"), "{refused}");
    nodes[1].db().put("still", "here").await.unwrap();
    let back = builder(&network, &stores[0], 1, 3).build().await.unwrap();
    assert_eq!(get(&back.db(), "still").await.as_deref(), Some("here"));
}

#[tokio::test(flavor = "multi_thread")]
async fn h54_two_of_three_nodes_do_not_bootstrap_a_cluster() {
    let network = MemoryNetwork::new();
    let stores = stores(3);
    let mut two: Vec<_> =
        (0..2).map(|at| tokio::spawn(builder(&network, &stores[at], at as u64 + 1, 3).build())).collect();
    until("both nodes have an identity", || stores[..2].iter().all(|store| store.identity().unwrap().is_some())).await;
    let started = tokio::time::timeout(Duration::from_secs(2), &mut two[0]).await;
    assert!(started.is_err() && !two[1].is_finished(), "both nodes wait for the third one");
    assert!(stores[..2].iter().all(|store| store.identity().unwrap().unwrap().clusters.is_empty()));
    let third = builder(&network, &stores[2], 3, 3).build().await.unwrap();
    third.db().put("all", "here").await.unwrap();
    for node in two {
        node.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_of_another_cluster_is_refused() {
    let network = MemoryNetwork::new();
    let stores = stores(1);
    cluster(&network, &stores).await[0].shutdown().await;
    let error = builder(&network, &stores[0], 1, 1).cluster("other").build().await.unwrap_err();
    assert!(matches!(error, BuildError::Start(StartError::Configuration(_))), "{error:?}");
    assert!(error.to_string().contains("\"coracle\"") && error.to_string().contains("\"other\""));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_lists_the_members_and_the_leader() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    let first = leader(&nodes).await;
    nodes[0].db().put("a", "b").await.unwrap();
    let id = nodes[first].id();
    until("all nodes know the leader", || nodes.iter().all(|node| node.status().leader == Some(id))).await;
    for (at, node) in nodes.iter().enumerate() {
        let status = node.status();
        assert!(status.is_founded && status.cluster.is_some() && status.stopped.is_none());
        assert_eq!(status.leader_client_address, Some(format!("client-{}", first + 1)));
        assert_eq!(status.members.len(), 3);
        assert_eq!(status.members.iter().filter(|member| member.progress.is_some()).count() > 0, at == first);
        assert_eq!((status.engine.as_str(), status.durability.to_string().as_str()), ("memory", "volatile"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_node_rejects_commands() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(1)).await;
    nodes[0].shutdown().await;
    let rejected = nodes[0].propose("x").await.unwrap_err();
    assert_eq!(rejected, RequestError::Rejected(RejectReason::Stopped));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_sees_one_revision_despite_concurrent_writes() {
    use futures_util::TryStreamExt;
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    let db = nodes[1].db();
    for n in 0..50 {
        db.put(format!("key-{n:02}"), "old").await.unwrap();
    }
    let snapshot = db.snapshot().await.unwrap();
    for n in 0..50 {
        db.put(format!("key-{n:02}"), "new").await.unwrap();
    }
    let seen: Vec<_> = snapshot.scan::<&[u8]>(..).try_collect().await.unwrap();
    assert_eq!(seen.len(), 50);
    assert!(seen.iter().all(|(_, value)| value == "old"));
}

/// State machine that counts its commands.
struct Counts(Arc<AtomicU64>);

impl Machine for Counts {
    fn apply(&mut self, _: &[u8]) -> bytes::Bytes {
        self.0.fetch_add(1, Ordering::SeqCst).to_string().into()
    }

    fn query(&self, _: &[u8]) -> bytes::Bytes {
        self.0.load(Ordering::SeqCst).to_string().into()
    }

    fn save(&self) -> bytes::Bytes {
        self.query(&[])
    }

    fn load(&mut self, state: &[u8]) -> Result<(), String> {
        let count = std::str::from_utf8(state).ok().and_then(|text| text.parse().ok());
        self.0.store(count.ok_or("not a number")?, Ordering::SeqCst);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_proposals_do_not_block_later_ones() {
    let network = MemoryNetwork::new();
    let count = Arc::new(AtomicU64::new(0));
    let machine = InMemory::new(Counts(count.clone()));
    let store = Arc::new(MemoryStore::new());
    let node = Node::builder().address("/memory/1").network(&network).store(store).state_machine(machine);
    let node = node.build().await.unwrap();
    node.wait_for_leader(DEADLINE).await.expect("the node becomes the leader");
    for _ in 0..100 {
        let dropped = tokio::time::timeout(Duration::ZERO, node.propose("x"));
        drop(dropped.await);
    }
    let reply = node.propose("last").await.unwrap();
    assert!(count.load(Ordering::SeqCst) <= 101 && !reply.data.is_empty());
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_shuts_down_when_its_last_handle_is_dropped() {
    let network = MemoryNetwork::new();
    let stores = stores(1);
    let nodes = cluster(&network, &stores).await;
    let mut observer = nodes[0].observe(Detail::Changes);
    drop(nodes);
    let stopped = async { while observer.next().await.is_some() {} };
    tokio::time::timeout(DEADLINE, stopped).await.expect("the node stops");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_snapshots_leave_room_for_others() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(1)).await;
    let (db, kv) = (nodes[0].db(), nodes[0].kv());
    // This is more than the number of revisions that a node keeps for snapshots.
    for number in 0..1500 {
        db.put("k", number.to_string()).await.unwrap();
        // Dropping the future cancels the request, unless it has already ended.
        if let Some(snapshot) = kv.snapshot(Duration::from_secs(600)).now_or_never() {
            kv.release(snapshot.unwrap()).await.unwrap();
        }
    }
    let last = async { while kv.snapshot(Duration::from_secs(600)).await.is_err() {} };
    tokio::time::timeout(DEADLINE, last).await.expect("the others are released");
}
