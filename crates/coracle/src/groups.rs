//! Multiple Raft groups in one process.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use coracle_core::{ClusterFormat, ConfigError, FORMAT_MIN, GroupId, NodeId};
use coracle_node::{BootstrapMode, DeleteError, GroupOptions, GroupState, ProcessOptions, identify};
use coracle_transport::Address;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::{
    BuildError, Node, StorageUrl,
    error::Problems,
    incomplete_restore::open_for_start,
    node::NodeParts,
    open::{TransportOptions, check_reach, open_transport_with},
    plaintext::{check_peer_addresses, listed},
    prepared_group::{Place, PreparedGroup},
    runtime,
    settings::{GroupSettings, ProcessSettings, blocking, group_setters, parse, process_setters},
    space::SharedVolume,
    startup::LeaderWaits,
};

/// Default idle time after which a group hibernates.
const HIBERNATE_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of state machines that are opened at a time, each on its own thread.
const OPENING_MAX: usize = 16;

/// Multiple Raft groups in one process, sharing one store and one transport. Each group has its own leader, log and
/// data.
///
/// The groups share connections, threads and disk syncs, and idle groups [hibernate](GroupBuilder::hibernate_after), so
/// a process can host many thousands. Cloning is cheap. Dropping the last clone does not stop running groups.
///
/// ```
/// use coracle::Groups;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let groups = Groups::builder().address("/memory/4712").storage("memory:").open().await?;
/// let users = groups.group(1).start().await?;
/// let orders = groups.group(2).start().await?;
/// users.db().put("name", "Ada").await?;
/// assert_eq!(orders.db().get("name").await?, None);
/// groups.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Groups {
    pub(crate) groups: coracle_node::Groups,
    /// The bound addresses and their transport options. `None` if the caller supplied the transport.
    binds: Option<Arc<(Vec<Address>, TransportOptions)>>,
    nodes: Arc<Mutex<BTreeMap<u64, Started>>>,
    opening: Arc<Semaphore>,
    pub(crate) leader_waits: Arc<LeaderWaits>,
    volume: Arc<SharedVolume>,
    format_hold: Option<ClusterFormat>,
    allows_plaintext: bool,
}

/// A group's most recently started node.
struct Started {
    node: Weak<NodeParts>,
    /// Keeps the node running without any handle in the application.
    _kept: Option<Node>,
}

impl Started {
    fn running(&self) -> Option<Node> {
        self.node.upgrade().map(|parts| Node { parts }).filter(|node| node.is_running())
    }
}

impl Groups {
    /// Returns a builder for the storage and network that the groups share.
    pub fn builder() -> GroupsBuilder {
        let options = ProcessOptions::new("coracle", Vec::new());
        GroupsBuilder { process: ProcessSettings::default(), options, balances_leaders: false }
    }

    /// Returns a builder for a group in this process. `number` identifies the group on all its nodes, and must be less
    /// than 2^63.
    pub fn group(&self, number: u64) -> GroupBuilder {
        let mut group = GroupSettings::default();
        group.start.hibernate_after = Some(HIBERNATE_AFTER);
        GroupBuilder { process: self.clone(), group, options: GroupOptions::new(GroupId(number)), is_kept: false }
    }

    /// Returns a group's node if it is running.
    ///
    /// A group stops when the last clone of its node is dropped, unless it was started with
    /// [`keep_running`](GroupBuilder::keep_running).
    pub fn get(&self, number: u64) -> Option<Node> {
        self.nodes.lock().get(&number)?.running()
    }

    /// Returns the number and state of every group that this process runs or stores data for, in order. After a
    /// restart, start those that are [stopped](GroupState::Stopped). The list is empty after shutdown.
    pub fn list(&self) -> Vec<(u64, GroupState)> {
        // Release the nodes whose groups another process has deleted.
        self.nodes.lock().retain(|_, started| started.running().is_some());
        self.groups.list().into_iter().map(|(group, state)| (group.0, state)).collect()
    }

    /// Deletes this process's replica of a group from which it has been removed, and reclaims its space. A running
    /// replica is shut down first.
    ///
    /// Remove the process with [`leave`](coracle_node::Group::leave) beforehand. This call waits for a removal that is
    /// in progress, and asks the other members if the replica has missed it. A tombstone remains, so the group can only
    /// start here again with [`join`](GroupBuilder::join) or [`standby`](GroupBuilder::standby). Deleting a replica
    /// twice is not an error.
    ///
    /// State that your state machine keeps outside the node's store is yours to delete afterwards.
    ///
    /// # Errors
    /// Returns [`DeleteError::NotRemoved`], and deletes nothing, unless the removal is committed.
    pub async fn delete_replica(&self, number: u64) -> Result<(), DeleteError> {
        self.groups.delete_replica(GroupId(number)).await.inspect(|()| self.forget_if_stopped(number))
    }

