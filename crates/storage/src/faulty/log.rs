//! Fault injection for logs.

use std::{collections::BTreeMap, mem, sync::Arc};

use coracle_core::{EntryBatch, GroupId, Index, LogRead};
use parking_lot::Mutex;

use super::{
    Kept,
    faults::{Fault, Faults, Op, error},
};
use crate::{Bounded, LogBatch, LogShape, LogStore, RecoveredLog, Result, StorageError};

/// Logs with the injected faults of a [`FaultyStore`](super::FaultyStore).
pub(super) struct FaultyLog {
    inner: Arc<dyn LogStore>,
    faults: Faults,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether a write failed. All later writes are refused.
    has_failed: bool,
    /// Acknowledged batches that are not in the inner store yet, in order. None has repairs or a new log start.
    cache: Vec<LogBatch>,
    /// Shapes of the logs with the cache applied.
    shapes: BTreeMap<GroupId, LogShape>,
}

impl FaultyLog {
    pub(super) fn new(inner: Arc<dyn LogStore>, faults: Faults) -> FaultyLog {
        FaultyLog { inner, faults, state: Mutex::default() }
    }

    pub(super) fn restart(&self) {
        self.state.lock().has_failed = false;
    }

    /// Makes all acknowledged writes durable.
    pub(super) fn write_cache(&self) -> Result<()> {
        self.sync(&mut self.state.lock())
    }

    pub(super) fn power_cut(&self, kept: Kept) -> Result<()> {
        let state = &mut *self.state.lock();
        state.has_failed = false;
        state.shapes.clear();
        let mut cache = mem::take(&mut state.cache);
        let complete = if kept == Kept::Nothing { 0 } else { self.faults.below(cache.len() + 1) };
        let torn = cache.get(complete).filter(|_| kept == Kept::Torn).map(torn);
        cache.truncate(complete);
        cache.extend(torn);
        self.inner.write(&cache)
    }

    /// Writes the batches, or keeps them in the cache while the disk's cache is lying.
    fn write_or_cache(&self, state: &mut State, batches: &[LogBatch]) -> Result<()> {
        let can_wait = batches.iter().all(|batch| batch.base.is_none() && batch.repaired.is_empty());
        if can_wait && self.faults.is_losing() {
            let shapes = self.shapes_after(state, batches)?;
            state.shapes.extend(shapes);
            state.cache.extend_from_slice(batches);
            return Ok(());
        }
        self.sync(state)?;
        self.inner.write(batches)
    }

    /// Returns the shapes of the logs after the cache and `batches`.
    fn shapes_after(&self, state: &State, batches: &[LogBatch]) -> Result<BTreeMap<GroupId, LogShape>> {
        let mut shapes = BTreeMap::new();
        for batch in batches {
            let shape = match shapes.get(&batch.group).or_else(|| state.shapes.get(&batch.group)) {
                Some(shape) => LogShape::after(shape, batch)?,
                None => {
                    let log = self.inner.recover(batch.group, 0)?;
                    LogShape::recovered(&log.base, log.terms, log.last_index).after(batch)?
                }
            };
            shapes.insert(batch.group, shape);
        }
        Ok(shapes)
    }

    /// Writes the cache to the inner store.
    fn sync(&self, state: &mut State) -> Result<()> {
        if state.cache.is_empty() {
            return Ok(());
        }
        self.inner.write(&state.cache)?;
        state.cache.clear();
        state.shapes.clear();
        Ok(())
    }

    /// Returns the part of `batches` that a failing write leaves in the store.
    fn partial_write(&self, fault: Fault, batches: &[LogBatch]) -> Vec<LogBatch> {
        let complete = match fault {
            Fault::ErrorAfter => batches.len(),
            Fault::Torn | Fault::TornWithin => self.faults.below(batches.len()),
            _ => 0,
        };
        let torn = batches.get(complete).filter(|_| fault == Fault::TornWithin).map(torn);
        batches[..complete].iter().cloned().chain(torn).collect()
    }
}

impl LogStore for FaultyLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        self.faults.operate(Op::LogRead, 0, || {
            self.write_cache()?;
            self.inner.recover(group, tail_bytes_max)
        })
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        // The lock is taken after this wait, so that reads work while a write is held.
        let fault = self.faults.begin(Op::LogWrite);
        let state = &mut *self.state.lock();
        if state.has_failed {
            return Err(StorageError::Stopped("an earlier write failed".to_owned()));
        }
        let Some(fault) = fault else { return self.write_or_cache(state, batches) };
        state.has_failed = fault != Fault::Full;
        let left = self.partial_write(fault, batches);
        if !left.is_empty() {
            self.write_or_cache(state, &left)?;
        }
        Err(error(Op::LogWrite, fault, size(batches)))
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        self.faults.operate(Op::LogRead, 0, || {
            let overlay = Overlay::new(group, &self.state.lock().cache);
            overlay.read(&*self.inner, group, from, to, bytes_max)
        })
    }

    fn evict(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) {
        self.inner.evict(group, from, to, bytes_max);
    }
}

/// Returns the batch with half of its entries, without hard state, repairs and log start.
fn torn(batch: &LogBatch) -> LogBatch {
    let half = batch.entries.iter().map(EntryBatch::len).sum::<usize>() / 2;
    let last = batch.entries.first().map(|run| run.first().plus(half as u64).prev());
    let entries = batch.entries.iter().filter_map(|run| run.slice(run.first(), last?)).collect();
    LogBatch { truncate_from: batch.truncate_from, ..LogBatch::append(batch.group, entries) }
}

/// Returns the size of all entries in bytes.
fn size(batches: &[LogBatch]) -> u64 {
    let runs = batches.iter().flat_map(|batch| batch.entries.iter().chain(&batch.repaired));
    runs.map(|run| run.size() as u64).sum()
}

/// Changes in the cache to the log of one group.
struct Overlay {
    /// Last index of the inner log that is still valid.
    kept: Index,
    /// Entries after that index.
    entries: Vec<EntryBatch>,
}

impl Overlay {
    fn new(group: GroupId, cache: &[LogBatch]) -> Overlay {
        let mut overlay = Overlay { kept: Index::MAX, entries: Vec::new() };
        for batch in cache.iter().filter(|batch| batch.group == group) {
            if let Some(from) = batch.truncate_from {
                overlay.kept = overlay.kept.min(from.prev());
                overlay.entries =
                    overlay.entries.iter().filter_map(|run| run.slice(run.first(), from.prev())).collect();
            }
            if let Some(first) = batch.entries.first() {
                overlay.kept = overlay.kept.min(first.first().prev());
                overlay.entries.extend(batch.entries.iter().cloned());
            }
        }
        overlay
    }

    fn read(&self, log: &dyn LogStore, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        let mut bounded = Bounded::new(bytes_max);
        if from <= self.kept {
            let runs = match log.read(group, from, to.min(self.kept), bytes_max)? {
                LogRead::Entries(runs) => runs,
                other => return Ok(other),
            };
            let is_all = runs.last().is_some_and(|run| run.last() >= self.kept);
            if !is_all {
                return Ok(LogRead::Entries(runs));
            }
            for run in &runs {
                bounded.take(run);
            }
        }
        for run in &self.entries {
            if let Some(part) = run.slice(from, to)
                && !bounded.take(&part)
            {
                break;
            }
        }
        if bounded.is_empty() {
            return Err(StorageError::Invalid(format!(
                "cannot read from index {from} to {to}: past the end of the log"
            )));
        }
        Ok(LogRead::Entries(bounded.into_runs()))
    }
}
