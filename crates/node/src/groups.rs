//! Multiple Raft groups in one process.

use std::{collections::BTreeSet, fmt, sync::Arc};

use coracle_core::{ClusterId, GroupId, NodeId};
use coracle_storage::{StateMachine, Store};
use coracle_transport::{Address, Transport};
use tracing::Instrument;

use crate::{
    balancer::balance,
    deletion::delete_orphans,
    error::StartError,
    handle::Group,
    host::Reservation,
    inbox::Lifecycle,
    io::resources::Resources,
    options::{GroupOptions, ProcessOptions, StartOptions},
    process::Process,
    start::{Owner, run_on, start_group},
};

/// Multiple Raft groups in one process, sharing one store and one transport.
///
/// The groups share the process's identity, its connections and a few threads. Their log writes are batched into a
/// single sync. Each group has its own members, leader and state machine, and starts and stops independently.
///
/// Cloning is cheap. Dropping the last clone does not stop running groups; the transport closes once the last group has
/// stopped.
#[derive(Clone)]
pub struct Groups {
    pub(crate) process: Arc<Process>,
}

/// A replica's state in this process, as listed by [`Groups::list`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum GroupState {
    /// The replica is recovering its data, or waiting to bootstrap or join its cluster.
    Starting,
    /// The replica is running. It may be [hibernating](Group::is_hibernating).
    Running,
    /// The store has the replica's data, but the replica has not been started, or is shutting down or has stopped.
    Stopped,
    /// Only a tombstone is left. The replica can [rejoin](Groups::delete_replica) its group.
    Deleted,
}

impl Groups {
    /// Assigns an identity to a new store and listens for peers, without starting any group.
    /// Must be called within a tokio runtime that has time enabled.
    ///
    /// # Errors
    /// Fails if the options do not match the store, or on a storage, transport or operating system error.
    pub async fn open(
        options: ProcessOptions,
        store: Arc<dyn Store>,
        transport: Arc<dyn Transport>,
    ) -> Result<Groups, StartError> {
        let runtime = options.runtime.clone();
        let opening = Process::open(options, store, transport, None);
        let process = match &runtime {
            Some(runtime) => runtime.enter(opening).await?,
            None => opening.await?,
        };
        process.spawn(delete_orphans(Arc::downgrade(&process), process.host.clone()));
        process.spawn(balance(process.host.clone(), process.is_balancing.subscribe()));
        Ok(Groups { process })
    }

    /// Reserves a group that this process does not host yet. Hold the reservation until the group has started.
    ///
    /// Reserve the group before opening its state machine on the [store](Groups::store), because that could delete a
    /// running group's state.
    ///
    /// # Errors
    /// Fails if the group is already hosted or reserved.
    pub fn reserve(&self, group: GroupId) -> Result<Reservation, StartError> {
        Ok(self.process.host.clone().reserve(group)?)
    }

    /// Starts a group: bootstraps or joins a cluster if necessary, recovers the log and runs the replica.
    /// Groups can start concurrently, and can be restarted after a shutdown.
    ///
    /// # Errors
    /// Fails if the options conflict with the store or another group, if the peers reject this node, if the bootstrap
    /// times out, or on a storage or operating system error.
    pub async fn start(
        &self,
        options: GroupOptions,
        start: StartOptions,
        machine: Box<dyn StateMachine>,
    ) -> Result<Group, StartError> {
        let span = tracing::info_span!("node", id = %self.id(), group = %options.group);
        let starting = start_group(self.process.clone(), options, start, machine, Owner::Groups, None);
        run_on(self.process.runtime(), starting.instrument(span)).await
    }

    /// Returns this process's node ID, which all its groups share.
    pub fn id(&self) -> NodeId {
        self.process.identity.node
    }

    /// Returns the advertised peer addresses, with port 0 replaced by the bound port.
    pub fn addresses(&self) -> &[Address] {
        &self.process.addresses
    }

    /// Returns the hosted groups in order, including those that are starting or shutting down.
    pub fn groups(&self) -> Vec<GroupId> {
        self.process.host.groups()
    }

    /// Returns every group that this process runs or stores data for, in order. After a restart, start those that are
    /// [stopped](GroupState::Stopped). The list is empty after shutdown.
    pub fn list(&self) -> Vec<(GroupId, GroupState)> {
        let (host, Ok(resources)) = (&self.process.host, self.process.resources()) else { return Vec::new() };
        let groups: BTreeSet<GroupId> = resources.identity.groups().into_iter().chain(host.groups()).collect();
        let state = |group| match host.hosted(group).map(|hosted| hosted.inbox.lifecycle()) {
            Some(Lifecycle::Starting) => GroupState::Starting,
            Some(Lifecycle::Running) => GroupState::Running,
            _ if host.is_deleted(group) => GroupState::Deleted,
            _ => GroupState::Stopped,
        };
        groups.into_iter().map(|group| (group, state(group))).collect()
    }

    /// Returns a group's node if it is running.
    pub fn get(&self, group: GroupId) -> Option<Group> {
        self.process.host.node(group)
    }

    /// Enables or disables leader balancing. Default: disabled.
    ///
    /// While it is enabled, this process transfers leaderships to members whose processes lead clearly fewer groups.
    /// Enable it in all processes. It respects [leader priorities](Group::set_leader_priority), but may undo a manual
    /// [transfer](Group::transfer).
    pub fn set_leader_balancing(&self, is_on: bool) {
        self.process.is_balancing.send_replace(is_on);
    }

    /// Returns the store, where the groups' state machines can keep their state.
    ///
    /// # Errors
    /// Returns [`StartError::Closed`] after shutdown.
    pub fn store(&self) -> Result<Arc<dyn Store>, StartError> {
        self.process.resources().map(|resources| resources.store)
    }

    /// Durably sets a stopped group's cluster ID, and raises the store's cluster format to `format`. Blocks.
    ///
    /// # Errors
    /// Fails if the identity cannot be written, or after shutdown.
    pub fn record_cluster(&self, group: GroupId, cluster: ClusterId, format: u32) -> Result<(), StartError> {
        let Resources { store, identity, .. } = self.process.resources()?;
        identity.raise_format(&*store, format)?;
        Ok(identity.set_cluster(&*store, group, cluster)?)
    }

    /// Returns how often peers have sent, or tried to send, to a group that this process does not host.
    pub fn frames_misdirected(&self) -> u64 {
        self.process.host.misdirected()
    }

    /// Shuts down all groups, closes the transport and releases the store. No group can be started afterwards.
    pub async fn shutdown(&self) {
        self.process.begin_to_close();
        for hosted in self.process.host.select(|_| true) {
            hosted.inbox.advance(Lifecycle::ShuttingDown);
        }
        self.process.host.wait_until_empty().await;
        self.process.close(!self.process.host.has_unfinished_groups()).await;
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Groups").field("id", &self.id()).field("addresses", &self.addresses()).finish_non_exhaustive()
    }
}
