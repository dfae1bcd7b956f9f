//! In-memory snapshots.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::SnapshotMeta;
use coracle_storage::{Result, SnapshotStore, SnapshotWriter, StorageError};
use parking_lot::Mutex;

/// Snapshots of one group. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemorySnapshots {
    contents: Arc<Mutex<Contents>>,
}

#[derive(Debug, Default)]
struct Contents {
    complete: Vec<(SnapshotMeta, Bytes)>,
    /// Content ID and received data for a partial snapshot that currently has no writer.
    partial: Option<(u64, Vec<u8>)>,
}

impl SnapshotStore for MemorySnapshots {
    fn latest(&self) -> Result<Option<SnapshotMeta>> {
        let contents = self.contents.lock();
        let newest =
            contents.complete.iter().max_by_key(|(meta, _)| (meta.last_included_index, meta.last_included_term));
        Ok(newest.map(|(meta, _)| meta.clone()))
    }

    fn begin(&self) -> Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(Writer { store: self.clone(), content: None, data: Vec::new() }))
    }

    fn resume(&self, meta: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>> {
        let partial = self.contents.lock().partial.take();
        let data = partial.filter(|(content, _)| *content == meta.content).map(|(_, data)| data).unwrap_or_default();
        Ok(Box::new(Writer { store: self.clone(), content: Some(meta.content), data }))
    }

    fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>> {
        let contents = self.contents.lock();
        let Some((_, data)) = contents.complete.iter().find(|(meta, _)| meta.content == content) else {
            return Ok(None);
        };
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(data.len());
        let end = start.saturating_add(len).min(data.len());
        Ok(Some(data.slice(start..end)))
    }

    fn keep_only(&self, content: u64) -> Result<()> {
        self.contents.lock().complete.retain(|(meta, _)| meta.content == content);
        Ok(())
    }

    fn discard(&self, content: u64) -> Result<()> {
        self.contents.lock().complete.retain(|(meta, _)| meta.content != content);
        Ok(())
    }
}

struct Writer {
    store: MemorySnapshots,
    /// Content ID for a received snapshot, or `None` for a locally created snapshot.
    content: Option<u64>,
    data: Vec<u8>,
}

impl SnapshotWriter for Writer {
    fn offset(&self) -> u64 {
        self.data.len() as u64
    }

    fn write(&mut self, data: &[u8]) -> Result<()> {
        self.data.extend_from_slice(data);
        Ok(())
    }

    fn commit(mut self: Box<Self>, meta: &SnapshotMeta) -> Result<()> {
        self.content = None;
        let data = Bytes::from(std::mem::take(&mut self.data));
        let size = data.len() as u64;
        let checksum = crc32fast::hash(&data);
        if (size, checksum) != (meta.size, meta.checksum) {
            let what = format!(
                "found {size} bytes with checksum {checksum:08x}, expected {} bytes with checksum {:08x}",
                meta.size, meta.checksum
            );
            return Err(StorageError::damaged(format!("snapshot {:016x}", meta.content), what));
        }
        let mut contents = self.store.contents.lock();
        contents.complete.retain(|(other, _)| other.content != meta.content);
        // Keep the previous snapshot, because it may still be in transfer to a peer (C8).
        let newest =
            contents.complete.drain(..).max_by_key(|(meta, _)| (meta.last_included_index, meta.last_included_term));
        contents.complete.extend(newest);
        contents.complete.push((meta.clone(), data));
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(content) = self.content {
            self.store.contents.lock().partial = Some((content, std::mem::take(&mut self.data)));
        }
    }
}
