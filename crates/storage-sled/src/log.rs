//! The logs, with one tree for each group.
//!
//! A tree holds blocks of consecutive entries from one term (`rows`), and three records (`record`): the log start, the
//! outline, and the state with term, vote, commit hint, last index and write count. Each batch changes the tree
//! atomically, and each write costs one flush and one sync, however many batches it has.

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod record;
mod recover;
mod rows;

use std::{
    collections::{BTreeMap, HashMap},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use coracle_core::{EntryBatch, EntryKind, GroupId, HardState, Index, LogRead};
use coracle_storage::{Bounded, LogBatch, LogShape, LogStore, RecoveredLog, Result, StorageError};
use parking_lot::{Mutex, RwLock};
use sled::Batch;

use self::record::{Outline, State};
use crate::{
    engine::Engine,
    mark::{Mark, Marks},
};

/// Minimum number of compacted rows that a write deletes. Deleting all at once would block the log for longer than a
/// leader may be silent.
const COMPACTED_ROWS_MIN: usize = 8;

pub(crate) struct SledLog {
    groups: Mutex<HashMap<GroupId, Arc<GroupLog>>>,
    marks: Mutex<Marks>,
    /// Serializes writes.
    writing: Mutex<()>,
    /// Dropped last, because it unlocks the directory after the marks are written.
    engine: Arc<Engine>,
}

struct GroupLog {
    tree: sled::Tree,
    /// Write-locked while the tree changes, so that readers wait, but not during the sync.
    metadata: RwLock<Metadata>,
}

/// A log without its entries.
#[derive(Clone, Debug, Default)]
struct Metadata {
    hard_state: HardState,
    shape: LogShape,
    /// Membership entry indexes, in order, or `None` if damage hides some of them. Indexes before the log start are
    /// ignored.
    memberships: Option<Vec<Index>>,
    /// Number of batches that were written.
    generation: u64,
    /// Whether all compacted rows are deleted. Until then, each write deletes some.
    is_purged: bool,
}

impl SledLog {
    pub(crate) fn new(engine: Arc<Engine>, marks: PathBuf, mark_interval: Duration) -> Result<SledLog> {
        let marks = Mutex::new(Marks::open(engine.directory().clone(), marks, mark_interval)?);
        Ok(SledLog { engine, groups: Mutex::default(), marks, writing: Mutex::new(()) })
    }

    /// Returns a group's log, recovering it on first use.
    fn group(&self, id: GroupId) -> Result<Arc<GroupLog>> {
        let mut groups = self.groups.lock();
        if let Some(group) = groups.get(&id) {
            return Ok(group.clone());
        }
        let tree = self.tree(id)?;
        let (metadata, _) = self.scan(id, &tree, 0)?;
        let group = Arc::new(GroupLog { tree, metadata: RwLock::new(metadata) });
        groups.insert(id, group.clone());
        Ok(group)
    }

    fn tree(&self, id: GroupId) -> Result<sled::Tree> {
        self.engine.tree(&tree_name(id))
    }

    /// Deletes a group's log, without a sync.
    pub(crate) fn delete(&self, id: GroupId) -> Result<()> {
        self.marks.lock().remove(id)?;
        self.groups.lock().remove(&id);
        self.engine.delete_tree(&tree_name(id))
    }

    /// Reads a whole log and compares it with its mark.
    fn scan(&self, id: GroupId, tree: &sled::Tree, tail_bytes_max: usize) -> Result<(Metadata, RecoveredLog)> {
        let place = format!("the log of group {id} in {}", self.engine.place());
        let (metadata, recovered) = recover::scan(&self.engine, tree, &place, tail_bytes_max)?;
        if let Some(mark) = self.marks.lock().mark(id) {
            mark.check(&place, metadata.generation, recovered.last_index)?;
        }
        Ok((metadata, recovered))
    }

    /// Returns the log shape after each batch. A group may have several batches.
    fn shapes(groups: &[Arc<GroupLog>], batches: &[LogBatch]) -> Result<Vec<LogShape>> {
        let mut shapes: Vec<LogShape> = Vec::with_capacity(batches.len());
        let mut latest: BTreeMap<GroupId, usize> = BTreeMap::new();
        for (at, batch) in batches.iter().enumerate() {
            let shape = match latest.insert(batch.group, at) {
                Some(earlier) => shapes[earlier].after(batch)?,
                None => groups[at].metadata.read().shape.after(batch)?,
            };
            shapes.push(shape);
        }
        Ok(shapes)
    }
}

fn tree_name(id: GroupId) -> String {
    format!("raft/{id}")
}

impl LogStore for SledLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        let _one = self.writing.lock();
        let mut groups = self.groups.lock();
        let known = groups.get(&group).cloned();
        let tree = known.as_ref().map_or_else(|| self.tree(group), |log| Ok(log.tree.clone()))?;
        let (metadata, recovered) = self.scan(group, &tree, tail_bytes_max)?;
        match known {
            Some(log) => *log.metadata.write() = metadata,
            None => drop(groups.insert(group, Arc::new(GroupLog { tree, metadata: RwLock::new(metadata) }))),
        }
        drop(groups);
        self.engine.sync()?;
        Ok(recovered)
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        let _one = self.writing.lock();
        self.engine.check()?;
        let groups: Vec<Arc<GroupLog>> = batches.iter().map(|batch| self.group(batch.group)).collect::<Result<_>>()?;
        let shapes = SledLog::shapes(&groups, batches)?;
        for ((batch, group), shape) in batches.iter().zip(&groups).zip(shapes) {
            // After an error, some batches may already be written, but none is synced.
            group.write(&self.engine, batch, shape).inspect_err(|error| self.engine.stop(error))?;
        }
        self.engine.sync()?;
        let durable = batches.iter().zip(&groups).map(|(batch, group)| (batch.group, group.metadata.read().mark()));
        self.marks.lock().update(durable);
        Ok(())
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        self.group(group)?.read(&self.engine, from, to, bytes_max)
    }
}

