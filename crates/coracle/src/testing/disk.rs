//! A simulated disk, which keeps only synced data across restarts.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Index, LogRead};
use coracle_node::NodeRuntime;
use coracle_storage::{
    DeleteGroups, Durability, Identity, KvBatch, KvRepair, KvRoles, KvStore, LogBatch, LogStore, Page, RecoveredLog,
    Result, ScanRange, SnapshotStore, StorageError, Store, StoreRoles,
};
use coracle_storage_memory::MemoryStore;
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Power {
    On,
    Stalled,
    Off,
}

/// A node's storage from one start until the next. Everything outside `synced` is lost with it.
pub(super) struct Disk {
    synced: MemoryStore,
    log: Arc<Log>,
    kv: Mutex<BTreeMap<GroupId, Arc<CachedKv>>>,
    power: watch::Sender<Power>,
}

impl Disk {
    pub(super) fn open(synced: &MemoryStore) -> Disk {
        let power = watch::Sender::new(Power::On);
        let log = Log { synced: synced.log(), power: power.subscribe(), runtime: Handle::current().into() };
        Disk { synced: synced.clone(), log: Arc::new(log), kv: Mutex::default(), power }
    }

    /// Makes log writes wait, or lets them continue.
    pub(super) fn set_stalled(&self, is_stalled: bool) {
        self.power.send_modify(|power| {
            if *power != Power::Off {
                *power = if is_stalled { Power::Stalled } else { Power::On };
            }
        });
    }

    /// Fails all log writes and flushes from now on, including those in flight.
    pub(super) fn cut_power(&self) {
        self.power.send_replace(Power::Off);
    }
}

#[deny(clippy::missing_trait_methods)]
impl Store for Disk {
    fn engine(&self) -> &'static str {
        self.synced.engine()
    }

    fn durability(&self) -> Durability {
        Durability::PowerLoss
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.synced.identity()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.synced.set_identity(identity)
    }

    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        self.synced.set_cluster(group, cluster)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        self.synced.snapshots(group)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        let mut open = self.kv.lock();
        if let Some(kv) = open.get(&group) {
            return Ok(kv.clone());
        }
        let kv = Arc::new(CachedKv::open(self.synced.kv(group)?, self.power.subscribe())?);
        open.insert(group, kv.clone());
        Ok(kv)
    }

    fn roles(&self) -> StoreRoles<'_> {
        let mut roles = self.synced.roles();
        roles.deletion = roles.deletion.and(Some(self));
        roles
    }
}

impl DeleteGroups for Disk {
    fn delete_group(&self, group: GroupId) -> Result<()> {
        check_power(*self.power.borrow())?;
        self.kv.lock().remove(&group);
        self.synced.delete_group(group)
    }
}

fn check_power(power: Power) -> Result<()> {
    match power {
        Power::On | Power::Stalled => Ok(()),
        Power::Off => Err(StorageError::io("sync", std::io::Error::other("the test crashed this node"))),
    }
}

/// A log that claims to block. The node therefore writes it on another thread and has writes in flight, as with files.
struct Log {
    synced: Arc<dyn LogStore>,
    power: watch::Receiver<Power>,
    runtime: NodeRuntime,
}

impl LogStore for Log {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        self.synced.recover(group, tail_bytes_max)
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        let mut power = self.power.clone();
        if *power.borrow() == Power::Stalled {
            // An error means that the disk was dropped, which happens only after a power cut or a shutdown.
            let _ = self.runtime.block_on(power.wait_for(|power| *power != Power::Stalled));
        }
        check_power(*power.borrow())?;
        self.synced.write(batches)
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        self.synced.read(group, from, to, bytes_max)
    }
}

/// Key-value data whose writes reach `synced` only when they are flushed.
struct CachedKv {
    cache: Arc<dyn KvStore>,
    synced: Arc<dyn KvStore>,
    unflushed: Mutex<Vec<(KvBatch, Index)>>,
    power: watch::Receiver<Power>,
}

impl CachedKv {
    fn open(synced: Arc<dyn KvStore>, power: watch::Receiver<Power>) -> Result<CachedKv> {
        let cache = MemoryStore::new().kv(GroupId(0))?;
        copy(&*synced, &*cache)?;
        Ok(CachedKv { cache, synced, unflushed: Mutex::default(), power })
    }
}

/// Replaces the data in `to`.
fn copy(from: &dyn KvStore, to: &dyn KvStore) -> Result<()> {
    to.replace_begin()?;
    to.replace_add(from.scan(&ScanRange::all(), usize::MAX, usize::MAX)?)?;
    to.replace_end(from.flush()?)
}

impl KvStore for CachedKv {
    fn applied(&self) -> Result<Option<Index>> {
        self.cache.applied()
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        let mut unflushed = self.unflushed.lock();
        self.cache.write(batch.clone(), applied)?;
        unflushed.push((batch, applied));
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.cache.get(key)
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.cache.scan(range, count_max, bytes_max)
    }

    fn flush(&self) -> Result<Index> {
        let mut unflushed = self.unflushed.lock();
        check_power(*self.power.borrow())?;
        unflushed.drain(..).try_for_each(|(batch, applied)| self.synced.write(batch, applied))?;
        self.cache.flush()
    }

    fn replace_begin(&self) -> Result<()> {
        self.unflushed.lock().clear();
        self.cache.replace_begin()
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.cache.replace_add(page)
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        check_power(*self.power.borrow())?;
        self.cache.replace_end(applied)?;
        copy(&*self.cache, &*self.synced)
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = KvRoles::default();
        roles.repair = Some(self);
        roles
    }

    fn is_quick(&self, _: usize) -> bool {
        true
    }
}

impl KvRepair for CachedKv {
    fn check_health(&self) -> Result<()> {
        Ok(())
    }

    fn set_aside(&self, reason: &str) -> Result<()> {
        check_power(*self.power.borrow())?;
        self.unflushed.lock().clear();
        self.cache.set_aside(reason)?;
        self.synced.set_aside(reason).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use coracle_storage::KvOp;

    use super::*;

    #[tokio::test]
    async fn power_cut_keeps_only_flushed_rows() {
        let synced = MemoryStore::new();
        let disk = Disk::open(&synced);
        let kv = disk.kv(GroupId(0)).unwrap();
        let put = |value: &'static str, index| kv.write(vec![KvOp::Put("key".into(), value.into())], Index(index));
        put("flushed", 1).unwrap();
        kv.flush().unwrap();
        put("cached", 2).unwrap();
        assert_eq!(kv.get(b"key").unwrap().unwrap(), "cached");
        disk.cut_power();
        assert!(kv.flush().is_err());

        let kv = Disk::open(&synced).kv(GroupId(0)).unwrap();
        assert_eq!((kv.applied().unwrap(), kv.get(b"key").unwrap()), (Some(Index(1)), Some("flushed".into())));
    }
}
