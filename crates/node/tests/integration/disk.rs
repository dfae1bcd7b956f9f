//! Disks that hang or fail, and the release of the store at a node's end.

use crate::common;
use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, atomic::Ordering, mpsc},
    task::{Context, Poll, Waker},
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

use crate::common::{DEADLINE, Mode, cluster, options, start, stores};
use bytes::Bytes;
use coracle_node::{Consistency, Detail, Group, Observation, RequestError, StartOptions, StopReason};
use coracle_storage::{InMemory, Machine};
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;

/// Starts a single node, which is the leader and idle.
async fn single_node() -> (Group, Arc<common::DiskStore>) {
    let store = stores(1).remove(0);
    let node = start(&MemoryNetwork::new(), &store, options(1, 1)).await.unwrap();
    node.wait_for_leader(DEADLINE).await.expect("the node becomes the leader");
    // The leader answers once its first entry is durable: the start has no writes in progress any more.
    node.query("", Consistency::Linearizable).await.unwrap();
    (node, store)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_releases_its_store_at_its_end() {
    let (node, store) = single_node().await;
    assert_eq!(node.propose("x").await.unwrap().data, "1");
    assert_eq!(node.query("", Consistency::Linearizable).await.unwrap().data, "1");
    let start = Instant::now();
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
    assert!(start.elapsed() < Duration::from_secs(4), "deadline missed: all threads ended in time");
    assert_eq!((Arc::strong_count(&store), Arc::strong_count(&store.disk)), (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_arrive_during_a_write_share_the_next_one() {
    let (node, store) = single_node().await;
    store.disk.set(Mode::Hangs);
    let proposals: Vec<_> = (0..100)
        .map(|_| {
            let node = node.clone();
            tokio::spawn(async move { node.propose("x").await })
        })
        .collect();
    until("all commands are appended", || node.status().last_index.0 > 100).await;
    let before = store.disk.writes.load(Ordering::SeqCst);
    store.disk.set(Mode::Works);
    for proposal in proposals {
        proposal.await.unwrap().unwrap();
    }
    let writes = store.disk.writes.load(Ordering::SeqCst) - before;
    assert!(writes <= 5, "{writes} writes for 100 proposals");
}

#[tokio::test]
async fn commands_that_arrive_during_a_write_share_their_message() {
    let stores = stores(2);
    let nodes = cluster(&MemoryNetwork::new(), &stores).await;
    let start = Instant::now();
    // The delay of the commands has a time limit, which a busy machine can exceed in an attempt.
    loop {
        assert!(start.elapsed() < DEADLINE, "each command has a message of its own");
        until("a node is the leader", || nodes.iter().any(|node| node.status().role == "leader")).await;
        let Some(at) = nodes.iter().position(|node| node.status().role == "leader") else { continue };
        let (leader, disk) = (&nodes[at], &stores[at].disk);
        // The follower is up to date after this, and gets each batch at once.
        leader.propose("x").await.unwrap();
        let (mut observer, mut pipeline) = (leader.observe(Detail::Traffic), leader.pipeline(usize::MAX));
        disk.set(Mode::Hangs);
        for _ in 0..5 {
            pipeline.propose((), "x".into());
            pipeline.submit();
            // Each command arrives in a turn of its own.
            leader.query("", Consistency::Stale).await.unwrap();
        }
        disk.set(Mode::Works);
        while !pipeline.is_empty() {
            poll_fn(|cx| pipeline.poll_ended(cx, |(), _| {})).await;
        }
        let mut context = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(observation)) = pin!(observer.next()).poll(&mut context) {
            if matches!(observation, Observation::MessageSent(message) if message.entries >= 4) {
                return;
            }
        }
    }
}

/// A state machine that reports the thread on which it is saved.
struct Witness(mpsc::Sender<ThreadId>);

impl Machine for Witness {
    fn apply(&mut self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn save(&self) -> Bytes {
        self.0.send(thread::current().id()).unwrap();
        Bytes::new()
    }

    fn load(&mut self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

/// Deleting the older snapshots syncs their directory, and a hung disk would then stop the heartbeats.
#[tokio::test]
async fn c18_inline_state_begins_a_snapshot_outside_the_event_loop() {
    let (witness, threads) = mpsc::channel();
    let machine = Box::new(InMemory::new(Witness(witness)).inline());
    let transport = Arc::new(MemoryNetwork::new().transport());
    let node =
        Group::start(options(1, 1), StartOptions::default(), stores(1).remove(0), transport, machine).await.unwrap();
    node.propose("x").await.unwrap();
    node.snapshot().await.unwrap();
    assert_ne!(threads.try_iter().last().unwrap(), thread::current().id());
}

#[tokio::test(flavor = "multi_thread")]
async fn c18_a_hung_disk_does_not_stop_heartbeats() {
    let stores = stores(3);
    let nodes = cluster(&MemoryNetwork::new(), &stores).await;
    nodes[0].propose("x").await.unwrap();
    until("all nodes know the leader", || nodes.iter().all(|node| node.status().leader.is_some())).await;
    let leader = nodes.iter().position(|node| node.status().role == "leader").expect("there is a leader");
    let follower = (leader + 1) % 3;
    let mut events = nodes[leader].observe(Detail::Changes);
    stores[follower].disk.set(Mode::Hangs);
    // The follower's disk hangs for several election timeouts.
    let end = Instant::now() + Duration::from_secs(2);
    while Instant::now() < end {
        nodes[leader].propose("x").await.unwrap();
    }
    for event in common::published(&mut events).await {
        assert!(!matches!(event, Observation::RoleChanged { .. } | Observation::LeaderChanged { .. }), "{event:?}");
    }
    assert_eq!(nodes[follower].status().leader, Some(nodes[leader].id()), "the follower still has its leader");
    stores[follower].disk.set(Mode::Works);
    let applied = nodes[leader].status().applied_index;
    until("the follower has caught up", || nodes[follower].status().applied_index >= applied).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_whose_stores_may_be_taken_over_do_not_confirm_reads() {
    let stores = stores(3);
    let nodes = cluster(&MemoryNetwork::new(), &stores).await;
    nodes[0].propose("x").await.unwrap();
    let leader = nodes.iter().position(|node| node.status().role == "leader").expect("there is a leader");
    nodes[leader].query("", Consistency::Linearizable).await.unwrap();
    let set_others = |is_taken_over| {
        let others = stores.iter().enumerate().filter(|(at, _)| *at != leader);
        others.for_each(|(_, store)| store.disk.is_taken_over.store(is_taken_over, Ordering::SeqCst));
    };
    set_others(true);
    let read = nodes[leader].query("", Consistency::Linearizable);
    let read = tokio::time::timeout(Duration::from_millis(500), read).await;
    assert!(!matches!(read, Ok(Ok(_))), "{read:?}");
    set_others(false);
    let until = Instant::now() + DEADLINE;
    while let Err(error) = nodes[leader].query("", Consistency::Linearizable).await {
        assert!(Instant::now() < until, "deadline missed: {error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c18_a_failed_write_stops_the_node_and_completes_its_requests() {
    let (node, store) = single_node().await;
    store.disk.set(Mode::Fails);
    assert_eq!(node.propose("x").await.unwrap_err(), RequestError::Unknown);
    let StopReason::Storage(what) = node.stopped().await else { panic!("{:?}", node.stopped().await) };
    assert!(what.contains("the disk is gone"), "{what}");
    assert!(matches!(node.propose("x").await, Err(RequestError::Rejected(_))));
    assert!(node.status().stopped.is_some());
    assert_eq!((Arc::strong_count(&store), Arc::strong_count(&store.disk)), (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_the_state_machine_stops_the_node_and_completes_the_request() {
    let (node, _store) = single_node().await;
    assert_eq!(node.propose("panic").await.unwrap_err(), RequestError::Unknown);
    assert_ne!(node.stopped().await, StopReason::Shutdown);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_does_not_wait_forever_for_a_hung_disk() {
    let (node, store) = single_node().await;
    store.disk.set(Mode::Hangs);
    let proposal = tokio::spawn({
        let node = node.clone();
        async move { node.propose("x").await }
    });
    until("the command is appended", || node.status().last_index.0 > 2).await;
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
    assert_eq!(proposal.await.unwrap().unwrap_err(), RequestError::Unknown);
    store.disk.set(Mode::Works);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_store_that_can_be_closed_is_released() {
    let (node, store) = single_node().await;
    store.disk.can_be_closed.store(true, Ordering::SeqCst);
    store.disk.set(Mode::Hangs);
    let proposal = tokio::spawn({
        let node = node.clone();
        async move { node.propose("x").await }
    });
    until("the command is appended", || node.status().last_index.0 > 2).await;
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
    assert_eq!(proposal.await.unwrap().unwrap_err(), RequestError::Unknown);
    assert_eq!((Arc::strong_count(&store), Arc::strong_count(&store.disk)), (1, 1), "no thread still uses the store");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aborted_start_releases_the_store() {
    let store = stores(1).remove(0);
    store.disk.can_be_closed.store(true, Ordering::SeqCst);
    store.disk.set(Mode::HangsWhole);
    let starting = tokio::spawn({
        let store = store.clone();
        async move { start(&MemoryNetwork::new(), &store, options(1, 1)).await.map(drop) }
    });
    until("the start waits for the log", || store.disk.hanging.load(Ordering::SeqCst) > 0).await;
    starting.abort();
    until("the store is released", || Arc::strong_count(&store.disk) == 1).await;
}
