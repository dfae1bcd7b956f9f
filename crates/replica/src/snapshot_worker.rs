//! Worker that reads and stores snapshots.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use coracle_core::{InstallSnapshot, NodeId, SnapshotMeta, Term};
use coracle_storage::{SnapshotReceiver, SnapshotStore, SnapshotWriter, StorageError};

use crate::{
    Completion, SnapshotStreams,
    internal::probes,
    state_worker::{damaged, failed, is_no_space},
};

/// Reads stored snapshots for peers, and stores received ones.
pub struct SnapshotWorker {
    store: Arc<dyn SnapshotStore>,
    streams: SnapshotStreams,
    /// Snapshot that is being received.
    open: Option<Transfer>,
    /// Snapshot that each reader is reading.
    reads: BTreeMap<Reader, ReadProgress>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reader {
    Peer(NodeId),
    Scrub,
}

/// A snapshot that is being received.
struct Transfer {
    meta: SnapshotMeta,
    /// The state that the snapshot streams into, or `None` if it goes to the snapshot store.
    receiver: Option<Arc<dyn SnapshotReceiver>>,
    /// `None` before the first chunk, after the last one, and after an error.
    writer: Option<Box<dyn SnapshotWriter>>,
}

/// Verifies a snapshot while it is read from its beginning and without gaps.
struct ReadProgress {
    meta: SnapshotMeta,
    offset: u64,
    hasher: crc32fast::Hasher,
}

impl ReadProgress {
    fn new(meta: SnapshotMeta) -> ReadProgress {
        ReadProgress { meta, offset: 0, hasher: crc32fast::Hasher::new() }
    }

    /// Adds a chunk to the checksum. Returns true if it was the last one and the checksum is wrong.
    fn add_piece(&mut self, offset: u64, data: &Bytes) -> bool {
        // Bytes that are read again were already counted. After a gap nothing can be verified, and a receiver that gets
        // wrong bytes starts again.
        let known = self.offset.checked_sub(offset).and_then(|known| usize::try_from(known).ok());
        let Some(new) = known.and_then(|known| data.get(known..)) else { return false };
        self.hasher.update(new);
        self.offset += new.len() as u64;
        self.offset == self.meta.size && self.hasher.clone().finalize() != self.meta.checksum
    }
}

impl SnapshotWorker {
    /// Creates a worker for the snapshots in `store`.
    pub fn new(store: Arc<dyn SnapshotStore>) -> SnapshotWorker {
        SnapshotWorker { store, streams: SnapshotStreams::default(), open: None, reads: BTreeMap::new() }
    }

    /// Lets the worker read from the state and write to it directly. The replica must
    /// [have the same handle](crate::Replica::set_streams).
    ///
    /// A driver that runs this worker and the state worker on different threads must call this, because the handle
    /// also keeps the state worker from deleting a snapshot that has just arrived.
    #[must_use]
    pub fn with_streams(self, streams: SnapshotStreams) -> SnapshotWorker {
        SnapshotWorker { streams, ..self }
    }

    /// Reads up to `len` bytes at `offset` from the snapshot `content`. The snapshot is verified before the last chunk
    /// is returned, so a peer never receives a complete damaged snapshot.
    pub fn read(&mut self, peer: NodeId, content: u64, offset: u64, len: usize) -> Completion {
        probes::SNAPSHOT_CHUNK_READ.widen();
        if let Some(read) = self.streams.read(peer, content, offset, len) {
            return read;
        }
        match self.read_stored(Reader::Peer(peer), content, offset, len) {
            Ok(data) => Completion::SnapshotRead { peer, content, offset, data },
            Err(error) => self.read_failed(content, &error),
        }
    }

    /// Reads up to `len` bytes at `offset` from the device, and verifies the snapshot `content` at its last chunk.
    pub fn scrub(&mut self, content: u64, offset: u64, len: usize) -> Completion {
        probes::SNAPSHOT_CHUNK_READ.widen();
        if offset == 0 {
            self.store.evict(content);
        }
        match self.read_stored(Reader::Scrub, content, offset, len) {
            Ok(data) => Completion::SnapshotScrubbed { len: data.map_or(0, |data| data.len()) },
            Err(error) => self.read_failed(content, &error),
        }
    }

    /// Deletes the stored snapshots, unless there is a newer one than `content`.
    pub fn prune(&mut self, content: u64) -> Completion {
        let is_outdated = |latest: Option<SnapshotMeta>| latest.is_some_and(|latest| latest.content == content);
        let _no_commit = self.streams.store_lock.lock();
        match self.store.latest().and_then(|latest| if is_outdated(latest) { self.store.keep_only(0) } else { Ok(()) })
        {
            Ok(()) => Completion::SnapshotsPruned,
            Err(error) => failed("a stored snapshot", &error),
        }
    }

