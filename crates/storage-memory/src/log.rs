//! In-memory logs.

use std::collections::{BTreeMap, VecDeque};

use coracle_core::{Base, EntryBatch, EntryKind, GroupId, HardState, Index, LogRead, Membership};
use coracle_storage::{Bounded, LogBatch, LogShape, LogStore, RecoveredLog, Result, StorageError};
use parking_lot::RwLock;

#[derive(Debug, Default)]
pub(crate) struct MemoryLog {
    groups: RwLock<BTreeMap<GroupId, GroupLog>>,
}

#[derive(Clone, Debug, Default)]
struct GroupLog {
    hard_state: HardState,
    base: Base,
    shape: LogShape,
    /// Entries after the log start, in ascending order and without gaps.
    runs: VecDeque<EntryBatch>,
}

impl MemoryLog {
    pub(crate) fn delete(&self, group: GroupId) {
        let deleted = self.groups.write().remove(&group);
        // Freeing a long log takes a while, so the lock is released first.
        drop(deleted);
    }
}

impl LogStore for MemoryLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        let groups = self.groups.read();
        groups.get(&group).map_or_else(|| Ok(RecoveredLog::default()), |log| log.recover(tail_bytes_max))
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        let mut groups = self.groups.write();
        if let [batch] = batches
            && let Some(log) = groups.get_mut(&batch.group)
            && log.shape.append(batch)?
        {
            log.append(batch);
            return Ok(());
        }
        // All batches are checked before the first one is written. A group may have several batches.
        let mut shapes: Vec<LogShape> = Vec::with_capacity(batches.len());
        let mut latest: BTreeMap<GroupId, usize> = BTreeMap::new();
        for batch in batches {
            let shape = match (latest.insert(batch.group, shapes.len()), groups.get(&batch.group)) {
                (Some(earlier), _) => shapes[earlier].after(batch)?,
                (None, Some(log)) => log.shape.after(batch)?,
                (None, None) => LogShape::default().after(batch)?,
            };
            shapes.push(shape);
        }
        for (batch, shape) in batches.iter().zip(shapes) {
            groups.entry(batch.group).or_default().write(batch, shape);
        }
        Ok(())
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        let groups = self.groups.read();
        match groups.get(&group) {
            Some(log) => log.read(from, to, bytes_max),
            None => GroupLog::default().read(from, to, bytes_max),
        }
    }

    fn never_blocks(&self) -> bool {
        true
    }
}

impl GroupLog {
    /// Applies a valid batch. `shape` is the resulting log shape.
    fn write(&mut self, batch: &LogBatch, shape: LogShape) {
        if let Some(from) = batch.truncate_from {
            self.truncate(from);
        }
        batch.repaired.iter().for_each(|run| self.repair(run));
        self.runs.extend(batch.entries.iter().cloned());
        if let Some(base) = &batch.base {
            self.compact(base.index);
            self.base = base.clone();
        }
        if let Some(hard_state) = batch.hard_state {
            self.hard_state = hard_state;
        }
        self.shape = shape;
        debug_assert_eq!(self.runs.back().map_or(self.base.index, EntryBatch::last), self.shape.last_index());
    }

    /// Applies a valid append-only batch. The caller has already updated the shape.
    fn append(&mut self, batch: &LogBatch) {
        self.runs.extend(batch.entries.iter().cloned());
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
    }

    fn truncate(&mut self, from: Index) {
        while self.runs.back().is_some_and(|run| run.last() >= from) {
            if let Some(kept) = self.runs.pop_back().and_then(|run| run.slice(Index::ZERO, from.prev())) {
                self.runs.push_back(kept);
            }
        }
    }

    /// Replaces the entries at the indexes of `repaired`.
    fn repair(&mut self, repaired: &EntryBatch) {
        let first = repaired.first();
        let last = repaired.last();
        let start = self.runs.partition_point(|run| run.last() < first);
        let end = self.runs.partition_point(|run| run.first() <= last);
        let before = self.runs.get(start).and_then(|run| run.slice(Index::ZERO, first.prev()));
        let after = end.checked_sub(1).and_then(|at| self.runs[at].slice(last.next(), Index::MAX));
        let pieces = before.into_iter().chain([repaired.clone()]).chain(after);
        let mut later = self.runs.split_off(end);
        self.runs.truncate(start);
        self.runs.extend(pieces);
        self.runs.append(&mut later);
    }

    fn compact(&mut self, base: Index) {
        while self.runs.front().is_some_and(|run| run.first() <= base) {
            if let Some(kept) = self.runs.pop_front().and_then(|run| run.slice(base.next(), Index::MAX)) {
                self.runs.push_front(kept);
            }
        }
    }

    fn recover(&self, tail_bytes_max: usize) -> Result<RecoveredLog> {
        Ok(RecoveredLog {
            hard_state: self.hard_state,
            base: self.base.clone(),
            terms: self.shape.terms().to_vec(),
            memberships: self.memberships()?,
            last_index: self.shape.last_index(),
            tail: self.tail(tail_bytes_max),
            damaged: Vec::new(),
            is_membership_damaged: false,
        })
    }

    fn memberships(&self) -> Result<Vec<(Index, Membership)>> {
        let entries = self.runs.iter().flat_map(EntryBatch::iter);
        let entries = entries.filter(|(_, entry)| entry.kind == EntryKind::Membership);
        let decode = |(index, entry): (Index, &coracle_core::Entry)| {
            let membership = Membership::decode(entry.data.clone())
                .map_err(|error| StorageError::damaged(format!("entry {index}"), error.to_string()))?;
            Ok((index, membership))
        };
        entries.map(decode).collect()
    }

    fn tail(&self, bytes_max: usize) -> Vec<EntryBatch> {
        let mut size = 0;
        let recent = self.runs.iter().rev().take_while(|run| {
            size += run.size();
            size <= bytes_max
        });
        let mut tail: Vec<EntryBatch> = recent.cloned().collect();
        tail.reverse();
        tail
    }

    fn read(&self, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        if from <= self.base.index {
            return Ok(LogRead::Compacted);
        }
        let last = self.shape.last_index();
        if from > last || from > to {
            return Err(StorageError::Invalid(format!(
                "cannot read from index {from} to {to}: the log ends at {last}"
            )));
        }
        let start = self.runs.partition_point(|run| run.last() < from);
        let mut bounded = Bounded::new(bytes_max);
        for run in self.runs.range(start..) {
            let Some(part) = run.slice(from, to) else { break };
            if !bounded.take(&part) {
                break;
            }
        }
        Ok(LogRead::Entries(bounded.into_runs()))
    }
}
