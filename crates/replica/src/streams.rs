//! Snapshots that travel from state to state, without a file on either side (C8).
//!
//! The leader reads a pinned state once to learn the snapshot's size and checksum, and again for each receiver. The
//! messages are the same as for a stored snapshot, so either side may use a file instead.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::{Bytes, BytesMut};
use coracle_core::{NodeId, SnapshotMeta};
use coracle_storage::{SnapshotReceiver, SnapshotSource, StorageError, internal::simulator::limit};
use parking_lot::Mutex;

use crate::{
    Completion,
    state_worker::{content, failed},
};

/// As the content ID in [`StateEffect::TakeSnapshot`](crate::StateEffect::TakeSnapshot), asks for a snapshot that is
/// only sent. A state machine that cannot read its state twice writes a file anyway.
pub(crate) const STREAMED: u64 = 1;
/// Number of chunks that are kept for a receiver that has missed some. Going further back reads the state again.
const KEPT_CHUNKS: usize = 16;
/// Maximum number of snapshots that may pile up behind one that is kept.
const SKIPPED_CLEANUPS_MAX: usize = 16;

fn piece_bytes() -> usize {
    limit(1 << 20, 16 << 10)
}

/// The snapshots in transfer, shared between a replica and its workers.
///
/// Get it from [`StateWorker::streams`](crate::StateWorker::streams), and pass it to both
/// [`Replica::set_streams`](crate::Replica::set_streams) and
/// [`SnapshotWorker::with_streams`](crate::SnapshotWorker::with_streams).
#[derive(Clone, Default)]
pub struct SnapshotStreams {
    outgoing: Arc<Mutex<BTreeMap<u64, Arc<Mutex<Outgoing>>>>>,
    /// Content ID of the last snapshot that was taken without a file, even if it is no longer pinned.
    measured: Arc<Mutex<Option<u64>>>,
    receiver: Option<Arc<dyn SnapshotReceiver>>,
    /// Locked while a snapshot is committed, and while older ones are deleted. A store can only delete all
    /// snapshots but one, which would include a snapshot that has arrived since that one was chosen.
    pub(crate) store_lock: Arc<Mutex<()>>,
    /// The number of cleanups that have been skipped for a [`KeptSnapshots`].
    kept: Arc<Mutex<Weak<AtomicUsize>>>,
}

/// Keeps the stored snapshots from being deleted while one of them is read.
#[derive(Debug)]
pub struct KeptSnapshots {
    _skipped: Arc<AtomicUsize>,
}

struct Outgoing {
    meta: SnapshotMeta,
    /// Pins the state, and is never read itself.
    origin: Box<dyn SnapshotSource>,
    cursors: BTreeMap<NodeId, Cursor>,
}

/// One reader's position in a snapshot.
struct Cursor {
    source: Box<dyn SnapshotSource>,
    checksum: crc32fast::Hasher,
    /// The last pieces, each with its offset.
    pieces: VecDeque<(u64, Bytes)>,
    end: u64,
}

impl SnapshotStreams {
    pub(crate) fn new(receiver: Option<Arc<dyn SnapshotReceiver>>) -> SnapshotStreams {
        SnapshotStreams { receiver, ..SnapshotStreams::default() }
    }

    /// Keeps the stored snapshots until the result is dropped, or too many have been taken.
    pub fn keep_stored(&self) -> KeptSnapshots {
        let skipped = Arc::default();
        *self.kept.lock() = Arc::downgrade(&skipped);
        KeptSnapshots { _skipped: skipped }
    }

    /// Returns whether a cleanup has to be skipped, and counts it.
    pub(crate) fn skip_cleanup(&self) -> bool {
        self.kept.lock().upgrade().is_some_and(|skipped| skipped.fetch_add(1, Ordering::Relaxed) < SKIPPED_CLEANUPS_MAX)
    }

    /// Returns the receiver if it takes this snapshot.
    pub(crate) fn receiver_for(&self, meta: &SnapshotMeta) -> Option<Arc<dyn SnapshotReceiver>> {
        self.receiver.clone().filter(|receiver| receiver.accepts(meta))
    }

    pub(crate) fn can_receive(&self) -> bool {
        self.receiver.is_some()
    }

    /// Returns whether the snapshot that was just taken has no file, and forgets it.
    pub(crate) fn take_measured(&self, content: u64) -> bool {
        self.measured.lock().take() == Some(content)
    }

    pub(crate) fn contains(&self, content: u64) -> bool {
        self.outgoing.lock().contains_key(&content)
    }

