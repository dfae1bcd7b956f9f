//! Node, group and process options.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{Config, GroupId, NodeId};
use coracle_replica::{Founder, JoinRole, ReplicaOptions};
use coracle_storage::MachineKind;
use coracle_transport::Address;
use tokio::sync::watch;

use crate::{
    cluster::{bootstrap_control::BootstrapControl, metadata, users::UserSource},
    error::Configuration,
    io::disk_reserve::DiskReserve,
    observe::observers::Observers,
    runtime::NodeRuntime,
};

/// First group number that applications cannot use: group `g` stores its side log as group `g + SIDE_LOGS`.
pub(crate) const SIDE_LOGS: u64 = 1 << 63;
/// Maximum state machine name length, in bytes.
const MACHINE_NAME_BYTES_MAX: usize = 128;

/// The way a node with an empty store becomes part of a cluster. A node that already belongs to a cluster stays in it.
///
/// If that cluster has only ever had one member, as after a restore, it accepts no writes until a majority of the
/// listed or expected nodes, counting this one, are members.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BootstrapMode {
    /// Bootstrap a single-node cluster.
    Alone,
    /// Bootstrap a cluster with these peers. The list may include this node.
    Peers(Vec<Address>),
    /// Join an existing cluster, trying these members in turn until one accepts the node.
    Join(Vec<Address>),
    /// Wait until a leader adds the node with [`Group::join`](crate::Group::join).
    Standby,
    /// Join the cluster that the discovered nodes belong to. If there is none, bootstrap one with exactly the expected
    /// number of nodes.
    Discover(DiscoveredNodes),
}

impl BootstrapMode {
    /// Returns the addresses at which to look for cluster members.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        match self {
            BootstrapMode::Peers(given) | BootstrapMode::Join(given) => given.clone(),
            BootstrapMode::Discover(nodes) => nodes.addresses.borrow().clone(),
            BootstrapMode::Alone | BootstrapMode::Standby => Vec::new(),
        }
    }

    /// Returns the configured addresses that `own` does not advertise. Discovered ones are only hints.
    pub(crate) fn listed_besides(&self, own: &Founder) -> Vec<Address> {
        let (BootstrapMode::Peers(listed) | BootstrapMode::Join(listed)) = self else { return Vec::new() };
        listed.iter().filter(|address| !own.addresses.contains(&address.to_string())).cloned().collect()
    }
}

/// Nodes with the same cluster name, discovered at run time.
#[derive(Clone, Debug)]
pub struct DiscoveredNodes {
    /// The addresses discovered so far. They are only hints: this node contacts each one and ignores nodes from other
    /// clusters.
    pub addresses: watch::Receiver<Vec<Address>>,
    /// The number of nodes expected to bootstrap a new cluster (`--bootstrap-expect`), which must be the same on all of
    /// them. With 0, this node only joins an existing cluster.
    pub founders: usize,
}

impl PartialEq for DiscoveredNodes {
    /// Compares the expected node count and the address channel's identity.
    fn eq(&self, other: &DiscoveredNodes) -> bool {
        self.founders == other.founders && self.addresses.same_channel(&other.addresses)
    }
}

impl Eq for DiscoveredNodes {}

/// Options for a process that hosts multiple groups.
#[derive(Clone, Debug)]
pub struct ProcessOptions {
    /// The cluster name. Nodes with a different name are rejected.
    pub cluster_name: String,
    /// Addresses advertised to peers. Port 0 is replaced by the bound port.
    pub addresses: Vec<Address>,
    /// Addresses to listen on. If empty, the process listens on `addresses`.
    pub bind: Vec<Address>,
    /// The runtime for the process and all its groups; see [`NodeOptions::runtime`]. Default: the caller's.
    pub runtime: Option<NodeRuntime>,
}

impl ProcessOptions {
    /// Returns options for a process in the cluster `cluster_name` that listens on `addresses`.
    pub fn new(cluster_name: impl Into<String>, addresses: Vec<Address>) -> ProcessOptions {
        ProcessOptions { cluster_name: cluster_name.into(), addresses, bind: Vec::new(), runtime: None }
    }

