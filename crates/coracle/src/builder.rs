//! Builder of nodes.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::NodeId;
use coracle_level::{HandleOptions, Limits, SessionLimits};
use coracle_node::{
    BootstrapControl, BootstrapMode, Detail, DiscoveredNodes, IdGenerator, JoinRole, NodeOptions, NodeRuntime,
    Observer, StartOptions, identify,
};
use coracle_storage::{StateMachine, Store};
use coracle_transport::{Address, AddressError, Transport};
use tokio::{runtime::Handle, sync::watch};

#[cfg(feature = "redis")]
use crate::RedisClient;
use crate::{
    BuildError, Node, PreparedNode, StorageUrl, StorageUrlError, StoreOptions,
    error::Problems,
    incomplete_restore::open_for_start,
    machine::Machine,
    node::KvOptions,
    open::{GivenStore, TransportOptions, check_reach},
    open_transport, runtime,
};

/// Builder of a node. [`Node::builder`] creates one.
#[must_use = "a builder does nothing until it is built"]
pub struct Builder {
    addresses: Vec<String>,
    bind: Vec<String>,
    founding: Result<BootstrapMode, AddressError>,
    storage: Option<Result<StorageUrl, StorageUrlError>>,
    store: Option<GivenStore>,
    store_options: StoreOptions,
    transport: Option<Arc<dyn Transport>>,
    transport_options: TransportOptions,
    machine: Option<Machine>,
    kv: KvOptions,
    new_id: Option<IdGenerator>,
    options: NodeOptions,
    start: StartOptions,
    runtime: Option<NodeRuntime>,
}

impl Builder {
    pub(crate) fn new() -> Builder {
        Builder {
            addresses: Vec::new(),
            bind: Vec::new(),
            founding: Ok(BootstrapMode::Alone),
            storage: None,
            store: None,
            store_options: StoreOptions::default(),
            transport: None,
            transport_options: TransportOptions::default(),
            machine: None,
            kv: KvOptions::default(),
            new_id: None,
            options: NodeOptions::new("coracle", Vec::new()),
            start: StartOptions::default(),
            runtime: None,
        }
    }

    /// Adds an address at which peers reach the node, for example `/ip4/10.0.0.1/tcp/9490` or `/memory/7`. A node may have several.
    pub fn address(mut self, address: impl ToString) -> Builder {
        self.addresses.push(address.to_string());
        self
    }

    /// Adds an address to listen on, if that differs from the addresses for peers.
    pub fn bind(mut self, address: impl ToString) -> Builder {
        self.bind.push(address.to_string());
        self
    }

    /// Sets the nodes with which the node bootstraps a cluster if its store is empty. The list may include the node itself. Without it, the node bootstraps a cluster alone.
    pub fn peers<A: ToString>(mut self, peers: impl IntoIterator<Item = A>) -> Builder {
        self.founding = parse(peers).map(BootstrapMode::Peers);
        self
    }

    /// Sets members of an existing cluster, which the node joins if its store is empty. It asks one after the other until one accepts it.
    pub fn join<A: ToString>(mut self, members: impl IntoIterator<Item = A>) -> Builder {
        self.founding = parse(members).map(BootstrapMode::Join);
        self
    }

    /// Searches for the other nodes at `addresses`, such as those of `coracle_discovery`, if the store is empty. The node joins their cluster. If there is none, exactly `founders` nodes bootstrap one.
    ///
    /// `founders` is the same on all nodes that start a cluster. With 0, the node only joins an existing one, which is right for every later start.
    pub fn discover(mut self, addresses: watch::Receiver<Vec<Address>>, founders: usize) -> Builder {
        self.founding = Ok(BootstrapMode::Discover(DiscoveredNodes { addresses, founders }));
        self
    }

    /// Sets the role to ask for in the cluster that the node joins. Default: voter.
    pub fn join_role(mut self, role: JoinRole) -> Builder {
        self.options.join_role = role;
        self
    }

    /// Makes a node with an empty store wait until the leader of a cluster adds it by [`Node::join`](coracle_node::Node::join).
    pub fn standby(mut self) -> Builder {
        self.founding = Ok(BootstrapMode::Standby);
        self
    }

    /// Sets the place of the data, as a [`StorageUrl`]. Default: `./coracle-data`, with the engine that created it. A new directory gets plain files.
    pub fn storage(mut self, url: impl ToString) -> Builder {
        self.storage = Some(url.to_string().parse());
        self
    }

    /// Sets the place of the data, as [`Builder::storage`] does, by a parsed URL. The text of a parsed Redis URL does not show the password.
    pub fn storage_url(mut self, url: StorageUrl) -> Builder {
        self.storage = Some(Ok(url));
        self
    }

    /// Sets options for the store that the URL names.
    pub fn store_options(mut self, options: StoreOptions) -> Builder {
        self.store_options = options;
        self
    }

    /// Sets the cluster's name. Default: `coracle`.
    pub fn cluster(mut self, name: impl Into<String>) -> Builder {
        self.options.cluster_name = name.into();
        self
    }

