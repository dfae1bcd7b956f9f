//! Options of nodes, of groups, and of the processes that host them.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{Config, GroupId, NodeId};
use coracle_replica::{JoinRole, ReplicaOptions};
use coracle_storage::MachineKind;
use coracle_transport::Address;
use tokio::sync::watch;

use crate::{BootstrapControl, Configuration, Observers, bootstrap::is_valid_group, metadata};

/// Maximum length of a state machine's name in bytes.
const MACHINE_NAME_BYTES_MAX: usize = 128;

/// Ways for a node with an empty store to become part of a cluster. A node that already belongs to one ignores this, and logs a warning if it differs from the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BootstrapMode {
    /// Bootstraps a cluster of this node alone.
    Alone,
    /// Bootstraps a cluster with these peers. The list may include this node.
    Peers(Vec<Address>),
    /// Joins an existing cluster: asks these members, one after the other, until one accepts the node.
    Join(Vec<Address>),
    /// Waits until the leader of a cluster adds the node by [`Node::join`](crate::Node::join).
    Standby,
    /// Joins the cluster of the nodes that discovery finds. If they have none, exactly as many of them as given bootstrap one.
    Discover(DiscoveredNodes),
}

impl BootstrapMode {
    /// Returns the addresses at which members of the node's cluster may be.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        match self {
            BootstrapMode::Peers(given) | BootstrapMode::Join(given) => given.clone(),
            BootstrapMode::Discover(nodes) => nodes.addresses.borrow().clone(),
            BootstrapMode::Alone | BootstrapMode::Standby => Vec::new(),
        }
    }
}

/// Nodes with the same cluster name that a program finds while this node runs.
#[derive(Clone, Debug)]
pub struct DiscoveredNodes {
    /// Current addresses of the nodes. They are hints: this node asks each one, and ignores those of other clusters.
    pub addresses: watch::Receiver<Vec<Address>>,
    /// Number of nodes that bootstrap a new cluster together. It is the same on all of them. With 0, this node only joins an existing cluster.
    pub founders: usize,
}

impl PartialEq for DiscoveredNodes {
    /// Returns whether both have the same number and the same source of addresses.
    fn eq(&self, other: &DiscoveredNodes) -> bool {
        self.founders == other.founders && self.addresses.same_channel(&other.addresses)
    }
}

impl Eq for DiscoveredNodes {}

/// Options of a process that hosts several groups.
#[derive(Clone, Debug)]
pub struct ProcessOptions {
    /// The cluster's name. Nodes of clusters with other names are refused.
    pub cluster_name: String,
    /// Addresses at which peers reach this process. The bound port replaces a port 0.
    pub addresses: Vec<Address>,
    /// Addresses to listen on. If empty, the process listens on `addresses`.
    pub bind: Vec<Address>,
}

impl ProcessOptions {
    /// Returns options for a process of the cluster `cluster_name` that listens on `addresses`.
    pub fn new(cluster_name: impl Into<String>, addresses: Vec<Address>) -> ProcessOptions {
        ProcessOptions { cluster_name: cluster_name.into(), addresses, bind: Vec::new() }
    }

    /// Returns all problems that the options have by themselves, without the addresses. [`Groups::open`](crate::Groups::open) returns the first of them as an error.
    pub fn problems(&self) -> Vec<Configuration> {
        let name = self.cluster_name.is_empty().then_some(Configuration::Empty { what: "the cluster's name" });
        name.into_iter().collect()
    }
}

/// Options of one group in a process.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The group's number, which is the same on all its nodes, and less than 2^63.
    pub group: GroupId,
    /// Address at which clients reach the node. Hints to the leader contain it. May be empty.
    pub client_address: String,
    /// Way for a group without a cluster to become part of one.
    pub founding: BootstrapMode,
    /// Role to ask for with [`BootstrapMode::Join`]. Default: voter.
    pub join_role: JoinRole,
    /// Options of the replica. The node sets the ID, the seed and the boot nonce itself.
    pub replica: ReplicaOptions,
    /// Maximum number of messages from peers that wait for the replica. Further ones are dropped, which Raft repairs. Default: 16,384.
    pub inbox_messages_max: usize,
    /// Maximum number of bytes in these messages. Default: 64 MiB.
    pub inbox_bytes_max: usize,
    /// Time that a shutdown gives to requests in flight. Default: 2 s.
    pub shutdown_grace: Duration,
    /// Maximum number of events that wait for a slow subscriber. It misses older ones. Default: 1,024.
    pub events_max: usize,
}

impl GroupOptions {
    /// Returns the default options of a group, which bootstraps a cluster alone.
    pub fn new(group: GroupId) -> GroupOptions {
        let mut options = NodeOptions::new("", Vec::new());
        options.group = group;
        options.split().1
    }

    /// Returns all problems that the options have by themselves. A start returns the first of them as an error.
    pub fn problems(&self) -> Vec<Configuration> {
        let mut problems = Vec::new();
        if !is_valid_group(self.group) {
            problems.push(Configuration::GroupOutOfRange { group: self.group });
        }
        if self.founding == BootstrapMode::Join(Vec::new()) {
            problems.push(Configuration::Empty { what: "the list of members to join" });
        }
        let replica = [self.replica.raft.validate(), self.replica.validate()];
        problems.extend(replica.into_iter().filter_map(Result::err).map(Configuration::Replica));
        problems
    }
}

