//! Startup errors and stop reasons.

use std::{path::PathBuf, time::Duration};

use coracle_core::{ConfigError, GroupId};
use coracle_replica::{FoundingRefusal, JoinRefusal};
use coracle_storage::{MachineId, MachineKind, StorageError};
use coracle_transport::TransportError;

/// Error from starting a node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The options are invalid or do not match the store.
    #[error(transparent)]
    Configuration(#[from] Configuration),
    /// The listed peers cannot bootstrap a cluster with this node.
    #[error(transparent)]
    Refused(#[from] FoundingRefusal),
    /// The cluster rejected this node.
    #[error(transparent)]
    NotTakenIn(#[from] JoinRefusal),
    /// The node did not bootstrap or join a cluster within the bootstrap timeout.
    #[error("timed out after {timeout:?} waiting to bootstrap or join a cluster: {reason}")]
    BootstrapTimeout {
        /// The timeout.
        timeout: Duration,
        /// Addresses of the nodes that did not respond.
        missing: Vec<String>,
        /// The condition that the node was waiting for.
        reason: String,
    },
    /// The store failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The transport failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The process that hosts the groups was shut down.
    #[error("cannot start a group: the process has been shut down")]
    Closed,
    /// The operating system could not provide a thread or random numbers.
    #[error("{what}: {source}")]
    Environment {
        /// The operation that failed.
        what: &'static str,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The node stopped while it was replacing a wiped member.
    #[error("the node stopped before it had replaced the member at its address: {0}")]
    Stopped(StopReason),
    /// The node has stopped earlier because its store had lost acknowledged writes, so it must not vote again.
    #[error(
        "this node has lost writes that it acknowledged, as recorded in {place}; replace it with a node on empty storage, or recover the cluster if the other members have no quorum"
    )]
    LostWrites {
        /// The record's location.
        place: String,
        /// The recorded description, which may be empty.
        note: String,
    },
}

/// A problem with a node's configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Configuration {
    /// The store belongs to a cluster with a different name.
    #[error(
        "cluster name mismatch: the store belongs to \"{found}\", but the node is configured for \"{expected}\"; use a separate directory for each cluster"
    )]
    ClusterName {
        /// The cluster name in the store.
        found: String,
        /// The configured cluster name.
        expected: String,
    },
    /// The store was created by a different storage engine.
    #[error("storage engine mismatch: the store was created by \"{found}\" and cannot be opened with \"{expected}\"")]
    Engine {
        /// The engine that created the store.
        found: String,
        /// The engine that tried to open it.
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
        /// This node's state machine.
        expected: MachineId,
    },
    /// The store has a log but no identity.
    #[error("the store has a log but no identity: it is corrupt or was copied incompletely")]
    IdentityMissing,
    /// The store or the adjacent `NAME.part` directory holds a partly restored backup.
    #[error("incomplete restore: restoring a backup into this store failed or was interrupted; run the restore again")]
    RestoreIncomplete,
    /// `coracle recover` was interrupted while it was replacing the store's directory.
    #[error("incomplete recovery: `coracle recover` was interrupted in {}; run it again", directory.display())]
    RecoveryIncomplete {
        /// The store's directory.
        directory: PathBuf,
    },
    /// The store's identity and its log belong to different clusters.
    #[error(
        "cluster ID mismatch: the store's identity has {identity}, but its log has {log}; if a recovery was interrupted, run it again"
    )]
    ClusterId {
        /// The cluster ID in the identity.
        identity: String,
        /// The cluster ID in the log.
        log: String,
    },
    /// The log's initial membership does not include this node.
    #[error("node {node} is not in the log's initial membership: the store's identity or log belongs to another node")]
    NotInLog {
        /// The node ID in the identity.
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
        /// The option, its value and what was expected.
        what: String,
    },
    /// The process already hosts the group.
    #[error("this process already hosts group {group}")]
    GroupTaken {
        /// The group.
        group: GroupId,
    },
    /// The group has stopped, but some of its storage operations may still be running.
    #[error("group {group} stopped with storage operations still pending; restart the process to start it again")]
    GroupLeftBehind {
        /// The group.
        group: GroupId,
    },
    /// The group number is out of range.
    #[error("group {group} is out of range: expected less than 2^63")]
    GroupOutOfRange {
        /// The group.
        group: GroupId,
    },
    /// The process already hosts the maximum number of groups.
    #[error("too many groups: a process can host at most {max}")]
    TooManyGroups {
        /// The maximum.
        max: usize,
    },
    /// The group's replica was deleted, and the options do not ask to join the group again.
    #[error(
        "the replica of group {group} was deleted from this process; start it with `join` or `standby` to rejoin, or use another number for a new group"
    )]
    ReplicaDeleted {
        /// The group.
        group: GroupId,
    },
    /// Deleting the group's replica failed halfway.
    #[error("the replica of group {group} is partly deleted; call `Groups::delete_replica` to finish")]
    DeletionUnfinished {
        /// The group.
        group: GroupId,
    },
    /// The replica options are invalid.
    #[error(transparent)]
    Replica(#[from] ConfigError),
}

/// Describes how to start a node on data that belongs to `found`.
fn machine_fix(found: &MachineId, expected: &MachineId) -> &'static str {
    match found.kind {
        kind if kind == expected.kind => "set the same name with Builder::state_machine_name",
        MachineKind::KeyValue => {
            "start the node without Builder::state_machine, forward StateMachine::roles if yours wraps LevelMachine"
        }
        _ => "start the application that wrote the data, with its Builder::state_machine",
    }
}

/// The reason a node stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StopReason {
    /// The node was shut down.
    #[error("the node was shut down")]
    Shutdown,
    /// Storage failed.
    #[error("storage failed: {0}")]
    Storage(String),
    /// The data is corrupt, or acknowledged writes are missing from it.
    #[error("damaged data: {0}")]
    Damaged(String),
    /// An internal error occurred.
    #[error("internal error: {0}")]
    Internal(String),
    /// The state machine panicked, or cannot use a committed entry. The stored data is intact.
    #[error("{0}")]
    Application(String),
}

impl StopReason {
    /// Returns the kind of reason, for readers other than the operator. The full text quotes the storage engine or the
    /// state machine.
    pub fn summary(&self) -> &'static str {
        match self {
            StopReason::Shutdown => "the node was shut down",
            StopReason::Storage(_) => coracle_storage::internal::STORAGE_FAILED,
            StopReason::Damaged(_) => "damaged data; see the node's log",
            StopReason::Internal(_) => "internal error; see the node's log",
            StopReason::Application(_) => "the state machine failed; see the node's log",
        }
    }
}