    /// Validates the options, except for the addresses, and returns every problem.
    /// [`Groups::open`](crate::Groups::open) fails with the first.
    pub fn problems(&self) -> Vec<Configuration> {
        let name = self.cluster_name.is_empty().then_some(Configuration::Empty { what: "the cluster name" });
        name.into_iter().collect()
    }
}

/// Options for one group in a process.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The group number. It must be the same on all the group's nodes, and less than 2^63.
    pub group: GroupId,
    /// The address that clients use to reach this node, included in leader redirects. May be empty.
    pub client_address: String,
    /// The way a new group bootstraps or joins its cluster.
    pub founding: BootstrapMode,
    /// The role to request with [`BootstrapMode::Join`]. Default: voter.
    pub join_role: JoinRole,
    /// Replica options. The node fills in the ID, seed and boot nonce.
    pub replica: ReplicaOptions,
    /// Maximum number of queued peer messages. Further messages are dropped, which Raft tolerates. Default: 16,384.
    pub inbox_messages_max: usize,
    /// Maximum total size of queued peer messages. Default: 64 MiB.
    pub inbox_bytes_max: usize,
    /// Shutdown timeout for in-flight requests. Default: 2 s.
    pub shutdown_grace: Duration,
    /// Maximum number of events buffered for each observer. A slower observer loses the oldest. Default: 1,024.
    pub events_max: usize,
}

impl GroupOptions {
    /// Returns the default options, which bootstrap a single-node cluster.
    pub fn new(group: GroupId) -> GroupOptions {
        let mut options = NodeOptions::new("", Vec::new());
        options.group = group;
        options.split().1
    }

