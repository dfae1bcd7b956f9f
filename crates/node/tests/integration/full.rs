//! Disks without space, and stores that do not respond: the node waits for them (C18).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::common::{DEADLINE, cluster_with, options, start};
use coracle_core::{Event, RejectReason};
use coracle_node::{Consistency, Detail, Group, NodeEvent, NodeOptions, RequestError, StopReason};
use coracle_storage::{
    Store,
    faulty::{Fault, Faults, FaultyStore, Op},
};
use coracle_storage_memory::MemoryStore;
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;

const NO_SPACE: RequestError = RequestError::Rejected(RejectReason::NoSpace);

fn stores(count: u64) -> Vec<Arc<FaultyStore>> {
    (1..=count).map(|seed| Arc::new(FaultyStore::new(Arc::new(MemoryStore::new()), Faults::new(seed)))).collect()
}

/// Shortens the limit for slow writes, and the pause before another snapshot.
fn shorten_timeouts(options: &mut NodeOptions) {
    options.replica.raft.disk_write_max = Duration::from_millis(300);
    options.replica.snapshot_timeout = Duration::from_millis(500);
}

/// Starts a single node, which is the leader and idle.
async fn single_node() -> (Group, Arc<FaultyStore>) {
    let store = stores(1).remove(0);
    let mut options = options(1, 1);
    shorten_timeouts(&mut options);
    let node = start(&MemoryNetwork::new(), &store, options).await.unwrap();
    node.wait_for_leader(DEADLINE).await.expect("the node becomes the leader");
    // The leader answers once its first entry is durable: the start has no writes in progress any more.
    node.query("", Consistency::Linearizable).await.unwrap();
    (node, store)
}

/// Returns the position of the leader, once all nodes have applied its first entry.
async fn leader(nodes: &[Group]) -> usize {
    let is_leader = |node: &Group| node.status().role == "leader";
    until("there is a leader", || nodes.iter().any(is_leader)).await;
    let leader = nodes.iter().position(is_leader).unwrap();
    nodes[leader].query("", Consistency::Linearizable).await.unwrap();
    let applied = nodes[leader].status().applied_index;
    until("all nodes have applied the first entry", || nodes.iter().all(|node| node.status().applied_index >= applied))
        .await;
    leader
}

