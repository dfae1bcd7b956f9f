//! Redis port settings.

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use coracle_listener::Budget;

use crate::{access::Gate, discovery::Topology};

/// Options for [`serve`](crate::serve) and [`Server::options`](crate::Server::options).
#[derive(Clone)]
pub struct Options {
    /// Connection limit, 10,000 by default. At the limit, a new client evicts the longest-idle connection if that has
    /// been idle for 5 s, and is rejected otherwise.
    pub connections_max: usize,
    /// Returns the node's status. The default reports a leader with no `INFO` fields.
    pub status: Arc<dyn Fn() -> Status + Send + Sync>,
    /// Provides TLS and authentication. By default, connections are plaintext and every client has full access.
    pub gate: Option<Arc<dyn Gate>>,
}

/// The kind of Redis server that the Redis port presents to clients. Use the same mode on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// A single server with 16 databases, which refuses `CLUSTER` and `SENTINEL`.
    Standalone,
    /// A Redis Cluster with one shard and one database. Every node executes every command, without redirections.
    Cluster,
    /// A standalone server, a cluster and a Sentinel at once. Clients that detect the kind of server can guess wrong.
    Combined,
}

/// The kind of server that one port presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortKind {
    Standalone,
    Cluster,
    Combined,
    Sentinel,
}

impl PortKind {
    /// Returns the mode in `INFO` and `HELLO`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            PortKind::Standalone | PortKind::Combined => "standalone",
            PortKind::Cluster => "cluster",
            PortKind::Sentinel => "sentinel",
        }
    }

    /// Returns whether the port serves Cluster clients.
    pub(crate) fn has_cluster(self) -> bool {
        matches!(self, PortKind::Cluster | PortKind::Combined)
    }
}

/// The serving node's status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether the node is the leader. Only the leader converts collections and removes orphaned elements.
    pub is_leader: bool,
    /// Fields for the `Raft` section of `INFO`.
    pub fields: Vec<(&'static str, String)>,
}

/// The process's resource use, for `INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resources {
    /// Resident memory.
    pub memory_bytes: u64,
    /// CPU time in user mode.
    pub user_time: Duration,
    /// CPU time in the kernel.
    pub system_time: Duration,
    /// The machine's or container's memory.
    pub system_memory_bytes: u64,
    /// Whether writes fail because the disk is full.
    pub is_disk_full: bool,
}

/// Everything that a [`Server`](crate::Server) configures.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) options: Options,
    pub(crate) has_scripting: bool,
    pub(crate) mode: Option<Mode>,
    pub(crate) master_name: String,
    pub(crate) topology: Option<Arc<dyn Topology>>,
    pub(crate) resources: Arc<dyn Fn() -> Resources + Send + Sync>,
    pub(crate) budget: Budget,
    /// The Redis port's listen address.
    pub(crate) address: SocketAddr,
    pub(crate) sentinel_address: Option<SocketAddr>,
}

impl Setup {
    /// Returns the Redis port's kind.
    pub(crate) fn kind(&self) -> PortKind {
        match self.mode {
            None if self.sentinel_address.is_some() => PortKind::Standalone,
            None | Some(Mode::Combined) => PortKind::Combined,
            Some(Mode::Standalone) => PortKind::Standalone,
            Some(Mode::Cluster) => PortKind::Cluster,
        }
    }
}

impl From<Options> for Setup {
    fn from(options: Options) -> Setup {
        let master_name = "mymaster".to_owned();
        let resources = Arc::new(Resources::default);
        Setup {
            options,
            has_scripting: true,
            mode: None,
            master_name,
            topology: None,
            resources,
            budget: Budget::default(),
            address: (Ipv4Addr::UNSPECIFIED, 0).into(),
            sentinel_address: None,
        }
    }
}

impl Default for Options {
    fn default() -> Options {
        let status = || Status { is_leader: true, fields: Vec::new() };
        Options { connections_max: 10_000, status: Arc::new(status), gate: None }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("connections_max", &self.connections_max).finish_non_exhaustive()
    }
}