    /// Reads a chunk from the store, and verifies it.
    fn read_stored(
        &mut self,
        reader: Reader,
        content: u64,
        offset: u64,
        len: usize,
    ) -> Result<Option<Bytes>, StorageError> {
        let Some(data) = self.store.read(content, offset, len)? else { return Ok(None) };
        if offset == 0 {
            // Only the newest snapshot has known metadata. An older one is not verified.
            let known = self.reads.remove(&reader).filter(|it| it.meta.content == content && it.offset < it.meta.size);
            let progress = match known {
                Some(known) => Some(known),
                None => self.store.latest()?.filter(|meta| meta.content == content).map(ReadProgress::new),
            };
            self.reads.extend(progress.map(|progress| (reader, progress)));
        }
        let Some(progress) = self.reads.get_mut(&reader).filter(|progress| progress.meta.content == content) else {
            return Ok(Some(data));
        };
        let is_cut = data.is_empty() && offset < progress.meta.size;
        if is_cut || progress.add_piece(offset, &data) {
            Err(damaged(&*self.store, &progress.meta))
        } else {
            Ok(Some(data))
        }
    }

    /// Discards the snapshot if it is damaged. Any other error stops the replica.
    fn read_failed(&mut self, content: u64, error: &StorageError) -> Completion {
        if !matches!(error, StorageError::Damaged { .. }) {
            return failed("a stored snapshot", error);
        }
        self.reads.retain(|_, progress| progress.meta.content != content);
        match self.store.discard(content) {
            Ok(()) => Completion::SnapshotDamaged { content, what: error.to_string() },
            Err(error) => failed("a damaged snapshot", &error),
        }
    }

    /// Stores a chunk, unless it does not start at the current offset. The completion reports the current offset.
    pub fn store(&mut self, from: NodeId, term: Term, piece: InstallSnapshot) -> Completion {
        let InstallSnapshot { meta, offset, data } = piece;
        let begin = || Transfer { meta: meta.clone(), receiver: self.streams.receiver_for(&meta), writer: None };
        let mut transfer = self.open.take().filter(|open| open.meta == meta).unwrap_or_else(begin);
        let stored = self.store_piece(&mut transfer, offset, &data);
        let is_streamed = transfer.receiver.is_some();
        self.open = transfer.writer.is_some().then_some(transfer);
        match stored {
            Ok((offset, whole)) => Completion::SnapshotStored { from, term, meta: meta.into(), offset, whole },
            // The stored part stays. The leader asks for the offset and continues from there.
            // A state machine that receives the snapshot reports its own failures.
            Err(error) if is_no_space(&error) || is_streamed => {
                Completion::SnapshotNotStored { what: format!("the received snapshot: {error}") }
            }
            Err(error) => failed("the received snapshot", &error),
        }
    }

    /// Stores a chunk. Returns the number of stored bytes, and whether the snapshot is complete.
    fn store_piece(&self, transfer: &mut Transfer, offset: u64, data: &Bytes) -> Result<(u64, bool), StorageError> {
        let Some(mut writer) = self.take_writer(transfer)? else { return Ok((transfer.meta.size, true)) };
        let meta = &transfer.meta;
        let fits = offset.checked_add(data.len() as u64).is_some_and(|end| end <= meta.size);
        if offset == writer.offset() && fits && !data.is_empty() {
            writer.write(data)?;
        }
        let stored = writer.offset();
        if stored < meta.size {
            transfer.writer = Some(writer);
            return Ok((stored, false));
        }
        probes::SNAPSHOT_RECEIVED.widen();
        let _no_cleanup = self.streams.store_lock.lock();
        match writer.commit(meta) {
            Ok(()) => Ok((meta.size, true)),
            // The checksum of the received bytes is wrong. They are deleted, and the sender may start again.
            Err(StorageError::Damaged { .. }) => Ok((0, false)),
            Err(error) => Err(error),
        }
    }

