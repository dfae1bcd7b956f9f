//! Errors from typed commands and queries.

use coracle_core::{Index, NodeId};

/// An error from a local or remote handle. The handle retries temporary failures, so it returns an error
/// only if that is permanent or the timeout has expired.
///
/// A command had no effect, unless the error is [`Unknown`](TypedError::Unknown) or [`Reply`](TypedError::Reply).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TypedError {
    /// The node runs a different state machine.
    #[error("state machine mismatch: requested {expected}, but the node runs {found}")]
    WrongMachine {
        /// The requested type.
        expected: &'static str,
        /// The node's state machine.
        found: &'static str,
    },
    /// No leader or quorum accepted the request before the timeout. Check that a majority of nodes is running and
    /// has disk space.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The command may have taken effect, or may still do so, but at most once. Proposing it again creates a new
    /// command, so query the state first.
    #[error("command outcome is unknown: {0}")]
    Unknown(String),
    /// The command requires a version that not all members support.
    #[error(
        "command requires version {version}, but member {node} is only known to support version {supported}; upgrade or remove it, or release a held cluster format"
    )]
    UnsupportedVersion {
        /// The command's version.
        version: u32,
        /// The highest version that the cluster accepts.
        supported: u32,
        /// A member that lacks support.
        node: NodeId,
    },
    /// The encoded command is too large.
    #[error("command too large: {got} bytes, maximum {max} (command_bytes_max)")]
    TooLarge {
        /// Maximum size in bytes.
        max: u64,
        /// Size of the command in bytes.
        got: u64,
    },
    /// The request has exceeded a limit of [tables](crate::tables), and has changed nothing.
    #[error("{0}")]
    Limit(String),
    /// The command would have made the tables larger than their quota, and has changed nothing. Commands that do not
    /// grow them still work.
    #[error("quota exceeded: the tables would have {size} bytes, maximum {quota}; delete rows, or raise the quota")]
    QuotaExceeded {
        /// The quota in bytes.
        quota: u64,
        /// The size that the command would have led to.
        size: u64,
    },
    /// The command would have made the tables larger while most disks are at their reserve, and has changed nothing.
    /// Commands that do not grow them still work.
    #[error("not enough disk space on a majority of the nodes; delete rows, or enlarge the disks")]
    LowSpace,
    /// A command, query or answer could not be serialized or deserialized.
    #[error("{0}")]
    Codec(String),
    /// The command took effect, but its reply could not be serialized or deserialized.
    #[error("the command took effect, but its reply is unavailable: {0}")]
    Reply(String),
    /// The query panicked, or the external state failed it.
    #[error("{0}")]
    Query(String),
    /// A subscription's next command is no longer available on this node.
    #[error("index {requested} has been compacted; subscribe from index {first_available} or later")]
    Compacted {
        /// The index that the subscription needed next.
        requested: Index,
        /// The first index that is still available.
        first_available: Index,
    },
    /// The node was shut down, or its storage has failed. Use another node.
    #[error("the node has stopped; Node::stopped returns the reason")]
    Stopped,
    /// An operator has [skipped](crate::Typed::skip_entry) the command.
    #[error("the command was skipped")]
    Skipped,
    /// The state machine has stopped the node or suspended its replica for this reason, such as a panic or a command
    /// that it cannot decode. Use another node.
    #[error("this node's state machine has stopped: {0}")]
    Failed(String),
    /// The command is retired, or no node accepts a remote request: the nodes do not serve this state machine, or their
    /// release cannot decode the request without changing its meaning.
    #[error("request refused: {0}")]
    Refused(String),
    /// A remote client has no valid credentials, or its user may not send this request.
    #[error("{0}")]
    Denied(String),
    /// A remote client's nodes now belong to another cluster, as after a restore or recovery, and no node of its own
    /// cluster responds. Acknowledged commands may be lost. Connect a new client to use the new cluster.
    #[error("the cluster has changed: {0}; connect a new client")]
    ClusterChanged(String),
}

impl TypedError {
    /// Returns `true` if the request had no effect and may succeed when retried on this node.
    pub fn is_retryable(&self) -> bool {
        matches!(self, TypedError::Unavailable(_))
    }

    /// Returns `true` if the command may or may not take effect.
    pub fn has_unknown_outcome(&self) -> bool {
        matches!(self, TypedError::Unknown(_))
    }
}
