//! Simulated disk. Writes become durable later, and a crash loses some of the writes that are not durable, as a real
//! disk may.

mod injector;
mod kv;
mod log;
mod snapshots;

use std::{collections::BTreeMap, sync::Arc};

use coracle_core::{ClusterId, GroupId, Incarnation, NodeId, Rng};
use coracle_replica::{FormatLog, FormatSnapshots};
use coracle_storage::{Durability, Identity, KvStore, LogStore, Result, SnapshotStore, Store, StoreRoles};
use parking_lot::Mutex;

pub(crate) use injector::{DiskOp, FaultInjector};
pub(crate) use kv::KvDamage;
pub(crate) use log::{LogState, SimLog};

use self::{kv::SimKv, snapshots::SimSnapshots};

/// The only group in the simulator.
pub(crate) const GROUP: GroupId = GroupId(1);

/// Stores of a group other than its log.
struct Group {
    kv: Arc<SimKv>,
    snapshots: Arc<SimSnapshots>,
}

impl Group {
    fn new(injector: &Arc<FaultInjector>, is_state_rebuilt: bool) -> Group {
        let kv = Arc::new(SimKv::new(injector.clone(), is_state_rebuilt));
        Group { kv, snapshots: Arc::new(SimSnapshots::new(injector.clone())) }
    }
}

/// Disk of a node. It survives crashes of the node.
pub(crate) struct Disk {
    pub(crate) log: Arc<SimLog>,
    /// Makes operations fail.
    pub(crate) injector: Arc<FaultInjector>,
    groups: Mutex<BTreeMap<GroupId, Group>>,
    /// Whether the key-value data is only in memory.
    pub(crate) is_state_rebuilt: bool,
    identity: Arc<Mutex<Option<Identity>>>,
}

impl Disk {
    /// Creates the disk of a bootstrapped node. If `is_state_rebuilt` is set, the key-value data is only in memory and
    /// is rebuilt after each crash.
    pub(crate) fn founded(node: NodeId, founded: &coracle_core::Recovered, is_state_rebuilt: bool) -> Disk {
        let mut identity = Identity {
            node,
            incarnation: Incarnation(0),
            engine: "sim".into(),
            cluster_name: "sim".into(),
            clusters: BTreeMap::from([(GROUP, ClusterId(0))]),
            format: 1,
        };
        founded.memberships.iter().for_each(|(_, membership)| identity.raise_format(membership.format));
        let injector = Arc::new(FaultInjector::default());
        Disk {
            log: Arc::new(SimLog::founded(founded, injector.clone())),
            injector,
            groups: Mutex::default(),
            is_state_rebuilt,
            identity: Arc::new(Mutex::new(Some(identity))),
        }
    }

    /// Returns the cluster format that a build has to support to open the disk.
    pub(crate) fn format(&self) -> u32 {
        self.identity.lock().as_ref().map_or(1, |identity| identity.format)
    }

    /// Returns the log as nodes write it.
    pub(crate) fn format_log(&self) -> FormatLog {
        FormatLog::new(self.log.clone(), self.raise_format())
    }

    /// Returns the snapshots as nodes write them.
    pub(crate) fn format_snapshots(&self, group: GroupId) -> FormatSnapshots {
        FormatSnapshots::new(self.snapshot_store(group), self.raise_format())
    }

    fn raise_format(&self) -> impl Fn(u32) -> Result<()> + Send + Sync + 'static {
        let identity = self.identity.clone();
        move |format| {
            identity.lock().iter_mut().for_each(|identity| identity.raise_format(format));
            Ok(())
        }
    }

    /// Returns the latest cluster format of a complete snapshot.
    pub(crate) fn snapshot_format(&self, group: GroupId) -> u32 {
        self.with_group(group, |group| group.snapshots.format())
    }

    /// Loses some of the writes that are not durable: those of the log and of the map after a random one, and the end
    /// of an incomplete snapshot.
    pub(crate) fn crash(&self, rng: &mut Rng, torn: f64) {
        self.injector.crash();
        self.log.crash(rng, torn);
        for group in self.groups.lock().values() {
            group.kv.crash(rng);
            group.snapshots.crash(rng);
        }
    }

    fn with_group<T>(&self, group: GroupId, look: impl FnOnce(&Group) -> T) -> T {
        look(self.groups.lock().entry(group).or_insert_with(|| Group::new(&self.injector, self.is_state_rebuilt)))
    }

    pub(crate) fn kv_store(&self, group: GroupId) -> Arc<dyn KvStore> {
        self.with_group(group, |group| group.kv.clone())
    }

    pub(crate) fn damage_kv(&self, group: GroupId, damage: KvDamage) {
        self.with_group(group, |group| group.kv.damage(damage));
    }

    pub(crate) fn is_kv_damaged(&self, group: GroupId) -> bool {
        self.with_group(group, |group| group.kv.is_damaged())
    }

    pub(crate) fn snapshot_store(&self, group: GroupId) -> Arc<dyn SnapshotStore> {
        self.with_group(group, |group| group.snapshots.clone())
    }

    /// Makes the data durable that has replaced all earlier data.
    pub(crate) fn sync_replacement(&self) {
        for group in self.groups.lock().values() {
            group.kv.sync_replacement();
        }
    }
}

impl Store for Disk {
    fn engine(&self) -> &'static str {
        "sim"
    }

    fn durability(&self) -> Durability {
        Durability::PowerLoss
    }

    fn identity(&self) -> Result<Option<Identity>> {
        Ok(self.identity.lock().clone())
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        *self.identity.lock() = Some(identity.clone());
        Ok(())
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        Ok(self.snapshot_store(group))
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        Ok(self.kv_store(group))
    }

    fn roles(&self) -> StoreRoles<'_> {
        StoreRoles::default()
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Membership, Recovered};
    use coracle_storage::conformance::{self, Subject};

    use super::*;

    struct Power(Arc<Disk>);

    impl Subject for Power {
        fn store(&self) -> Arc<dyn Store> {
            self.0.clone()
        }

        /// Cuts the power after all earlier writes, and opens the disk again.
        fn reopen(self) -> Power {
            self.0.sync_replacement();
            self.0.crash(&mut Rng::new(7), 0.5);
            self
        }
    }

    fn disk() -> Power {
        let id = NodeId(1);
        Power(Arc::new(Disk::founded(id, &Recovered::founded(Membership::of_voters([id])), false)))
    }

    #[test]
    fn map_conforms_to_its_trait() {
        conformance::kv_store(disk);
    }

    #[test]
    fn snapshots_conform_to_their_trait() {
        conformance::snapshot_store(disk);
    }
}
