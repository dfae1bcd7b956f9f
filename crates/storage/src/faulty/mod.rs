//! A wrapper that injects faults into any [`Store`], for tests.
//!
//! [`Faults`] chooses what fails: the nth operation of a kind, a seeded random selection, or every operation until
//! [`Faults::mend`] is called. [`FaultyStore::power_cut`] discards writes that were acknowledged while only in the
//! disk's cache.
//!
//! By default, faults stay within what the storage contract allows for a failed write. [`Fault::TornWithin`] and
//! [`Kept::Torn`] go further, for testing that the resulting damage is detected.

mod faults;
mod kv;
mod log;
mod snapshot;

use std::sync::Arc;

use coracle_core::{ClusterId, GroupId};

pub use self::faults::{Fault, Faults, Op};
use self::{kv::FaultyKv, log::FaultyLog, snapshot::FaultySnapshots};
use crate::{DeleteGroups, Durability, Identity, KvStore, LogStore, Result, SnapshotStore, Store, StoreRoles};

/// A store whose operations fail as configured by [`Faults`]. Clones share the same store.
#[derive(Clone)]
pub struct FaultyStore {
    inner: Arc<dyn Store>,
    log: Arc<FaultyLog>,
    faults: Faults,
}

/// The cached writes that survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// None of them.
    Nothing,
    /// A random number of the earliest writes. Every surviving batch is complete.
    Prefix,
    /// The earliest writes, plus some of the next batch's entries. The storage contract forbids losing data this way.
    Torn,
}

impl FaultyStore {
    /// Creates a store that injects `faults` into the operations of `inner`.
    pub fn new(inner: Arc<dyn Store>, faults: Faults) -> FaultyStore {
        let log = Arc::new(FaultyLog::new(inner.log(), faults.clone()));
        FaultyStore { inner, log, faults }
    }

    /// Returns this store's fault controller.
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Simulates a process restart. The store accepts writes again after an earlier failure, and the disk's cache is
    /// preserved.
    pub fn restart(&self) {
        self.log.restart();
    }

    /// Simulates a power cut. The store accepts writes again after an earlier failure, and the disk's cache is lost
    /// except for `kept`. The store must not be in use during this call.
    ///
    /// # Errors
    /// Fails if the inner store rejects the surviving writes.
    pub fn power_cut(&self, kept: Kept) -> Result<()> {
        self.log.power_cut(kept)
    }
}

impl std::fmt::Debug for FaultyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FaultyStore").field("inner", &self.inner.engine()).finish_non_exhaustive()
    }
}

#[deny(clippy::missing_trait_methods)]
impl Store for FaultyStore {
    fn engine(&self) -> &'static str {
        self.inner.engine()
    }

    fn durability(&self) -> Durability {
        self.inner.durability()
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.inner.identity()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.inner.set_identity(identity)
    }

    fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        self.inner.set_cluster(group, cluster)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        Ok(Arc::new(FaultySnapshots::new(self.inner.snapshots(group)?, self.faults.clone())))
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        Ok(Arc::new(FaultyKv::new(self.inner.kv(group)?, self.faults.clone())))
    }

    fn roles(&self) -> StoreRoles<'_> {
        let mut roles = self.inner.roles();
        roles.deletion = roles.deletion.and(Some(self));
        roles
    }
}

impl DeleteGroups for FaultyStore {
    fn delete_group(&self, group: GroupId) -> Result<()> {
        // Cached writes would otherwise reach the inner store after the deletion.
        self.log.write_cache()?;
        self.inner.delete_group(group)
    }
}
