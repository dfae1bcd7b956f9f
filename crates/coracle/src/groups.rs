//! Several Raft groups in one process.

use std::{fmt, ops::RangeInclusive, sync::Arc, thread, time::Duration};

use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_level::{HandleOptions, Limits, SessionLimits};
use coracle_node::{
    BootstrapMode, Detail, GroupOptions, IdGenerator, JoinRole, NodeRuntime, Observer, ProcessOptions, StartOptions,
    identify,
};
use coracle_storage::{StateMachine, Store};
use coracle_transport::{Address, AddressError, Transport};
use tokio::runtime::Handle;

#[cfg(feature = "redis")]
use crate::RedisClient;
use crate::{
    BuildError, Node, StorageUrl, StorageUrlError, StoreOptions,
    builder::{blocking, parse},
    error::Problems,
    incomplete_restore::open_for_start,
    machine::Machine,
    node::KvOptions,
    open::{GivenStore, TransportOptions, check_reach},
    open_transport, runtime,
    space::Space,
};

/// Several Raft groups in one process, over one store and one transport. Each group replicates its own data, with its own leader and log.
///
/// The groups share connections, threads and syncs of the disk, so a hundred mostly idle groups cost little more than one.
/// Clones are cheap. Dropping all of them does not stop the running groups.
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
    groups: coracle_node::Groups,
    /// Bound addresses, and the options of their transport. `None` with a transport of the caller.
    binds: Option<Arc<(Vec<Address>, TransportOptions)>>,
}

impl Groups {
    /// Creates a builder of a process.
    pub fn builder() -> GroupsBuilder {
        GroupsBuilder::new()
    }

    /// Creates a builder of a group in this process. The group's number is the same on all its nodes, and less than 2^63.
    pub fn group(&self, number: u64) -> GroupBuilder {
        GroupBuilder {
            process: self.clone(),
            founding: Ok(BootstrapMode::Alone),
            machine: None,
            kv: KvOptions::default(),
            options: GroupOptions::new(GroupId(number)),
            start: StartOptions::default(),
        }
    }

    /// Returns the node ID of this process, which is the same in all groups.
    pub fn id(&self) -> NodeId {
        self.groups.id()
    }

    /// Returns the addresses for peers. Bound ports replace any port 0 of the options.
    pub fn addresses(&self) -> &[Address] {
        self.groups.addresses()
    }

    /// Shuts all groups down, closes the transport, and releases the store. No group can start any more.
    pub async fn shutdown(&self) {
        self.groups.shutdown().await;
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.groups.fmt(f)
    }
}

/// Builder of a process for several groups. [`Groups::builder`] creates one.
#[must_use = "a builder does nothing until it is opened"]
pub struct GroupsBuilder {
    cluster: String,
    addresses: Vec<String>,
    bind: Vec<String>,
    storage: Option<Result<StorageUrl, StorageUrlError>>,
    store: Option<GivenStore>,
    store_options: StoreOptions,
    transport: Option<Arc<dyn Transport>>,
    transport_options: TransportOptions,
    new_id: Option<IdGenerator>,
    runtime: Option<NodeRuntime>,
}

impl GroupsBuilder {
    fn new() -> GroupsBuilder {
        GroupsBuilder {
            cluster: "coracle".to_owned(),
            addresses: Vec::new(),
            bind: Vec::new(),
            storage: None,
            store: None,
            store_options: StoreOptions::default(),
            transport: None,
            transport_options: TransportOptions::default(),
            new_id: None,
            runtime: None,
        }
    }

    /// Adds an address at which peers reach the process, for example `/ip4/10.0.0.1/tcp/9490` or `/memory/7`. A process may have several.
    pub fn address(mut self, address: impl ToString) -> GroupsBuilder {
        self.addresses.push(address.to_string());
        self
    }

    /// Adds an address to listen on, if that differs from the addresses for peers.
    pub fn bind(mut self, address: impl ToString) -> GroupsBuilder {
        self.bind.push(address.to_string());
        self
    }

    /// Sets the place of all groups' data, as a [`StorageUrl`]. Default: `./coracle-data`, with the engine that created it. A new directory gets plain files.
    pub fn storage(mut self, url: impl ToString) -> GroupsBuilder {
        self.storage = Some(url.to_string().parse());
        self
    }

    /// Sets the place of the data, as [`GroupsBuilder::storage`] does, by a parsed URL. The text of a parsed Redis URL does not show the password.
    pub fn storage_url(mut self, url: StorageUrl) -> GroupsBuilder {
        self.storage = Some(Ok(url));
        self
    }

    /// Sets options for the store that the URL names.
    pub fn store_options(mut self, options: StoreOptions) -> GroupsBuilder {
        self.store_options = options;
        self
    }

    /// Sets the cluster's name. Default: `coracle`.
    pub fn cluster(mut self, name: impl Into<String>) -> GroupsBuilder {
        self.cluster = name.into();
        self
    }

