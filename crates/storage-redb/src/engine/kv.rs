//! Implements [`KvStore`] for a group.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{
    BackgroundWrites, Detail, FlushJob, KvBatch, KvOp, KvRoles, KvStore, MakeValue, Page, Result, Rows, ScanRange,
    StorageError, ValueStart, VisitRow, VisitValue, internal::simulator::limit,
};
use parking_lot::MutexGuard;
use redb::ReadableTable;

use super::{
    Engine, Shared,
    group::{Frozen, Group, Layers},
    scan::{self, Chunk, Request},
};
use crate::{
    buffer::{filter::KeyHash, gaps},
    database::{Table, check_bounds},
    internal::probes,
    row::Stored,
};

/// Maximum buffer bytes per byte of log entries. Small rows take more memory than their entries.
const BYTES_FACTOR: usize = 3;

/// A group is congested once it has room for less than 1 / `CONGESTED_DIVISOR` of a buffer.
const CONGESTED_DIVISOR: usize = 8;
/// Timeout for a background flush that waits for a staged batch to complete. A failed state machine never completes its
/// batch.
const STAGING_TIMEOUT: Duration = Duration::from_secs(10);

/// A scan that skips more than this many leading tombstones records their range as a gap.
const GAP_ROWS: usize = 32;
/// Maximum number of tombstones that a scan copies at once.
const TOMBSTONES_MAX: usize = 4096;

/// A group's data. Clones share the same data.
#[derive(Clone)]
pub(crate) struct RedbKv {
    engine: Arc<Engine>,
    group: Arc<Group>,
}

impl RedbKv {
    pub(crate) fn new(engine: Arc<Engine>, group: Arc<Group>) -> RedbKv {
        RedbKv { engine, group }
    }

