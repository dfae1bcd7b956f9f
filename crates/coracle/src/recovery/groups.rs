//! The entry point for restoring and recovering any group.

use std::{fmt, io::Read, panic, sync::Arc, thread};

use coracle_core::{ClusterId, Index, NodeId, Term};
use coracle_storage::{MachineId, StateMachine, Store};

use super::{
    RecoveryError, check_format,
    new_cluster::{Target, group_id, reserve},
    quorum_loss::{clear_lost_writes, load_survivor, recover_group, recover_store},
    restore::{Accepted, new_target, restore_group, with_new_store},
};
use crate::{
    BuildError, Groups, StorageUrl, StoreOptions,
    incomplete_restore::check_for_recovery,
    open::{LostWrites, open_to_recover},
    stored_machine,
};

/// Restores backups, and recovers groups that have lost their quorum. Works with any state machine and any group.
///
/// Both operations create a single-node cluster with a new cluster ID, which rejects the old cluster's nodes. Start the
/// group as usual afterwards, and let other nodes join it. Other groups in the store are not affected, and an
/// interrupted operation can be run again.
///
/// The new cluster's indexes and terms start far above the old one's, by the rule that [`restore`](crate::restore)
/// describes for revisions.
///
/// A node from [`Node::builder`](crate::Node::builder) is group 1. All methods block.
///
/// ```no_run
/// use coracle::{Recovery, StoreOptions};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let backup = std::fs::File::open("monday.backup")?;
/// Recovery::open(&"file:./data".parse()?, &StoreOptions::default())?.restore(1, backup)?;
/// # Ok(())
/// # }
/// ```
pub struct Recovery {
    /// `None` until the store is needed, and while `url` has none.
    target: Option<Target>,
    /// The store's location, if this value opens and closes it.
    url: Option<(StorageUrl, StoreOptions)>,
    cluster_name: String,
    accepts_data_loss: bool,
    issued: Index,
    /// The store's record of lost writes, and the clusters that they may belong to.
    lost: Option<(LostWrites, Vec<ClusterId>)>,
}

/// A stopped group in a store, as listed by [`Recovery::groups`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredGroup {
    /// The group number.
    pub group: u64,
    /// The group's cluster ID.
    pub cluster: ClusterId,
    /// The state machine that owns the data, if known.
    pub machine: Option<MachineId>,
    /// The term and index of the last log entry. Recover a group on the survivor with the highest pair.
    pub log_end: (Term, Index),
}

/// A group that was restored or recovered into a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredGroup {
    /// The group number.
    pub group: u64,
    /// The new cluster's ID.
    pub cluster: ClusterId,
    /// The ID of its only member.
    pub node: NodeId,
    /// The state machine that owns the data.
    pub machine: MachineId,
    /// The index of the old cluster's last entry that the state includes.
    pub data_index: Index,
    /// The index at which the new cluster starts. It is far above `data_index`, so that no index is reused.
    pub index: Index,
    /// The number of unapplied entries that a recovery had to discard because the first of them was corrupt.
    /// Always 0 without [`Recovery::accept_data_loss`].
    pub entries_lost: u64,
}

impl Groups {
    /// Returns a [`Recovery`] for groups that are not running in this process. The other groups keep running.
    /// Drop it before shutting down, because it keeps the store open.
    ///
    /// # Errors
    /// Fails if the process has been shut down.
    pub fn recovery(&self) -> Result<Recovery, RecoveryError> {
        let mut recovery = Recovery::from_store(self.groups.store().map_err(BuildError::from)?)?;
        if let Some(target) = &mut recovery.target {
            target.process = Some(self.groups.clone());
        }
        Ok(recovery)
    }
}

impl Recovery {
    /// Opens a stopped node's store, which stays locked until the result is dropped. If there is no store at `url`, the
    /// first successful restore creates it.
    ///
    /// # Errors
    /// Fails if the node is running, or if the store cannot be read.
    pub fn open(url: &StorageUrl, options: &StoreOptions) -> Result<Recovery, RecoveryError> {
        let mut recovery = Recovery::new(None);
        recovery.url = Some((url.clone(), *options));
        recovery.open_store()?;
        Ok(recovery)
    }

