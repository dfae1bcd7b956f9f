//! Redis port settings.

use std::{fmt, sync::Arc, time::Duration};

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
}

/// Everything that a [`Server`](crate::Server) configures.
pub(crate) struct Setup {
    pub(crate) options: Options,
    pub(crate) has_scripting: bool,
    pub(crate) master_name: String,
    pub(crate) topology: Option<Arc<dyn Topology>>,
    pub(crate) resources: Box<dyn Fn() -> Resources + Send + Sync>,
    pub(crate) budget: Budget,
    /// The listener's port.
    pub(crate) port: u16,
}

impl From<Options> for Setup {
    fn from(options: Options) -> Setup {
        let (master_name, resources) = ("mymaster".to_owned(), Box::new(Resources::default));
        Setup {
            options,
            has_scripting: true,
            master_name,
            topology: None,
            resources,
            budget: Budget::default(),
            port: 0,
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