    /// Sets the address at which clients reach the node. Other nodes send clients there when this node is the leader.
    pub fn client_address(mut self, address: impl Into<String>) -> Builder {
        self.options.client_address = address.into();
        self
    }

    /// Replicates your own state machine instead of the key-value store. Use it by [`Node::propose`](coracle_node::Node::propose) and [`Node::query`](coracle_node::Node::query). [`Node::db`] has no store then.
    pub fn state_machine(mut self, machine: impl StateMachine + 'static) -> Builder {
        self.machine = Some(Machine::new(machine));
        self
    }

    /// Names the state machine, in 1 to 128 bytes. Default: no name.
    ///
    /// A node always refuses data and clusters of the other kind, key-value or custom. A name also tells two applications apart.
    /// The store records the name for good, so do not put a version in it. Existing unnamed data takes on the name.
    pub fn state_machine_name(mut self, name: impl Into<String>) -> Builder {
        self.start.machine_name = Some(name.into());
        self
    }

    /// Uses an open store, of any adapter, instead of one named by a URL.
    pub fn store(mut self, store: Arc<dyn Store>) -> Builder {
        self.store = Some(GivenStore::Open(store));
        self
    }

    /// Stores the data in a namespace on the Redis server of an existing client, instead of a place that a URL names. The node makes connections of its own, with the client's settings.
    #[cfg(feature = "redis")]
    pub fn redis_client(mut self, client: RedisClient, namespace: impl Into<String>) -> Builder {
        self.store = Some(GivenStore::Redis(Box::new(client), namespace.into()));
        self
    }

    /// Uses a transport of any adapter, instead of the one for the node's addresses. Each node needs its own.
    /// Its connections run on the runtime in which it was created.
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Builder {
        self.transport = Some(transport);
        self
    }

