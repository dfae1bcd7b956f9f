//! Errors of storage operations.

use coracle_core::Index;

use crate::lock_file;

/// Result type for storage operations.
pub type Result<T> = std::result::Result<T, StorageError>;

/// Error returned by storage operations.
///
/// Its text is logged, so it must not contain keys, values or credentials. Clients never receive it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// An operating system or engine call failed. After a failed write or sync, the store rejects all further writes.
    #[error("{operation}: {source}")]
    Io {
        /// Operation that failed, and its target.
        operation: String,
        /// Cause of the failure.
        source: std::io::Error,
    },
    /// The store is out of space. Nothing was written, and the write can be retried later.
    #[error("no space left in {place}: {needed} bytes needed")]
    Full {
        /// Location that ran out of space.
        place: String,
        /// Number of bytes that the write needs.
        needed: u64,
    },
    /// Stored data differs from what was written.
    #[error("damaged data in {place}: {what}")]
    Damaged {
        /// Location of the damage.
        place: String,
        /// Description of the damage.
        what: String,
    },
    /// A remote store has lost writes that it acknowledged. The log is incomplete, not just shorter.
    #[error("{place} lost acknowledged writes: {what}")]
    Lost {
        /// Location of the store.
        place: String,
        /// Description of the missing writes.
        what: String,
    },
    /// The store is in use. For a directory, the message names the process holding it, which may be the current one.
    #[error("{place} is in use by {}", lock_file::describe_holder(.place))]
    Locked {
        /// Location of the store.
        place: String,
    },
    /// The store was created by another engine or a newer version.
    #[error("{place} was created by {found}, expected {expected}")]
    Engine {
        /// Location of the store.
        place: String,
        /// Engine that created the store.
        found: String,
        /// Engine that tried to open the store.
        expected: String,
    },
    /// The request is invalid, for example because it would leave a gap in the log or exceeds a limit.
    #[error("invalid storage request: {0}")]
    Invalid(String),
    /// The store stopped after an earlier error, or was closed.
    #[error("the store has stopped: {0}")]
    Stopped(String),
    /// The requested entries were compacted.
    #[error("entries up to index {base} have been compacted")]
    Compacted {
        /// Index of the last compacted entry.
        base: Index,
    },
    /// The state machine refuses a snapshot, because compacting the log behind it would lose data. The replica keeps
    /// its log, and tries again later.
    #[error("{0}")]
    SnapshotRefused(String),
    /// The application's code panicked, or cannot use a committed entry. The stored data is intact.
    #[error("{0}")]
    Application(String),
    /// The state machine cannot apply an entry or install a snapshot without losing data, or its state is known to be
    /// wrong. The replica makes no further calls and serves no requests, but stores entries and votes until it
    /// restarts.
    #[error("{0}")]
    Suspended(String),
}

impl StorageError {
    /// Returns whether stored data was damaged or lost. Other errors mean that the storage is currently unavailable.
    pub fn is_damage(&self) -> bool {
        matches!(self, StorageError::Damaged { .. } | StorageError::Lost { .. })
    }

    /// Creates an error for a failed operating system or engine call.
    pub fn io(operation: impl Into<String>, source: std::io::Error) -> StorageError {
        StorageError::Io { operation: operation.into(), source }
    }

    /// Creates the error that [`Store::set_cluster`](crate::Store::set_cluster) returns if the store has no identity.
    pub fn no_identity() -> StorageError {
        StorageError::Invalid("cannot record a cluster ID: the store has no identity yet".into())
    }

    /// Creates an error for damaged data.
    pub fn damaged(place: impl Into<String>, what: impl Into<String>) -> StorageError {
        StorageError::Damaged { place: place.into(), what: what.into() }
    }
}

/// Returns the message of a caught panic.
pub fn panic_message(payload: &(dyn std::any::Any + Send)) -> &str {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}
