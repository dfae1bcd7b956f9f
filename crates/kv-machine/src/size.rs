//! The data size and its quota (C30), from cluster format 9 on.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | size | `z` | version byte, size, quota (2^64 - 1 for none), first uncounted row if there is one |
//!
//! The size is the total length of all current keys and values. Every change goes through [`Size::record`].
//!
//! Data written before the format switch is counted in key order, one bounded step per time entry, so that writes never
//! wait for a full scan. The cursor is replicated state: all replicas have the same partial total at the same index.

use std::{
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::{Buf, BufMut, Bytes};
use coracle_core::{
    ClusterFormat::{self, V0_1_2},
    LogTime,
};
use coracle_kv::{Error, procedure::Margin};
use coracle_storage::{KvStore, Result, ScanRange};
use parking_lot::Mutex;

use super::{
    LevelMachine,
    batch::Batch,
    head::ValueHead,
    layout::{self, RowScan},
    transaction::Changes,
};
use crate::command;
use crate::tables::{Row, SnapshotInfo, Table};

pub(super) const SIZE: u8 = b'z';
/// Sentinel for no quota.
const NO_QUOTA: u64 = u64::MAX;
/// The margin is one part in this many of the quota. Like its minimum, that is part of the cluster format.
const MARGIN_DIVISOR: u64 = 16;
/// Minimum margin. Half of it holds a value of the default maximum size.
const MARGIN_BYTES_MIN: u64 = 4 << 20;

/// Rows and bytes that the format switch counts: enough for a new cluster, and quick on any thread.
pub(super) const SWITCH_STEP: (usize, usize) = (256, 256 << 10);
/// Rows and bytes that a time entry counts. The step sizes are part of the cluster format, like a command's effect.
pub(super) const TIME_STEP: (usize, usize) = (20_000, 8 << 20);

/// A store's data size and quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DataSize {
    /// Total length of all keys and values. Storage overhead, sessions, leases and old revisions do not count.
    pub bytes: u64,
    /// Whether data written before the upgrade to cluster format 9 is still being counted. Until then, `bytes` is a
    /// lower bound.
    pub is_counting: bool,
    /// The storage quota in bytes, if one is set.
    pub quota: Option<u64>,
    /// The number of keys, where a Redis collection counts as one. `None` before cluster format 9, while older keys
    /// are being counted, and while a large range delete is being reclaimed.
    pub keys: Option<u64>,
    /// The number of leases.
    pub leases: u64,
    /// Whether the data has reached the quota, or the last write that the quota refused would still not fit. A replica
    /// forgets that write when it restarts or installs a snapshot.
    pub is_full: bool,
}

/// Publishes the data size for a [`LevelMachine`] that a replica owns. Clones refer to the same state machine.
#[derive(Clone, Debug, Default)]
pub struct SizeFeed(Arc<Mutex<Option<DataSize>>>);

impl SizeFeed {
    /// Returns the size after the last applied entry, or `None` before the switch to cluster format 9.
    pub fn get(&self) -> Option<DataSize> {
        *self.0.lock()
    }
}

/// The running total, including unwritten changes.
#[derive(Debug)]
pub(super) struct Size {
    bytes: u64,
    quota: u64,
    /// First row not yet counted in `bytes`, or `None` once all are. Before format 9, no row is counted.
    uncounted: Option<Bytes>,
    /// Whether the stored row is outdated.
    is_dirty: bool,
    /// The room that the last refused write needed, until there is that much. It is not stored, so it must not affect
    /// any entry's result.
    wanted: AtomicU64,
}

impl Default for Size {
    fn default() -> Size {
        let uncounted = Some(Bytes::from_static(&[layout::DATA]));
        Size { bytes: 0, quota: NO_QUOTA, uncounted, is_dirty: false, wanted: AtomicU64::new(0) }
    }
}

impl Size {
    pub(super) fn decode(value: &[u8]) -> Result<Size> {
        let mut rest = layout::after_version(&[SIZE], value, 16)?;
        let bytes = rest.get_u64();
        let quota = rest.get_u64();
        let uncounted = match rest.first() {
            None => None,
            Some(&layout::DATA) => Some(Bytes::copy_from_slice(rest)),
            Some(_) => return Err(layout::damaged(&[SIZE], "its cursor is not a key")),
        };
        Ok(Size { bytes, quota, uncounted, ..Size::default() })
    }

    pub(super) fn row(&self) -> (Bytes, Bytes) {
        let cursor = self.uncounted.as_deref().unwrap_or_default();
        let mut value = Vec::with_capacity(17 + cursor.len());
        value.put_u8(layout::VERSION);
        value.put_u64(self.bytes);
        value.put_u64(self.quota);
        value.put_slice(cursor);
        (Bytes::from_static(&[SIZE]), value.into())
    }

    /// Returns the data size, once all data is counted.
    pub(super) fn total(&self) -> Option<u64> {
        self.uncounted.is_none().then_some(self.bytes)
    }

    /// Marks the store as empty, so that there is nothing to count.
    pub(super) fn start_empty(&mut self) {
        self.uncounted = None;
    }

    /// Returns whether the quota allows the data to grow by this many bytes.
    pub(super) fn allows(&self, growth: i64) -> bool {
        growth <= 0 || self.bytes.saturating_add_signed(growth) <= self.quota
    }

