//! Key-value data, with one tree for each group.

pub(crate) mod backward;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod keys;
mod pending;
mod rows;

use std::{cmp::Ordering, collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use coracle_core::{GroupId, Index};
use coracle_storage::{
    Detail, KvBatch, KvOp, KvRepair, KvRoles, KvStore, Page, Result, ScanRange, StorageError, ValueStart, VisitRow,
    files::codec,
};
use parking_lot::{RwLock, RwLockWriteGuard};
use sled::{Batch, IVec};

use self::{
    backward::Landmarks,
    pending::Pending,
    rows::{Row, State},
};
use crate::{engine::Engine, store_identity::SledIdentity};

/// Maximum number of rows that are deleted or replaced in one batch.
const SLICE_ROWS: usize = 1000;

/// Name prefix for key-value trees, followed by the group number.
const TREE: &str = "kv/";

/// Name prefix for trees that were set aside, followed by the original name and a number.
const ASIDE: &str = "aside/";
/// Maximum number of times that a group's data is set aside.
const ASIDE_MAX: usize = 4;

/// Returns the group that a tree belongs to, or `None` if it is not a key-value tree.
pub(crate) fn group_of(tree: &[u8]) -> Option<GroupId> {
    std::str::from_utf8(tree).ok()?.strip_prefix(TREE)?.parse().ok().map(GroupId)
}

/// Deletes a group's data and the copies that were set aside, without a sync.
pub(crate) fn delete(engine: &Engine, group: GroupId) -> Result<()> {
    (1..=ASIDE_MAX).try_for_each(|number| engine.delete_tree(&format!("{ASIDE}{TREE}{group}/{number}")))?;
    engine.delete_tree(&format!("{TREE}{group}"))
}

pub(crate) struct SledKv {
    tree: sled::Tree,
    place: String,
    landmarks: Landmarks,
    /// Write-locked while the tree changes, so that a reader never sees a partial value.
    memory: RwLock<Memory>,
    identity: Arc<SledIdentity>,
    /// Dropped after the tree, because it unlocks the directory.
    engine: Arc<Engine>,
}

/// State in memory. It may be newer than the tree.
#[derive(Debug)]
struct Memory {
    /// Applied index, including the changes that are not in the tree yet.
    state: State,
    pending: Pending,
    /// Whether `state` and `pending` are newer than the tree.
    is_dirty: bool,
    /// ID for the next split value, or 0 if no value was ever split.
    next_value: u64,
}

/// The source of a scanned key's value.
enum Found<'a> {
    Pending(&'a Bytes),
    Row(IVec),
}

impl SledKv {
    pub(crate) fn open(engine: Arc<Engine>, identity: Arc<SledIdentity>, group: GroupId) -> Result<SledKv> {
        let tree = engine.tree(&format!("{TREE}{group}"))?;
        let place = format!("the data of group {group} in {}", engine.place());
        let state = match engine.read("read the applied index", || tree.get(rows::STATE))? {
            Some(bytes) => codec::open(rows::STATE, &bytes).map_err(|what| StorageError::damaged(&*place, what))?,
            None => State::default(),
        };
        let last_value =
            engine.read("read the data", || backward::last_key(&tree, rows::VALUES_START, rows::VALUES_END))?;
        let next_value = last_value.and_then(|key| rows::value_of_part(&key)).map_or(0, |id| id + 1);
        let memory = Memory { state, pending: Pending::default(), is_dirty: false, next_value };
        Ok(SledKv { engine, identity, tree, place, landmarks: Landmarks::default(), memory: RwLock::new(memory) })
    }

    /// Drops the changes that are not in the tree yet, so that they are never written.
    pub(crate) fn discard_pending(&self) {
        let mut memory = self.memory.write();
        memory.pending.clear();
        memory.is_dirty = false;
    }

    /// Locks the state for a change. Fails unless `is_replacing` matches whether the data is being replaced.
    fn memory_mut(&self, is_replacing: bool) -> Result<RwLockWriteGuard<'_, Memory>> {
        self.engine.check()?;
        let memory = self.memory.write();
        memory.check_replacing(is_replacing)?;
        Ok(memory)
    }

    fn apply(&self, changes: Batch) -> Result<()> {
        self.engine.run("write the data", || self.tree.apply_batch(changes))
    }

    fn row(&self, key: &[u8]) -> Result<Option<IVec>> {
        self.engine.read("read the data", || self.tree.get(key))
    }

    fn damaged(&self, key: &[u8], what: String) -> StorageError {
        StorageError::damaged(&*self.place, format!("the value of a {}-byte key: {what}", key.len()))
    }

    /// Checks the sizes of new rows, and marks the store before its first oversized one.
    fn admit<'a>(&self, mut new: impl Iterator<Item = (&'a Bytes, &'a Bytes)> + Clone) -> Result<()> {
        new.clone().try_for_each(|(key, value)| rows::check_limits(key, value))?;
        if new.any(|(key, value)| rows::is_oversized(key, value)) {
            self.identity.mark_oversized_rows()?;
        }
        Ok(())
    }

    /// Deletes the parts of a key's current value, if it was split.
    fn delete_parts(&self, memory: &Memory, key: &[u8], row_key: &[u8], changes: &mut Batch) -> Result<()> {
        if memory.next_value == 0 {
            return Ok(());
        }
        let Some(row) = self.row(row_key)? else { return Ok(()) };
        if let Row::Split { id, len, .. } = Row::parse(&row).map_err(|what| self.damaged(key, what))? {
            for number in 0..rows::part_count(len) {
                changes.remove(&rows::part_key(id, number));
            }
        }
        Ok(())
    }

    /// Returns the value in a row. Reads its parts if it was split.
    fn value(&self, key: &[u8], row: &[u8]) -> Result<Bytes> {
        let parsed = Row::parse(row).map_err(|what| self.damaged(key, what))?;
        let value = match parsed {
            Row::Inline { value, .. } => Bytes::copy_from_slice(value),
            Row::Split { id, len, .. } => self.read_parts(key, id, len)?,
        };
        parsed.check(key, &value).map_err(|what| self.damaged(key, what))?;
        Ok(value)
    }

    fn read_parts(&self, key: &[u8], id: u64, len: u64) -> Result<Bytes> {
        let mut value = Vec::new();
        for number in 0..rows::part_count(len) {
            let row = self.row(&rows::part_key(id, number))?;
            let row = row.ok_or_else(|| self.damaged(key, format!("row {number} is missing")))?;
            value.extend_from_slice(&row);
        }
        Ok(value.into())
    }

    /// Calls `each` with the keys in a range until it returns `false`.
    fn merge(&self, range: &ScanRange, mut each: impl FnMut(&Bytes, Found<'_>) -> Result<bool>) -> Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let memory = self.memory.read();
        let mut stored = self.rows(range).peekable();
        let mut changed = memory.pending.range(range).peekable();
        loop {
            // Take the row or change with the next key. If both have that key, the change replaces the row.
            let order = match (stored.peek(), changed.peek()) {
                (None, None) => return Ok(()),
                (Some(Ok((stored, _))), Some((changed, _))) if range.reverse => stored.cmp(changed).reverse(),
                (Some(Ok((stored, _))), Some((changed, _))) => stored.cmp(changed),
                (Some(_), _) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            let row = if order.is_le() { stored.next().transpose()? } else { None };
            let change = if order.is_ge() { changed.next() } else { None };
            let continues = match (change, row) {
                (Some((key, Some(value))), _) => each(key, Found::Pending(value))?,
                (None, Some((key, row))) => each(&key, Found::Row(row))?,
                _ => true,
            };
            if !continues {
                return Ok(());
            }
        }
    }

    fn put(next_value: &mut u64, key: &[u8], row_key: Vec<u8>, value: &[u8], changes: &mut Batch) {
        if rows::fits_inline(&row_key, value) {
            changes.insert(row_key, rows::inline(key, value));
            return;
        }
        let id = *next_value;
        *next_value += 1;
        changes.insert(row_key, rows::split(key, value, id));
        for (number, part) in (0..).zip(value.chunks(rows::PART_BYTES)) {
            changes.insert(&rows::part_key(id, number), part);
        }
    }

    /// Writes the pending changes to the tree, together with the applied index.
    fn write_pending(&self, memory: &mut Memory) -> Result<()> {
        if !memory.is_dirty {
            return Ok(());
        }
        let mut changes = Batch::default();
        let mut next_value = memory.next_value;
        for (key, value) in memory.pending.iter() {
            let row_key = if value.is_some() { Some(self.create_row_key(key)?) } else { self.find_row_key(key)? };
            let Some(row_key) = row_key else { continue };
            self.delete_parts(memory, key, &row_key, &mut changes)?;
            match value {
                Some(value) => SledKv::put(&mut next_value, key, row_key, value, &mut changes),
                None => changes.remove(row_key),
            }
        }
        rows::put_state(&mut changes, &memory.state)?;
        self.apply(changes)?;
        let written = std::mem::take(&mut memory.pending);
        (memory.next_value, memory.is_dirty) = (next_value, false);
        written.iter().filter(|(_, value)| value.is_none()).try_for_each(|(key, _)| self.prune_links(key))
    }

    /// Stores the state durably.
    fn set_state(&self, memory: &mut Memory, state: State) -> Result<()> {
        let mut changes = Batch::default();
        rows::put_state(&mut changes, &state)?;
        self.apply(changes)?;
        memory.state = state;
        self.engine.sync()
    }

    /// Durably copies all rows into a new tree, and returns its name. The rows are not checked, because they may be
    /// damaged.
    fn copy_aside(&self) -> Result<String> {
        let own = self.tree.name();
        let mut names = (1..=ASIDE_MAX).map(|number| format!("{ASIDE}{}/{number}", own.escape_ascii()));
        let name = names.find(|name| self.engine.tree_names().all(|taken| taken != name.as_bytes()));
        let name = name.ok_or_else(|| {
            StorageError::Invalid(format!("{} has already been set aside {ASIDE_MAX} times", self.place))
        })?;
        let copy = self.engine.tree(&name)?;
        let copy_row = |row: sled::Result<(IVec, IVec)>| row.and_then(|(key, value)| copy.insert(key, value).map(drop));
        self.engine.run("copy the data", || self.tree.iter().try_for_each(copy_row))?;
        self.engine.sync()?;
        Ok(name)
    }

    fn delete_all(&self) -> Result<()> {
        loop {
            let some = || self.tree.range(rows::DATA_START..).keys().take(SLICE_ROWS).collect::<sled::Result<Vec<_>>>();
            let keys = self.engine.read("read the data", some)?;
            if keys.is_empty() {
                return Ok(());
            }
            let mut changes = Batch::default();
            keys.into_iter().for_each(|key| changes.remove(key));
            self.apply(changes)?;
        }
    }
}

impl KvStore for SledKv {
    fn applied(&self) -> Result<Option<Index>> {
        self.engine.check()?;
        Ok(self.memory.read().state.applied)
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        let mut memory = self.memory_mut(false)?;
        self.admit(batch.iter().filter_map(|op| match op {
            KvOp::Put(key, value) => Some((key, value)),
            KvOp::Delete(_) => None,
        }))?;
        batch.iter().for_each(|op| memory.pending.add(op));
        memory.state = State { applied: Some(applied) };
        memory.is_dirty = true;
        if memory.pending.is_full() { self.write_pending(&mut memory) } else { Ok(()) }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let memory = self.memory.read();
        if let Some(changed) = memory.pending.get(key) {
            self.engine.check()?;
            return Ok(changed.clone());
        }
        let Some(row_key) = self.find_row_key(key)? else { return Ok(None) };
        self.row(&row_key)?.map(|row| self.value(key, &row)).transpose()
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let mut page = Page::new();
        let mut bytes = 0;
        self.merge(range, |key, found| {
            let value = match found {
                Found::Pending(value) => value.clone(),
                Found::Row(row) => self.value(key, &row)?,
            };
            bytes += key.len() + value.len();
            page.push((key.clone(), value));
            Ok(page.len() < count_max && bytes < bytes_max)
        })?;
        Ok(page)
    }

    fn flush(&self) -> Result<Index> {
        let mut memory = self.memory_mut(false)?;
        let applied = memory.check_replacing(false)?;
        self.write_pending(&mut memory)?;
        drop(memory);
        self.engine.sync()?;
        Ok(applied)
    }

    fn replace_begin(&self) -> Result<()> {
        self.engine.check()?;
        let mut memory = self.memory.write();
        memory.pending.clear();
        memory.is_dirty = false;
        self.set_state(&mut memory, State { applied: None })?;
        self.delete_all()?;
        memory.next_value = 0;
        Ok(())
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        let mut memory = self.memory_mut(true)?;
        self.admit(page.iter().map(|(key, value)| (key, value)))?;
        for rows in page.chunks(SLICE_ROWS) {
            let mut changes = Batch::default();
            let mut next_value = memory.next_value;
            let last_of_each: BTreeMap<&Bytes, &Bytes> = rows.iter().map(|(key, value)| (key, value)).collect();
            for (key, value) in last_of_each {
                let row_key = self.create_row_key(key)?;
                self.delete_parts(&memory, key, &row_key, &mut changes)?;
                SledKv::put(&mut next_value, key, row_key, value, &mut changes);
            }
            self.apply(changes)?;
            memory.next_value = next_value;
        }
        Ok(())
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        let mut memory = self.memory_mut(true)?;
        self.set_state(&mut memory, State { applied: Some(applied) })
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        if detail != Detail::Key {
            self.scan(range, count_max, bytes_max)?
                .iter()
                .for_each(|(key, value)| visit(key, ValueStart::whole(value)));
            return Ok(());
        }
        let mut count = 0;
        self.merge(range, |key, _| {
            visit(key, ValueStart::whole(&[]));
            count += 1;
            Ok(count < count_max)
        })
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = KvRoles::default();
        roles.repair = Some(self);
        roles
    }
}

impl KvRepair for SledKv {
    fn check_health(&self) -> Result<()> {
        Ok(())
    }

    fn set_aside(&self, reason: &str) -> Result<()> {
        // Pending changes may touch damaged rows. They are still in the log, so the copy can do without them.
        let _ = self.write_pending(&mut self.memory.write());
        let tree = self.copy_aside()?;
        tracing::warn!(reason, tree, "set {} aside", self.place);
        self.replace_begin()?;
        self.replace_end(Index::ZERO)
    }
}

impl Memory {
    /// Returns the applied index. Fails unless `expected` matches whether the data is being replaced.
    fn check_replacing(&self, expected: bool) -> Result<Index> {
        match (self.state.applied, expected) {
            (None, false) => Err(StorageError::Invalid("the data is being replaced".into())),
            (Some(_), true) => Err(StorageError::Invalid("`replace_begin` was not called".into())),
            (applied, _) => Ok(applied.unwrap_or_default()),
        }
    }
}

impl Drop for SledKv {
    fn drop(&mut self) {
        if !self.memory.read().is_dirty {
            return;
        }
        // This is not required, but leaves fewer entries to apply after the next start.
        let written = self.memory_mut(false).and_then(|mut memory| self.write_pending(&mut memory));
        if let Err(error) = written {
            tracing::debug!(%error, "failed to write pending changes; they will be replayed from the log");
        }
    }
}

#[cfg(test)]
mod tests;
