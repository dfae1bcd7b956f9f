//! A store that injects faults into any other [`Store`], for tests.
//!
//! [`Faults`] selects the faults: the nth operation of a kind, operations drawn from a seed, or all operations until [`Faults::mend`].
//! [`FaultyStore::power_cut`] discards writes that a disk with a lying cache acknowledged.
//!
//! By default the faults stay within what a store may do when a write fails.
//! [`Fault::TornWithin`] and [`Kept::Torn`] go beyond that, for tests that check that the damage is detected.

mod faults;
mod kv;
mod log;
mod snapshot;

use std::sync::Arc;

use coracle_core::GroupId;

pub use self::faults::{Fault, Faults, Op};
use self::{kv::FaultyKv, log::FaultyLog, snapshot::FaultySnapshots};
use crate::{Durability, Identity, KvStore, LogStore, Result, SnapshotStore, Store};

/// A store whose operations fail as [`Faults`] says. Clones share the same store.
#[derive(Clone)]
pub struct FaultyStore {
    inner: Arc<dyn Store>,
    log: Arc<FaultyLog>,
    faults: Faults,
}

/// Writes that a power cut leaves, among those that only the disk's cache had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// No write.
    Nothing,
    /// The first writes, their number drawn from the seed. Each batch is complete.
    Prefix,
    /// The first writes, and a part of the entries of the next batch. No store may lose data like this.
    Torn,
}

impl FaultyStore {
    /// Creates a store that injects `faults` into the operations of `inner`.
    pub fn new(inner: Arc<dyn Store>, faults: Faults) -> FaultyStore {
        let log = Arc::new(FaultyLog::new(inner.log(), faults.clone()));
        FaultyStore { inner, log, faults }
    }

    /// Returns the faults of this store.
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Simulates a restart of the process. The store accepts writes again after an earlier failure, and the disk's cache is still there.
    pub fn restart(&self) {
        self.log.restart();
    }

    /// Simulates a power cut. The store accepts writes again after an earlier failure, and the disk's cache is lost except for `kept`.
    /// The store must not be in use during this call.
    ///
    /// # Errors
    /// Fails if the inner store refuses the writes that are kept.
    pub fn power_cut(&self, kept: Kept) -> Result<()> {
        self.log.power_cut(kept)
    }
}

impl std::fmt::Debug for FaultyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FaultyStore").field("inner", &self.inner.engine()).finish_non_exhaustive()
    }
}

impl Store for FaultyStore {
    fn engine(&self) -> &'static str {
        self.inner.engine()
    }

    fn durability(&self) -> Durability {
        self.inner.durability()
    }

    fn durability_doubt(&self) -> Option<&'static str> {
        self.inner.durability_doubt()
    }

    fn may_answer(&self) -> bool {
        self.inner.may_answer()
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.inner.identity()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.inner.set_identity(identity)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        Ok(Arc::new(FaultySnapshots::new(self.inner.snapshots(group)?, self.faults.clone())))
    }

    fn has_begun_snapshot(&self, group: GroupId) -> Result<bool> {
        self.inner.has_begun_snapshot(group)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        Ok(Arc::new(FaultyKv::new(self.inner.kv(group)?, self.faults.clone())))
    }
}
