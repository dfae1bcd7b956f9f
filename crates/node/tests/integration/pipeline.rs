//! Pipelines: many requests of one task in flight.

use std::{
    collections::BTreeSet,
    future::poll_fn,
    slice,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Waker},
    time::Instant,
};

use crate::common::{DEADLINE, Mode, cluster, cluster_with, options, stores};
use bytes::Bytes;
use coracle_core::{EntryBatch, EntryKind, Index, RejectReason};
use coracle_node::{Consistency, Detail, Group, Observation, Pipeline, Reply, RequestError, StartOptions};
use coracle_storage::{Applied, MachineCall, MachineRoles, SnapshotReader, SnapshotSource, StateMachine, StorageError};
use coracle_storage_memory::MemoryStore;
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;
use tokio::task::JoinSet;

type Completed = (u64, Result<Reply, RequestError>);

/// Returns the requests that complete next, all those of one poll.
async fn next_completed(pipeline: &mut Pipeline<u64>) -> Vec<Completed> {
    let mut all = Vec::new();
    let polled = poll_fn(|cx| pipeline.poll_ended(cx, |context, outcome| all.push((context, outcome))));
    tokio::time::timeout(DEADLINE, polled).await.unwrap();
    all
}

async fn all_completed(pipeline: &mut Pipeline<u64>) -> Vec<Completed> {
    let mut all = Vec::new();
    while !pipeline.is_empty() {
        all.extend(next_completed(pipeline).await);
    }
    all
}

