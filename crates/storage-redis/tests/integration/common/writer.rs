//! Writes a log and checks it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use coracle_core::{Entry, EntryBatch, GroupId, HardState, Index, NodeId, Term};
use coracle_storage::{LogBatch, LogStore, StorageError, Store};
use coracle_storage_redis::{RedisOptions, RedisStore};
use coracle_wait::wait_until;

use super::options;

pub(crate) const GROUP: GroupId = GroupId(1);

pub(crate) fn data(index: u64) -> String {
    format!("entry {index} ").repeat(10)
}

pub(crate) fn append(index: u64) -> LogBatch {
    let run = EntryBatch::new(Index(index), Term(1), [Entry::command(data(index))]);
    let hard_state = HardState { term: Term(1), voted_for: Some(NodeId(index)), ..HardState::default() };
    LogBatch { hard_state: Some(hard_state), ..LogBatch::append(GROUP, vec![run]) }
}

/// Options that accept a server with weaker durability.
pub(crate) fn weaker() -> RedisOptions {
    RedisOptions { allow_weaker_durability: true, ..options() }
}

pub(crate) fn write(store: &RedisStore, index: u64) {
    store.log().write(&[append(index)]).unwrap();
}

/// Checks that the log has exactly the written entries, and returns its last index.
pub(crate) fn checked(log: &dyn LogStore) -> u64 {
    let recovered = log.recover(GROUP, usize::MAX).unwrap();
    assert_eq!(recovered.damaged, []);
    let entries = recovered.tail.iter().flat_map(EntryBatch::iter);
    let found: Vec<_> = entries.map(|(index, entry)| (index, entry.data.clone())).collect();
    let last = recovered.last_index.0;
    let expected: Vec<_> = (1..=last).map(|index| (Index(index), data(index).into())).collect();
    assert_eq!(found, expected);
    assert_eq!(
        recovered.hard_state.voted_for,
        (last > 0).then_some(NodeId(last)),
        "expected the hard state of the last write"
    );
    last
}

/// Appends entries in a thread until it is stopped, and counts the acknowledged ones.
pub(crate) struct Writer {
    acknowledged: Arc<AtomicU64>,
    last: Arc<AtomicU64>,
    pub(crate) thread: thread::JoinHandle<Result<(), StorageError>>,
}

impl Writer {
    pub(crate) fn start(store: &RedisStore, first: u64) -> Writer {
        let (acknowledged, last) = (Arc::new(AtomicU64::new(first - 1)), Arc::new(AtomicU64::new(u64::MAX)));
        let (count, until, log) = (acknowledged.clone(), last.clone(), store.log());
        let thread = thread::spawn(move || {
            let mut index = first;
            while index <= until.load(Ordering::SeqCst) {
                log.write(&[append(index)])?;
                count.store(index, Ordering::SeqCst);
                index += 1;
            }
            Ok(())
        });
        Writer { acknowledged, last, thread }
    }

    pub(crate) fn count(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    /// Waits until `more` further writes are acknowledged.
    pub(crate) fn wait_for_more(&self, more: u64) {
        let enough = self.count() + more;
        wait_until("further acknowledged writes", || self.count() >= enough || self.thread.is_finished());
        assert!(self.count() >= enough, "the writer ended early");
    }

    /// Stops the writer and returns the number of acknowledged writes.
    pub(crate) fn end(self) -> u64 {
        self.last.store(0, Ordering::SeqCst);
        self.thread.join().unwrap().unwrap();
        self.acknowledged.load(Ordering::SeqCst)
    }
}

pub(crate) fn assert_lost<T: std::fmt::Debug>(result: Result<T, StorageError>) {
    assert!(matches!(result, Err(StorageError::Lost { .. })), "{result:?}");
}

pub(crate) fn assert_stopped<T: std::fmt::Debug>(result: Result<T, StorageError>, why: &str) {
    match result {
        Err(StorageError::Stopped(text)) => assert!(text.contains(why), "{text}"),
        other => panic!("{other:?}"),
    }
}
