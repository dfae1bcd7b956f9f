//! A complete storage adapter. Run the conformance suite against it with
//! `cargo test -p coracle-storage --example own_store`.
//!
//! It uses in-memory ordered maps where yours would use a database. To run a node on it, call
//! `Node::builder().store(Arc::new(Maps::default()))`.

use std::{collections::BTreeMap, mem, sync::Arc};

use bytes::Bytes;
use coracle_core::{
    Base, Entry, EntryBatch, EntryKind, GroupId, HardState, Index, LogRead, Membership, SnapshotMeta, Term,
};
use coracle_storage::{
    Bounded, Durability, Identity, KvBatch, KvOp, KvRoles, KvStore, LogBatch, LogShape, LogStore, Page, RecoveredLog,
    Result, ScanRange, SnapshotStore, SnapshotWriter, StorageError, Store, StoreRoles,
    conformance::{self, Subject},
};
use parking_lot::{Mutex, MutexGuard};

/// A node's store. Clones share the same data.
#[derive(Clone, Default)]
struct Maps(Arc<Mutex<Tables>>);

#[derive(Default)]
struct Tables {
    identity: Option<Identity>,
    groups: BTreeMap<GroupId, Group>,
}

/// One Raft group's data.
#[derive(Default)]
struct Group {
    log: Log,
    data: Data,
    snapshots: Vec<(SnapshotMeta, Bytes)>,
    /// Content ID and data of a partially received snapshot.
    partial: Option<(u64, Vec<u8>)>,
}

#[derive(Default)]
struct Log {
    hard_state: HardState,
    base: Base,
    /// Rejects writes that do not fit the log.
    shape: LogShape,
    entries: BTreeMap<Index, (Term, Entry)>,
}

#[derive(Default)]
struct Data {
    rows: BTreeMap<Bytes, Bytes>,
    applied: Index,
    /// Whether `rows` holds only part of a snapshot's data.
    is_replacing: bool,
}

impl Maps {
    fn lock(&self) -> MutexGuard<'_, Tables> {
        self.0.lock()
    }
}

impl Store for Maps {
    fn engine(&self) -> &'static str {
        "maps"
    }

    fn durability(&self) -> Durability {
        Durability::Volatile
    }

    fn identity(&self) -> Result<Option<Identity>> {
        Ok(self.lock().identity.clone())
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.lock().identity = Some(identity.clone());
        Ok(())
    }

    fn log(&self) -> Arc<dyn LogStore> {
        Arc::new(self.clone())
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        Ok(Arc::new(GroupStore { maps: self.clone(), group }))
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        Ok(Arc::new(GroupStore { maps: self.clone(), group }))
    }

    fn roles(&self) -> StoreRoles<'_> {
        StoreRoles::default()
    }
}

impl LogStore for Maps {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        let tables = self.lock();
        let Some(Group { log, .. }) = tables.groups.get(&group) else { return Ok(RecoveredLog::default()) };
        let (mut tail, mut bytes) = (Vec::new(), 0);
        for run in log.runs(Index::ZERO).rev() {
            bytes += run.size();
            if bytes > tail_bytes_max {
                break;
            }
            tail.push(run);
        }
        tail.reverse();
        let mut memberships = Vec::new();
        for (index, (_, entry)) in log.entries.iter().filter(|(_, (_, entry))| entry.kind == EntryKind::Membership) {
            let decoded = Membership::decode(entry.data.clone());
            let damaged = |error| StorageError::damaged(format!("entry {index}"), format!("{error}"));
            memberships.push((*index, decoded.map_err(damaged)?));
        }
        Ok(RecoveredLog {
            hard_state: log.hard_state,
            base: log.base.clone(),
            terms: log.shape.terms().to_vec(),
            memberships,
            last_index: log.shape.last_index(),
            tail,
            damaged: Vec::new(),
            is_membership_damaged: false,
        })
    }

    /// Writes all batches or none. With a real database, use one transaction and make it durable before returning.
    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        let mut tables = self.lock();
        let mut shapes: BTreeMap<GroupId, LogShape> = BTreeMap::new();
        for batch in batches {
            let stored = || tables.groups.get(&batch.group).map(|group| group.log.shape.clone());
            let shape = shapes.remove(&batch.group).or_else(stored).unwrap_or_default();
            shapes.insert(batch.group, shape.after(batch)?);
        }
        for batch in batches {
            tables.groups.entry(batch.group).or_default().log.write(batch);
        }
        for (group, shape) in shapes {
            tables.groups.entry(group).or_default().log.shape = shape;
        }
        Ok(())
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        let mut tables = self.lock();
        let log = &tables.groups.entry(group).or_default().log;
        if from <= log.base.index {
            return Ok(LogRead::Compacted);
        }
        if from > to || from > log.shape.last_index() {
            return Err(StorageError::Invalid(format!("the log has no entries from {from} to {to}")));
        }
        let mut found = Bounded::new(bytes_max);
        for run in log.runs(from).take_while(|run| run.first() <= to) {
            if !found.take(&run) {
                break;
            }
        }
        Ok(LogRead::Entries(found.into_runs()))
    }
}

impl Log {
    /// Applies a valid batch.
    fn write(&mut self, batch: &LogBatch) {
        if let Some(from) = batch.truncate_from {
            drop(self.entries.split_off(&from));
        }
        for run in batch.repaired.iter().chain(batch.entries.iter()) {
            self.entries.extend(run.iter().map(|(index, entry)| (index, (run.term(), entry.clone()))));
        }
        if let Some(base) = &batch.base {
            self.entries = self.entries.split_off(&base.index.next());
            self.base = base.clone();
        }
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
    }