impl Metadata {
    fn mark(&self) -> Mark {
        Mark { generation: self.generation, last_index: self.shape.last_index(), last_term: self.shape.last_term() }
    }

    /// Returns the metadata after a batch that changes the log's shape to `shape`.
    fn after(&self, batch: &LogBatch, shape: LogShape) -> Metadata {
        let hard_state = batch.hard_state.unwrap_or(self.hard_state);
        let is_purged = self.is_purged && batch.base.is_none();
        Metadata {
            hard_state,
            shape,
            memberships: self.memberships_after(batch),
            generation: self.generation + 1,
            is_purged,
        }
    }

    fn memberships_after(&self, batch: &LogBatch) -> Option<Vec<Index>> {
        let mut memberships = self.memberships.clone()?;
        if let Some(from) = batch.truncate_from {
            memberships.retain(|index| *index < from);
        }
        let added =
            batch.entries.iter().flat_map(EntryBatch::iter).filter(|(_, entry)| entry.kind == EntryKind::Membership);
        memberships.extend(added.map(|(index, _)| index));
        if let Some(base) = &batch.base {
            memberships.retain(|index| *index > base.index);
        }
        Some(memberships)
    }

    /// Returns whether the outline changes with a batch that leads to `next`.
    fn changes_outline(&self, batch: &LogBatch, next: &Metadata) -> bool {
        batch.truncate_from.is_some()
            || !batch.repaired.is_empty()
            || self.shape.terms().last() != next.shape.terms().last()
            || self.memberships != next.memberships
    }

    fn outline(&self) -> Outline {
        Outline { terms: self.shape.terms().to_vec(), memberships: self.memberships.clone() }
    }

    fn state(&self) -> State {
        State { generation: self.generation, last_index: self.shape.last_index(), hard_state: self.hard_state }
    }
}

impl GroupLog {
    /// Writes a batch without a sync.
    fn write(&self, engine: &Engine, batch: &LogBatch, shape: LogShape) -> Result<()> {
        let mut metadata = self.metadata.write();
        let mut next = metadata.after(batch, shape);
        let mut changes = Batch::default();
        let truncate_from = batch.truncate_from.filter(|from| *from <= metadata.shape.last_index());
        if let Some(from) = truncate_from {
            self.delete_blocks(engine, from, &mut changes)?;
        }
        self.rewrite_blocks(engine, truncate_from, &batch.repaired, &mut changes)?;
        if metadata.changes_outline(batch, &next) {
            record::put_outline(&mut changes, &next.outline())?;
        }
        let added = rows::append(&mut changes, &batch.entries);
        if let Some(base) = &batch.base {
            record::put_base(&mut changes, base)?;
        }
        record::put_state(&mut changes, &next.state())?;
        if !next.is_purged {
            // Delete more rows than were added, so that the backlog shrinks. The next write finds the rows that this
            // batch compacts.
            let is_all = self.delete_compacted(engine, &next.shape, COMPACTED_ROWS_MIN.max(2 * added), &mut changes)?;
            next.is_purged = is_all && batch.base.is_none();
        }
        engine.run("write to the log", || self.tree.apply_batch(changes))?;
        *metadata = next;
        Ok(())
    }

    /// Deletes the blocks that begin at `from` or after it.
    fn delete_blocks(&self, engine: &Engine, from: Index, changes: &mut Batch) -> Result<()> {
        let keys = || self.tree.range(rows::block_key(from)..).keys().collect::<sled::Result<Vec<_>>>();
        let keys = engine.read("read the log", keys)?;
        keys.iter().filter(|key| rows::is_row(key)).for_each(|key| changes.remove(key));
        Ok(())
    }

