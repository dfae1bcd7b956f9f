//! Queries that continue on other threads.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use bytes::Bytes;
use coracle_core::{EntryBatch, Index};
use coracle_node::{Group, StartOptions, StopReason};
use coracle_replica::Consistency;
use coracle_storage::{
    Applied, InMemory, MachineCall, MachineRoles, Queried, QueryJob, Result, SnapshotReader, SnapshotSource,
    StateMachine, StorageError,
};
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;
use tokio::{task::JoinSet, time::timeout};

use crate::common::{Count, DEADLINE, options, stores};

#[derive(Default)]
struct Jobs {
    alive: AtomicUsize,
    may_end: AtomicBool,
    fails: AtomicBool,
}

/// Counts commands. The query `long` runs until the test allows its end.
struct Machine {
    count: InMemory<Count>,
    jobs: Arc<Jobs>,
    is_inline: bool,
}

struct Job(Bytes, Arc<Jobs>);

impl QueryJob for Job {
    fn step(&mut self) -> Result<Option<Bytes>> {
        thread::yield_now();
        if self.1.fails.load(SeqCst) {
            return Err(StorageError::damaged("a row", "it does not match its checksum"));
        }
        Ok(self.1.may_end.load(SeqCst).then(|| self.0.clone()))
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.1.alive.fetch_sub(1, SeqCst);
    }
}

impl StateMachine for Machine {
    fn applied(&self) -> Applied {
        self.count.applied()
    }
    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        self.count.apply(entries, replies)
    }
    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        self.count.query(query)
    }
    fn begin_query(&mut self, query: &[u8]) -> Result<Queried> {
        let answer = self.query(query)?;
        if query != b"long" {
            return Ok(Queried::Answer(answer));
        }
        self.jobs.alive.fetch_add(1, SeqCst);
        Ok(Queried::Job(Box::new(Job(answer, self.jobs.clone()))))
    }
    fn flush(&mut self) -> Result<Index> {
        self.count.flush()
    }
    fn is_durable(&self) -> bool {
        false
    }
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        self.count.snapshot()
    }
    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<()> {
        self.count.install(index, snapshot)
    }

    fn is_quick(&self, _: MachineCall<'_>) -> bool {
        self.is_inline
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }
}

/// Starts a node with `count` long queries, half of which share read rounds.
async fn start(is_inline: bool, count: usize) -> (Group, Arc<Jobs>, JoinSet<Option<Bytes>>) {
    let jobs = Arc::new(Jobs::default());
    let machine = Box::new(Machine { count: InMemory::new(Count::default()), jobs: jobs.clone(), is_inline });
    let transport = Arc::new(MemoryNetwork::new().transport());
    let node =
        Group::start(options(1, 1), StartOptions::default(), stores(1).remove(0), transport, machine).await.unwrap();
    node.wait_for_leader(DEADLINE).await.unwrap();
    node.propose("x").await.unwrap();
    let mut queries = JoinSet::new();
    for consistency in [Consistency::Linearizable, Consistency::Stale].into_iter().cycle().take(count) {
        let node = node.clone();
        queries.spawn(async move { node.query("long", consistency).await.ok().map(|reply| reply.data) });
    }
    until("all queries have begun", || jobs.alive.load(SeqCst) == count).await;
    (node, jobs, queries)
}

#[tokio::test]
async fn writes_and_small_reads_pass_long_queries() {
    for is_inline in [true, false] {
        let (node, jobs, queries) = start(is_inline, 50).await;
        assert_eq!(timeout(DEADLINE, node.propose("x")).await.unwrap().unwrap().data, "2");
        assert_eq!(timeout(DEADLINE, node.query("", Consistency::Linearizable)).await.unwrap().unwrap().data, "2");
        jobs.may_end.store(true, SeqCst);
        assert_eq!(timeout(DEADLINE, queries.join_all()).await.unwrap(), vec![Some(Bytes::from("1")); 50]);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn long_queries_end_with_their_callers() {
    for is_inline in [true, false] {
        let (node, jobs, queries) = start(is_inline, 50).await;
        drop(queries);
        until("the queries are dropped", || jobs.alive.load(SeqCst) == 0).await;
        jobs.may_end.store(true, SeqCst);
        assert_eq!(timeout(DEADLINE, node.query("long", Consistency::Stale)).await.unwrap().unwrap().data, "1");
        node.shutdown().await;
    }
}

#[tokio::test]
async fn storage_error_in_a_long_query_stops_the_node_and_the_other_queries() {
    let (node, jobs, queries) = start(true, 50).await;
    jobs.fails.store(true, SeqCst);
    assert!(matches!(timeout(DEADLINE, node.stopped()).await.unwrap(), StopReason::Damaged(_)));
    assert_eq!(queries.join_all().await, vec![None; 50]);
    until("the queries are dropped", || jobs.alive.load(SeqCst) == 0).await;
}