/// Proposes a command until one is committed.
async fn propose(node: &Group) {
    let begun = Instant::now();
    while let Err(error) = node.propose("x").await {
        assert!(begun.elapsed() < DEADLINE, "deadline missed: {error}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Spawns a proposal, which may wait for the disk.
fn spawn_proposal(node: &Group) -> tokio::task::JoinHandle<Result<coracle_node::Reply, RequestError>> {
    let node = node.clone();
    tokio::spawn(async move { node.propose("x").await })
}

#[tokio::test(flavor = "multi_thread")]
async fn c18_a_single_node_without_space_rejects_writes_answers_reads_and_recovers() {
    let (node, store) = single_node().await;
    let mut events = node.observe(Detail::Changes);
    store.faults().fill();
    let first = spawn_proposal(&node);
    until("the node reports the missing space", || node.status().no_space.is_some()).await;
    let lacks = node.status().no_space.unwrap();
    assert!(lacks.starts_with("no space left in the faulty store: "), "{lacks}");
    // The write takes longer than the limit, but no other node could be the leader.
    until("the node reports a slow disk", || node.status().is_disk_slow).await;
    let last_index = node.status().last_index;
    assert_eq!(node.propose("x").await.unwrap_err(), NO_SPACE);
    assert_eq!(node.query("", Consistency::Linearizable).await.unwrap().data, "0");
    assert_eq!((node.status().last_index, node.status().role.as_str()), (last_index, "leader"));
    store.faults().free();
    assert_eq!(first.await.unwrap().unwrap().data, "1");
    assert_eq!(node.propose("x").await.unwrap().data, "2");
    until("the node has space again", || node.status().no_space.is_none() && !node.status().is_disk_slow).await;
    let published: Vec<Event> = crate::common::published(&mut events)
        .await
        .into_iter()
        .filter_map(|observation| observation.event().cloned())
        .filter_map(|event| match event {
            NodeEvent::Replica(event @ (Event::DiskFull | Event::SpaceFound)) => Some(event),
            _ => None,
        })
        .collect();
    assert_eq!(published, [Event::DiskFull, Event::SpaceFound], "one event each, for any number of attempts");
    assert!(store.faults().injected() > 1, "the write was repeated");
}

#[tokio::test(flavor = "multi_thread")]
async fn c18_a_leader_without_space_transfers_its_leadership() {
    let stores = stores(3);
    let nodes = cluster_with(&MemoryNetwork::new(), &stores, shorten_timeouts).await;
    let old = leader(&nodes).await;
    stores[old].faults().fill();
    let _first = spawn_proposal(&nodes[old]);
    until("another node is the leader", || {
        nodes.iter().enumerate().any(|(at, node)| at != old && node.status().role == "leader")
    })
    .await;
    for at in [old + 1, old + 2] {
        propose(&nodes[at % 3]).await;
    }
    // The node cannot persist the new term, so it cannot forward the command (C5). It names the leader instead.
    let refused = nodes[old].propose("x").await.unwrap_err();
    let hint = matches!(refused, RequestError::Rejected(RejectReason::NotLeader { leader: Some(_) }));
    assert!(hint, "{refused}");
    assert!(nodes[old].status().no_space.is_some() && nodes[old].status().role == "follower");
    stores[old].faults().free();
    let applied = nodes.iter().map(|node| node.status().applied_index).max().unwrap();
    until("the node has caught up", || nodes[old].status().applied_index >= applied).await;
    assert!(nodes.iter().all(Group::is_running));
}

#[tokio::test(flavor = "multi_thread")]
async fn c18_missing_space_in_the_middle_of_a_write_stops_the_node() {
    let (node, store) = single_node().await;
    store.faults().nth(Op::LogWrite, 1, Fault::NoSpace);
    assert_eq!(node.propose("x").await.unwrap_err(), RequestError::Unknown);
    assert!(matches!(node.stopped().await, StopReason::Storage(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn c18_a_shutdown_does_not_wait_for_space() {
    let (node, store) = single_node().await;
    store.faults().fill();
    let first = spawn_proposal(&node);
    until("the node reports the missing space", || node.status().no_space.is_some()).await;
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
    assert_eq!(first.await.unwrap().unwrap_err(), RequestError::Unknown);
    // The thread has ended, and the waiting write is not in the store.
    assert_eq!(Arc::strong_count(&store), 1);
    assert_eq!(store.log().recover(coracle_core::GroupId(1), 0).unwrap().last_index, node.status().durable_index);
}

#[tokio::test(flavor = "multi_thread")]
async fn c18_a_store_that_does_not_respond_affects_only_its_own_node() {
    let stores = stores(3);
    let nodes = cluster_with(&MemoryNetwork::new(), &stores, shorten_timeouts).await;
    let old = leader(&nodes).await;
    let faults = stores[old].faults();
    faults.hold(Op::LogWrite);
    let (first, held) = (spawn_proposal(&nodes[old]), nodes[old].status().last_index);
    until("another node is the leader", || {
        nodes.iter().enumerate().any(|(at, node)| at != old && node.status().role == "leader")
    })
    .await;
    let begun = Instant::now();
    let mut committed = 0;
    while begun.elapsed() < Duration::from_secs(3) {
        propose(&nodes[(old + 1) % 3]).await;
        committed += 1;
        assert!(nodes[old].status().durable_index <= held, "its store does not respond");
    }
    assert!(committed > 10, "the others committed only {committed} writes");
    let status = nodes[old].status();
    assert!(status.is_disk_slow && status.role == "follower" && status.leader.is_some(), "{status:?}");
    assert_eq!(nodes[old].query("", Consistency::Stale).await.unwrap().index, status.applied_index);
    faults.release(Op::LogWrite);
    // The others may have committed the old leader's entry: it then completes when the old leader has applied it.
    let outcome = tokio::time::timeout(DEADLINE, first).await.expect("the request completes").unwrap();
    assert!(matches!(outcome, Ok(_) | Err(RequestError::Unknown)), "{outcome:?}");
    let applied = nodes.iter().map(|node| node.status().applied_index).max().unwrap();
    until("the node has caught up", || nodes[old].status().applied_index >= applied).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_without_space_is_abandoned_reported_once_and_taken_later() {
    let (node, store) = single_node().await;
    let mut events = node.observe(Detail::Changes);
    node.propose("x").await.unwrap();
    // The space is missing before the snapshot is written, or in the middle of it. The node goes on in both cases.
    for (nth, fault) in [(1, Fault::Full), (2, Fault::NoSpace)] {
        store.faults().nth(Op::SnapshotWrite, nth, fault);
    }
    let begun = Instant::now();
    let mut refused = 0;
    let covered = loop {
        match node.snapshot().await {
            Ok(index) => break index,
            Err(error) => {
                assert_eq!(error, NO_SPACE);
                assert!(begun.elapsed() < DEADLINE, "deadline missed: {error}");
                refused += 1;
                node.propose("x").await.unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    };
    assert!(refused >= 2 && covered.0 > 2, "refused {refused} times, then covered {covered}");
    assert_eq!(store.faults().count(Op::SnapshotWrite), 3, "each failure is followed by a pause");
    let published = crate::common::published(&mut events)
        .await
        .into_iter()
        .filter_map(|observation| observation.event().cloned())
        .filter(|event| matches!(event, NodeEvent::SnapshotGivenUp { what } if what.contains("no space")))
        .count();
    assert_eq!(published, 1);
    assert!(node.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_for_a_follower_without_space_is_sent_again() {
    fn compacting(options: &mut NodeOptions) {
        shorten_timeouts(options);
        options.replica.log_entries_max = 20;
        options.replica.log_entries_kept = 0;
    }
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster_with(&network, &stores, compacting).await;
    let away = (leader(&nodes).await + 1) % 3;
    nodes[away].shutdown().await;
    let others: Vec<&Group> = nodes.iter().enumerate().filter(|(at, _)| *at != away).map(|(_, node)| node).collect();
    while others.iter().any(|node| node.status().base_index <= nodes[away].status().last_index) {
        propose(others[0]).await;
    }
    let faults = stores[away].faults();
    faults.range(Op::SnapshotWrite, 0, 2, Fault::Full);
    faults.range(Op::SnapshotCommit, 0, 1, Fault::Full);
    let injected = faults.injected();
    let mut options = options(away as u64 + 1, 3);
    compacting(&mut options);
    let node = start(&network, &stores[away], options).await.unwrap();
    let applied = others.iter().map(|node| node.status().applied_index).max().unwrap();
    until("the node has caught up", || node.status().applied_index >= applied).await;
    assert_eq!(faults.injected() - injected, 3, "three attempts found no space");
    assert!(node.is_running());
}
