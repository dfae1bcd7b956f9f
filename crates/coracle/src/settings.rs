//! Settings that the builders share.
//!
//! `GroupsBuilder` configures a process, `GroupBuilder` one Raft group in it, and `Builder` both. The setters are
//! macros rather than trait methods so that callers need no import.

use std::{sync::Arc, time::Duration};

use coracle_core::Config;
use coracle_node::{BootstrapMode, IdGenerator, StartOptions};
use coracle_transport::{Address, AddressError, Transport};

use crate::{
    BuildError, StorageUrl, StorageUrlError, StoreOptions,
    archive::Archiver,
    machine::Machine,
    node::KvOptions,
    open::{CustomTransport, GivenStore, TransportOptions},
};

/// Storage and network settings.
#[derive(Default)]
pub(crate) struct ProcessSettings {
    pub(crate) addresses: Vec<String>,
    pub(crate) bind: Vec<String>,
    pub(crate) storage: Option<Result<StorageUrl, StorageUrlError>>,
    pub(crate) store: Option<GivenStore>,
    pub(crate) store_options: StoreOptions,
    pub(crate) format_hold: Option<coracle_core::ClusterFormat>,
    pub(crate) transport: Option<Arc<dyn Transport>>,
    pub(crate) custom_transport: CustomTransport,
    pub(crate) transport_options: TransportOptions,
    pub(crate) allows_plaintext: bool,
    /// Whether the application has chosen the cluster name.
    pub(crate) is_named: bool,
    pub(crate) new_id: Option<IdGenerator>,
}

/// Settings for one Raft group.
pub(crate) struct GroupSettings {
    pub(crate) bootstrap: Result<BootstrapMode, AddressError>,
    pub(crate) machine: Option<Machine>,
    pub(crate) kv: KvOptions,
    pub(crate) start: StartOptions,
    /// `None` leaves the lease duration in the options alone.
    pub(crate) lease_reads: Option<bool>,
    pub(crate) archiver: Option<std::sync::Arc<dyn Archiver>>,
}

impl GroupSettings {
    /// Sets the longest lease that the election timeout permits, whichever of the two was configured first.
    pub(crate) fn apply_lease_reads(&self, config: &mut Config) {
        if let Some(is_on) = self.lease_reads {
            config.lease_duration = if is_on { config.election_timeout_min } else { Duration::ZERO };
        }
    }
}

impl Default for GroupSettings {
    fn default() -> GroupSettings {
        let bootstrap = Ok(BootstrapMode::Alone);
        GroupSettings {
            bootstrap,
            machine: None,
            kv: KvOptions::default(),
            start: StartOptions::default(),
            lease_reads: None,
            archiver: None,
        }
    }
}

