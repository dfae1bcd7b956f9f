//! Access to a node's snapshots, from which the `coracle` crate makes backups.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use coracle_core::{GroupId, Index, RejectReason, SnapshotMeta, Withdrawal};
use coracle_replica::{Consistency, Input, Reply, RequestError};
use coracle_storage::{MachineId, SnapshotStore, StorageError};

use crate::{
    handle::{
        Group,
        forward::{Attempts, Failure},
    },
    io::resources::StoreInfo,
    request::Origin,
};

impl Group {
    /// Returns the kind and name of this node's state machine.
    pub fn machine_id(&self) -> &MachineId {
        &self.shared.state.bootstrap.machine
    }

    /// Returns why this node has withdrawn from its cluster, if it has. It then keeps running, but rejects all requests
    /// except [`rescue_query`](Group::rescue_query). Save its data before you stop it.
    pub fn withdrawal(&self) -> Option<Withdrawal> {
        self.shared.state.withdrawal.get().copied()
    }

    /// Like a [stale](Consistency::Stale) [query](Group::query), but also answered after a
    /// [withdrawal](Group::withdrawal), when the state may have diverged from the cluster's. Use it only to save data.
    ///
    /// # Errors
    /// Fails if the node has stopped, or its state is being replaced.
    pub async fn rescue_query(&self, query: impl Into<Bytes>) -> Result<Reply, RequestError> {
        let query = query.into();
        self.submit_as(Origin::Rescue, |request| Input::Query { request, query, consistency: Consistency::Stale }).await
    }

    /// Like [`Group::read_barrier`], but retries across elections.
    ///
    /// # Errors
    /// Fails if the node has stopped, or if no leader with a quorum emerges in time.
    pub async fn catch_up(&self) -> Result<Index, RequestError> {
        let mut attempts = Attempts::new(self);
        loop {
            let reason = match self.read_barrier().await {
                Ok(index) => return Ok(index),
                Err(RequestError::Rejected(RejectReason::NotLeader { .. }) | RequestError::Unknown) => {
                    RejectReason::NoQuorum
                }
                Err(RequestError::Rejected(reason)) => reason,
                Err(error) => return Err(error),
            };
            if let Err(failure) = attempts.retry(self, Failure::Rejected(reason)).await {
                return Err(RequestError::Rejected(if let Failure::Rejected(last) = failure { last } else { reason }));
            }
        }
    }

    /// Returns a reader for this node's snapshots.
    pub fn stored_snapshots(&self) -> StoredSnapshots {
        let state = &self.shared.state;
        StoredSnapshots { store: self.shared.store.clone(), group: state.group(), suspension: state.suspension.clone() }
    }
}

/// Reads a group's snapshots without keeping its store open. The methods block.
#[derive(Debug)]
pub struct StoredSnapshots {
    store: Arc<StoreInfo>,
    group: GroupId,
    suspension: Arc<OnceLock<String>>,
}

impl StoredSnapshots {
    /// See [`SnapshotStore::latest`].
    ///
    /// # Errors
    /// Also fails if the node has stopped or is suspended.
    pub fn latest(&self) -> Result<Option<SnapshotMeta>, StorageError> {
        self.open()?.latest()
    }

    /// See [`SnapshotStore::read`].
    ///
    /// # Errors
    /// Also fails if the node has stopped or is suspended.
    pub fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>, StorageError> {
        self.open()?.read(content, offset, len)
    }

    /// Checks that the replica's state may still be backed up.
    ///
    /// # Errors
    /// Fails if the replica is suspended.
    pub fn check_replica(&self) -> Result<(), StorageError> {
        self.suspension.get().map_or(Ok(()), |reason| Err(StorageError::Suspended(reason.clone())))
    }

    fn open(&self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        self.check_replica()?;
        let store = self.store.store().ok_or_else(|| StorageError::Stopped("the node was shut down".to_owned()))?;
        store.snapshots(self.group)
    }
}