    /// Locks the layers for a read.
    fn layers(&self) -> Result<MutexGuard<'_, Layers>> {
        // Lock before the check. If the engine stops after the check, it notifies only after this lock is released, and
        // so wakes a caller that waits.
        let layers = self.group.lock();
        self.engine.shared.check()?;
        Ok(layers)
    }

    /// Locks the layers for a write. Freezes a full buffer, and blocks while the commit thread is too far behind. It
    /// does not block on a full disk: the log then rejects writes, which also bounds the buffer.
    fn writable(&self) -> Result<MutexGuard<'_, Layers>> {
        let shared = &self.engine.shared;
        let mut layers = self.layers()?;
        layers.check_replacing(false)?;
        while !layers.is_staging {
            let is_full = layers.changed.bytes() >= shared.freeze_bytes().max(1);
            if is_full && layers.has_room() {
                self.freeze(&mut layers);
            } else if !(is_full || layers.merge_allowance(shared.buffer_bytes()) == Some(0))
                || shared.check_space().is_err()
            {
                break;
            } else {
                probes::WRITE_STALLED.reach();
                shared.maintenance.note_stall(Instant::now());
                layers = self.group.wait(layers);
                shared.check()?;
            }
        }
        shared.mark_dirty(&self.group, &mut layers);
        Ok(layers)
    }

    /// Opens the committed rows for a read.
    fn with_table<'a>(&self, mut layers: MutexGuard<'a, Layers>) -> Result<MutexGuard<'a, Layers>> {
        match self.engine.shared.open_table(&self.group, &mut layers) {
            Ok(()) => Ok(layers),
            Err(error) => {
                drop(layers);
                self.stop_on_error(Err(error))
            }
        }
    }

    fn freeze(&self, layers: &mut Layers) {
        layers.freeze();
        self.engine.shared.queue_commit(&self.group);
    }

    /// Commits the batches up to number `target`, and waits until they are durable. A background flush also waits for
    /// disk space, and returns without an error if all data is replaced meanwhile.
    fn commit(&self, target: u64, is_background: bool) -> Result<Index> {
        let shared = &self.engine.shared;
        let mut layers = self.layers()?;
        let mut waiting_since = None;
        while layers.committed < target && !layers.is_replacing {
            // Later changes stay in the active buffer, because writes need the room while the commit runs.
            if layers.is_unfrozen(target) && layers.has_room() {
                if !layers.is_staging {
                    self.freeze(&mut layers);
                } else if waiting_since.get_or_insert_with(Instant::now).elapsed() < STAGING_TIMEOUT {
                    layers.is_freeze_due = true;
                } else {
                    break;
                }
            }
            if !is_background {
                shared.check_space()?;
            }
            layers = self.group.wait(layers);
            shared.check()?;
        }
        Ok(layers.flushed)
    }

    /// Calls `see` with a key's value as it is stored. A pointer stays valid during the call.
    fn with_stored<T>(&self, key: &[u8], see: impl FnOnce(Option<Stored<'_>>) -> Result<T>) -> Result<T> {
        let layers = self.layers()?;
        match layers.find(key) {
            Some(Some(Stored::Pointer(pointer))) => {
                // The buffers keep the segment open while the lock is released.
                let _frozen = layers.frozen.clone();
                drop(layers);
                return self.stop_on_error(see(Some(Stored::Pointer(pointer))));
            }
            Some(stored) => return see(stored),
            None => {}
        }
        // This releases the lock, because the read may wait for the device.
        let table = self.with_table(layers)?.table.clone();
        self.stop_on_error(self.committed(table.as_deref(), key, see))
    }

    /// Calls `see` with a key's value.
    fn with_value<T>(&self, key: &[u8], see: impl FnOnce(Option<&[u8]>) -> T) -> Result<T> {
        self.with_stored(key, |stored| self.resolve(key, stored, see))
    }

    /// Calls `see` with a key's committed value as it is stored.
    fn committed<T>(
        &self,
        table: Option<&Table>,
        key: &[u8],
        see: impl FnOnce(Option<Stored<'_>>) -> Result<T>,
    ) -> Result<T> {
        let Some(table) = table else { return see(None) };
        let database = &self.engine.shared.database;
        let row = database.read("read the data", || Ok(table.get(key)?.inspect(check_bounds)))?;
        see(row.as_ref().map(|row| database.decode(key, row.value())).transpose()?)
    }

    /// Calls `see` with a stored value, which may have to be read from the value log.
    fn resolve<T>(&self, key: &[u8], stored: Option<Stored<'_>>, see: impl FnOnce(Option<&[u8]>) -> T) -> Result<T> {
        match stored {
            None => Ok(see(None)),
            Some(Stored::Inline(value)) => Ok(see(Some(value))),
            Some(Stored::Pointer(at)) => self.engine.shared.database.values.look_up(key, at, |value| see(Some(value))),
        }
    }

    /// Stops the engine if a read failed. The caller must not hold the group lock.
    fn stop_on_error<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| self.engine.shared.fail(error))
    }

    /// Writes the value that `make` computes. With `applied` it forms a batch of its own; otherwise it is staged for
    /// the next batch.
    fn put(&self, key: &[u8], applied: Option<Index>, make: &mut MakeValue<'_>) -> Result<bool> {
        let mut guard = self.with_table(self.writable()?)?;
        let Layers { changed, frozen, table, gaps, written, is_staging, .. } = &mut *guard;
        gaps.put(key);
        let mut outcome = Ok(());
        let is_made = changed.update(key, |found, new| {
            let mut make = |old: Option<Stored<'_>>| self.resolve(key, old, |old| make(old, new));
            let made = match found.or_else(|| find(frozen, key)) {
                Some(old) => make(old),
                None => self.committed(table.as_deref(), key, make),
            };
            let made = made.and_then(|is_made| check_size(key, new).map(|()| is_made));
            made.unwrap_or_else(|error| {
                outcome = Err(error);
                false
            })
        });
        match applied {
            Some(applied) if is_made => {
                changed.set_applied(applied);
                *written += 1;
            }
            Some(_) => {}
            None => *is_staging |= is_made,
        }
        drop(guard);
        match outcome {
            Ok(()) => Ok(is_made),
            Err(error @ StorageError::Invalid(_)) => Err(error),
            Err(error) => self.stop_on_error(Err(error)),
        }
    }

    fn visit_rows(&self, range: &ScanRange, request: Request, visit: &mut VisitRow<'_>) -> Result<()> {
        let mut rest = range.clone();
        let mut tombstones_max = request.count_max.max(2 * GAP_ROWS);
        let mut start = None;
        let mut skipped = 0;
        let first = loop {
            let layers = self.with_table(self.layers()?)?;
            layers.gaps.skip(&mut rest);
            start.get_or_insert_with(|| (layers.gaps.version(), rest.clone()));
            if rest.is_empty() {
                break None;
            }
            let chunk = Chunk::copy(&layers.changed, &rest, request, tombstones_max);
            let frozen = layers.frozen.clone();
            let table = layers.table.clone();
            drop(layers);
            probes::SCAN.widen();
            let database = &self.engine.shared.database;
            let layers = (&chunk, &frozen, table.as_deref());
            let first = scan::visit(database, layers, &chunk.covered(&rest), request, &mut skipped, visit);
            let first = self.stop_on_error(first)?;
            match chunk.rest(&rest) {
                // All rows in the covered range are deleted: continue after it.
                Some(after) if first.is_none() => rest = after,
                _ => break first,
            }
            tombstones_max = tombstones_max.saturating_mul(4).min(TOMBSTONES_MAX).max(request.count_max);
        };
        if let Some((version, range)) = start.filter(|_| skipped > limit(GAP_ROWS, 1)) {
            self.record_gap(version, &range, first.as_ref());
        }
        Ok(())
    }

    /// Remembers that `range` is empty up to its first row, or entirely if it has none.
    fn record_gap(&self, version: u64, range: &ScanRange, first: Option<&Bytes>) {
        let (start, end) = match first {
            Some(first) if range.reverse => (gaps::successor(first), gaps::end_key(&range.to)),
            Some(first) => (gaps::first_key(&range.from), Some(first.clone())),
            None => (gaps::first_key(&range.from), gaps::end_key(&range.to)),
        };
        if let Some(end) = end {
            let Layers { gaps, changed, .. } = &mut *self.group.lock();
            gaps.record(version, &start, &end, changed);
        }
    }

    /// Runs an operation on the group that bypasses its buffers.
    pub(crate) fn with_group<T>(&self, operation: impl FnOnce(&Shared, &Arc<Group>) -> T) -> T {
        operation(&self.engine.shared, &self.group)
    }
}

