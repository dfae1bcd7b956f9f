//! An in-memory overlay on read-only key-value data.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use coracle_core::Index;
use coracle_level::machine::{LevelMachine, LevelOptions};
use coracle_storage::{KvBatch, KvOp, KvRoles, KvStore, Page, Result, RowEngine, ScanRange, scan_with_changes};
use parking_lot::RwLock;

/// A stopped node's key-value data, with later changes kept in memory. Nothing is written to the node's store.
pub(crate) struct Overlay(RwLock<State>);

struct State {
    /// `None` if there is no stored data, or all rows have been replaced.
    base: Option<Arc<dyn KvStore>>,
    /// Changed rows, with `None` for a deleted row.
    changes: BTreeMap<Bytes, Option<Bytes>>,
    /// `None` while the rows are being replaced.
    applied: Option<Index>,
}

impl Overlay {
    pub(crate) fn new(base: Arc<dyn KvStore>) -> Result<Overlay> {
        let applied = base.applied()?;
        if applied.is_some() {
            // Recovery may delete log entries that the data reflects, and after a crash the data may exist only in the
            // page cache.
            base.flush()?;
        }
        Ok(Overlay(RwLock::new(State { base: Some(base), changes: BTreeMap::new(), applied })))
    }

    /// Returns an empty overlay, which a replica rebuilds from its snapshot and its log.
    pub(crate) fn empty() -> Overlay {
        Overlay(RwLock::new(State { base: None, changes: BTreeMap::new(), applied: Some(Index::ZERO) }))
    }
}

/// Returns an empty engine, for tables outside a node.
pub(crate) fn engine_in_memory() -> Result<Box<dyn RowEngine>> {
    Ok(Box::new(LevelMachine::open(Arc::new(Overlay::empty()), LevelOptions::default())?))
}

impl KvStore for Overlay {
    fn applied(&self) -> Result<Option<Index>> {
        Ok(self.0.read().applied)
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        let mut state = self.0.write();
        state.changes.extend(batch.into_iter().map(|op| match op {
            KvOp::Put(key, value) => (key, Some(value)),
            KvOp::Delete(key) => (key, None),
        }));
        state.applied = Some(applied);
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let state = self.0.read();
        match (state.changes.get(key), &state.base) {
            (Some(changed), _) => Ok(changed.clone()),
            (None, Some(base)) => base.get(key),
            (None, None) => Ok(None),
        }
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let state = self.0.read();
        let base = |rest: &_| state.base.as_ref().map_or(Ok(Page::new()), |base| base.scan(rest, count_max, bytes_max));
        scan_with_changes(&state.changes, range, count_max, bytes_max, base)
    }

    fn flush(&self) -> Result<Index> {
        Ok(self.0.read().applied.unwrap_or_default())
    }

    fn replace_begin(&self) -> Result<()> {
        *self.0.write() = State { base: None, changes: BTreeMap::new(), applied: None };
        Ok(())
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.0.write().changes.extend(page.into_iter().map(|(key, value)| (key, Some(value))));
        Ok(())
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.0.write().applied = Some(applied);
        Ok(())
    }

    fn roles(&self) -> KvRoles<'_> {
        KvRoles::default()
    }
}

#[cfg(test)]
#[cfg(feature = "memory")]
mod tests {
    use std::ops::Bound;

    use coracle_core::GroupId;
    use coracle_storage::Store;
    use coracle_storage_memory::MemoryStore;

    use super::*;

    fn bytes(number: u32) -> Bytes {
        format!("{number:03}").into()
    }

    fn put(number: u32, value: &'static str) -> KvOp {
        KvOp::Put(bytes(number), value.into())
    }

    /// Returns a store's rows, read in pages of at most `count_max`.
    fn rows(kv: &dyn KvStore, mut range: ScanRange, count_max: usize) -> Page {
        let mut rows = Page::new();
        loop {
            let page = kv.scan(&range, count_max, usize::MAX).unwrap();
            assert!(page.len() <= count_max);
            let Some((last, _)) = page.last() else { return rows };
            *if range.reverse { &mut range.to } else { &mut range.from } = Bound::Excluded(last.clone());
            rows.extend(page);
        }
    }

    #[test]
    fn overlay_reads_like_a_store_with_the_same_batches_and_keeps_the_base() {
        let base = MemoryStore::new();
        let expected = MemoryStore::new();
        let [base, expected] = [base, expected].map(|store| store.kv(GroupId(1)).unwrap());
        let first: KvBatch = (0..40).map(|number| put(number, "base")).collect();
        for kv in [&base, &expected] {
            kv.write(first.clone(), Index(3)).unwrap();
        }
        let before = rows(&*base, ScanRange::all(), 100);
        let overlay = Overlay::new(base.clone()).unwrap();
        assert_eq!(overlay.applied().unwrap(), Some(Index(3)));
        let mut second: KvBatch = (5..25).map(|number| KvOp::Delete(bytes(number))).collect();
        second.extend([put(2, "new"), put(12, "again"), put(60, "last")]);
        for kv in [&overlay as &dyn KvStore, &*expected] {
            kv.write(second.clone(), Index(4)).unwrap();
        }
        for count_max in [1, 3, 100] {
            for reverse in [false, true] {
                for (from, to) in
                    [(Bound::Unbounded, Bound::Unbounded), (Bound::Included(bytes(4)), Bound::Excluded(bytes(30)))]
                {
                    let range = ScanRange { from, to, reverse };
                    assert_eq!(rows(&overlay, range.clone(), count_max), rows(&*expected, range, count_max));
                }
            }
        }
        for number in [2, 5, 12, 30, 60, 99] {
            assert_eq!(overlay.get(&bytes(number)).unwrap(), expected.get(&bytes(number)).unwrap(), "{number}");
        }
        overlay.replace_begin().unwrap();
        assert_eq!(overlay.applied().unwrap(), None);
        overlay.replace_add(vec![(bytes(7), "only".into())]).unwrap();
        overlay.replace_end(Index(9)).unwrap();
        assert_eq!((overlay.flush().unwrap(), overlay.get(&bytes(1)).unwrap()), (Index(9), None));
        assert_eq!(rows(&overlay, ScanRange::all(), 5), [(bytes(7), "only".into())]);
        assert_eq!(rows(&*base, ScanRange::all(), 100), before);
    }

    #[test]
    fn page_ends_at_the_byte_limit_after_at_least_one_row() {
        let base = MemoryStore::new().kv(GroupId(1)).unwrap();
        let overlay = Overlay::new(base).unwrap();
        overlay.write((0..5).map(|number| put(number, "1234567")).collect(), Index(1)).unwrap();
        let scan = |bytes_max| overlay.scan(&ScanRange::all(), 100, bytes_max).unwrap().len();
        assert_eq!((scan(0), scan(10), scan(11), scan(1000)), (1, 1, 2, 5));
    }
}