/// Defines the setters for a builder with the fields `process: ProcessSettings` and `options`.
macro_rules! process_setters {
    () => {
        /// Adds an address that peers use to reach this node, such as `/ip4/10.0.0.1/tcp/9490` or `/memory/7`. Call it
        /// again to advertise more addresses.
        pub fn address(mut self, address: impl ToString) -> Self {
            self.process.addresses.push(address.to_string());
            self
        }

        /// Adds an address to listen on. By default, the node listens on its advertised addresses.
        pub fn bind(mut self, address: impl ToString) -> Self {
            self.process.bind.push(address.to_string());
            self
        }

        /// Sets the cluster name. Default: `coracle`.
        pub fn cluster(mut self, name: impl Into<String>) -> Self {
            self.options.cluster_name = name.into();
            self.process.is_named = true;
            self
        }

        /// Sets where data is stored, as a [`StorageUrl`]. Default: `./coracle-data`, opened with the engine that
        /// created it, or as `file:` storage if it is new.
        pub fn storage(mut self, url: impl ToString) -> Self {
            self.process.storage = Some(url.to_string().parse());
            self
        }

        /// Like [`storage`](Self::storage), but takes a parsed URL. Use this for a parsed Redis URL, whose text form
        /// omits the password.
        pub fn storage_url(mut self, url: $crate::StorageUrl) -> Self {
            self.process.storage = Some(Ok(url));
            self
        }

        /// Sets storage options that are not part of the URL.
        pub fn store_options(mut self, options: $crate::StoreOptions) -> Self {
            self.process.store_options = options;
            self
        }

        /// Keeps the cluster from switching to a later cluster format than `format`, so that every node can roll back
        /// to the previous Coracle release with its data and backups. Pass the number that
        /// [`Node::format`](crate::Node::format) returns before the upgrade, which is at least 15. A lower
        /// number fails the start.
        ///
        /// Set it on every node. The upgrade becomes final once no member has a hold; until then,
        /// [`Node::upgrade_status`](crate::Node::upgrade_status) lists the features that wait for it. A hold
        /// never keeps a node from joining, and cannot undo a switch. Default: none.
        ///
        /// ```
        /// # #[tokio::main(flavor = "current_thread")]
        /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
        /// let builder = coracle::Node::builder().address("/memory/4715").storage("memory:");
        /// let node = builder.hold_format(15).build().await?;
        /// assert!(!node.upgrade_status().is_final());
        /// # Ok(())
        /// # }
        /// ```
        pub fn hold_format(mut self, format: u32) -> Self {
            self.process.format_hold = Some(coracle_core::ClusterFormat::at_most(format));
            self
        }

        /// Uses an open store, such as your own adapter, instead of a storage URL.
        pub fn store(mut self, store: std::sync::Arc<dyn coracle_storage::Store>) -> Self {
            self.process.store = Some($crate::open::GivenStore::Open(store));
            self
        }

        /// Stores data under `namespace` on the Redis server that `client` points to, instead of at a storage URL. The
        /// node opens its own connections with the client's settings.
        #[cfg(feature = "redis")]
        pub fn redis_client(mut self, client: $crate::RedisClient, namespace: impl Into<String>) -> Self {
            self.process.store = Some($crate::open::GivenStore::Redis(Box::new(client), namespace.into()));
            self
        }

        /// Uses this transport for all of the node's addresses, instead of the built-in ones. Each node needs its own.
        /// Its connections run on the runtime that it was created in.
        pub fn transport(mut self, transport: std::sync::Arc<dyn coracle_transport::Transport>) -> Self {
            self.process.transport = Some(transport);
            self.process.custom_transport = None;
            self
        }

        /// Uses this transport for the node's `custom:` address, and the built-in ones for any others. This replaces an
        /// earlier call to [`transport`](Self::transport). Each node needs its own.
        pub fn custom_transport(mut self, transport: std::sync::Arc<dyn coracle_transport::Transport>) -> Self {
            self.process.transport = None;
            self.process.custom_transport = Some(transport);
            self
        }

        /// Sets the certificates for TLS addresses.
        #[cfg(feature = "tls")]
        pub fn tls(mut self, tls: coracle_transport::tls::Tls) -> Self {
            self.process.transport_options.tls = Some(tls);
            self
        }

        /// Allows peer addresses beyond loopback without TLS, like `coracle serve --insecure`. Default: off.
        ///
        /// **Anyone who can reach such an address can read and modify all data**, even if the cluster has users.
        /// A `custom:` address does not need this call, because securing its transport is up to you.
        pub fn insecure_plaintext_peers(mut self, is_allowed: bool) -> Self {
            self.process.allows_plaintext = is_allowed;
            self
        }

        /// Attaches the node to its own in-memory network instead of the process-wide one.
        #[cfg(feature = "memory")]
        pub fn network(mut self, network: &$crate::MemoryNetwork) -> Self {
            self.process.transport = Some(std::sync::Arc::new(network.transport()));
            self
        }

        /// Sets the function that generates the node ID. It runs on the first start only, and the store keeps the
        /// result. Default: a random ID.
        ///
        /// The ID must never have been used in the cluster, not even by a node that has lost its data.
        pub fn id_generator(mut self, new_id: impl FnOnce() -> coracle_core::NodeId + Send + Sync + 'static) -> Self {
            self.process.new_id = Some(Box::new(new_id));
            self
        }

        /// Runs the node on this runtime.
        ///
        /// By default, a node gets a dedicated thread and [multiple groups](crate::Groups) share up to four, so
        /// blocking code in your application cannot delay heartbeats and trigger an election. The node still stops when
        /// the runtime that built it shuts down. Passing the current runtime saves a thread wake-up per call, and is
        /// the better choice if nothing blocks it.
        pub fn runtime(mut self, runtime: tokio::runtime::Handle) -> Self {
            self.options.runtime = Some(runtime.into());
            self
        }
    };
}

