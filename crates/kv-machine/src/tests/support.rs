//! Stores and helpers for the state machine tests.

use std::{collections::BTreeMap, sync::OnceLock};

use coracle_kv::{Op, Txn};
use coracle_storage::{KvBatch, KvRoles, MakeValue, ScanRange};
use parking_lot::Mutex;

use super::*;
use crate::{command::Command, map_store::Map};

pub(super) fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

pub(super) fn put(name: &'static str, value: &'static str) -> Op {
    Op::Put { key: key(name), value: key(value) }
}

pub(super) fn txn(ops: Vec<Op>) -> Command {
    Command::Txn { txn: Txn { ops }, once: None }
}

/// Reads a whole snapshot in pieces of about `piece` bytes.
pub(super) fn read_all(source: &mut dyn SnapshotSource, piece: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(next) = source.read(piece).unwrap() {
        assert!(!next.is_empty());
        bytes.extend_from_slice(&next);
    }
    assert_eq!(source.read(piece).unwrap(), None);
    bytes
}

pub(super) fn install(machine: &mut LevelMachine, index: Index, mut bytes: &[u8]) -> Result<()> {
    machine.install(index, &mut bytes)
}

/// Returns all keys and values, read page by page.
pub(super) fn scan_all(machine: &mut LevelMachine, at: Option<Revision>) -> Vec<(Bytes, Bytes)> {
    let mut scan = ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit: 50, values: true };
    let mut entries = Vec::new();
    loop {
        let page = match query(machine, Query::Page { at, scan: scan.clone() }) {
            Ok(QueryReply::Page(read)) => read.value,
            other => panic!("expected Page, got {other:?}"),
        };
        entries.extend(page.entries);
        match entries.last() {
            Some((last, _)) if page.more => scan.from = Bound::Excluded(last.clone()),
            _ => return entries,
        }
    }
}

type Observer = Box<dyn Fn(&Map) + Send + Sync>;

/// Store that records its content after each batch, and returns few rows per scan.
pub(super) struct Recording {
    store: MapStore,
    /// Content at the last flush and after each batch since, or `None` to record nothing.
    boundaries: Option<Mutex<Vec<Map>>>,
    rows_max: usize,
    is_durable: bool,
    /// Whether flushes fail for lack of space.
    pub(super) is_full: Mutex<bool>,
    /// Called with the content after each change, which other threads can read at once.
    pub(super) observer: OnceLock<Observer>,
    /// Total size of the written values, except for declared copies of stored ones.
    pub(super) new_bytes: Mutex<usize>,
}

impl Recording {
    pub(super) fn new(store: MapStore) -> Recording {
        let boundaries = Some(Mutex::new(vec![store.read().clone()]));
        Recording { boundaries, rows_max: 2, ..Recording::without_updates(store) }
    }

    /// Returns a store that records nothing, and does not support direct updates.
    pub(super) fn without_updates(store: MapStore) -> Recording {
        Recording {
            store,
            boundaries: None,
            rows_max: 3,
            is_durable: true,
            is_full: Mutex::new(false),
            observer: OnceLock::new(),
            new_bytes: Mutex::new(0),
        }
    }

    /// Returns a store that is not durable, so that its state is rebuilt at each start.
    pub(super) fn volatile(store: MapStore) -> Recording {
        Recording { is_durable: false, ..Recording::new(store) }
    }

    /// Returns the possible contents after a crash: at the last flush, and after each batch since.
    pub(super) fn boundaries(&self) -> Vec<Map> {
        self.boundaries.as_ref().map(|maps| maps.lock().clone()).unwrap_or_default()
    }

    fn record(&self) {
        self.observer.get().inspect(|observe| observe(&self.store.read()));
        if let Some(maps) = &self.boundaries {
            maps.lock().push(self.store.read().clone());
        }
    }

    fn forget(&self) {
        if let Some(maps) = &self.boundaries {
            *maps.lock() = vec![self.store.read().clone()];
        }
    }
}

impl KvStore for Recording {
    fn applied(&self) -> Result<Option<Index>> {
        self.store.applied()
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.write_with_copies(batch, Vec::new(), applied)
    }

    fn write_with_copies(&self, batch: KvBatch, copies: Vec<(Bytes, Bytes)>, applied: Index) -> Result<()> {
        let origins = BTreeMap::from_iter(copies);
        for op in &batch {
            if let KvOp::Put(key, value) = op
                && origins.get(key).and_then(|origin| self.store.get(origin).unwrap()).as_ref() != Some(value)
            {
                *self.new_bytes.lock() += value.len();
            }
        }
        self.store.write(batch, applied)?;
        self.record();
        Ok(())
    }

    fn update(&self, key: &[u8], applied: Index, make: &mut MakeValue<'_>) -> Result<bool> {
        let is_made = self.boundaries.is_some() && self.store.update(key, applied, make)?;
        if is_made {
            self.record();
        }
        Ok(is_made)
    }

    fn stage(&self, key: &[u8], make: &mut MakeValue<'_>) -> Result<bool> {
        Ok(self.boundaries.is_some() && self.store.stage(key, make)?)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.store.get(key)
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.store.scan(range, count_max.min(self.rows_max), bytes_max)
    }

    fn flush(&self) -> Result<Index> {
        if *self.is_full.lock() {
            return Err(StorageError::Full { place: "test".to_owned(), needed: 1 });
        }
        self.forget();
        let flushed = self.store.flush()?;
        Ok(if self.is_durable { flushed } else { Index::ZERO })
    }

    fn replace_begin(&self) -> Result<()> {
        self.store.replace_begin()
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.store.replace_add(page)
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.store.replace_end(applied)?;
        self.forget();
        Ok(())
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = KvRoles::default();
        roles.is_volatile = !self.is_durable;
        roles
    }
}
