//! Key-value data.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use coracle_core::{GroupId, Index};

use crate::{Durability, Result};

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvOp {
    /// Sets a key to a value.
    Put(Bytes, Bytes),
    /// Removes a key. An absent key is not an error.
    Delete(Bytes),
}

/// Changes in order. The last change of a key wins.
pub type KvBatch = Vec<KvOp>;

/// Keys that a scan returns, and their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// Lower bound.
    pub from: Bound<Bytes>,
    /// Upper bound.
    pub to: Bound<Bytes>,
    /// Whether the scan runs from the upper bound to the lower one.
    pub reverse: bool,
}

impl ScanRange {
    /// Returns the range of all keys, in ascending order.
    pub fn all() -> ScanRange {
        ScanRange { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false }
    }

    /// Returns whether no key can lie between the bounds.
    pub fn is_empty(&self) -> bool {
        match (&self.from, &self.to) {
            (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
            (Bound::Included(from), Bound::Included(to)) => from > to,
            (Bound::Included(from) | Bound::Excluded(from), Bound::Included(to) | Bound::Excluded(to)) => from >= to,
        }
    }
}

/// Keys and values in the order of a scan.
pub type Page = Vec<(Bytes, Bytes)>;

/// Computes the new value of a key: appends it to the empty buffer, given the present value, and returns `true`.
/// Returns `false` to leave the key unchanged.
pub type MakeValue<'a> = dyn FnMut(Option<&[u8]>, &mut Vec<u8>) -> bool + 'a;

/// Receives the key and the value of a row.
pub type VisitRow<'a> = dyn FnMut(&[u8], &[u8]) + 'a;

/// Rest of a flush that was started: waits until the data is durable, and returns the applied index of the last batch in it.
pub type FlushJob = Box<dyn FnOnce() -> Result<Index> + Send>;

/// Key-value data of a node, stored apart from its log. Each group has its own [`KvStore`].
pub trait KvEngine: Send + Sync {
    /// Opens the data of a group. Opening a group twice returns the same data.
    ///
    /// # Errors
    /// Fails if the data cannot be opened.
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>>;

    /// Returns the failures that flushed data survives. An engine that is not open yet returns the value for when it is.
    fn durability(&self) -> Durability;

    /// Checks that the engine is not waiting for space. While it is, the log must not grow.
    ///
    /// # Errors
    /// Fails with [`StorageError::Full`](crate::StorageError::Full) while the engine waits for space.
    fn check_space(&self) -> Result<()> {
        Ok(())
    }

    /// Estimates the disk space that the changes in memory will need when they are written.
    fn unflushed_bytes(&self) -> u64 {
        0
    }

    /// Estimates the space of deleted data that the engine still holds, and fills before it takes more from the disk. Must not wait for a device.
    fn reusable_bytes(&self) -> u64 {
        0
    }

    /// Stops waiting for space: from now on, calls that find none return an error.
    fn close(&self) {}
}

/// An ordered map of bytes.
/// A read sees every batch that was written before it started. A scan may also see parts of later batches.
pub trait KvStore: Send + Sync {
    /// Returns the applied index of the last batch. It is 0 in a new store, and `None` between `replace_begin` and `replace_end`.
    /// After a crash between those two calls, it is `None`, or all of the old data is still there.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn applied(&self) -> Result<Option<Index>>;

    /// Writes a batch together with its applied index, atomically.
    /// The batch may become durable later, but never before the batches that precede it.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn write(&self, batch: KvBatch, applied: Index) -> Result<()>;

    /// Writes a batch of one put with the value that `make` computes. `make` must not call the store.
    /// Returns `false` and changes nothing if `make` returns `false`, or if the store has no faster way than `get` and `write`.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn update(&self, _key: &[u8], _applied: Index, _make: &mut MakeValue<'_>) -> Result<bool> {
        Ok(false)
    }

