//! Key-value data.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use coracle_core::{GroupId, Index};

use crate::{DiskMeasurement, Durability, KvRoles, Result, StorageError};

/// Longest key that a [`KvStore`] must accept. The key-value state machine builds its rows' keys from keys of up to
/// 64 KiB, which escaping can double.
pub const KV_KEY_BYTES_MAX: usize = 132 << 10;
/// Longest key that every built-in store accepts before version 0.1.4. A longer one locks those versions out of a
/// `sled:` store. This value never changes.
pub const KV_COMPATIBLE_KEY_BYTES_MAX: usize = 6 << 10;
/// Longest value that a [`KvStore`] must accept: a transaction's stored reply. Before cluster format 19, a reply with
/// ranking members can be larger.
pub const KV_VALUE_BYTES_MAX: usize = 24 << 20;

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvOp {
    /// Sets a key to a value.
    Put(Bytes, Bytes),
    /// Removes a key. A missing key is not an error.
    Delete(Bytes),
}

/// An ordered list of changes. The last change to a key wins.
pub type KvBatch = Vec<KvOp>;

/// The key range and direction of a scan.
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

/// Keys and values in scan order.
pub type Page = Vec<(Bytes, Bytes)>;

/// Computes a key's new value from its current one. Appends the new value to the empty buffer and returns `true`, or
/// returns `false` to leave the key unchanged.
pub type MakeValue<'a> = dyn FnMut(Option<&[u8]>, &mut Vec<u8>) -> bool + 'a;

/// The part of each value that a read needs. A store that keeps large values apart from their keys can avoid reading
/// them. It may always pass more, and passing all of a value that it has read anyway can save a second read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Nothing, so the value may appear empty.
    Key,
    /// Its length, and its first [`ValueStart::BYTES`].
    Start,
    /// All of it.
    Value,
}

/// A value's first bytes, and its whole length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueStart<'a> {
    /// The whole value, or at least its first [`ValueStart::BYTES`].
    pub bytes: &'a [u8],
    /// The length of the whole value.
    pub len: usize,
}

impl ValueStart<'_> {
    /// Minimum number of bytes from a longer value.
    pub const BYTES: usize = 96;

    /// Returns a value's start.
    pub fn of(value: &[u8]) -> ValueStart<'_> {
        ValueStart { bytes: &value[..value.len().min(ValueStart::BYTES)], len: value.len() }
    }

    /// Returns a start that contains the whole value.
    pub fn whole(value: &[u8]) -> ValueStart<'_> {
        ValueStart { bytes: value, len: value.len() }
    }
}

/// Receives a row's key, and as much of its value as was asked for.
pub type VisitRow<'a> = dyn FnMut(&[u8], ValueStart<'_>) + 'a;

/// Receives as much of a value as was asked for, or `None` if the key is missing.
pub type VisitValue<'a> = dyn FnMut(Option<ValueStart<'_>>) + 'a;

/// The remainder of a flush in progress. Blocks until the data is durable, then returns the applied index of the last
/// flushed batch.
pub type FlushJob = Box<dyn FnOnce() -> Result<Index> + Send>;

/// A node's key-value data, stored separately from its log. Each group has its own [`KvStore`].
pub trait KvEngine: Send + Sync {
    /// Opens a group's data. Opening a group twice returns the same data.
    ///
    /// # Errors
    /// Fails if the data cannot be opened.
    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>>;

    /// Returns whether the engine implements [`KvEngine::delete_group`]. Must not block.
    fn can_delete_groups(&self) -> bool {
        false
    }

    /// Durably deletes a group's data, as part of [`DeleteGroups::delete_group`](crate::DeleteGroups::delete_group).
    ///
    /// # Errors
    /// Fails if the data cannot be deleted. The default always fails with [`StorageError::Invalid`].
    fn delete_group(&self, group: GroupId) -> Result<()> {
        Err(StorageError::Invalid(format!(
            "cannot delete group {group}: deleting groups is not supported by the key-value engine"
        )))
    }

    /// Returns the durability of flushed data. An engine that is not open yet returns the durability it will have once
    /// open.
    fn durability(&self) -> Durability;

