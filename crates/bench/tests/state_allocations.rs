//! Limits the allocations of the key-value state in memory for each put and get. This does not depend on the machine's
//! speed.
//!
//! Each limit is a little above the measured value. Lower it when the state improves, and raise it only with a reason
//! in the commit.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

use bytes::Bytes;
use coracle_bench::counting::{self, Allocated, Counting};
use coracle_core::{Entry, EntryBatch, GroupId, Index, Term};
use coracle_level::{
    machine::{
        LevelMachine, LevelOptions,
        wire::{Command, Op, Query, Txn, encode_command, encode_query},
    },
    store::{IdempotencyKey, SessionId, SessionLimits},
};
use coracle_storage::{StateMachine, Store};
use coracle_storage_file::{FileOptions, FileStore};
use coracle_storage_memory::MemoryStore;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const KEYS: u64 = 10_000;

/// Number of entries that are applied at once.
const RUN: u64 = 100;

/// Returns the entries from `from` to `from + KEYS`, each with a put of 100 bytes. If `is_once` is set, they belong to
/// a session.
fn puts(from: u64, is_once: bool) -> Vec<EntryBatch> {
    let put = |index: u64| {
        let key = Bytes::from(format!("key/{:012}", index * 7919 % KEYS));
        let ops = vec![Op::Put { key, value: vec![index as u8; 100].into() }];
        let once = is_once.then(|| IdempotencyKey { session: SessionId(1), sequence: index, floor: index - 1 });
        Entry::command(encode_command(&Command::Txn { txn: Txn { ops }, once }))
    };
    let runs = (from..from + KEYS).step_by(RUN as usize);
    runs.map(|first| EntryBatch::new(Index(first), Term(1), (first..first + RUN).map(put).collect::<Vec<_>>()))
        .collect()
}

fn apply(machine: &mut LevelMachine, runs: &[EntryBatch]) -> Allocated {
    let mut replies = Vec::with_capacity(RUN as usize);
    counting::count(|| {
        for run in runs {
            machine.apply(std::slice::from_ref(run), &mut replies).unwrap();
            replies.clear();
        }
    })
}

// Use a single test, because the counters belong to the whole process and tests run at the same time.
#[test]
fn puts_and_gets_allocate_only_their_replies() {
    let dir = tempfile::tempdir().unwrap();
    let store = FileStore::open(dir.path(), FileOptions::default(), std::sync::Arc::new(MemoryStore::new())).unwrap();
    let mut machine = LevelMachine::open(store.kv(GroupId(1)).unwrap(), LevelOptions::default()).unwrap();
    let open = Entry::command(encode_command(&Command::OpenSession { limits: SessionLimits::default() }));
    machine.apply(&[EntryBatch::new(Index(1), Term(1), [open])], &mut Vec::new()).unwrap();

    apply(&mut machine, &puts(2, false));
    let per_put = |allocated: Allocated| allocated.allocations as f64 / KEYS as f64;
    let plain = per_put(apply(&mut machine, &puts(2 + KEYS, false)));
    let once = per_put(apply(&mut machine, &puts(2 + 2 * KEYS, true)));
    assert!(plain > 0.0, "nothing was counted");
    assert!(plain <= 1.1, "{plain} allocations per put");
    // The session keeps a copy of the reply.
    assert!(once <= 2.1, "{once} allocations per put of a session");

    let query = encode_query(&Query::GetMany { at: None, keys: vec![Bytes::from_static(b"key/000000000001")] });
    let get = counting::count(|| assert!(machine.query(&query).unwrap().len() > 100));
    assert!(get.allocations <= 1, "{get:?} for a get");
}