    /// Uses a store that is already open, such as a custom one. No node may be running on it.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn from_store(store: Arc<dyn Store>) -> Result<Recovery, RecoveryError> {
        check_for_recovery(&*store)?;
        let place = format!("the {} store", store.engine());
        Ok(Recovery::new(Some(target(store, place)?)))
    }

    fn new(target: Option<Target>) -> Recovery {
        let cluster_name = "coracle".to_owned();
        Recovery { target, url: None, cluster_name, accepts_data_loss: false, issued: Index::ZERO, lost: None }
    }

    /// Sets the [cluster name](crate::Builder::cluster) for a new store. An existing store keeps its name.
    /// Default: `coracle`.
    #[must_use]
    pub fn cluster(mut self, name: impl Into<String>) -> Recovery {
        self.cluster_name = name.into();
        self
    }

    /// Lets a recovery discard a corrupt log entry and all later entries, including acknowledged writes. By default, it
    /// fails with [`RecoveryError::DamagedLog`] and keeps them.
    ///
    /// A typed replica that a majority has contradicted needs it too, because its state may be wrong.
    ///
    /// It also lets [`Recovery::recover_with`] replace a [missing key-value store](RecoveryError::StoreMissing) with an
    /// empty one, which has no users.
    ///
    /// A node that has [lost writes](RecoveryError::LostWrites) needs this too. It starts again once all the groups
    /// that it shares with other nodes are recovered. If a Redis server has lost them, one `Recovery` must recover all
    /// groups.
    #[must_use]
    pub fn accept_data_loss(mut self) -> Recovery {
        self.accepts_data_loss = true;
        self
    }

    /// Starts the new clusters beyond `index`, and beyond the terms that led up to it. Pass the highest index of an
    /// earlier restore or recovery if that was within the last hours, or if this machine's clock may be behind.
    #[must_use]
    pub fn skip_past(mut self, index: Index) -> Recovery {
        self.issued = index;
        self
    }

    /// Lists the stopped groups that have data in the store, in ascending order.
    ///
    /// # Errors
    /// Fails if there is no store, or if it cannot be read.
    pub fn groups(&mut self) -> Result<Vec<StoredGroup>, RecoveryError> {
        let target = self.existing()?;
        let mut groups = Vec::new();
        let store = &target.store;
        let log = target.store.log();
        for (group, cluster) in store.identity()?.into_iter().flat_map(|identity| identity.clusters) {
            let Ok(_stopped) = reserve(target, group) else { continue };
            let found = log.recover(group, 0)?;
            if found.last_index > Index::ZERO {
                let log_end = (found.terms.last().map_or(found.base.term, |(_, term)| *term), found.last_index);
                let machine = stored_machine::find(&**store, group, None)?;
                groups.push(StoredGroup { group: group.0, cluster, machine, log_end });
            }
        }
        Ok(groups)
    }

    /// Restores a backup as `group`, which must never have existed in this store. Accepts the output of
    /// [`Node::backup`](crate::Node::backup) and of `coracle backup`, from any group.
    ///
    /// The group then starts only with the kind and name of state machine that the backup was taken from. A state
    /// machine that keeps its own files or database must start empty, and loads the backup at its first start. If the
    /// backup also holds a [key-value store](crate::Builder::key_value_store), that becomes the next group.
    ///
    /// # Errors
    /// Fails without changing any data if the group exists or the backup is invalid. Also fails if the store cannot be
    /// written.
    pub fn restore(&mut self, group: u64, mut backup: impl Read) -> Result<RestoredGroup, RecoveryError> {
        let group = group_id(group)?;
        self.open_store()?;
        self.check_not_lost()?;
        let cluster_name = &self.cluster_name;
        let mut restore = |target: &mut Target| {
            let _stopped = reserve(target, group)?;
            target.issued = self.issued;
            if target.is_new {
                target.identity.cluster_name.clone_from(cluster_name);
            }
            Ok(restore_group(target, group, &mut backup, Accepted::AnyMachine)?.0)
        };
        match (&mut self.target, &self.url) {
            (Some(target), _) => restore(target),
            (None, Some((url, options))) => with_new_store(url, options, restore),
            (None, None) => unreachable!("a recovery has a store or its URL"),
        }
    }

    /// Recovers a key-value group after quorum loss, from this node's replica alone.
    ///
    /// Every entry in the log is applied, including those that may be uncommitted, because omitting them could lose
    /// acknowledged writes. Writes that only other nodes hold are lost, so choose the survivor with the highest
    /// [`log_end`](StoredGroup::log_end). Never let a majority of the old members run again.
    ///
    /// # Errors
    /// Fails if the group is running, has no complete state, has a [damaged log](Recovery::accept_data_loss) or belongs
    /// to a custom state machine, or if the store cannot be read or written. If the group refuses to start after an
    /// error, recover it again.
    pub fn recover(&mut self, group: u64) -> Result<RestoredGroup, RecoveryError> {
        self.recover_one(group, None, false)
    }

    /// Like [`Recovery::recover`], for a group with a custom state machine. Create `machine` exactly as for starting
    /// the node, on the same files or database if it has any. A [key-value store](crate::Builder::key_value_store)
    /// beside it is recovered too, so compare the survivors' [`log_end`](StoredGroup::log_end) in both groups.
    ///
    /// # Errors
    /// See [`Recovery::recover`]. Also fails if the data belongs to another kind of state machine.
    pub fn recover_with(
        &mut self,
        group: u64,
        machine: impl StateMachine + 'static,
    ) -> Result<RestoredGroup, RecoveryError> {
        self.recover_one(group, Some(Box::new(machine)), true)
    }

    /// Recovers all [stopped groups](Recovery::groups). `machine` returns each group's custom state machine, or `None`
    /// for the key-value store.
    ///
    /// # Errors
    /// Stops at the first error from [`Recovery::recover_with`]. The groups before it remain recovered.
    pub fn recover_all(
        &mut self,
        mut machine: impl FnMut(&StoredGroup) -> Option<Box<dyn StateMachine>>,
    ) -> Result<Vec<RestoredGroup>, RecoveryError> {
        let groups = self.groups()?;
        let recover = |stored: &StoredGroup| {
            // A stored key-value group has its own turn.
            let is_next_missing = groups.iter().all(|other| other.group != stored.group + 1);
            self.recover_one(stored.group, machine(stored), is_next_missing)
        };
        groups.iter().map(recover).collect()
    }

    /// Recovers a group. With `includes_store`, first recovers the key-value store beside it.
    fn recover_one(
        &mut self,
        group: u64,
        machine: Option<Box<dyn StateMachine>>,
        includes_store: bool,
    ) -> Result<RestoredGroup, RecoveryError> {
        let accepts_data_loss = self.accepts_data_loss;
        if !accepts_data_loss {
            self.check_not_lost()?;
        }
        let issued = self.issued;
        let target = self.existing()?;
        target.issued = issued;
        let group = group_id(group)?;
        let _stopped = reserve(target, group)?;
        let recover = || {
            let mut survivor = load_survivor(target, group, machine, accepts_data_loss)?;
            if includes_store {
                recover_store(target, &mut survivor, accepts_data_loss)?;
            }
            let recovered = recover_group(target, survivor)?;
            clear_lost_writes(target).map(|()| recovered)
        };
        // An external state blocks on its futures, which would panic on a thread that runs async code.
        let recovered = thread::scope(|scope| scope.spawn(recover).join());
        let recovered = recovered.unwrap_or_else(|payload| panic::resume_unwind(payload))?;
        self.forget_recovered_loss()?;
        Ok(recovered)
    }

    fn check_not_lost(&self) -> Result<(), RecoveryError> {
        self.lost.as_ref().map_or(Ok(()), |(lost, _)| Err(lost.error().into()))
    }

    /// Deletes the record of lost writes once no group can vote in its old cluster.
    fn forget_recovered_loss(&mut self) -> Result<(), RecoveryError> {
        if self.lost.is_none() {
            return Ok(());
        }
        let groups = self.groups()?;
        let recovered = self.lost.take_if(|(_, old)| groups.iter().all(|group| !old.contains(&group.cluster)));
        Ok(recovered.map_or(Ok(()), |(lost, _)| lost.forget())?)
    }

    fn open_store(&mut self) -> Result<(), RecoveryError> {
        if let (None, Some((url, options))) = (&self.target, &self.url)
            && let Some((store, lost)) = open_to_recover(url, options)?
        {
            let target = target(store, url.to_string())?;
            self.lost = lost.map(|lost| (lost, target.identity.clusters.values().copied().collect()));
            self.target = Some(target);
        }
        Ok(())
    }

    /// Returns the store if a node has used it.
    fn existing(&mut self) -> Result<&mut Target, RecoveryError> {
        self.open_store()?;
        let url = self.url.as_ref().map(|(url, _)| url.to_string());
        match &mut self.target {
            Some(target) if target.is_new => Err(RecoveryError::NoNode { place: target.place.clone() }),
            target => target.as_mut().ok_or_else(|| RecoveryError::NoNode { place: url.unwrap_or_default() }),
        }
    }
}

impl Drop for Recovery {
    fn drop(&mut self) {
        if let (Some(target), Some(_)) = (&self.target, &self.url) {
            target.store.close();
        }
    }
}

impl fmt::Debug for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = self.url.as_ref().map(|(url, _)| url.to_string());
        f.debug_struct("Recovery").field("url", &url).finish_non_exhaustive()
    }
}

fn target(store: Arc<dyn Store>, place: String) -> Result<Target, RecoveryError> {
    let Some(identity) = store.identity()? else { return new_target(store, place) };
    check_format(identity.format)?;
    Ok(Target { store, identity, is_new: false, holds_state: false, process: None, issued: Index::ZERO, place })
}