    /// Checks that the engine is not waiting for space. While it is, the log must not grow.
    ///
    /// # Errors
    /// Fails with [`StorageError::Full`] while the engine waits for space.
    fn check_space(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the engine's claims on the disk. The size and the free space are ignored.
    fn measure(&self) -> DiskMeasurement {
        DiskMeasurement::default()
    }

    /// Sets the disk space that the node keeps free. Must not block on a device.
    fn set_reserve(&self, _bytes: u64) {}

    /// Stops waiting for space. From now on, calls that run out of space return an error.
    fn close(&self) {}
}

/// An ordered map of byte strings. A read sees every batch written before it started. A scan may also see parts of
/// later batches.
///
/// A store must accept keys of up to [`KV_KEY_BYTES_MAX`] and values of up to [`KV_VALUE_BYTES_MAX`]. Rows come from
/// committed entries, so rejecting one stops the node, and stops it again at every start. A batch with a larger
/// row is either stored, or refused as a whole with [`StorageError::Invalid`] and a text that gives the limit in
/// "bytes". Keys and values may be empty, and keys are ordered bytewise.
///
/// [`StorageError::Invalid`] is also the answer to a `write` during a replacement, and to `replace_add` or
/// `replace_end` outside of one.
///
/// Optional features are [roles](KvStore::roles). The provided methods are only cheaper ways to the same results, and
/// their defaults use the required ones, so a wrapper that omits them still sees every read and write.
pub trait KvStore: Send + Sync {
    /// Returns the applied index of the last batch: 0 in a new store, and `None` between `replace_begin` and
    /// `replace_end`. After a crash between those two calls, either this returns `None` or all of the old data is
    /// intact.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn applied(&self) -> Result<Option<Index>>;

    /// Atomically writes a batch together with its applied index. The batch may become durable later, but never before
    /// earlier batches.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn write(&self, batch: KvBatch, applied: Index) -> Result<()>;

    /// Returns the value of a key.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns the first keys in the range along with their values. Stops after `count_max` keys or once `bytes_max` is
    /// reached, but always returns at least one key if the range has any. The keys and values may share one buffer,
    /// which stays allocated as long as any of them is alive.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page>;

    /// Makes all batches durable and returns the applied index of the last one.
    ///
    /// # Errors
    /// Fails if the data cannot be synced. The caller must not retry: the operating system may have dropped the data
    /// that it could not write. The exception is [`StorageError::Full`](crate::StorageError::Full): the store has lost
    /// nothing and is waiting for space, so a failed sync must never return it.
    fn flush(&self) -> Result<Index>;

    /// Starts replacing all data.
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

    /// Returns the optional features. A wrapper returns the inner store's, and so keeps all of them, including those
    /// of later releases, unless it [changes or delays data](KvRoles). Called often; must not block.
    fn roles(&self) -> KvRoles<'_>;

    /// Like [`KvStore::write`]. Each pair in `copies` names a key in the batch, and the key that had the same value
    /// before the batch. The store may share that value instead of writing it again.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn write_with_copies(&self, batch: KvBatch, _copies: Vec<(Bytes, Bytes)>, applied: Index) -> Result<()> {
        self.write(batch, applied)
    }

    /// Writes a single put whose value is computed by `make`, which must not call the store. Returns `false` and
    /// changes nothing if `make` returns `false`, or if the store has no faster path than `get` followed by `write`.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn update(&self, _key: &[u8], _applied: Index, _make: &mut MakeValue<'_>) -> Result<bool> {
        Ok(false)
    }

    /// Like [`KvStore::update`], but adds the put to the next [`KvStore::write`] batch. Reads see it immediately, but
    /// it becomes durable only with that batch. The caller must not update or flush in between, although a flush may
    /// already be running in the background.
    ///
    /// # Errors
    /// Fails if the data cannot be written.
    fn stage(&self, _key: &[u8], _make: &mut MakeValue<'_>) -> Result<bool> {
        Ok(false)
    }

    /// Calls `visit` once with the value that [`KvStore::get`] would return, without copying it if it is in memory.
    /// `visit` must not call the store.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn inspect(&self, key: &[u8], _detail: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        visit(self.get(key)?.as_deref().map(ValueStart::whole));
        Ok(())
    }

    /// Calls `visit` with each row that [`KvStore::scan`] would return, without copying it if the store can lend it.
    /// `visit` must not call the store. Whole values count towards `bytes_max`, but for [`Detail::Key`] a store may
    /// ignore that limit.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn visit(
        &self,
        range: &ScanRange,
        _detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        self.scan(range, count_max, bytes_max)?.iter().for_each(|(key, value)| visit(key, ValueStart::whole(value)));
        Ok(())
    }

    /// Returns whether the next read, and writes for entries totaling `bytes`, will complete without blocking on a
    /// device, even if other calls might block. If so, the caller may make them on the thread that sends heartbeats.
    fn is_quick(&self, _bytes: usize) -> bool {
        false
    }
}
