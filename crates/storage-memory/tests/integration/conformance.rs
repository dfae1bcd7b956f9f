//! Conformance of the in-memory store, and tests of the suite itself.

use std::sync::Arc;

use coracle_core::{GroupId, Index};
use coracle_storage::{
    LogBatch, Store,
    conformance::{self, Subject},
};
use coracle_storage_memory::MemoryStore;

struct Memory(MemoryStore);

impl Subject for Memory {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.0.clone())
    }

    fn reopen(self) -> Self {
        self
    }
}

fn subject() -> Memory {
    Memory(MemoryStore::new())
}

#[test]
fn it_conforms() {
    // The store has no disk that could fail, and no path that could be opened twice.
    conformance::largest_rows(subject);
    assert_eq!(conformance::all(subject), ["damage_entry", "tear_last_write", "fail_syncs", "fill_up", "open_again"]);
}

/// Store that loses the given number of entries at the end of a torn write, and keeps the rest of it.
struct Torn(MemoryStore, u64);

impl Subject for Torn {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.0.clone())
    }

    fn reopen(self) -> Self {
        self
    }

    fn tear_last_write(&mut self) -> bool {
        let (log, group) = (self.0.log(), GroupId(1));
        let last = log.recover(group, 0).unwrap().last_index;
        let lost = LogBatch { truncate_from: Some(Index(last.0 + 1 - self.1)), ..LogBatch::append(group, vec![]) };
        log.write(&[lost]).is_ok()
    }
}

#[test]
fn suite_accepts_complete_write() {
    let missing = conformance::recovery(|| Torn(MemoryStore::new(), 0));
    assert_eq!(missing, ["damage_entry", "fail_syncs", "fill_up", "open_again"]);
}

#[test]
#[should_panic(expected = "after a torn write of entries 13 to 52 is 49, expected 12 or 52")]
fn suite_rejects_partly_kept_write() {
    conformance::recovery(|| Torn(MemoryStore::new(), 3));
}
