//! An in-memory [`KvStore`] whose rows a test can copy and compare.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{
    Detail, KvBatch, KvOp, KvRoles, KvStore, MakeValue, Page, Result, ScanRange, ValueStart, VisitRow, VisitValue,
};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The rows, and the last batch's log index. The index is `None` while the rows are being replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Map {
    pub(crate) rows: BTreeMap<Bytes, Bytes>,
    pub(crate) applied: Option<Index>,
}

#[derive(Debug)]
pub(crate) struct MapStore(RwLock<Map>);

impl MapStore {
    pub(crate) fn new() -> MapStore {
        MapStore::from(Map { rows: BTreeMap::new(), applied: Some(Index::ZERO) })
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Map> {
        self.0.read()
    }

    fn write_lock(&self) -> RwLockWriteGuard<'_, Map> {
        self.0.write()
    }
}

impl From<Map> for MapStore {
    fn from(map: Map) -> MapStore {
        MapStore(RwLock::new(map))
    }
}

impl KvStore for MapStore {
    fn applied(&self) -> Result<Option<Index>> {
        Ok(self.read().applied)
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        let mut map = self.write_lock();
        for op in batch {
            match op {
                KvOp::Put(key, value) => map.rows.insert(key, value),
                KvOp::Delete(key) => map.rows.remove(&key),
            };
        }
        map.applied = Some(applied);
        Ok(())
    }

    fn update(&self, key: &[u8], applied: Index, make: &mut MakeValue<'_>) -> Result<bool> {
        let is_made = self.stage(key, make)?;
        if is_made {
            self.write_lock().applied = Some(applied);
        }
        Ok(is_made)
    }

    fn stage(&self, key: &[u8], make: &mut MakeValue<'_>) -> Result<bool> {
        let mut map = self.write_lock();
        let mut value = Vec::new();
        let is_made = make(map.rows.get(key).map(|value| &value[..]), &mut value);
        if is_made {
            map.rows.insert(Bytes::copy_from_slice(key), value.into());
        }
        Ok(is_made)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.read().rows.get(key).cloned())
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let map = self.read();
        let mut bytes = 0;
        let fits = |(key, value): &(&Bytes, &Bytes)| {
            let before = bytes;
            bytes += key.len() + value.len();
            before < bytes_max.max(1)
        };
        let rows = map.rows.range((range.from.clone(), range.to.clone()));
        let copy = |(key, value): (&Bytes, &Bytes)| (key.clone(), value.clone());
        Ok(if range.reverse {
            rows.rev().take(count_max).take_while(fits).map(copy).collect()
        } else {
            rows.take(count_max).take_while(fits).map(copy).collect()
        })
    }

    fn flush(&self) -> Result<Index> {
        Ok(self.read().applied.unwrap_or_default())
    }

    fn replace_begin(&self) -> Result<()> {
        *self.write_lock() = Map { rows: BTreeMap::new(), applied: None };
        Ok(())
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.write_lock().rows.extend(page);
        Ok(())
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.write_lock().applied = Some(applied);
        Ok(())
    }

    fn roles(&self) -> KvRoles<'_> {
        KvRoles::default()
    }

    fn inspect(&self, key: &[u8], detail: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        visit(self.read().rows.get(key).map(|value| least(value, detail)));
        Ok(())
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        self.scan(range, count_max, bytes_max)?.iter().for_each(|(key, value)| visit(key, least(value, detail)));
        Ok(())
    }

    fn is_quick(&self, _: usize) -> bool {
        true
    }
}

/// Passes as little as the trait allows, so that tests notice a caller that relies on more.
fn least(value: &[u8], detail: Detail) -> ValueStart<'_> {
    match detail {
        Detail::Key => ValueStart::whole(&[]),
        Detail::Start => ValueStart::of(value),
        Detail::Value => ValueStart::whole(value),
    }
}