    /// Uses an open store, of any adapter, instead of one named by a URL.
    pub fn store(mut self, store: Arc<dyn Store>) -> GroupsBuilder {
        self.store = Some(GivenStore::Open(store));
        self
    }

    /// Stores the data in a namespace on the Redis server of an existing client, as [`Builder::redis_client`](crate::Builder::redis_client) does.
    #[cfg(feature = "redis")]
    pub fn redis_client(mut self, client: RedisClient, namespace: impl Into<String>) -> GroupsBuilder {
        self.store = Some(GivenStore::Redis(Box::new(client), namespace.into()));
        self
    }

    /// Sets a generator for the node ID of the process, as [`Builder::id_generator`](crate::Builder::id_generator) does.
    pub fn id_generator(mut self, new_id: impl FnOnce() -> NodeId + Send + Sync + 'static) -> GroupsBuilder {
        self.new_id = Some(Box::new(new_id));
        self
    }

    /// Uses a transport of any adapter, instead of the one for the process's addresses.
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> GroupsBuilder {
        self.transport = Some(transport);
        self
    }

    /// Sets the certificates for addresses over TLS.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: coracle_transport::tls::Tls) -> GroupsBuilder {
        self.transport_options.tls = Some(tls);
        self
    }

    /// Connects the process to a separate network in memory, instead of the process's common one.
    #[cfg(feature = "memory")]
    pub fn network(self, network: &coracle_transport_memory::MemoryNetwork) -> GroupsBuilder {
        self.transport(Arc::new(network.transport()))
    }

    /// Runs all groups on this runtime. Default: up to four threads of their own, so that code that blocks the current runtime costs a leader no term.
    pub fn runtime(mut self, runtime: Handle) -> GroupsBuilder {
        self.runtime = Some(runtime.into());
        self
    }

    /// Opens the store, and listens for peers. The process has no groups yet.
    ///
    /// # Errors
    /// Returns an error if options are invalid, the store cannot be opened, or the process cannot listen. The error names all invalid options.
    pub async fn open(self) -> Result<Groups, BuildError> {
        let mut problems = Problems::default();
        let addresses = problems.check(parse(&self.addresses)).unwrap_or_default();
        let mut options = ProcessOptions::new(self.cluster, addresses);
        options.bind = problems.check(parse(&self.bind)).unwrap_or_default();
        let url = problems.check(self.storage.transpose()).flatten();
        if self.addresses.is_empty() {
            problems.add(BuildError::NoAddress);
        }
        options.problems().into_iter().for_each(|problem| problems.add(problem));
        if self.transport.is_none() {
            problems.check(self.transport_options.check_certificate(&options.addresses));
        }
        problems.finish()?;
        let runtime = self.runtime.map_or_else(|| runtime::start(threads()), Ok)?;
        let (transport, binds) = match self.transport {
            Some(transport) => (transport, None),
            None => {
                let binds = if options.bind.is_empty() { &options.addresses } else { &options.bind };
                let transport = runtime.enter(async { open_transport(binds, &self.transport_options) }).await?;
                (transport, Some(Arc::new((binds.clone(), self.transport_options))))
            }
        };
        let store = blocking(move || match self.store {
            Some(store) => store.open(&self.store_options),
            None => open_for_start(&url.map_or_else(StorageUrl::found_or_default, Ok)?, &self.store_options),
        })
        .await?;
        identify(&store, &options.cluster_name, None, self.new_id).await?;
        let groups = coracle_node::Groups::open_on(&runtime, options, store, transport).await?;
        Ok(Groups { groups, binds })
    }
}

/// Returns the number of threads for groups: half of the cores, since the disk and the rest of the program need some, too.
fn threads() -> usize {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, 4)
}

/// Builder of a group in a process. [`Groups::group`] creates one.
#[must_use = "a builder does nothing until it is started"]
pub struct GroupBuilder {
    process: Groups,
    founding: Result<BootstrapMode, AddressError>,
    machine: Option<Machine>,
    kv: KvOptions,
    options: GroupOptions,
    start: StartOptions,
}

impl GroupBuilder {
    /// Sets the processes with which a new group bootstraps its cluster. They may be a part of all processes, and the list may include this one. Without it, the group bootstraps a cluster alone.
    pub fn peers<A: ToString>(mut self, peers: impl IntoIterator<Item = A>) -> GroupBuilder {
        self.founding = parse(peers).map(BootstrapMode::Peers);
        self
    }

    /// Sets processes that already have the group. This process asks one after the other until one accepts it. A group that belongs to a cluster ignores this.
    pub fn join<A: ToString>(mut self, members: impl IntoIterator<Item = A>) -> GroupBuilder {
        self.founding = parse(members).map(BootstrapMode::Join);
        self
    }

    /// Sets the role to ask for in the cluster that the group's node joins. Default: voter.
    pub fn join_role(mut self, role: JoinRole) -> GroupBuilder {
        self.options.join_role = role;
        self
    }

    /// Makes a new group's node wait until the group's leader adds it by [`Node::join`](coracle_node::Node::join).
    pub fn standby(mut self) -> GroupBuilder {
        self.founding = Ok(BootstrapMode::Standby);
        self
    }