/// Options of a node in a process of its own.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The cluster's name. Nodes of clusters with other names are refused.
    pub cluster_name: String,
    /// Addresses at which peers reach this node. The bound port replaces a port 0.
    pub addresses: Vec<Address>,
    /// Addresses to listen on. If empty, the node listens on `addresses`.
    pub bind: Vec<Address>,
    /// Address at which clients reach the node. Hints to the leader contain it. May be empty.
    pub client_address: String,
    /// Way for a node with an empty store to become part of a cluster.
    pub founding: BootstrapMode,
    /// Role to ask for with [`BootstrapMode::Join`]. Default: voter.
    pub join_role: JoinRole,
    /// The number of the node's group in the store and the transport. Default: 1.
    pub group: GroupId,
    /// Options of the replica. The node sets the ID, the seed and the boot nonce itself.
    pub replica: ReplicaOptions,
    /// Maximum number of messages from peers that wait for the replica. Further ones are dropped, which Raft repairs. Default: 16,384.
    pub inbox_messages_max: usize,
    /// Maximum number of bytes in these messages. Default: 64 MiB.
    pub inbox_bytes_max: usize,
    /// Time that a shutdown gives to requests in flight. Default: 2 s.
    pub shutdown_grace: Duration,
    /// Maximum number of events that wait for a slow subscriber. It misses older ones. Default: 1,024.
    pub events_max: usize,
}

impl NodeOptions {
    /// Returns the default options of a node that listens on `addresses`, and bootstraps the cluster `cluster_name` alone.
    pub fn new(cluster_name: impl Into<String>, addresses: Vec<Address>) -> NodeOptions {
        NodeOptions {
            cluster_name: cluster_name.into(),
            addresses,
            bind: Vec::new(),
            client_address: String::new(),
            founding: BootstrapMode::Alone,
            join_role: JoinRole::Voter,
            group: GroupId(1),
            replica: ReplicaOptions::new(Config::new(NodeId(0), 0), 0),
            inbox_messages_max: 1 << 14,
            inbox_bytes_max: 64 << 20,
            shutdown_grace: Duration::from_secs(2),
            events_max: 1024,
        }
    }

    /// Returns all problems that the options have by themselves, without the addresses. A start returns the first of them as an error.
    pub fn problems(&self) -> Vec<Configuration> {
        let (process, group) = self.clone().split();
        [process.problems(), group.problems()].concat()
    }

    /// Divides the options between the node's process and its group.
    pub(crate) fn split(self) -> (ProcessOptions, GroupOptions) {
        let process = ProcessOptions { cluster_name: self.cluster_name, addresses: self.addresses, bind: self.bind };
        let group = GroupOptions {
            group: self.group,
            client_address: self.client_address,
            founding: self.founding,
            join_role: self.join_role,
            replica: self.replica,
            inbox_messages_max: self.inbox_messages_max,
            inbox_bytes_max: self.inbox_bytes_max,
            shutdown_grace: self.shutdown_grace,
            events_max: self.events_max,
        };
        (process, group)
    }
}

/// Further options of a start, which are not part of the node's configuration.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct StartOptions {
    /// Maximum time to bootstrap or join a cluster, and to wait until the node's own name resolves. A node that already belongs to a cluster needs no time for the first. Default: no limit.
    pub bootstrap_timeout: Option<Duration>,
    /// Observers that also receive the observations of the start.
    pub observers: Observers,
    /// Operator's access to the bootstrap, while the start waits for listed peers.
    pub control: BootstrapControl,
    /// Maximum time of [`Node::propose`](crate::Node::propose). After it, the outcome is unknown. Default: no limit.
    pub command_timeout: Option<Duration>,
    /// Metadata of the node, as for [`Node::set_metadata`](crate::Node::set_metadata). Default: the metadata that the cluster has.
    pub metadata: Option<Bytes>,
    /// Name of the state machine, of 1 to 128 bytes. The store records it, and nodes with different names refuse each other. Default: none.
    pub machine_name: Option<String>,
    /// Kind of the state machine that wrote the existing data, for a store without [a record](crate::recorded_machine).
    /// The node checks and records it. Default: unknown, so that such data is opened unchecked and stays without a record.
    pub inferred_machine: Option<MachineKind>,
    /// Disk reserve of the node. Default: none.
    pub disk_reserve: Option<crate::DiskReserve>,
}

impl StartOptions {
    /// Returns all problems that the options have by themselves. A start returns the first of them as an error.
    pub fn problems(&self) -> Vec<Configuration> {
        let mut problems = Vec::new();
        if self.command_timeout.is_some_and(|timeout| timeout.is_zero()) {
            problems.push(Configuration::Invalid { what: "the command timeout must be longer than zero".to_owned() });
        }
        let name_bytes = self.machine_name.as_ref().map(String::len);
        if let Some(bytes) = name_bytes.filter(|bytes| !(1..=MACHINE_NAME_BYTES_MAX).contains(bytes)) {
            let what = format!("invalid state machine name: {bytes} bytes, expected 1 to {MACHINE_NAME_BYTES_MAX}");
            problems.push(Configuration::Invalid { what });
        }
        let metadata = self.metadata.as_ref().map_or(Ok(()), metadata::check);
        problems.extend(metadata.err().map(Configuration::from));
        problems
    }
}
