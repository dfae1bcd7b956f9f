//! Limits the allocations of the file store for each write. This does not depend on the machine's speed.
//!
//! Each limit is a little above the measured value. Lower it when the store improves, and raise it only with a reason
//! in the commit.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

use std::{path::Path, sync::Arc};

use coracle_bench::counting::{self, Counting};
use coracle_core::{Entry, EntryBatch, GroupId, HardState, Index, Term};
use coracle_storage::{LogBatch, LogStore, Store};
use coracle_storage_file::{FileOptions, FileStore};
use coracle_storage_memory::MemoryStore;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn open(dir: &Path) -> Arc<dyn LogStore> {
    // Use segments that stay less than half full. Otherwise the store prepares the next one, which allocates as well.
    let options = FileOptions { segment_bytes: 64 * 1024 * 1024 };
    FileStore::open(dir, options, Arc::new(MemoryStore::new())).unwrap().log()
}

/// Returns a batch like the core creates it, with entries and a commit index.
fn batch(group: u64, first: u64, count: usize) -> LogBatch {
    let run = EntryBatch::new(Index(first), Term(1), vec![Entry::command("some data"); count]);
    let hard_state = Some(HardState { term: Term(1), commit_index: Index(first - 1), ..HardState::default() });
    LogBatch { hard_state, ..LogBatch::append(GroupId(group), vec![run]) }
}

/// Returns the allocations for each write, over `writes` writes with `entries` entries in each group.
fn allocations(groups: u64, entries: usize, writes: u64) -> f64 {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    let write = |at: u64| (1..=groups).map(|group| batch(group, 1 + at * entries as u64, entries)).collect::<Vec<_>>();
    // Write until all buffers have reached their size.
    (0..8).for_each(|at| log.write(&write(at)).unwrap());
    let all: Vec<_> = (8..8 + writes).map(write).collect();
    let counted = counting::count(|| all.iter().for_each(|batches| log.write(batches).unwrap()));
    assert!(counted.allocations > 0, "nothing was counted");
    counted.allocations as f64 / writes as f64
}

// Use a single test, because the counters belong to the whole process and tests run at the same time.
#[test]
fn writes_allocate_only_memory_for_the_index() {
    let (one, many, groups) = (allocations(1, 1, 300), allocations(1, 64, 100), allocations(100, 1, 60));
    // About every sixth write allocates a node of the index.
    assert!(one <= 0.25, "one entry: {one} allocations");
    // A batch also allocates the list of its entries' sizes.
    assert!(many <= 1.25, "64 entries: {many} allocations");
    assert!(groups <= 25.0, "an entry in each of 100 groups: {groups} allocations");
}
