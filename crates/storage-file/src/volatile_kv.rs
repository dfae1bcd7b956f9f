//! Key-value data that is less durable than the log and is rebuilt at each start.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{
    Detail, KvBatch, KvRepair, KvRoles, KvStore, MakeValue, Page, Result, ScanRange, VisitRow, VisitValue,
};

/// Key-value data in a store that is less durable than the log.
///
/// It reports this through [`KvRoles::is_volatile`]. The replica then takes a snapshot before it compacts the log,
/// never compacts the log beyond a snapshot, and starts from the latest one (C7).
pub(crate) struct VolatileKv {
    kv: Arc<dyn KvStore>,
    /// The last installed snapshot's index.
    installed: AtomicU64,
}

impl VolatileKv {
    pub(crate) fn new(kv: Arc<dyn KvStore>) -> VolatileKv {
        VolatileKv { kv, installed: AtomicU64::new(0) }
    }
}

#[deny(clippy::missing_trait_methods)]
impl KvStore for VolatileKv {
    fn applied(&self) -> Result<Option<Index>> {
        self.kv.applied()
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.kv.write(batch, applied)
    }

    fn update(&self, key: &[u8], applied: Index, make: &mut MakeValue<'_>) -> Result<bool> {
        self.kv.update(key, applied, make)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.kv.get(key)
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.kv.scan(range, count_max, bytes_max)
    }

    fn flush(&self) -> Result<Index> {
        self.kv.flush()?;
        Ok(Index(self.installed.load(Ordering::Relaxed)))
    }

    fn replace_begin(&self) -> Result<()> {
        self.kv.replace_begin()
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.kv.replace_add(page)
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.kv.replace_end(applied)?;
        self.installed.store(applied.0, Ordering::Relaxed);
        Ok(())
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = self.kv.roles();
        roles.is_volatile = true;
        roles.repair = roles.repair.and(Some(self));
        // These two would report or change the flushed index without this wrapper.
        roles.background = None;
        roles.incoming = None;
        roles
    }

    fn write_with_copies(&self, batch: KvBatch, copies: Vec<(Bytes, Bytes)>, applied: Index) -> Result<()> {
        self.kv.write_with_copies(batch, copies, applied)
    }

    fn stage(&self, key: &[u8], make: &mut MakeValue<'_>) -> Result<bool> {
        self.kv.stage(key, make)
    }

    fn inspect(&self, key: &[u8], detail: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        self.kv.inspect(key, detail, visit)
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        self.kv.visit(range, detail, count_max, bytes_max, visit)
    }

    fn is_quick(&self, bytes: usize) -> bool {
        self.kv.is_quick(bytes)
    }
}

impl KvRepair for VolatileKv {
    fn check_health(&self) -> Result<()> {
        self.kv.check_health()
    }

    fn set_aside(&self, reason: &str) -> Result<()> {
        self.kv.set_aside(reason)?;
        self.installed.store(0, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::GroupId;
    use coracle_storage::Store;
    use coracle_storage_memory::MemoryStore;

    use super::*;

    #[test]
    fn c07_flush_returns_the_index_of_the_installed_snapshot() {
        let kv = VolatileKv::new(MemoryStore::new().kv(GroupId(1)).unwrap());
        assert!(kv.roles().is_volatile);
        kv.write(Vec::new(), Index(5)).unwrap();
        assert_eq!((kv.applied().unwrap(), kv.flush().unwrap()), (Some(Index(5)), Index::ZERO));
        kv.replace_begin().unwrap();
        kv.replace_end(Index(9)).unwrap();
        kv.write(Vec::new(), Index(12)).unwrap();
        assert_eq!((kv.applied().unwrap(), kv.flush().unwrap()), (Some(Index(12)), Index(9)));
        kv.set_aside("a test").unwrap();
        assert_eq!((kv.applied().unwrap(), kv.flush().unwrap()), (Some(Index::ZERO), Index::ZERO));
    }
}