/// Defines the setters for a builder with the fields `group: GroupSettings` and `options`.
macro_rules! group_setters {
    () => {
        /// Sets the peers to bootstrap a new cluster with. The list may include this node. By default, the node
        /// bootstraps a single-node cluster.
        ///
        /// A node with data stays in its cluster. If that has only ever had one member, as after a restore, it rejects
        /// writes until a majority of these peers, counting this node, are members.
        pub fn peers<A: ToString>(mut self, peers: impl IntoIterator<Item = A>) -> Self {
            self.group.bootstrap = $crate::settings::parse(peers).map($crate::BootstrapMode::Peers);
            self
        }

        /// Joins an existing cluster through these members, trying each in turn until one accepts the node. A node that
        /// already belongs to a cluster ignores this.
        ///
        /// A cluster with users accepts the node only over TLS or in memory. Otherwise, use [`standby`](Self::standby).
        pub fn join<A: ToString>(mut self, members: impl IntoIterator<Item = A>) -> Self {
            self.group.bootstrap = $crate::settings::parse(members).map($crate::BootstrapMode::Join);
            self
        }

        /// Lets a node that has lost its data take the place of the member at its address, so that one configuration
        /// serves for the first start, a restart, a lost disk and a change of storage. Enable it on all nodes, with
        /// [`peers`](Self::peers) or [`join`](Self::join) listing at least one other node. A cluster with users also
        /// requires TLS between peers. Default: off.
        ///
        /// The successor has a new ID. It starts only once it has caught up and the swap has committed, which takes at
        /// least 30 maximum election timeouts since the member went silent, and a quorum of the other members.
        /// A volume that was not mounted looks the same as a lost one, so watch for
        /// [`NodeEvent::ReplacingMember`](crate::NodeEvent::ReplacingMember).
        ///
        /// ```no_run
        /// # async fn example(builder: coracle::Builder) -> Result<(), Box<dyn std::error::Error>> {
        /// let peers = ["/dns/node-1/tcp/9490/tls", "/dns/node-2/tcp/9490/tls", "/dns/node-3/tcp/9490/tls"];
        /// let builder = builder.address(peers[0]).peers(peers).storage("file:./data");
        /// let node = builder.replace_wiped(true).build().await?;
        /// # Ok(())
        /// # }
        /// ```
        pub fn replace_wiped(mut self, is_on: bool) -> Self {
            self.group.start.replace_wiped = is_on;
            self
        }

        /// Sets the role to request when joining a cluster. Default: voter.
        pub fn join_role(mut self, role: $crate::JoinRole) -> Self {
            self.options.join_role = role;
            self
        }

        /// Makes a new node wait until a leader adds it with [`Node::join`](crate::Node::join).
        pub fn standby(mut self) -> Self {
            self.group.bootstrap = Ok($crate::BootstrapMode::Standby);
            self
        }

        /// Sets the address that clients use to reach this node. Other nodes redirect clients there while this node is
        /// the leader.
        pub fn client_address(mut self, address: impl Into<String>) -> Self {
            self.options.client_address = address.into();
            self
        }

        /// Replicates your own state machine instead of the key-value store. Access it with
        /// [`Node::propose`](crate::Node::propose) and [`Node::query`](crate::Node::query); [`Node::db`]
        /// is not available, unless you enable [`Builder::key_value_store`](crate::Builder::key_value_store).
        ///
        /// The node starts only once the state machine has applied the committed log, and fails with
        /// [`BuildError::Stopped`](crate::BuildError::Stopped) if it cannot. This needs no quorum: after three election
        /// timeouts without a leader, the entries that the node knows to be committed suffice.
        pub fn state_machine(mut self, machine: impl coracle_storage::StateMachine + 'static) -> Self {
            self.group.machine = Some($crate::machine::Machine::new(machine));
            self
        }

        /// Names the state machine, using 1 to 128 bytes. Default: unnamed.
        ///
        /// Remote clients address the state machine by this name. It also keeps two applications apart whose types are
        /// compatible; a node refuses other foreign data without it. The name is stored permanently, so do not put a
        /// version in it. Existing unnamed data adopts the name.
        pub fn state_machine_name(mut self, name: impl Into<String>) -> Self {
            self.group.start.machine_name = Some(name.into());
            self
        }

        /// Sets the leader's heartbeat interval. Default: 100 ms.
        pub fn heartbeat_interval(mut self, interval: std::time::Duration) -> Self {
            self.options.replica.raft.heartbeat_interval = interval;
            self
        }

        /// Sets the election timeout. A node that does not hear from a leader for a random time in this range starts an
        /// election. Default: 500 ms to 1 s.
        ///
        /// A leader steps down if a log write takes longer than both 2 s and the end of this range.
        pub fn election_timeout(mut self, timeout: std::ops::RangeInclusive<std::time::Duration>) -> Self {
            let raft = &mut self.options.replica.raft;
            raft.election_timeout_min = *timeout.start();
            raft.election_timeout_max = *timeout.end();
            raft.disk_write_max = raft.disk_write_max.max(*timeout.end());
            self
        }

        /// Lets the leader answer [lease reads](coracle_level::ReadAt::Lease) without contacting its peers. Enable it
        /// on all nodes. Default: off, in which case such reads cost a message round like linearizable ones.
        ///
        /// Lease reads depend on time: they can return stale data if a machine is suspended, or if clocks drift apart
        /// by more than 10%. After a restart, a node also waits for the minimum election timeout before it votes.
        pub fn lease_reads(mut self, is_on: bool) -> Self {
            self.group.lease_reads = Some(is_on);
            self
        }

        /// Sets this node's leader priority. A leader hands over to the healthy voter with the highest priority above
        /// its own. Change it later with [`Node::set_leader_priority`](crate::Node::set_leader_priority).
        /// Default: 0.
        pub fn leader_priority(mut self, priority: u8) -> Self {
            self.group.start.leader_priority = priority;
            self
        }

        /// Sets the timeout for [`Node::propose`](crate::Node::propose) and for each [`Node::db`] operation,
        /// including its retries. A command that times out may or may not take effect. Default: 10 s for `db`
        /// operations, and none for `propose`.
        pub fn command_timeout(mut self, timeout: std::time::Duration) -> Self {
            self.group.start.command_timeout = Some(timeout);
            self
        }

        /// Sets the options for handles returned by [`Node::db`], such as the retry backoff.
        /// [`command_timeout`](Self::command_timeout) overrides their deadline.
        pub fn handle_options(mut self, options: coracle_level::HandleOptions) -> Self {
            self.group.kv.handle = options;
            self
        }

        /// Sets up to 1 KiB of metadata that all members can read, such as the node's rack. Change it later with
        /// [`Node::set_metadata`](crate::Node::set_metadata). By default, the node keeps its current metadata.
        pub fn metadata(mut self, metadata: impl Into<bytes::Bytes>) -> Self {
            self.group.start.metadata = Some(metadata.into());
            self
        }

        /// Sets the timeout for bootstrapping or joining a cluster. Default: none, because the other nodes may be slow
        /// to start. The node logs the unresponsive peers while it waits, and lists them in the timeout error.
        ///
        /// A [successor](Self::replace_wiped) has this long to be accepted, and then again to catch up.
        pub fn bootstrap_timeout(mut self, timeout: std::time::Duration) -> Self {
            self.group.start.bootstrap_timeout = Some(timeout);
            self
        }

        /// Sets how much disk space a key-value or typed node keeps free for elections, deletes and compaction. 0
        /// disables the reserve. Default: 5% of the volume, between 32 MiB and 1 GiB.
        ///
        /// Unless a majority of the voters has space beyond the reserve, writes that add data fail with
        /// [`Error::LowSpace`](coracle_level::Error::LowSpace), and all typed commands fail as unavailable.
        pub fn disk_reserve(mut self, bytes: u64) -> Self {
            self.group.kv.disk_reserve = Some(bytes);
            self
        }

        /// Sets the interval between periodic [replica comparisons](crate::Node::verify). With `None`, this node never
        /// starts one, but still takes part in them. Default: one hour.
        pub fn verify_interval(mut self, interval: Option<std::time::Duration>) -> Self {
            self.group.kv.comparer.interval = interval;
            self
        }

        /// Sets the key-value store's limits.
        pub fn limits(
            mut self,
            limits: coracle_level::store::Limits,
            session_limits: coracle_level::store::SessionLimits,
        ) -> Self {
            (self.group.kv.limits, self.group.kv.session_limits) = (limits, session_limits);
            self
        }

        /// Copies snapshots and the log to an `Archive` from the `coracle-archive` crate, from which the state at any
        /// second can be restored. Give every member the same archive; the leader writes it. The cluster remembers
        /// it until [`Node::disable_archive`](crate::Node::disable_archive). Default: none.
        pub fn archive(mut self, archive: impl $crate::internal::Archiver) -> Self {
            self.group.archiver = Some(std::sync::Arc::new(archive));
            self
        }

        /// Subscribes to the node's events, including those emitted during startup. To subscribe later, use
        /// [`Node::observe`](crate::Node::observe).
        pub fn observe(&self, detail: $crate::Detail) -> $crate::Observer {
            self.group.start.observers.observe(detail, self.options.events_max)
        }
    };
}

pub(crate) use group_setters;
pub(crate) use process_setters;

pub(crate) fn parse(addresses: impl IntoIterator<Item = impl ToString>) -> Result<Vec<Address>, AddressError> {
    addresses.into_iter().map(|address| address.to_string().parse()).collect()
}

/// Runs work that may wait for a disk on tokio's blocking pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BuildError> + Send + 'static,
) -> Result<T, BuildError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| {
        let source = std::io::Error::other(error.to_string());
        Err(coracle_node::StartError::Environment { what: "cannot open the store", source }.into())
    })
}