    /// Deletes a whole group, on every member. The group must be running here, with this process as a voter.
    ///
    /// The other members delete their replicas in the background. A member that is down does so soon after it has
    /// started the group again, provided that it can reach this process. Do not reuse the group's number.
    ///
    /// # Errors
    /// Fails if the group has no quorum. If the call fails or is cancelled after it has removed the other members, the
    /// group lives on in this process alone; start it if it has stopped, and call this again.
    pub async fn delete_group(&self, number: u64) -> Result<(), DeleteError> {
        self.groups.delete_group(GroupId(number)).await.inspect(|()| self.forget_if_stopped(number))
    }

    /// Deletes a stopped replica although its removal is not committed.
    ///
    /// Use this only after the group has lost its quorum and another process has recovered it as a new cluster, so that
    /// this process can join that cluster. In a working group, it has the effect of a lost disk.
    ///
    /// # Errors
    /// Returns [`DeleteError::InUse`] if the group is running.
    pub async fn abandon_replica(&self, number: u64) -> Result<(), DeleteError> {
        self.groups.abandon_replica(GroupId(number)).await.inspect(|()| self.forget_if_stopped(number))
    }

    /// Enables or disables [leader balancing](GroupsBuilder::balance_leaders). A process without it gives away no
    /// leaderships but still receives them, so disable it in all processes before you drain one.
    pub fn set_leader_balancing(&self, is_on: bool) {
        self.groups.set_leader_balancing(is_on);
    }

    /// Releases a group's node unless it is running.
    fn forget_if_stopped(&self, number: u64) {
        let mut nodes = self.nodes.lock();
        if nodes.get(&number).is_some_and(|started| started.running().is_none()) {
            nodes.remove(&number);
        }
    }

    /// Returns the transport's options, or the defaults if the caller supplied the transport.
    pub(crate) fn transport_options(&self) -> TransportOptions {
        self.binds.as_deref().map(|(_, options)| options.clone()).unwrap_or_default()
    }

    /// Returns this process's node ID, which all its groups share.
    pub fn id(&self) -> NodeId {
        self.groups.id()
    }

    /// Returns the advertised peer addresses, with port 0 replaced by the bound port.
    pub fn addresses(&self) -> &[Address] {
        self.groups.addresses()
    }

    /// Shuts down all groups, closes the transport and releases the store. No group can be started afterwards.
    pub async fn shutdown(&self) {
        self.groups.shutdown().await;
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.groups.fmt(f)
    }
}

/// Configures and opens [`Groups`]. Created by [`Groups::builder`].
#[must_use = "a builder does nothing until it is opened"]
pub struct GroupsBuilder {
    process: ProcessSettings,
    options: ProcessOptions,
    balances_leaders: bool,
}

impl GroupsBuilder {
    process_setters!();

    /// Spreads the groups' leaders evenly over the processes. Enable it in all of them. Default: off.
    ///
    /// The process transfers leaderships to members whose processes lead clearly fewer groups. It respects
    /// [leader priorities](GroupBuilder::leader_priority), but may undo a manual
    /// [transfer](coracle_node::Group::transfer).
    pub fn balance_leaders(mut self, is_on: bool) -> GroupsBuilder {
        self.balances_leaders = is_on;
        self
    }