    /// Returns the entries starting at `from`. A batch could also hold several consecutive entries from one term.
    fn runs(&self, from: Index) -> impl DoubleEndedIterator<Item = EntryBatch> {
        self.entries.range(from..).map(|(index, (term, entry))| EntryBatch::new(*index, *term, [entry.clone()]))
    }
}

/// One group's key-value data and snapshots.
#[derive(Clone)]
struct GroupStore {
    maps: Maps,
    group: GroupId,
}

impl GroupStore {
    fn with<T>(&self, call: impl FnOnce(&mut Group) -> T) -> T {
        call(self.maps.lock().groups.entry(self.group).or_default())
    }
}

impl Data {
    /// Rejects a call that is valid only during a replacement, or only outside one.
    fn check(&self, is_replacing: bool) -> Result<()> {
        let error = if is_replacing { "no replacement is in progress" } else { "the data is being replaced" };
        if self.is_replacing == is_replacing { Ok(()) } else { Err(StorageError::Invalid(error.to_owned())) }
    }
}

impl KvStore for GroupStore {
    fn applied(&self) -> Result<Option<Index>> {
        Ok(self.with(|Group { data, .. }| (!data.is_replacing).then_some(data.applied)))
    }

    /// The changes may become durable later, but only together with the index and all earlier batches.
    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.with(|Group { data, .. }| {
            data.check(false)?;
            for op in batch {
                match op {
                    KvOp::Put(key, value) => data.rows.insert(key, value),
                    KvOp::Delete(key) => data.rows.remove(&key),
                };
            }
            data.applied = applied;
            Ok(())
        })
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.with(|Group { data, .. }| data.rows.get(key).cloned()))
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        if range.is_empty() {
            return Ok(Page::new());
        }
        Ok(self.with(|Group { data, .. }| {
            let mut rows = data.rows.range::<Bytes, _>((range.from.clone(), range.to.clone()));
            let mut next = || if range.reverse { rows.next_back() } else { rows.next() };
            let (mut page, mut bytes) = (Page::new(), 0);
            while let Some((key, value)) = next() {
                bytes += key.len() + value.len();
                page.push((key.clone(), value.clone()));
                if page.len() >= count_max || bytes >= bytes_max {
                    break;
                }
            }
            page
        }))
    }

    fn flush(&self) -> Result<Index> {
        self.with(|Group { data, .. }| data.check(false).map(|()| data.applied))
    }

    fn replace_begin(&self) -> Result<()> {
        self.with(|group| group.data = Data { is_replacing: true, ..Data::default() });
        Ok(())
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.with(|Group { data, .. }| data.check(true).map(|()| data.rows.extend(page)))
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.with(|Group { data, .. }| {
            data.check(true)?;
            (data.applied, data.is_replacing) = (applied, false);
            Ok(())
        })
    }

    fn roles(&self) -> KvRoles<'_> {
        KvRoles::default()
    }
}

impl SnapshotStore for GroupStore {
    fn latest(&self) -> Result<Option<SnapshotMeta>> {
        Ok(self.with(|Group { snapshots, .. }| {
            let newest = snapshots.iter().max_by_key(|(meta, _)| meta.last_included_index);
            newest.map(|(meta, _)| meta.clone())
        }))
    }

    fn begin(&self) -> Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(Writer { store: self.clone(), received: None, data: Vec::new() }))
    }

    fn resume(&self, meta: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>> {
        let partial = self.with(|group| group.partial.take()).filter(|(content, _)| *content == meta.content);
        let data = partial.map(|(_, data)| data).unwrap_or_default();
        Ok(Box::new(Writer { store: self.clone(), received: Some(meta.content), data }))
    }

    fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>> {
        Ok(self.with(|Group { snapshots, .. }| {
            let (_, data) = snapshots.iter().find(|(meta, _)| meta.content == content)?;
            let start = (offset as usize).min(data.len());
            Some(data.slice(start..start.saturating_add(len).min(data.len())))
        }))
    }

    fn keep_only(&self, content: u64) -> Result<()> {
        self.with(|group| group.snapshots.retain(|(meta, _)| meta.content == content));
        Ok(())
    }

    fn discard(&self, content: u64) -> Result<()> {
        self.with(|group| group.snapshots.retain(|(meta, _)| meta.content != content));
        Ok(())
    }
}

struct Writer {
    store: GroupStore,
    /// Content ID of a snapshot from a peer, whose transfer can be resumed.
    received: Option<u64>,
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
        self.received = None;
        let data = Bytes::from(mem::take(&mut self.data));
        if (data.len() as u64, crc32fast::hash(&data)) != (meta.size, meta.checksum) {
            return Err(StorageError::damaged("a snapshot", "size or checksum mismatch"));
        }
        self.store.with(|Group { snapshots, .. }| {
            snapshots.retain(|(other, _)| other.content != meta.content);
            // A peer may still be receiving the previous snapshot.
            let newest = snapshots.drain(..).max_by_key(|(other, _)| other.last_included_index);
            snapshots.extend(newest);
            snapshots.push((meta.clone(), data));
        });
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(content) = self.received {
            let data = mem::take(&mut self.data);
            self.store.with(|group| group.partial = Some((content, data)));
        }
    }
}

impl Subject for Maps {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.clone())
    }

    fn reopen(self) -> Maps {
        self
    }
}

#[cfg_attr(test, test)]
fn main() {
    // The suite returns the `Subject` hooks that are not implemented. A disk-based store should implement them all.
    let missing = ["damage_entry", "tear_last_write", "fail_syncs", "fill_up", "open_again"];
    assert_eq!(conformance::all(Maps::default), missing);
    conformance::largest_rows(Maps::default);
}
