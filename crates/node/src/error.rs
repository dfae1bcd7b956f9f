//! Errors of a node's start, and reasons for its end.

use std::time::Duration;

use coracle_core::{ConfigError, GroupId};
use coracle_replica::{FoundingRefusal, JoinRefusal};
use coracle_storage::{MachineId, MachineKind, StorageError};
use coracle_transport::TransportError;

/// Reasons why a node does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The options are invalid, or contradict the store.
    #[error(transparent)]
    Configuration(#[from] Configuration),
    /// The listed peers cannot bootstrap a cluster with this node.
    #[error(transparent)]
    Refused(#[from] FoundingRefusal),
    /// The cluster refuses to accept this node.
    #[error(transparent)]
    NotTakenIn(#[from] JoinRefusal),
    /// The node was not part of a cluster within its bootstrap timeout.
    #[error("the node has no cluster after {timeout:?}: {reason}")]
    BootstrapTimeout {
        /// The timeout.
        timeout: Duration,
        /// Addresses of the nodes whose answers are missing.
        missing: Vec<String>,
        /// Description of the missing answers.
        reason: String,
    },
    /// The store failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The transport failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The process that hosts the groups was shut down.
    #[error("the process is shut down: no group can be started in it")]
    Closed,
    /// The operating system refused a thread or random numbers.
    #[error("{what}: {source}")]
    Environment {
        /// The attempted operation.
        what: &'static str,
        /// The cause.
        source: std::io::Error,
    },
}

/// Problems with the options of a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Configuration {
    /// The store belongs to a cluster of another name.
    #[error(
        "the store belongs to cluster \"{found}\", the options name \"{expected}\": use a separate directory for each cluster"
    )]
    ClusterName {
        /// The cluster's name in the store.
        found: String,
        /// The cluster's name in the options.
        expected: String,
    },
    /// Another engine created the store.
    #[error("the store was created by the engine \"{found}\", and cannot be opened by \"{expected}\"")]
    Engine {
        /// The engine that created the store.
        found: String,
        /// The engine that opens the store.
        expected: &'static str,
    },
    /// The group's data belongs to a different state machine.
    #[error(
        "state machine mismatch: the data of group {group} belongs to {found}, but this node runs {expected}; {}, or use different storage",
        machine_fix(found, expected)
    )]
    StateMachine {
        /// The group.
        group: GroupId,
        /// The state machine that owns the data.
        found: MachineId,
        /// The state machine of this node.
        expected: MachineId,
    },
    /// The store has a log but no identity.
    #[error("the store has a log but no identity: it is damaged, or an incomplete copy")]
    IdentityMissing,
    /// The store has no identity, and a part of a backup is in it, or in the directory `NAME.part` beside it.
    #[error("the restore of a backup into this store was interrupted or has failed")]
    RestoreIncomplete,
    /// The store's identity and its log name different clusters.
    #[error("the store's identity names cluster {identity}, its log names cluster {log}")]
    ClusterId {
        /// The cluster's ID in the identity.
        identity: String,
        /// The cluster's ID in the log.
        log: String,
    },
    /// The first membership in the log does not list the node.
    #[error(
        "the first membership in the log does not list node {node}: the store's identity or its log belongs to another node"
    )]
    NotInLog {
        /// The node's ID in the identity.
        node: String,
    },
    /// A required option is empty.
    #[error("{what} must not be empty")]
    Empty {
        /// The option.
        what: &'static str,
    },
    /// An option is out of range.
    #[error("{what}")]
    Invalid {
        /// The option, its value and the expected one.
        what: String,
    },
    /// The process hosts the group already.
    #[error("this process already hosts group {group}")]
    GroupTaken {
        /// The group.
        group: GroupId,
    },
    /// The group has ended, but some of its storage work may still be carried out.
    #[error(
        "group {group} has ended in this process before its storage work was finished: start the group in a new process"
    )]
    GroupLeftBehind {
        /// The group.
        group: GroupId,
    },
    /// The group's number is out of range.
    #[error("group {group} is out of range: expected less than 2^63")]
    GroupOutOfRange {
        /// The group.
        group: GroupId,
    },
    /// The process hosts the maximum number of groups.
    #[error("a process hosts at most {max} groups")]
    TooManyGroups {
        /// The maximum.
        max: usize,
    },
    /// The replica's options are invalid.
    #[error(transparent)]
    Replica(#[from] ConfigError),
}

/// Describes how to start a node on data that belongs to `found`.
fn machine_fix(found: &MachineId, expected: &MachineId) -> &'static str {
    match found.kind {
        kind if kind == expected.kind => "set the same name with Builder::state_machine_name",
        MachineKind::KeyValue => {
            "start the node without Builder::state_machine, forward StateMachine::kind if yours wraps LevelMachine"
        }
        _ => "start the application that wrote the data, with its Builder::state_machine",
    }
}

/// Reasons why a node has stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StopReason {
    /// The node was shut down.
    #[error("the node was shut down")]
    Shutdown,
    /// The storage failed.
    #[error("storage failed: {0}")]
    Storage(String),
    /// The data is damaged, or lacks what the node has acknowledged.
    #[error("damaged data: {0}")]
    Damaged(String),
    /// An internal error.
    #[error("internal error: {0}")]
    Internal(String),
}
