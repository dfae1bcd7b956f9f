//! Settings of the Redis port.

use std::{fmt, sync::Arc};

use crate::access::Gate;

/// Options for [`serve`](crate::serve).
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

/// Status of the serving node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether the node is the leader. The leader garbage-collects the elements of deleted and expired collections.
    pub is_leader: bool,
    /// Fields for the `Raft` section of `INFO`.
    pub fields: Vec<(&'static str, String)>,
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