    /// Unpins the snapshots that `is_kept` does not accept.
    pub(crate) fn retain(&self, is_kept: impl Fn(u64) -> bool) {
        self.outgoing.lock().retain(|content, _| is_kept(*content));
    }

    /// Reads a chunk for a peer. Returns `None` unless the snapshot is pinned here.
    pub(crate) fn read(&self, peer: NodeId, content: u64, offset: u64, len: usize) -> Option<Completion> {
        let outgoing = self.outgoing.lock().get(&content).cloned()?;
        // The state machine reports its own failures. The replica only has to take another snapshot.
        let data = outgoing.lock().read(peer, offset, len).unwrap_or(None);
        Some(Completion::SnapshotRead { peer, content, offset, data })
    }
}

impl Outgoing {
    /// Returns `None` if the state has yielded other bytes than the first time.
    fn read(&mut self, peer: NodeId, offset: u64, len: usize) -> Result<Option<Bytes>, StorageError> {
        let known = self.cursors.remove(&peer).filter(|cursor| cursor.start() <= offset);
        let Some(mut cursor) = known.or_else(|| self.origin.duplicate().map(Cursor::new)) else { return Ok(None) };
        let end = offset.saturating_add(len as u64).min(self.meta.size);
        while cursor.end < end {
            if !cursor.advance(offset.saturating_sub((KEPT_CHUNKS * len) as u64))? {
                return Ok(None);
            }
        }
        if cursor.end >= self.meta.size && cursor.checksum.clone().finalize() != self.meta.checksum {
            return Ok(None);
        }
        let mut data = BytesMut::with_capacity(len);
        for (start, piece) in &cursor.pieces {
            let within = |position: u64| position.saturating_sub(*start).min(piece.len() as u64) as usize;
            data.extend_from_slice(&piece[within(offset.min(end))..within(end)]);
        }
        self.cursors.insert(peer, cursor);
        Ok(Some(data.freeze()))
    }
}

impl Cursor {
    fn new(source: Box<dyn SnapshotSource>) -> Cursor {
        Cursor { source, checksum: crc32fast::Hasher::new(), pieces: VecDeque::new(), end: 0 }
    }

    fn start(&self) -> u64 {
        self.pieces.front().map_or(self.end, |(start, _)| *start)
    }

    /// Reads the next piece, and drops those that end before `kept_from`. Returns `false` at the end.
    fn advance(&mut self, kept_from: u64) -> Result<bool, StorageError> {
        let Some(piece) = self.source.read(piece_bytes())? else { return Ok(false) };
        self.checksum.update(&piece);
        let start = self.end;
        self.end += piece.len() as u64;
        self.pieces.push_back((start, piece));
        self.pieces.retain(|(start, piece)| start + piece.len() as u64 > kept_from);
        Ok(true)
    }
}

/// The first pass over a state, which computes the snapshot's metadata.
pub(crate) struct Measuring {
    streams: SnapshotStreams,
    meta: SnapshotMeta,
    /// `None` after the last step.
    origin: Option<Box<dyn SnapshotSource>>,
    cursor: Cursor,
}

impl Measuring {
    /// Returns the source if it cannot be read twice.
    pub(crate) fn new(
        streams: &SnapshotStreams,
        meta: &SnapshotMeta,
        origin: Box<dyn SnapshotSource>,
    ) -> Result<Measuring, Box<dyn SnapshotSource>> {
        let Some(cursor) = origin.duplicate().map(Cursor::new) else { return Err(origin) };
        Ok(Measuring { streams: streams.clone(), meta: meta.clone(), origin: Some(origin), cursor })
    }

    /// Reads the next piece. The last step returns the completion.
    pub(crate) fn step(&mut self) -> Option<Completion> {
        match self.cursor.advance(u64::MAX) {
            Ok(true) => return None,
            Ok(false) => {}
            // An installed snapshot has replaced the state, or the state machine is about to report its failure.
            Err(StorageError::Stopped(what)) => return Some(Completion::SnapshotNotTaken { what }),
            Err(error) => return Some(failed("the snapshot", &error)),
        }
        (self.meta.size, self.meta.checksum) = (self.cursor.end, self.cursor.checksum.clone().finalize());
        self.meta.content = content(&self.meta);
        let outgoing = Outgoing { meta: self.meta.clone(), origin: self.origin.take()?, cursors: BTreeMap::new() };
        self.streams.outgoing.lock().insert(self.meta.content, Arc::new(Mutex::new(outgoing)));
        *self.streams.measured.lock() = Some(self.meta.content);
        Some(Completion::SnapshotTaken { meta: self.meta.clone().into() })
    }
}

impl std::fmt::Debug for SnapshotStreams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotStreams").finish_non_exhaustive()
    }
}