    /// Like [`KvStore::update`], but adds the put to the next batch of [`KvStore::write`]: reads see it at once, and it becomes durable only with that batch.
    /// The caller neither updates nor flushes in between, although a flush may already run in the background.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn stage(&self, _key: &[u8], _make: &mut MakeValue<'_>) -> Result<bool> {
        Ok(false)
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Calls `visit` once with the value that [`KvStore::get`] would return. `visit` must not call the store.
    /// A store that has the value in memory does not copy it.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn inspect(&self, key: &[u8], visit: &mut dyn FnMut(Option<&[u8]>)) -> Result<()> {
        visit(self.get(key)?.as_deref());
        Ok(())
    }

    /// Returns the first keys of the range with their values.
    /// It returns at most `count_max` keys and stops once `bytes_max` is reached, but returns at least one key if there is one.
    /// All keys and values may share one buffer, which stays allocated while any of them is held.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page>;

    /// Calls `visit` with each row that [`KvStore::scan`] would return. `visit` must not call the store.
    /// A store that can lend its values does not copy them.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn visit(&self, range: &ScanRange, count_max: usize, bytes_max: usize, visit: &mut VisitRow<'_>) -> Result<()> {
        self.scan(range, count_max, bytes_max)?.iter().for_each(|(key, value)| visit(key, value));
        Ok(())
    }

    /// Makes all batches durable and returns the applied index of the last one.
    ///
    /// # Errors
    /// Fails if the data cannot be synced. The caller must not retry: the operating system may have dropped the data that it could not write.
    fn flush(&self) -> Result<Index>;

    /// Starts a flush that runs beside later calls. The job may run on any thread.
    /// Returns `None` if the store only supports [`KvStore::flush`].
    ///
    /// # Errors
    /// Fails if the store has stopped.
    fn begin_flush(&self) -> Result<Option<FlushJob>> {
        Ok(None)
    }

    /// Starts to replace all data.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn replace_begin(&self) -> Result<()>;

    /// Adds rows to the new data. Only valid between `replace_begin` and `replace_end`.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn replace_add(&self, page: Page) -> Result<()>;

    /// Completes the replacement. The new data has the applied index `applied` and is durable when this method returns.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn replace_end(&self, applied: Index) -> Result<()>;

    /// Returns the space of deleted data to the file system, and waits until that is done. Other threads may read and write meanwhile.
    /// A store that holds no unused space does nothing.
    ///
    /// # Errors
    /// Fails if the data cannot be read or written.
    fn defragment(&self) -> Result<()> {
        Ok(())
    }

    /// Allows the store to add page checksums to its files, in the background. Versions before cluster format 5 cannot open them afterwards.
    /// A state machine calls this whenever it finds that it has applied that format or a later one.
    fn enable_checksums(&self) {}

    /// Keeps the present data under another name, and continues through the same handles with empty data at applied index 0.
    /// Works after damage has stopped the store, and on a healthy store whose replica has diverged. `reason` is logged.
    /// Returns `false` and changes nothing if the store cannot keep its data elsewhere. A store in memory may drop the data instead.
    ///
    /// Groups that share a damaged file lose their data together: each of the others fails with [`StorageError::Damaged`](crate::StorageError::Damaged) until it calls this method too.
    /// A flush job that was started before the call and ends after it returns index 0.
    ///
    /// # Errors
    /// Fails if the store stopped for another reason than damage, if too much data is set aside already, or if the empty data cannot be created.
    fn set_aside(&self, _reason: &str) -> Result<bool> {
        Ok(false)
    }

    /// Checks that the store has not stopped, for example because its scrub found damage. Never waits for a device.
    ///
    /// # Errors
    /// Returns the error that stopped the store.
    fn check_health(&self) -> Result<()> {
        Ok(())
    }

    /// Returns whether reads and writes never wait for a device. The caller may then use the store on its own thread.
    fn never_blocks(&self) -> bool {
        false
    }

    /// Returns whether the next read, and writes for entries of `bytes` in total, wait for no device, although other calls may.
    fn is_quick(&self, bytes: usize) -> bool {
        let _ = bytes;
        self.never_blocks()
    }

    /// Returns whether flushed data survives the same failures as the log of the same store.
    /// If not, the state machine on this data is not durable either, and the log must not be compacted beyond a snapshot.
    fn is_durable(&self) -> bool {
        true
    }
}