    /// Rewrites the blocks in which the log is truncated or entries are repaired. Valid entries are kept, and damaged
    /// ones are removed.
    fn rewrite_blocks(
        &self,
        engine: &Engine,
        truncate_from: Option<Index>,
        repaired: &[EntryBatch],
        changes: &mut Batch,
    ) -> Result<()> {
        let mut blocks: BTreeMap<Index, Vec<EntryBatch>> = BTreeMap::new();
        for run in repaired {
            blocks.extend(self.valid_blocks(engine, run.first(), run.last())?);
        }
        if let Some(from) = truncate_from {
            // Rewrite the last remaining block, too. If it is damaged, its end is unknown, and a later read could bring
            // truncated entries back.
            blocks.extend(self.valid_blocks(engine, from.prev(), from.prev())?);
        }
        for first in blocks.keys() {
            let of_block = || self.tree.range(rows::block_key(*first)..rows::block_key(first.next())).keys();
            let keys = engine.read("read the log", || of_block().collect::<sled::Result<Vec<_>>>())?;
            keys.into_iter().for_each(|key| changes.remove(key));
        }
        let last = truncate_from.map_or(Index::MAX, Index::prev);
        let whole = blocks.into_values().flatten().filter_map(|run| run.slice(Index::ZERO, last));
        let kept: Vec<EntryBatch> = whole.flat_map(|run| subtract(run, repaired)).collect();
        rows::append(changes, &kept);
        rows::append(changes, repaired);
        Ok(())
    }

    /// Returns the valid entries of all blocks that contain entries from `first` to `last`.
    fn valid_blocks(&self, engine: &Engine, first: Index, last: Index) -> Result<Vec<(Index, Vec<EntryBatch>)>> {
        let begin = rows::block_start(engine, &self.tree, first)?.unwrap_or(first);
        let mut stored = rows::Blocks::new(engine, &self.tree, begin);
        let mut blocks = Vec::new();
        while let Some((first, block)) = stored.next()?.filter(|(first, _)| *first <= last) {
            blocks.push((first, rows::valid_entries(first, block)));
        }
        Ok(blocks)
    }

    /// Deletes at most `rows_max` rows from fully compacted blocks. Returns whether no such rows are left.
    fn delete_compacted(
        &self,
        engine: &Engine,
        shape: &LogShape,
        rows_max: usize,
        changes: &mut Batch,
    ) -> Result<bool> {
        let next = shape.base().next();
        let holds_next = if next <= shape.last_index() { rows::block_start(engine, &self.tree, next)? } else { None };
        let end = rows::block_key(holds_next.unwrap_or(next));
        let below = || self.tree.range(rows::first_key()..end).keys().take(rows_max).collect::<sled::Result<Vec<_>>>();
        let keys = engine.read("read the log", below)?;
        let is_all = keys.len() < rows_max;
        keys.into_iter().for_each(|key| changes.remove(key));
        Ok(is_all)
    }

    fn read(&self, engine: &Engine, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        engine.check()?;
        let metadata = self.metadata.read();
        if from <= metadata.shape.base() {
            return Ok(LogRead::Compacted);
        }
        let last = metadata.shape.last_index();
        if from > last || from > to {
            return Err(StorageError::Invalid(format!("cannot read from {from} to {to}: the log ends at {last}")));
        }
        let to = to.min(last);
        let mut next = from;
        let mut bounded = Bounded::new(bytes_max);
        let first = rows::block_start(engine, &self.tree, from)?.unwrap_or(from);
        let mut blocks = rows::Blocks::new(engine, &self.tree, first);
        while next <= to {
            let Some((first, block)) = blocks.next()? else { break };
            // Entries before a damaged one are valid.
            let holds_next = |run: &EntryBatch| run.slice(next, to).filter(|part| part.first() == next);
            let Some(run) = rows::valid_entries(first, block).iter().find_map(holds_next) else { break };
            next = run.last().next();
            if !bounded.take(&run) {
                break;
            }
        }
        if bounded.is_empty() {
            return Ok(LogRead::Damaged { at: from });
        }
        Ok(LogRead::Entries(bounded.into_runs()))
    }
}

/// Returns the slices of `run` that do not overlap any of `others`.
fn subtract(run: EntryBatch, others: &[EntryBatch]) -> Vec<EntryBatch> {
    let mut left = Vec::new();
    let mut rest = Some(run);
    for other in others {
        let Some(run) = rest else { break };
        left.extend(run.slice(Index::ZERO, other.first().prev()));
        rest = run.slice(other.last().next().max(run.first()), Index::MAX);
    }
    left.extend(rest);
    left
}

#[cfg(test)]
mod tests;
