//! Snapshots that are stored while another one is installed or deleted.

use std::sync::{Arc, OnceLock};

use coracle_core::{Entry, EntryBatch, InstallSnapshot, Membership, SnapshotMeta};
use coracle_storage::{Result, SnapshotReceiver, SnapshotStore, SnapshotWriter};
use parking_lot::Mutex;

use super::*;
use crate::{
    Effect, Replica, SnapshotStreams, SnapshotWorker, StateEffect, StateWorker, Work,
    testing::{List, MemorySnapshots},
};

/// Returns an empty snapshot's metadata.
fn meta(index: u64, term: Term) -> SnapshotMeta {
    SnapshotMeta {
        content: index,
        last_included_index: Index(index),
        last_included_term: term,
        membership_index: Index(1),
        membership: Membership::of_voters([1, 2, 3].map(NodeId)),
        size: 0,
        checksum: 0,
    }
}

/// A state that holds one received snapshot.
#[derive(Clone, Default)]
struct Receiver(Arc<Mutex<Option<SnapshotMeta>>>);

impl SnapshotReceiver for Receiver {
    fn accepts(&self, _: &SnapshotMeta) -> bool {
        true
    }
    fn begin(&self, _: &SnapshotMeta, _: u64) -> Result<Box<dyn SnapshotWriter>> {
        *self.0.lock() = None;
        Ok(Box::new(self.clone()))
    }
    fn received(&self) -> Option<SnapshotMeta> {
        self.0.lock().clone()
    }
}

impl SnapshotWriter for Receiver {
    fn offset(&self) -> u64 {
        0
    }
    fn write(&mut self, _: &[u8]) -> Result<()> {
        unreachable!("the snapshot is empty")
    }
    fn commit(self: Box<Self>, meta: &SnapshotMeta) -> Result<()> {
        *self.0.lock() = Some(meta.clone());
        Ok(())
    }
}

/// Stores the queued chunks, and drops all other late effects.
fn store_chunks(replica: &mut Replica, worker: &mut SnapshotWorker) {
    while let Some(effect) = replica.effects.late.pop_front() {
        if let Effect::StoreSnapshot { from, term, piece } = effect {
            replica.handle(replica.now, Input::Done(worker.store(from, term, *piece)));
        }
    }
}

#[test]
fn c08_second_snapshot_does_not_displace_one_that_awaits_its_installation() {
    for is_first_stored in [false, true] {
        let mut cluster = Cluster::new(3, true, 20, defaults);
        let leader = cluster.elect();
        let follower = cluster.other_than(leader);
        let term = cluster.replica(leader).status().term;
        let receiver = Receiver::default();
        let streams = SnapshotStreams::new(Some(Arc::new(receiver.clone())));
        let mut worker = SnapshotWorker::new(Arc::new(MemorySnapshots::default())).with_streams(streams.clone());
        let chunk = |index| Box::new(InstallSnapshot { meta: meta(index, term), offset: 0, data: Bytes::new() });
        cluster.call(follower, |replica| {
            replica.set_streams(streams);
            replica.on_store_snapshot(leader, term, chunk(100));
            if is_first_stored {
                store_chunks(replica, &mut worker);
            }
            replica.on_store_snapshot(leader, term, chunk(200));
            store_chunks(replica, &mut worker);
        });
        assert!(cluster.replica(follower).raft().is_installing());
        assert_eq!(receiver.received(), Some(meta(100, term)), "the snapshot to install is gone");
    }
}

/// A store that fails the test if another thread could commit a snapshot during a deletion, or the other way around.
struct Exclusive<T> {
    inner: T,
    streams: Arc<OnceLock<SnapshotStreams>>,
}

impl<T> Exclusive<T> {
    fn is_locked(&self) -> bool {
        self.streams.get().unwrap().store_lock.is_locked()
    }
}

impl SnapshotStore for Exclusive<Arc<MemorySnapshots>> {
    fn latest(&self) -> Result<Option<SnapshotMeta>> {
        self.inner.latest()
    }
    fn begin(&self) -> Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(Exclusive { inner: self.inner.begin()?, streams: self.streams.clone() }))
    }
    fn resume(&self, meta: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>> {
        self.inner.resume(meta)
    }
    fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>> {
        self.inner.read(content, offset, len)
    }
    fn keep_only(&self, content: u64) -> Result<()> {
        assert!(self.is_locked(), "a snapshot that is committed now would be deleted");
        self.inner.keep_only(content)
    }
    fn discard(&self, content: u64) -> Result<()> {
        self.inner.discard(content)
    }
}

impl SnapshotWriter for Exclusive<Box<dyn SnapshotWriter>> {
    fn offset(&self) -> u64 {
        self.inner.offset()
    }
    fn write(&mut self, data: &[u8]) -> Result<()> {
        self.inner.write(data)
    }
    fn commit(self: Box<Self>, meta: &SnapshotMeta) -> Result<()> {
        assert!(self.is_locked(), "a deletion in progress would include this snapshot");
        self.inner.commit(meta)
    }
}

#[test]
fn pruning_cannot_overlap_the_commit_of_a_new_snapshot() {
    let store = Arc::new(Exclusive { inner: Arc::new(MemorySnapshots::default()), streams: Arc::default() });
    let mut state = StateWorker::new(Box::new(List::new(None)), store.clone());
    store.streams.get_or_init(|| state.streams());
    let mut pruner = SnapshotWorker::new(store.clone()).with_streams(state.streams());
    let entries = EntryBatch::new(Index(1), Term(1), [Entry::command(vec![0; 8])]).into();
    state.run(StateEffect::Apply { entries });
    let Work::Snapshot(job) =
        state.run(StateEffect::TakeSnapshot { meta: SnapshotMeta { content: 0, ..meta(1, Term(1)) }.into() })
    else {
        panic!("no snapshot was started")
    };
    job.run();

    let content = store.latest().unwrap().unwrap().content;
    pruner.prune(content ^ 1);
    assert_eq!(store.inner.count(), 1, "a request to prune an older snapshot deleted the new one");
    pruner.prune(content);
    assert_eq!(store.inner.count(), 0);
}