impl KvStore for RedbKv {
    fn applied(&self) -> Result<Option<Index>> {
        let layers = self.layers()?;
        Ok((!layers.is_replacing).then_some(layers.changed.applied()))
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.write_with_copies(batch, Vec::new(), applied)
    }

    fn write_with_copies(&self, batch: KvBatch, mut copies: Vec<(Bytes, Bytes)>, applied: Index) -> Result<()> {
        for op in &batch {
            if let KvOp::Put(key, value) = op {
                check_size(key, value)?;
            }
        }
        let mut layers = self.writable()?;
        // A value that is still in this buffer has not been written anywhere.
        copies.retain(|(_, origin)| layers.changed.get(origin).is_none());
        for op in &batch {
            match op {
                KvOp::Put(key, value) => {
                    layers.gaps.put(key);
                    layers.changed.set(key, Some(value));
                }
                KvOp::Delete(key) => {
                    layers.gaps.delete(key);
                    layers.changed.set(key, None);
                }
            }
        }
        copies.into_iter().for_each(|(key, origin)| layers.changed.note_copy(key, origin));
        layers.changed.set_applied(applied);
        layers.written += 1;
        layers.is_staging = false;
        if layers.is_freeze_due && layers.has_room() {
            self.freeze(&mut layers);
        }
        Ok(())
    }

    fn update(&self, key: &[u8], applied: Index, make: &mut MakeValue<'_>) -> Result<bool> {
        self.put(key, Some(applied), make)
    }

    fn stage(&self, key: &[u8], make: &mut MakeValue<'_>) -> Result<bool> {
        self.put(key, None, make)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.with_value(key, |value| value.map(Bytes::copy_from_slice))
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let mut buffer = Vec::new();
        let mut lengths = Vec::new();
        self.visit(range, Detail::Value, count_max, bytes_max, &mut |key, value| {
            buffer.extend_from_slice(key);
            buffer.extend_from_slice(value.bytes);
            lengths.push((key.len(), value.len));
        })?;
        let mut buffer = Bytes::from(buffer);
        Ok(lengths.into_iter().map(|(key, value)| (buffer.split_to(key), buffer.split_to(value))).collect())
    }