    /// Returns the number of bytes by which the data may grow, within the quota and a margin.
    pub(super) fn room(&self, margin: Margin) -> u64 {
        let full = (self.quota / MARGIN_DIVISOR).max(MARGIN_BYTES_MIN);
        let extra = match margin {
            Margin::None => 0,
            Margin::Half => full / 2,
            Margin::Full => full,
        };
        self.quota.saturating_add(extra).saturating_sub(self.bytes)
    }

    /// Returns [`DataSize::is_full`], and forgets a refused write that would now fit.
    fn update_fullness(&self) -> bool {
        // A write that is huge for its quota must not make a mostly empty store look full for good.
        let wanted = self.wanted.load(Ordering::Relaxed).min(self.quota / 2);
        let is_full = self.room(Margin::None) < wanted.max(1);
        if !is_full {
            self.wanted.store(0, Ordering::Relaxed);
        }
        is_full
    }

    /// Checks a transaction's net effect against the quota, and against the margin if it may use that.
    pub(super) fn check(&self, changes: &Changes) -> coracle_kv::Result<()> {
        if self.quota == NO_QUOTA {
            return Ok(());
        }
        let each = changes.iter().filter_map(|(row, change)| {
            Some(growth(row, change.before, change.after.as_ref()?.as_ref().map(|(head, _)| *head)))
        });
        let growth = u64::try_from(each.sum::<i64>()).unwrap_or(0);
        if growth <= self.room(changes.margin) {
            return Ok(());
        }
        self.wanted.store(growth, Ordering::Relaxed);
        Err(Error::QuotaExceeded { quota: self.quota, size: self.bytes.saturating_add(growth) })
    }
}

impl Table for Size {
    const MIRRORED_KINDS: &[u8] = &[SIZE];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        *self = kv.get(&[SIZE])?.map(|value| Size::decode(&value)).transpose()?.unwrap_or_default();
        Ok(())
    }

    fn write(&mut self, batch: &mut Batch) {
        if std::mem::take(&mut self.is_dirty) {
            batch.put_table(|| self.row());
        }
    }

    fn record(&mut self, row: &[u8], before: Option<ValueHead>, after: Option<ValueHead>) {
        let growth = growth(row, before, after);
        if growth != 0 && self.uncounted.as_ref().is_none_or(|first| row < &first[..]) {
            self.bytes = self.bytes.saturating_add_signed(growth);
            self.is_dirty = true;
        }
    }

    fn next_work(&self, now: LogTime, format: ClusterFormat) -> Option<LogTime> {
        (format >= V0_1_2 && self.uncounted.is_some()).then_some(now)
    }

    fn rows(&self, format: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        (format >= V0_1_2).then(|| self.row()).into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [SIZE] => snapshot.since(V0_1_2, row, Size::decode(value).map(|_| true)?)?,
            _ => return Ok(None),
        }))
    }
}

/// Returns the number of bytes that a change adds to the data size.
pub(super) fn growth(row: &[u8], before: Option<ValueHead>, after: Option<ValueHead>) -> i64 {
    let bytes = |head: Option<ValueHead>| head.map_or(0, |head| layout::user_key(row).len() + head.value_len);
    bytes(after) as i64 - bytes(before) as i64
}

impl LevelMachine {
    /// Returns the data size feed, which is updated after each entry batch.
    pub fn size(&self) -> SizeFeed {
        self.size_feed.clone()
    }

    pub(super) fn publish_size(&self) {
        let Size { bytes, quota, ref uncounted, .. } = self.size;
        let size = DataSize {
            bytes,
            is_counting: uncounted.is_some(),
            quota: (quota != NO_QUOTA).then_some(quota),
            keys: self.exact_key_counts().map(|spaces| spaces.iter().map(|space| space.keys).sum()),
            leases: self.expiry.leases.len() as u64,
            is_full: self.size.update_fullness(),
        };
        let size = (self.format >= V0_1_2).then_some(size);
        *self.size_feed.0.lock() = size;
    }

    /// Returns whether older keys remain to be counted, for the size or the key counts. The leader keeps writing time
    /// entries meanwhile.
    pub(super) fn is_counting(&self) -> bool {
        self.format >= V0_1_2 && (self.size.total().is_none() || self.key_counts.totals().is_none())
    }

    /// Counts the next rows. All earlier entries must be in the store, and this entry may only have deleted keys.
    pub(super) fn count_size(&mut self, (rows_max, bytes_max): (usize, usize)) -> Result<()> {
        let Some(first) = self.size.uncounted.take_if(|_| self.format >= V0_1_2) else { return Ok(()) };
        let mut rows = 0;
        let mut bytes = 0;
        for found in RowScan::new(&*self.kv, ScanRange { from: Bound::Included(first), ..layout::all(layout::DATA) }) {
            let (row, value) = found?;
            if self.batch.row(&row).is_some() {
                continue;
            }
            if rows == rows_max || bytes >= bytes_max {
                self.size.uncounted = Some(Bytes::copy_from_slice(&row));
                break;
            }
            rows += 1;
            bytes += growth(&row, None, Some(ValueHead::decode(&row, &value)?.0)) as usize;
        }
        self.size.bytes = self.size.bytes.saturating_add(bytes as u64);
        self.size.is_dirty = true;
        self.size.write(&mut self.batch);
        Ok(())
    }

    /// Executes a command that sets or removes the quota. Returns the encoded reply.
    pub(super) fn execute_quota(&mut self, data: &[u8]) -> Bytes {
        let reply = command::decode_quota(data).map(|quota| {
            self.size.quota = quota.unwrap_or(NO_QUOTA);
            self.size.is_dirty = true;
            self.size.write(&mut self.batch);
        });
        command::encode_administered(&reply)
    }
}