    /// Sets the certificates for addresses over TLS.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: coracle_transport::tls::Tls) -> Builder {
        self.transport_options.tls = Some(tls);
        self
    }

    /// Connects the node to a separate network in memory, instead of the process's common one.
    #[cfg(feature = "memory")]
    pub fn network(self, network: &coracle_transport_memory::MemoryNetwork) -> Builder {
        self.transport(Arc::new(network.transport()))
    }

    /// Sets the time between two heartbeats of a leader. Default: 100 ms.
    pub fn heartbeat_interval(mut self, interval: Duration) -> Builder {
        self.options.replica.raft.heartbeat_interval = interval;
        self
    }

    /// Sets the election timeout: the node starts an election after a random time in this range without a leader. Default: 500 ms to 1 s.
    pub fn election_timeout(mut self, timeout: RangeInclusive<Duration>) -> Builder {
        self.options.replica.raft.election_timeout_min = *timeout.start();
        self.options.replica.raft.election_timeout_max = *timeout.end();
        self
    }

    /// Sets the maximum time of a command: of [`Node::propose`](coracle_node::Node::propose), and of each operation of [`Node::db`] with its retries. After it, the outcome is unknown.
    /// Default: 10 s for operations of [`Node::db`], and no limit for [`Node::propose`](coracle_node::Node::propose).
    pub fn command_timeout(mut self, timeout: Duration) -> Builder {
        self.start.command_timeout = Some(timeout);
        self
    }

    /// Sets the options of the handles that [`Node::db`] returns, such as the pauses between retries. A [`Builder::command_timeout`] replaces their deadline.
    pub fn handle_options(mut self, options: HandleOptions) -> Builder {
        self.kv.handle = options;
        self
    }

    /// Sets bytes of at most 1 KiB that all members can read, such as the node's rack. [`Node::set_metadata`](coracle_node::Node::set_metadata) changes them later. Default: the cluster keeps the metadata that the node has.
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> Builder {
        self.start.metadata = Some(metadata.into());
        self
    }

    /// Sets a generator for the node's ID. It is called at the node's first start, and the store keeps its result. Default: a random number.
    ///
    /// No other node of the cluster may have or have had the same ID, not even one whose data is lost.
    pub fn id_generator(mut self, new_id: impl FnOnce() -> NodeId + Send + Sync + 'static) -> Builder {
        self.new_id = Some(Box::new(new_id));
        self
    }

    /// Sets the maximum time to bootstrap or join a cluster. Default: no limit, since all nodes of a new cluster may take long to start.
    /// The error names the nodes that did not answer. The log names them meanwhile.
    pub fn bootstrap_timeout(mut self, timeout: Duration) -> Builder {
        self.start.bootstrap_timeout = Some(timeout);
        self
    }

    /// Gives an operator access to the bootstrap. While [`Builder::build`] waits for `peers`, `control` shows the missing ones, and continues without them on demand.
    pub fn bootstrap_control(mut self, control: BootstrapControl) -> Builder {
        self.start.control = control;
        self
    }

    /// Runs the node on this runtime. Default: a thread of its own, so that code that blocks the current runtime costs a leader no term.
    /// By default the node still ends when the runtime that built it does.
    ///
    /// On the current runtime, a call does not have to wake another thread. Choose it if nothing blocks it.
    pub fn runtime(mut self, runtime: Handle) -> Builder {
        self.runtime = Some(runtime.into());
        self
    }

    /// Subscribes to the node's observations, including those of its start. [`Node::observe`](coracle_node::Node::observe) subscribes later.
    pub fn observe(&self, detail: Detail) -> Observer {
        self.start.observers.observe(detail, self.options.events_max)
    }

    /// Sets the free space that a key-value store in a directory keeps for elections, deletes and compaction. 0 disables the reserve.
    /// Default: 5% of the volume, at least 32 MiB and at most 1 GiB.
    ///
    /// While no majority has more, writes that add data fail with [`Error::LowSpace`](coracle_level::Error::LowSpace).
    pub fn disk_reserve(mut self, bytes: u64) -> Builder {
        self.kv.disk_reserve = Some(bytes);
        self
    }

    /// Sets the time between periodic [replica comparisons](Node::verify). With `None`, this node starts none, but still takes part in them. Default: one hour.
    pub fn verify_interval(mut self, interval: Option<Duration>) -> Builder {
        self.kv.comparer.interval = interval;
        self
    }

    /// Sets the limits of the key-value store.
    pub fn limits(mut self, limits: Limits, session_limits: SessionLimits) -> Builder {
        (self.kv.limits, self.kv.session_limits) = (limits, session_limits);
        self
    }

    /// Changes any other option. The builder overwrites the addresses and the way to become part of a cluster.
    pub fn options(mut self, change: impl FnOnce(&mut NodeOptions)) -> Builder {
        change(&mut self.options);
        self
    }

    /// Starts the node. With an empty store, this waits until all `peers` have started, or until a cluster accepts the node.
    ///
    /// # Errors
    /// Returns an error if options are invalid, the store cannot be opened, or the node does not start. The error names all invalid options, and then nothing was opened.
    pub async fn build(self) -> Result<Node, BuildError> {
        self.prepare().await?.listen().await
    }

    /// Checks all options, and opens the store, but does not listen yet. [`PreparedNode::listen`] starts the node later.
    ///
    /// # Errors
    /// Returns an error if options are invalid, the store cannot be opened, or it has an [incomplete restore](crate::incomplete_restore()).
    pub async fn prepare(self) -> Result<PreparedNode, BuildError> {
        let (mut problems, mut options) = (Problems::default(), self.options);
        options.addresses = problems.check(parse(&self.addresses)).unwrap_or_default();
        options.bind = problems.check(parse(&self.bind)).unwrap_or_default();
        options.founding = problems.check(self.founding).unwrap_or(BootstrapMode::Alone);
        let url = problems.check(self.storage.transpose()).flatten();
        if self.addresses.is_empty() {
            problems.add(BuildError::NoAddress);
        }
        let others = options.problems().into_iter().chain(self.start.problems()).chain(self.kv.check().err());
        others.for_each(|problem| problems.add(problem));
        let binds = if options.bind.is_empty() { &options.addresses } else { &options.bind };
        if self.transport.is_none() {
            problems.check(check_reach(binds, &options.founding, &self.transport_options));
            problems.check(self.transport_options.check_certificate(&options.addresses));
        }
        problems.finish()?;
        let runtime = self.runtime.map_or_else(|| runtime::start(1), Ok)?;
        let transport = match self.transport {
            Some(transport) => transport,
            None => runtime.enter(async { open_transport(binds, &self.transport_options) }).await?,
        };
        let kv = self.kv.resolve(self.start.command_timeout);
        let (group, limits, mut start) = (options.group, kv.limits.clone(), self.start);
        let (store, machine, new_store, start) = blocking(move || {
            let (store, new_store) = match self.store {
                Some(store) => (store.open(&self.store_options)?, None),
                None => {
                    let url = url.map_or_else(StorageUrl::found_or_default, Ok)?;
                    let store = open_for_start(&url, &self.store_options)?;
                    let is_new = store.identity()?.is_none_or(|identity| !identity.clusters.contains_key(&group));
                    (store, Some(url).filter(|url| is_new && *url != StorageUrl::Memory))
                }
            };
            let machine = Machine::open(self.machine, &*store, group, limits, &mut start)?;
            Ok((store, machine, new_store, start))
        })
        .await?;
        let id = identify(&store, &options.cluster_name, Some(group), self.new_id).await?;
        Ok(PreparedNode { id, options, start, runtime, store, transport, machine, kv, new_store })
    }
}

/// Runs work that may wait for a disk on a thread for blocking calls.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BuildError> + Send + 'static,
) -> Result<T, BuildError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| {
        let source = std::io::Error::other(error.to_string());
        Err(coracle_node::StartError::Environment { what: "opening the store failed", source }.into())
    })
}

pub(crate) fn parse(addresses: impl IntoIterator<Item = impl ToString>) -> Result<Vec<Address>, AddressError> {
    addresses.into_iter().map(|address| address.to_string().parse()).collect()
}