    /// Opens the store and listens for peers, without starting any group.
    ///
    /// # Errors
    /// Fails if an option is invalid, the store cannot be opened, or an address cannot be bound. All invalid options
    /// are reported together.
    pub async fn open(self) -> Result<Groups, BuildError> {
        let GroupsBuilder { process, mut options, balances_leaders } = self;
        let mut problems = Problems::default();
        options.addresses = problems.check(parse(&process.addresses)).unwrap_or_default();
        options.bind = problems.check(parse(&process.bind)).unwrap_or_default();
        let url = problems.check(process.storage.transpose()).flatten();
        if process.addresses.is_empty() {
            problems.add(BuildError::NoAddress);
        }
        options.problems().into_iter().for_each(|problem| problems.add(problem));
        if process.format_hold.is_some_and(|hold| hold.number() < FORMAT_MIN) {
            problems.add(coracle_node::Configuration::from(ConfigError::FormatHold));
        }
        if process.transport.is_none() {
            problems.check(process.transport_options.check_certificate(&options.addresses));
        }
        if !process.allows_plaintext {
            problems.check(check_peer_addresses(options.addresses.iter().chain(&options.bind)));
        }
        problems.finish()?;
        crate::ephemeral::check(process.store.as_ref(), url.as_ref(), &options.addresses, &process.store_options)?;
        // Leave half the cores to storage and to the application.
        let threads = (thread::available_parallelism().map_or(1, usize::from) / 2).clamp(1, 4);
        let runtime = options.runtime.take().map_or_else(|| runtime::start(threads), Ok)?;
        let (transport, binds) = match process.transport {
            Some(transport) => (transport, None),
            None => {
                let binds = if options.bind.is_empty() { &options.addresses } else { &options.bind };
                let opening =
                    async { open_transport_with(binds, &process.transport_options, process.custom_transport) };
                let transport = runtime.enter(opening).await?;
                (transport, Some(Arc::new((binds.clone(), process.transport_options))))
            }
        };
        let store = blocking(move || match process.store {
            Some(store) => store.open(&process.store_options),
            None => open_for_start(&url.map_or_else(StorageUrl::found_or_default, Ok)?, &process.store_options),
        })
        .await?;
        identify(&store, &options.cluster_name, None, process.new_id).await?;
        options.runtime = Some(runtime);
        let groups = coracle_node::Groups::open(options, store, transport).await?;
        groups.set_leader_balancing(balances_leaders);
        Ok(Groups {
            groups,
            binds,
            nodes: Arc::default(),
            opening: Arc::new(Semaphore::new(OPENING_MAX)),
            leader_waits: Arc::default(),
            volume: Arc::default(),
            format_hold: process.format_hold,
            allows_plaintext: process.allows_plaintext,
        })
    }
}

/// Configures and starts one group. Created by [`Groups::group`].
///
/// A group can run on any subset of the processes.
#[must_use = "a builder does nothing until it is started"]
pub struct GroupBuilder {
    process: Groups,
    group: GroupSettings,
    options: GroupOptions,
    is_kept: bool,
}

impl GroupBuilder {
    group_setters!();

    /// Sets the idle time after which the group hibernates, or `None` to keep it awake. Default: 1 s.
    ///
    /// A hibernating group sends no heartbeats; one heartbeat per process stands in for all of them. The first request
    /// wakes the group, and a leader whose process fails is still replaced. A group with a pending TTL or deadline
    /// stays awake.
    pub fn hibernate_after(mut self, idle: Option<Duration>) -> GroupBuilder {
        self.group.start.hibernate_after = idle;
        self
    }

    /// Keeps the group running after its [`Node`] is dropped, for as long as the [`Groups`] exist. Look it up with
    /// [`Groups::get`].
    pub fn keep_running(mut self) -> GroupBuilder {
        self.is_kept = true;
        self
    }

    /// Changes options that have no setter. The builder overwrites the bootstrap mode.
    pub fn options(mut self, change: impl FnOnce(&mut GroupOptions)) -> GroupBuilder {
        change(&mut self.options);
        self
    }

    /// Starts the group. A new group waits until all `peers` have started it too, or until a cluster accepts this node.
    ///
    /// # Errors
    /// Fails if an option is invalid, the group's data cannot be opened, or the group cannot start. All invalid options
    /// are reported together.
    pub async fn start(self) -> Result<Node, BuildError> {
        let GroupBuilder { process, group: settings, mut options, is_kept } = self;
        settings.apply_lease_reads(&mut options.replica.raft);
        options.replica.format_hold = process.format_hold.or(options.replica.format_hold);
        let mut problems = Problems::default();
        options.founding = problems.check(settings.bootstrap.clone()).unwrap_or(BootstrapMode::Alone);
        let others = options.problems().into_iter().chain(settings.start.problems()).chain(settings.kv.check().err());
        others.for_each(|problem| problems.add(problem));
        if let Some((binds, transport)) = process.binds.as_deref() {
            problems.check(check_reach(binds, &options.founding, transport));
        }
        if !process.allows_plaintext {
            problems.check(check_peer_addresses(listed(&options.founding)));
        }
        problems.finish()?;
        let group = options.group;
        let reservation = process.groups.reserve(group)?;
        let store = process.groups.store()?;
        let mode = options.founding.clone();
        let volume = process.volume.clone();
        let turn = process.opening.acquire().await;
        let prepared = blocking(move || PreparedGroup::open(&store, volume, group, &mode, settings)).await?;
        drop(turn);
        let node = prepared.start(Place::In { groups: &process, options: Box::new(options), reservation }).await?;
        let started = Started { node: Arc::downgrade(&node.parts), _kept: is_kept.then(|| node.clone()) };
        process.nodes.lock().insert(group.0, started);
        Ok(node)
    }
}