    /// Returns the writer for a snapshot, or `None` if the snapshot is already complete.
    fn take_writer(&self, transfer: &mut Transfer) -> Result<Option<Box<dyn SnapshotWriter>>, StorageError> {
        if let Some(writer) = transfer.writer.take() {
            return Ok(Some(writer));
        }
        let meta = &transfer.meta;
        let latest = self.store.latest()?;
        match &transfer.receiver {
            _ if latest.as_ref() == Some(meta) => Ok(None),
            Some(receiver) if receiver.received().as_ref() == Some(meta) => Ok(None),
            Some(receiver) => receiver.begin(meta, latest.map_or(0, |latest| latest.size)).map(Some),
            None => self.store.resume(meta).map(Some),
        }
    }
}

impl std::fmt::Debug for SnapshotWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let open = self.open.as_ref().and_then(|open| Some((open.meta.content, open.writer.as_ref()?.offset())));
        f.debug_struct("SnapshotWorker").field("open", &open).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Index, Membership};

    use super::*;
    use crate::testing::MemorySnapshots;

    const DATA: &[u8] = b"the whole state";

    fn meta(content: u64) -> SnapshotMeta {
        SnapshotMeta {
            content,
            last_included_index: Index(9),
            last_included_term: Term(2),
            membership_index: Index(1),
            membership: Membership::of_voters([NodeId(1)]),
            size: DATA.len() as u64,
            checksum: crc32fast::hash(DATA),
        }
    }

    fn piece(content: u64, from: usize, to: usize) -> InstallSnapshot {
        InstallSnapshot { meta: meta(content), offset: from as u64, data: Bytes::from_static(&DATA[from..to]) }
    }

    fn worker() -> SnapshotWorker {
        SnapshotWorker::new(Arc::new(MemorySnapshots::default()))
    }

    fn store(worker: &mut SnapshotWorker, piece: InstallSnapshot) -> (u64, bool) {
        match worker.store(NodeId(1), Term(2), piece) {
            Completion::SnapshotStored { offset, whole, .. } => (offset, whole),
            other => panic!("unexpected {other:?}"),
        }
    }

    #[test]
    fn chunks_out_of_order_are_ignored_and_answered_with_the_offset() {
        let mut worker = worker();
        assert_eq!(store(&mut worker, piece(1, 0, 0)), (0, false));
        assert_eq!(store(&mut worker, piece(1, 0, 5)), (5, false));
        assert_eq!(store(&mut worker, piece(1, 10, 15)), (5, false));
        assert_eq!(store(&mut worker, piece(1, 0, 5)), (5, false));
        assert_eq!(store(&mut worker, piece(1, 5, 15)), (15, true));
        // A complete snapshot ignores repeated chunks.
        assert_eq!(store(&mut worker, piece(1, 5, 15)), (15, true));
        match worker.read(NodeId(3), 1, 4, 5) {
            Completion::SnapshotRead { data: Some(data), .. } => assert_eq!(data, &DATA[4..9]),
            other => panic!("unexpected {other:?}"),
        }
    }

    #[test]
    fn c08_transfer_continues_only_with_the_same_content() {
        let snapshots = Arc::new(MemorySnapshots::default());
        let mut worker = SnapshotWorker::new(snapshots.clone());
        assert_eq!(store(&mut worker, piece(1, 0, 5)), (5, false));
        let mut restarted = SnapshotWorker::new(snapshots);
        assert_eq!(store(&mut restarted, piece(1, 0, 0)), (5, false));
        assert_eq!(store(&mut restarted, piece(2, 5, 15)), (0, false));
        assert_eq!(store(&mut restarted, piece(1, 5, 15)), (0, false));
    }

    #[test]
    fn received_snapshot_with_wrong_checksum_is_deleted() {
        let mut worker = worker();
        let mut wrong = piece(1, 0, 15);
        wrong.data = Bytes::from_static(b"another content");
        assert_eq!(store(&mut worker, wrong), (0, false));
        let mut beyond = piece(1, 0, 15);
        beyond.offset = u64::MAX;
        assert_eq!(store(&mut worker, beyond), (0, false));
        let mut long = piece(1, 0, 15);
        long.data = vec![0; 100].into();
        assert_eq!(store(&mut worker, long), (0, false));
        assert_eq!(store(&mut worker, piece(1, 0, 15)), (15, true));
    }

    /// Reads chunks of five bytes. Returns whether each was read.
    fn read(worker: &mut SnapshotWorker, peer: u64, offsets: &[u64]) -> Vec<bool> {
        let pieces = offsets.iter().map(|offset| match worker.read(NodeId(peer), 1, *offset, 5) {
            Completion::SnapshotRead { data, .. } => data.is_some(),
            Completion::SnapshotDamaged { content: 1, what } => {
                assert!(what.contains("the snapshot at index 9"), "{what}");
                false
            }
            other => panic!("unexpected {other:?}"),
        });
        pieces.collect()
    }

    #[test]
    fn p07_last_chunk_of_a_damaged_snapshot_is_not_sent() {
        for at in [0, 7, 14] {
            // Chunks in order, with repetitions, and continued after a gap. In the last case the damage is found in the
            // next round.
            for offsets in [&[0, 5, 10][..], &[0, 5, 0, 5, 5, 10], &[5, 10, 0, 5, 10], &[0, 10, 5, 10]] {
                let snapshots = Arc::new(MemorySnapshots::default());
                let mut worker = SnapshotWorker::new(snapshots.clone());
                assert_eq!(store(&mut worker, piece(1, 0, 15)), (15, true));
                assert!(read(&mut worker, 3, offsets).into_iter().all(|came| came), "the snapshot is complete");
                snapshots.damage(at);
                // A snapshot that one peer has read to its end is discarded for all peers.
                assert_eq!(read(&mut worker, 4, &[0]), [true]);
                let mut expected = vec![true; offsets.len()];
                expected[offsets.len() - 1] = false;
                assert_eq!(read(&mut worker, 3, offsets), expected, "byte {at}, {offsets:?}");
                assert_eq!(snapshots.latest().unwrap(), None, "the damaged snapshot is still offered");
                assert_eq!(read(&mut worker, 4, &[5]), [false]);
            }
        }
    }
}