    /// Validates the options and returns every problem. Startup fails with the first.
    pub fn problems(&self) -> Vec<Configuration> {
        let mut problems = Vec::new();
        if self.group.0 >= SIDE_LOGS {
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

/// Options for a node that runs a single Raft group.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The cluster name. Nodes with a different name are rejected.
    pub cluster_name: String,
    /// Addresses advertised to peers. Port 0 is replaced by the bound port.
    pub addresses: Vec<Address>,
    /// Addresses to listen on. If empty, the node listens on `addresses`.
    pub bind: Vec<Address>,
    /// The runtime that the node runs on. Default: the caller's.
    ///
    /// If it has its own threads, the node still stops when the caller's runtime shuts down. A socket transport runs on
    /// the runtime that it was created in, so create it inside [`NodeRuntime::enter`].
    pub runtime: Option<NodeRuntime>,
    /// The address that clients use to reach this node, included in leader redirects. May be empty.
    pub client_address: String,
    /// The way a node with an empty store bootstraps or joins its cluster.
    pub founding: BootstrapMode,
    /// The role to request with [`BootstrapMode::Join`]. Default: voter.
    pub join_role: JoinRole,
    /// The group number used in the store and the transport. Default: 1.
    pub group: GroupId,
    /// Replica options. The node fills in the ID, seed and boot nonce.
    pub replica: ReplicaOptions,
    /// Maximum number of queued peer messages. Further messages are dropped, which Raft tolerates. Default: 16,384.
    pub inbox_messages_max: usize,
    /// Maximum total size of queued peer messages. Default: 64 MiB.
    pub inbox_bytes_max: usize,
    /// Shutdown timeout for in-flight requests. Default: 2 s.
    pub shutdown_grace: Duration,
    /// Maximum number of events buffered for each observer. A slower observer loses the oldest. Default: 1,024.
    pub events_max: usize,
}

impl NodeOptions {
    /// Returns the default options, which listen on `addresses` and bootstrap a single-node cluster named
    /// `cluster_name`.
    pub fn new(cluster_name: impl Into<String>, addresses: Vec<Address>) -> NodeOptions {
        NodeOptions {
            cluster_name: cluster_name.into(),
            addresses,
            bind: Vec::new(),
            runtime: None,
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

    /// Validates the options, except for the addresses, and returns every problem. Startup fails with the first.
    pub fn problems(&self) -> Vec<Configuration> {
        let (process, group) = self.clone().split();
        [process.problems(), group.problems()].concat()
    }

    /// Splits the options into process and group options.
    pub(crate) fn split(self) -> (ProcessOptions, GroupOptions) {
        let process = ProcessOptions {
            cluster_name: self.cluster_name,
            addresses: self.addresses,
            bind: self.bind,
            runtime: self.runtime,
        };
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

/// Additional startup options.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct StartOptions {
    /// Timeout for bootstrapping or joining a cluster, and for resolving the node's own host name. Only the latter
    /// applies to an existing member. Default: none.
    pub bootstrap_timeout: Option<Duration>,
    /// Observers that also receive startup events.
    pub observers: Observers,
    /// Lets an operator inspect and steer the bootstrap while it waits for peers.
    pub control: BootstrapControl,
    /// Timeout for [`Group::propose`](crate::Group::propose). A command that times out may or may not take effect.
    /// Default: none.
    pub command_timeout: Option<Duration>,
    /// The node's metadata; see [`Group::set_metadata`](crate::Group::set_metadata). By default, the node keeps its
    /// current metadata.
    pub metadata: Option<Bytes>,
    /// The state machine's name, 1 to 128 bytes long. It is recorded in the store, and nodes with different names
    /// reject each other. Default: none.
    pub machine_name: Option<String>,
    /// The kind of state machine that wrote the existing data, for a store that has no
    /// [record](crate::recorded_machine) of it. The node checks and records it. By default, such data is opened
    /// unchecked and no record is written.
    pub inferred_machine: Option<MachineKind>,
    /// The node's disk reserve. Default: none.
    pub disk_reserve: Option<DiskReserve>,
    /// The node's [leader priority](crate::Group::set_leader_priority). Default: 0.
    pub leader_priority: u8,
    /// Idle time after which the group hibernates. Only [`Groups`](crate::Groups) can watch over hibernating groups,
    /// so a single node rejects this option. Default: never.
    pub hibernate_after: Option<Duration>,
    /// Whether a node without data replaces the member at its address, and whether this node allows that as the leader.
    /// Requires [`BootstrapMode::Peers`] or [`BootstrapMode::Join`] with another node. Default: `false`.
    pub replace_wiped: bool,
    /// Whether the log is dated and kept from the start, for an archive. The `coracle` crate sets it. Default: `false`.
    pub has_archive: bool,
    /// Tells whether the cluster has users. While it does, a node needs a peer certificate to add itself. The `coracle`
    /// crate sets it. Default: none.
    pub users: Option<UserSource>,
    /// Rejects the bytes that the state machine would not accept as a command, with the reason. The `coracle` crate
    /// sets it for typed state machines. Default: none.
    pub command_check: Option<CommandCheck>,
    /// Recognizes the commands that are runs. The `coracle` crate sets it for typed state machines. Default: none.
    pub run_length: Option<coracle_replica::RunLength>,
}

pub(crate) type CommandCheck = fn(&[u8]) -> Result<(), String>;

impl StartOptions {
    pub(crate) fn bootstrap_limit(&self) -> Duration {
        self.bootstrap_timeout.unwrap_or(Duration::MAX)
    }

    /// Checks that a node with these addresses would know whom to ask after it has lost its data.
    ///
    /// # Errors
    /// Fails if [`replace_wiped`](Self::replace_wiped) is set, but `mode` lists no other node.
    pub fn check_replacement(&self, mode: &BootstrapMode, own: &[Address]) -> Result<(), Configuration> {
        let has_other = |listed: &[Address]| listed.iter().any(|address| !own.contains(address));
        match mode {
            BootstrapMode::Peers(listed) | BootstrapMode::Join(listed) if has_other(listed) => Ok(()),
            _ if !self.replace_wiped => Ok(()),
            _ => {
                let what = "replacing wiped members requires another node in the list of peers or of members to join";
                Err(Configuration::Invalid { what: what.to_owned() })
            }
        }
    }

    /// Validates the options in isolation and returns every problem. Startup fails with the first.
    pub fn problems(&self) -> Vec<Configuration> {
        let mut problems = Vec::new();
        if self.command_timeout.is_some_and(|timeout| timeout.is_zero()) {
            problems.push(Configuration::Invalid { what: "the command timeout must be greater than zero".to_owned() });
        }
        if self.hibernate_after.is_some_and(|idle| idle.is_zero()) {
            let what = "hibernate_after must be greater than zero; use None to disable hibernation".to_owned();
            problems.push(Configuration::Invalid { what });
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
