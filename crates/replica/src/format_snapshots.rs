//! Snapshots of a store that may contain later cluster formats (C26).

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::SnapshotMeta;
use coracle_storage::{SnapshotStore, SnapshotWriter, StorageError};

use crate::store_format::StoreFormat;

/// A snapshot store wrapper that raises the cluster format before committing a snapshot in a newer format, so that
/// older versions refuse to open the store.
///
/// [`FormatLog`](crate::FormatLog) alone is not sufficient, because a received snapshot is durable before the log is
/// written.
pub struct FormatSnapshots {
    snapshots: Arc<dyn SnapshotStore>,
    format: Arc<StoreFormat>,
}

impl FormatSnapshots {
    /// Wraps a store's snapshots. `raise` must durably record the format in the store's identity, unless it already has
    /// a newer one.
    pub fn new(
        snapshots: Arc<dyn SnapshotStore>,
        raise: impl Fn(u32) -> Result<(), StorageError> + Send + Sync + 'static,
    ) -> Self {
        FormatSnapshots { snapshots, format: Arc::new(StoreFormat::new(raise)) }
    }

    fn writer(&self, writer: Box<dyn SnapshotWriter>) -> Box<dyn SnapshotWriter> {
        Box::new(Writer { writer, format: self.format.clone() })
    }
}

impl SnapshotStore for FormatSnapshots {
    fn latest(&self) -> Result<Option<SnapshotMeta>, StorageError> {
        self.snapshots.latest()
    }

    fn begin(&self) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        Ok(self.writer(self.snapshots.begin()?))
    }

    fn resume(&self, meta: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        Ok(self.writer(self.snapshots.resume(meta)?))
    }

    fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>, StorageError> {
        self.snapshots.read(content, offset, len)
    }

    fn evict(&self, content: u64) {
        self.snapshots.evict(content);
    }

    fn keep_only(&self, content: u64) -> Result<(), StorageError> {
        self.snapshots.keep_only(content)
    }

    fn discard(&self, content: u64) -> Result<(), StorageError> {
        self.snapshots.discard(content)
    }

    fn damaged(&self) -> Result<Vec<StorageError>, StorageError> {
        self.snapshots.damaged()
    }

    fn place(&self, content: u64) -> String {
        self.snapshots.place(content)
    }
}

impl std::fmt::Debug for FormatSnapshots {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FormatSnapshots").field("format", &self.format).finish_non_exhaustive()
    }
}

struct Writer {
    writer: Box<dyn SnapshotWriter>,
    format: Arc<StoreFormat>,
}

impl SnapshotWriter for Writer {
    fn offset(&self) -> u64 {
        self.writer.offset()
    }

    fn write(&mut self, data: &[u8]) -> Result<(), StorageError> {
        self.writer.write(data)
    }

    fn commit(self: Box<Self>, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.format.raise_to(meta.membership.format)?;
        self.writer.commit(meta)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use coracle_core::{Index, InstallSnapshot, Membership, NodeId, Term};
    use parking_lot::Mutex;

    use super::*;
    use crate::{Completion, SnapshotWorker, testing::MemorySnapshots};

    const DATA: &[u8] = b"the whole state";

    fn snapshot(format: u32) -> InstallSnapshot {
        let meta = SnapshotMeta {
            content: u64::from(format),
            last_included_index: Index(9),
            last_included_term: Term(2),
            membership_index: Index(1),
            membership: Membership::of_voters([NodeId(1)]).with_format(format),
            size: DATA.len() as u64,
            checksum: crc32fast::hash(DATA),
        };
        InstallSnapshot { meta, offset: 0, data: Bytes::from_static(DATA) }
    }

    #[test]
    fn c26_store_is_raised_before_a_snapshot_is_committed() {
        let snapshots = Arc::new(MemorySnapshots::default());
        let raised = Arc::new(Mutex::new(Vec::new()));
        let seen = raised.clone();
        let below = snapshots.clone();
        let guarded = Arc::new(FormatSnapshots::new(snapshots, move |format| {
            seen.lock().push((format, below.latest()?.map(|meta| meta.content)));
            Ok(())
        }));
        let mut worker = SnapshotWorker::new(guarded.clone());
        for format in [1, 2] {
            let stored = worker.store(NodeId(1), Term(2), snapshot(format));
            assert!(matches!(stored, Completion::SnapshotStored { whole: true, .. }), "{stored:?}");
        }
        assert_eq!(*raised.lock(), [(2, Some(1))]);
        // A snapshot of the node's own state raises the format as well.
        let mut own = guarded.begin().unwrap();
        own.write(DATA).unwrap();
        own.commit(&snapshot(3).meta).unwrap();
        assert_eq!(*raised.lock(), [(2, Some(1)), (3, Some(2))]);
    }

    #[test]
    fn c26_received_snapshot_waits_for_space_to_raise_the_store() {
        let snapshots = Arc::new(MemorySnapshots::default());
        let is_full = Arc::new(Mutex::new(true));
        let full = is_full.clone();
        let guarded = FormatSnapshots::new(snapshots.clone(), move |_| {
            let error = StorageError::io("write the identity", io::ErrorKind::StorageFull.into());
            if *full.lock() { Err(error) } else { Ok(()) }
        });
        let mut worker = SnapshotWorker::new(Arc::new(guarded));
        let refused = worker.store(NodeId(1), Term(2), snapshot(2));
        assert!(matches!(refused, Completion::SnapshotNotStored { .. }), "{refused:?}");
        assert_eq!(snapshots.latest().unwrap(), None);
        *is_full.lock() = false;
        let stored = worker.store(NodeId(1), Term(2), snapshot(2));
        assert!(matches!(stored, Completion::SnapshotStored { whole: true, .. }), "{stored:?}");
    }
}