async fn leading(nodes: &[Group]) -> &Group {
    until("a node is the leader", || nodes.iter().any(|node| node.status().role == "leader")).await;
    nodes.iter().find(|node| node.status().role == "leader").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_submitted_together_are_written_and_completed_together() {
    let stores = stores(1);
    let nodes = cluster(&MemoryNetwork::new(), &stores).await;
    let node = leading(&nodes).await;
    let mut pipeline = node.pipeline(usize::MAX);
    node.propose("first").await.unwrap();
    let before = stores[0].disk.writes.load(Ordering::SeqCst);
    for context in 0..100 {
        pipeline.propose(context, Bytes::from_static(b"more"));
    }
    assert_eq!(pipeline.len(), 100);
    pipeline.submit();
    let all = next_completed(&mut pipeline).await;
    assert_eq!(all.len(), 100, "one poll returns all");
    assert!(stores[0].disk.writes.load(Ordering::SeqCst) <= before + 2);
    let contexts: BTreeSet<u64> = all.iter().map(|(context, _)| *context).collect();
    let counts: BTreeSet<u64> = all.iter().map(|(_, outcome)| number(outcome.as_ref().unwrap())).collect();
    assert!(contexts.into_iter().eq(0..100) && counts.into_iter().eq(2..102));
    // Two queries, which reuse the slots of completed commands.
    pipeline.query(7, Bytes::new(), Consistency::Linearizable);
    pipeline.query(8, Bytes::new(), Consistency::Stale);
    pipeline.submit();
    let reads = all_completed(&mut pipeline).await;
    assert!(reads.len() == 2 && reads.iter().all(|(_, outcome)| number(outcome.as_ref().unwrap()) == 101));
}

#[tokio::test(flavor = "multi_thread")]
async fn linearizable_queries_that_arrive_together_see_all_acknowledged_commands() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    leading(&nodes).await;
    for commands in 1..=20 {
        nodes[commands as usize % 3].propose("more").await.unwrap();
        for node in &nodes {
            let mut pipeline = node.pipeline(usize::MAX);
            (0..50).for_each(|context| pipeline.query(context, Bytes::new(), Consistency::Linearizable));
            pipeline.submit();
            let all = all_completed(&mut pipeline).await;
            assert_eq!(all.len(), 50);
            assert!(all.iter().all(|(_, outcome)| number(outcome.as_ref().unwrap()) == commands), "{all:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn linearizable_queries_complete_when_the_node_shuts_down() {
    let stores = stores(3);
    let nodes = cluster(&MemoryNetwork::new(), &stores).await;
    let node = leading(&nodes).await;
    let others = nodes.iter().filter(|other| other.id() != node.id());
    for other in others {
        other.shutdown().await;
    }
    // Without a majority, no read round ends.
    let mut pipeline = node.pipeline(usize::MAX);
    (0..50).for_each(|context| pipeline.query(context, Bytes::new(), Consistency::Linearizable));
    pipeline.submit();
    node.shutdown().await;
    let all = all_completed(&mut pipeline).await;
    assert!(all.len() == 50 && all.iter().all(|(_, outcome)| outcome.is_err()), "{all:?}");
}

/// State machine that counts its queries, and fails at its first command.
struct Failing {
    applied: Index,
    has_failed: bool,
    queries: Arc<AtomicUsize>,
}

impl StateMachine for Failing {
    fn applied(&self) -> Applied {
        Applied { applied: self.applied, flushed: Index::ZERO }
    }
    fn apply(&mut self, entries: &[EntryBatch], _: &mut Vec<Bytes>) -> coracle_storage::Result<()> {
        self.has_failed |= entries.iter().flat_map(EntryBatch::entries).any(|entry| entry.kind == EntryKind::Command);
        if self.has_failed {
            return Err(StorageError::Invalid("a failure of the test".to_owned()));
        }
        self.applied = entries.last().map_or(self.applied, EntryBatch::last);
        Ok(())
    }
    fn query(&mut self, _: &[u8]) -> coracle_storage::Result<Bytes> {
        self.queries.fetch_add(1, Ordering::SeqCst);
        Ok(Bytes::from(if self.has_failed { "has failed" } else { "works" }))
    }
    fn flush(&mut self) -> coracle_storage::Result<Index> {
        Ok(Index::ZERO)
    }
    fn is_durable(&self) -> bool {
        false
    }
    fn snapshot(&mut self) -> coracle_storage::Result<Box<dyn SnapshotSource>> {
        unreachable!("the test takes no snapshot")
    }
    fn install(&mut self, _: Index, _: &mut SnapshotReader<'_>) -> coracle_storage::Result<()> {
        unreachable!("the test installs no snapshot")
    }

    fn is_quick(&self, _: MachineCall<'_>) -> bool {
        true
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }
}

/// Starts a node with a [`Failing`] state machine, and waits until it leads. Returns the counter of its queries, too.
async fn start_failing() -> (Group, Arc<AtomicUsize>) {
    let queries = Arc::new(AtomicUsize::new(0));
    let machine = Box::new(Failing { applied: Index::ZERO, has_failed: false, queries: queries.clone() });
    let transport = Arc::new(MemoryNetwork::new().transport());
    let starting =
        Group::start(options(1, 1), StartOptions::default(), Arc::new(MemoryStore::new()), transport, machine);
    let node = tokio::time::timeout(DEADLINE, starting).await.unwrap().unwrap();
    leading(slice::from_ref(&node)).await;
    (node, queries)
}

#[tokio::test]
async fn linearizable_queries_do_not_reach_a_failed_state_machine() {
    let (node, _) = start_failing().await;
    let mut pipeline = node.pipeline(usize::MAX);
    // The read round ends while the command is written, so the queries are due right after the command.
    pipeline.propose(0, Bytes::from_static(b"fail"));
    (1..=2).for_each(|context| pipeline.query(context, Bytes::new(), Consistency::Linearizable));
    pipeline.submit();
    let all = all_completed(&mut pipeline).await;
    let is_from_failed =
        |outcome: &Result<Reply, RequestError>| outcome.as_ref().is_ok_and(|reply| reply.data == "has failed");
    assert!(all.len() == 3 && !all.iter().any(|(_, outcome)| is_from_failed(outcome)), "{all:?}");
}

#[tokio::test]
async fn query_that_is_cancelled_at_once_does_not_reach_the_state_machine() {
    let (node, queries) = start_failing().await;
    let mut pipeline = node.pipeline(usize::MAX);
    pipeline.query(0, Bytes::new(), Consistency::Linearizable);
    pipeline.submit();
    drop(pipeline);
    // The node is on this thread, so it takes all of this together.
    assert_eq!(node.query(Bytes::new(), Consistency::Stale).await.unwrap().data, "works");
    assert_eq!(queries.load(Ordering::SeqCst), 1);
}

/// Otherwise, the first request would be written alone, and the others would wait for that write.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_of_tasks_that_are_ready_are_written_together_after_several_replies() {
    const TASKS: usize = 10;
    let stores = stores(1);
    let nodes = cluster(&MemoryNetwork::new(), &stores).await;
    let node = leading(&nodes).await;
    // Commands that are submitted together also complete together, however the threads are scheduled.
    node.propose("more").await.unwrap();
    let mut pipeline = node.pipeline(usize::MAX);
    (0..TASKS as u64).for_each(|context| pipeline.propose(context, Bytes::from_static(b"more")));
    pipeline.submit();
    all_completed(&mut pipeline).await;

    let (before, node) = (stores[0].disk.writes.load(Ordering::SeqCst), node.clone());
    // This task is on the only thread, so all others are ready before the first of them runs.
    let requests = async move {
        let mut requests = JoinSet::new();
        for _ in 0..TASKS {
            let node = node.clone();
            requests.spawn(async move { node.propose("more").await.unwrap() });
        }
        requests.join_all().await.len()
    };
    assert_eq!(tokio::spawn(requests).await.unwrap(), TASKS);
    assert_eq!(stores[0].disk.writes.load(Ordering::SeqCst) - before, 1);
}

fn number(reply: &Reply) -> u64 {
    std::str::from_utf8(&reply.data).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_beyond_the_limit_are_rejected_and_the_others_complete() {
    let nodes = cluster_with(&MemoryNetwork::new(), &stores(1), |options| options.replica.requests_max = 10).await;
    let mut pipeline = leading(&nodes).await.pipeline(usize::MAX);
    for context in 0..30 {
        pipeline.propose(context, Bytes::from_static(b"more"));
    }
    pipeline.submit();
    let all = all_completed(&mut pipeline).await;
    let busy =
        |outcome: &Result<Reply, RequestError>| matches!(outcome, Err(RequestError::Rejected(RejectReason::Busy)));
    assert!(
        all.iter().all(|(context, outcome)| if *context < 10 { outcome.is_ok() } else { busy(outcome) }),
        "{all:?}"
    );
    assert_eq!(all.len(), 30);
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_whose_answers_exceed_the_limit_are_rejected_but_commands_are_not() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(1)).await;
    let node = leading(&nodes).await;
    node.propose("more").await.unwrap();
    // Each answer has one byte.
    let mut pipeline = node.pipeline(3);
    for context in 0..8 {
        pipeline.query(context, Bytes::new(), Consistency::Stale);
    }
    pipeline.submit();
    // The node answers a later query last, so all answers of the pipeline are waiting after it.
    node.query(Bytes::new(), Consistency::Stale).await.unwrap();
    let all = next_completed(&mut pipeline).await;
    let busy =
        |outcome: &Result<Reply, RequestError>| matches!(outcome, Err(RequestError::Rejected(RejectReason::Busy)));
    assert_eq!(all.len(), 8);
    assert!(all.iter().all(|(context, outcome)| if *context < 3 { outcome.is_ok() } else { busy(outcome) }), "{all:?}");
    // There is room again after the poll, and a single answer may have any size.
    let mut narrow = node.pipeline(0);
    for pipeline in [&mut pipeline, &mut narrow] {
        pipeline.query(9, Bytes::new(), Consistency::Stale);
        pipeline.submit();
        assert!(all_completed(pipeline).await[0].1.is_ok());
    }
    for context in 0..5 {
        narrow.propose(context, Bytes::from_static(b"more"));
    }
    narrow.submit();
    assert!(all_completed(&mut narrow).await.iter().all(|(_, outcome)| outcome.is_ok()));
}

#[tokio::test(flavor = "multi_thread")]
async fn c21_requests_in_flight_complete_when_the_node_fails() {
    let stores = stores(1);
    let nodes = cluster(&MemoryNetwork::new(), &stores).await;
    let node = leading(&nodes).await;
    // Otherwise the hanging write could be the leader's first entry, with the commands still queued behind it.
    node.propose("more").await.unwrap();
    let mut pipeline = node.pipeline(usize::MAX);
    stores[0].disk.set(Mode::Hangs);
    for context in 0..10 {
        pipeline.propose(context, Bytes::from_static(b"more"));
    }
    pipeline.submit();
    until("the write hangs", || stores[0].disk.hanging.load(Ordering::SeqCst) == 1).await;
    stores[0].disk.set(Mode::Fails);
    let all = all_completed(&mut pipeline).await;
    assert!(all.iter().all(|(_, outcome)| *outcome == Err(RequestError::Unknown)), "{all:?}");
    node.stopped().await;
    pipeline.propose(10, Bytes::from_static(b"too late"));
    pipeline.submit();
    let late = all_completed(&mut pipeline).await;
    assert_eq!(late, [(10, Err(RequestError::Rejected(RejectReason::Stopped)))]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_pipeline_makes_room_for_other_requests() {
    let stores = stores(1);
    let nodes = cluster_with(&MemoryNetwork::new(), &stores, |options| options.replica.requests_max = 10).await;
    let node = leading(&nodes).await;
    stores[0].disk.set(Mode::Hangs);
    let mut pipeline = node.pipeline(usize::MAX);
    for context in 0..10 {
        pipeline.propose(context, Bytes::from_static(b"more"));
    }
    pipeline.submit();
    until("the write hangs", || stores[0].disk.hanging.load(Ordering::SeqCst) == 1).await;
    drop(pipeline);
    stores[0].disk.set(Mode::Works);
    let one = async { while node.propose("one more").await.is_err() {} };
    tokio::time::timeout(DEADLINE, one).await.unwrap();
}

/// Otherwise, the clients would stay in two groups that take turns, each with rounds of its own.
#[tokio::test]
async fn clients_that_read_in_turns_come_to_share_their_rounds() {
    const READS: usize = 100;
    let nodes = cluster(&MemoryNetwork::new(), &stores(2)).await;
    let node = leading(&nodes).await;
    node.propose("first").await.unwrap();
    let mut observer = node.observe(Detail::Traffic);
    let client = |node: Group| async move {
        for _ in 0..READS {
            node.query(Bytes::new(), Consistency::Linearizable).await.unwrap();
        }
    };
    let (mut clients, start) = (JoinSet::new(), Instant::now());
    (0..10).for_each(|_| drop(clients.spawn(client(node.clone()))));
    // The other clients begin during the first round.
    while !matches!(observer.next().await.unwrap(), Observation::MessageSent(_)) {}
    (0..10).for_each(|_| drop(clients.spawn(client(node.clone()))));
    clients.join_all().await;
    node.shutdown().await;
    let mut rounds = 0;
    while let Some(observation) = observer.next().await {
        rounds += usize::from(matches!(observation, Observation::MessageSent(_)));
    }
    let heartbeats = start.elapsed().div_duration_f64(options(1, 2).replica.raft.heartbeat_interval) as usize;
    assert!((READS..3 * READS / 2 + heartbeats).contains(&rounds), "{rounds} rounds");
}

/// A paused clock advances only when all tasks wait for timers.
#[tokio::test]
async fn query_that_arrives_during_a_round_waits_for_no_timer() {
    const ATTEMPTS: usize = 40;
    let nodes = cluster(&MemoryNetwork::new(), &stores(2)).await;
    let node = leading(&nodes).await;
    let query = || node.query(Bytes::new(), Consistency::Linearizable);
    node.propose("first").await.unwrap();
    let mut waits = 0;
    tokio::time::pause();
    for _ in 0..ATTEMPTS {
        let mut observer = node.observe(Detail::Traffic);
        let late = async {
            while !matches!(observer.next().await.unwrap(), Observation::MessageSent(_)) {}
            query().await
        };
        let start = tokio::time::Instant::now();
        tokio::try_join!(query(), query(), late).unwrap();
        waits += usize::from(!start.elapsed().is_zero());
    }
    // A few attempts can wait for the thread of a log, while the new cluster writes its first entries.
    assert!(waits < ATTEMPTS / 2, "{waits} attempts have waited for a timer");
}

/// No timer fires: a paused clock does not advance while a task is ready.
#[tokio::test]
async fn command_that_arrives_during_a_write_waits_for_no_timer() {
    let stores = stores(1);
    let nodes = cluster(&MemoryNetwork::new(), &stores).await;
    let (node, disk) = (leading(&nodes).await, &stores[0].disk);
    node.propose("first").await.unwrap();
    tokio::time::pause();
    let mut pipeline = node.pipeline(usize::MAX);
    for _ in 0..10 {
        disk.set(Mode::Hangs);
        pipeline.propose(0, Bytes::from_static(b"written"));
        pipeline.submit();
        spin_until("the write has begun", || disk.hanging.load(Ordering::SeqCst) > 0).await;
        pipeline.propose(1, Bytes::from_static(b"delayed"));
        pipeline.submit();
        // The event loop takes the command before the write ends.
        tokio::task::yield_now().await;
        disk.set(Mode::Works);
        spin_until("both commands are applied", || {
            let _ = pipeline.poll_ended(&mut Context::from_waker(Waker::noop()), |_, outcome| drop(outcome.unwrap()));
            pipeline.is_empty()
        })
        .await;
    }
}

/// Waits like [`wait_until`], but without a timer.
async fn spin_until(what: &str, mut is_true: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_true() {
        assert!(start.elapsed() < DEADLINE, "deadline missed: {what}");
        tokio::task::yield_now().await;
    }
}
