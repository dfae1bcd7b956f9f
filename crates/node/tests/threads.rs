//! Counts the threads of a process with many groups. It has a process of its own, since other tests start threads, too.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

#[path = "integration/common/mod.rs"]
mod common;

use std::{
    fs,
    io::Read,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use common::{Count, DEADLINE, stores};
use coracle_core::{EntryBatch, GroupId, Index};
use coracle_node::{GroupOptions, Groups, ProcessOptions, StartOptions};
use coracle_storage::{Applied, InMemory, MachineRoles, Result, SnapshotSource, StateMachine};
use coracle_transport::Address;
use coracle_transport_memory::MemoryNetwork;

/// A state machine that may block, so that it runs on a thread.
struct Slow(InMemory<Count>);

impl StateMachine for Slow {
    fn applied(&self) -> Applied {
        self.0.applied()
    }
    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<()> {
        self.0.apply(entries, replies)
    }
    fn query(&mut self, query: &[u8]) -> Result<Bytes> {
        self.0.query(query)
    }
    fn flush(&mut self) -> Result<Index> {
        self.0.flush()
    }
    fn is_durable(&self) -> bool {
        self.0.is_durable()
    }
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>> {
        self.0.snapshot()
    }
    fn install(&mut self, index: Index, snapshot: &mut (dyn Read + '_)) -> Result<()> {
        self.0.install(index, snapshot)
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        None
    }
}

/// Returns the number of threads that the library has started.
fn threads() -> usize {
    let tasks = fs::read_dir("/proc/self/task").unwrap();
    let names = tasks.filter_map(|task| fs::read_to_string(task.unwrap().path().join("comm")).ok());
    names.filter(|name| name.starts_with("coracle-")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_groups_share_at_most_seven_threads() {
    coracle_test_scope::require!(coracle_test_scope::is_linux("the test counts threads in /proc"));
    let options = ProcessOptions::new("test", vec![Address::memory(1)]);
    let transport = Arc::new(MemoryNetwork::new().transport());
    let process = Groups::open(options, stores(1).remove(0), transport).await.unwrap();
    let mut nodes = Vec::new();
    for group in 1..=100 {
        let machine = Box::new(Slow(InMemory::new(Count::default())));
        nodes.push(process.start(GroupOptions::new(GroupId(group)), StartOptions::default(), machine).await.unwrap());
    }
    for node in &nodes {
        node.wait_for_leader(DEADLINE).await.expect("the node becomes the leader");
        assert_eq!(node.propose("x").await.unwrap().data, "1");
    }
    let running = threads();
    // One thread writes the logs, one reads them, one stores snapshots, and up to four run state machines.
    assert!((4..=7).contains(&running), "{running} threads");
    process.shutdown().await;
    // The system removes a thread a moment after its end.
    let end = Instant::now() + DEADLINE;
    while threads() > 0 {
        assert!(Instant::now() < end, "deadline missed: {} threads still run", threads());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