    fn flush(&self) -> Result<Index> {
        let layers = self.layers()?;
        layers.check_replacing(false)?;
        if layers.is_staging {
            return Err(StorageError::Invalid("cannot flush an incomplete batch".into()));
        }
        let target = layers.written;
        let needs_commit = layers.is_unfrozen(layers.written);
        drop(layers);
        if needs_commit {
            self.engine.shared.take_companions();
        }
        self.commit(target, false)
    }

    /// Keeps the old rows until the new ones are complete.
    fn replace_begin(&self) -> Result<()> {
        self.engine.shared.discard_changes(&self.group)?;
        self.engine.shared.discard_incoming(&self.group)
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        let mut layers = self.layers()?;
        layers.check_replacing(true)?;
        let full = layers.incoming.add(page)?;
        drop(layers);
        full.map_or(Ok(()), |rows| self.engine.shared.write_incoming(&self.group, &rows))
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        let rows = {
            let mut layers = self.layers()?;
            layers.check_replacing(true)?;
            std::mem::take(&mut layers.incoming)
        };
        self.engine.shared.write_incoming(&self.group, &rows)?;
        self.engine.shared.switch_to_incoming(&self.group, applied, false)
    }

    fn is_quick(&self, bytes: usize) -> bool {
        let shared = &self.engine.shared;
        let layers = self.group.lock();
        let room = layers.room(shared.freeze_bytes(), shared.buffer_bytes());
        shared.is_cached() && layers.cold_from.is_none() && bytes.saturating_mul(BYTES_FACTOR) <= room
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = KvRoles::default();
        roles.background = Some(self);
        roles
    }

    fn inspect(&self, key: &[u8], detail: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        if detail == Detail::Value {
            return self.with_value(key, |value| visit(value.map(ValueStart::whole)));
        }
        self.with_stored(key, |stored| {
            let values = &self.engine.shared.database.values;
            let mut buffer = Vec::new();
            visit(match stored {
                None => None,
                Some(Stored::Inline(value)) => Some(ValueStart::whole(value)),
                Some(Stored::Pointer(pointer)) => Some(values.start(key, pointer, &mut buffer)?),
            });
            Ok(())
        })
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        let bytes_max = if detail == Detail::Key { usize::MAX } else { bytes_max };
        self.visit_rows(range, Request { count_max, bytes_max, values: detail }, visit)
    }
}

impl BackgroundWrites for RedbKv {
    /// Starts the commit at once, so that groups share it even if their jobs run one after another.
    fn begin_flush(&self) -> Result<FlushJob> {
        let mut layers = self.group.lock();
        let kv = self.clone();
        let target = layers.written;
        if layers.is_unfrozen(target) && layers.has_room() && !layers.is_staging && !layers.is_replacing {
            self.freeze(&mut layers);
        }
        Ok(Box::new(move || kv.commit(target, true)))
    }

    fn is_congested(&self) -> bool {
        let shared = &self.engine.shared;
        self.group.lock().room(shared.freeze_bytes(), shared.buffer_bytes()) < shared.freeze_bytes() / CONGESTED_DIVISOR
    }
}

impl Layers {
    /// Returns a key's buffered value, `Some(None)` if the key was deleted, and `None` if it has not changed since the
    /// last merge.
    fn find(&self, key: &[u8]) -> Option<Option<Stored<'_>>> {
        self.changed.get(key).or_else(|| find(&self.frozen, key))
    }

    fn check_replacing(&self, is_expected: bool) -> Result<()> {
        match (self.is_replacing, is_expected) {
            (true, false) => Err(StorageError::Invalid("the data is being replaced".into())),
            (false, true) => Err(StorageError::Invalid("`replace_begin` was not called".into())),
            _ => Ok(()),
        }
    }
}

fn find<'a>(frozen: &'a Frozen, key: &[u8]) -> Option<Option<Stored<'a>>> {
    let hash = (!frozen.is_empty()).then(|| KeyHash::of(key))?;
    frozen.iter().rev().filter(|(changes, _)| changes.may_contain(hash)).find_map(|(changes, _)| changes.get(key))
}

pub(super) fn check_size(key: &[u8], value: &[u8]) -> Result<()> {
    let bytes = key.len() + value.len();
    let max = Rows::ROW_BYTES_MAX - 1;
    if bytes <= max {
        Ok(())
    } else {
        Err(StorageError::Invalid(format!("row too large: {bytes} bytes, maximum {max}")))
    }
}