    /// Sets the address at which clients reach the group's node. Other nodes send clients there when this node is the leader.
    pub fn client_address(mut self, address: impl Into<String>) -> GroupBuilder {
        self.options.client_address = address.into();
        self
    }

    /// Replicates your own state machine instead of the key-value store.
    pub fn state_machine(mut self, machine: impl StateMachine + 'static) -> GroupBuilder {
        self.machine = Some(Machine::new(machine));
        self
    }

    /// Names the group's state machine, as [`Builder::state_machine_name`](crate::Builder::state_machine_name) does.
    pub fn state_machine_name(mut self, name: impl Into<String>) -> GroupBuilder {
        self.start.machine_name = Some(name.into());
        self
    }

    /// Sets the time between two heartbeats of a leader. Default: 100 ms.
    pub fn heartbeat_interval(mut self, interval: Duration) -> GroupBuilder {
        self.options.replica.raft.heartbeat_interval = interval;
        self
    }

    /// Sets the election timeout: the node starts an election after a random time in this range without a leader. Default: 500 ms to 1 s.
    pub fn election_timeout(mut self, timeout: RangeInclusive<Duration>) -> GroupBuilder {
        self.options.replica.raft.election_timeout_min = *timeout.start();
        self.options.replica.raft.election_timeout_max = *timeout.end();
        self
    }

    /// Sets the maximum time of a command, as [`Builder::command_timeout`](crate::Builder::command_timeout) does.
    pub fn command_timeout(mut self, timeout: Duration) -> GroupBuilder {
        self.start.command_timeout = Some(timeout);
        self
    }

    /// Sets the options of the handles that [`Node::db`] returns.
    pub fn handle_options(mut self, options: HandleOptions) -> GroupBuilder {
        self.kv.handle = options;
        self
    }

    /// Sets bytes that all members of the group can read, as [`Builder::metadata`](crate::Builder::metadata) does.
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> GroupBuilder {
        self.start.metadata = Some(metadata.into());
        self
    }

    /// Sets the maximum time to bootstrap or join a cluster. Default: no limit. The error names the nodes that did not answer.
    pub fn bootstrap_timeout(mut self, timeout: Duration) -> GroupBuilder {
        self.start.bootstrap_timeout = Some(timeout);
        self
    }

    /// Subscribes to the observations of the group's node, including those of its start.
    pub fn observe(&self, detail: Detail) -> Observer {
        self.start.observers.observe(detail, self.options.events_max)
    }

    /// Sets the disk reserve, as [`Builder::disk_reserve`](crate::Builder::disk_reserve) does.
    pub fn disk_reserve(mut self, bytes: u64) -> GroupBuilder {
        self.kv.disk_reserve = Some(bytes);
        self
    }

    /// Sets the time between periodic comparisons, as [`Builder::verify_interval`](crate::Builder::verify_interval) does.
    pub fn verify_interval(mut self, interval: Option<Duration>) -> GroupBuilder {
        self.kv.comparer.interval = interval;
        self
    }

    /// Sets the limits of the key-value store.
    pub fn limits(mut self, limits: Limits, session_limits: SessionLimits) -> GroupBuilder {
        (self.kv.limits, self.kv.session_limits) = (limits, session_limits);
        self
    }

    /// Changes any other option. The builder overwrites the way to become part of a cluster.
    pub fn options(mut self, change: impl FnOnce(&mut GroupOptions)) -> GroupBuilder {
        change(&mut self.options);
        self
    }

    /// Starts the group. A new group waits until all `peers` have started it, too, or until a cluster accepts its node.
    ///
    /// # Errors
    /// Returns an error if options are invalid, the group's data cannot be opened, or the group does not start. The error names all invalid options.
    pub async fn start(self) -> Result<Node, BuildError> {
        let (mut problems, mut options) = (Problems::default(), self.options);
        options.founding = problems.check(self.founding).unwrap_or(BootstrapMode::Alone);
        let others = options.problems().into_iter().chain(self.start.problems()).chain(self.kv.check().err());
        others.for_each(|problem| problems.add(problem));
        if let Some((binds, transport)) = self.process.binds.as_deref() {
            problems.check(check_reach(binds, &options.founding, transport));
        }
        problems.finish()?;
        let kv = self.kv.resolve(self.start.command_timeout);
        let _reservation = self.process.groups.reserve(options.group)?;
        let (store, group, limits) = (self.process.groups.store()?, options.group, kv.limits.clone());
        let (id, custom, mut start) = (self.process.id(), self.machine, self.start);
        let (Machine { machine, changes, .. }, space, start) = blocking(move || {
            let machine = Machine::open(custom, &*store, group, limits, &mut start)?.on_node(id);
            let space = Space::new(&store, group, &machine, kv.disk_reserve, &mut start);
            Ok((machine, space, start))
        })
        .await?;
        let node = self.process.groups.start_with(options, start, machine).await?;
        Ok(Node::new(node, changes, kv, space))
    }
}
