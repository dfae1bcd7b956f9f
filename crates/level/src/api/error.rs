//! The error of all operations on the store.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{LeaseId, Revision, SessionId};

/// Error of an operation on the store.
///
/// Each variant says whether a write may have taken effect, and what the caller can do.
/// [`is_retryable`](Error::is_retryable) and [`has_unknown_outcome`](Error::has_unknown_outcome) answer this for all variants.
/// [`Level`](crate::Level) retries by itself, so its errors are permanent or come after its deadline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request exceeds a limit, and had no effect.
    /// Make it smaller, or raise the limit if it is configurable.
    #[error("{limit} is limited to {max}: got {got}")]
    LimitExceeded {
        /// Name of the limit.
        limit: String,
        /// Value of the limit.
        max: u64,
        /// Value in the request.
        got: u64,
    },
    /// The value to increment is not a 64-bit decimal integer, or the sum does not fit into one. The whole transaction had no effect.
    /// Write an integer to the key first.
    #[error("the value of \"{key}\" is not a 64-bit decimal integer, or the sum does not fit into one")]
    NotAnInteger {
        /// The key, with non-printable bytes escaped; a long one is cut.
        key: String,
    },
    /// The session is unknown or expired, so the write may have taken effect earlier.
    /// Read the affected keys before you repeat the write, in a new session. [`Level`](crate::Level) opens one for its next write.
    #[error("session {0} is unknown or expired: the outcome of the write is unknown")]
    SessionExpired(SessionId),
    /// The revision cannot be read any more: its snapshot was released or expired, or its node restarted or does not answer.
    /// Take a new snapshot, or start the scan again.
    #[error("revision {0} is no longer available: take a new snapshot, or start the scan again")]
    SnapshotGone(Revision),
    /// The node is not the leader and could not forward the request, which had no effect.
    /// Retry it, at the leader if its address is known.
    #[error("the node is not the leader{}", .leader.as_ref().map(|l| format!("; the leader's client address is {l}")).unwrap_or_default())]
    NotLeader {
        /// Client address of the leader, if known.
        leader: Option<String>,
    },
    /// No node, no leader or no majority answered in time. The request had no effect.
    /// Retry it later, and check that a majority of the nodes is running.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// A queue of the node is full. The request had no effect.
    /// Retry it after the given time, and send fewer requests at once.
    #[error("the node is busy: retry in {} ms", .retry_after.as_millis())]
    Busy {
        /// Time to wait before the next attempt.
        retry_after: Duration,
    },
    /// The write may have taken effect, or may still do so.
    /// Read the affected keys before you repeat it. With the same [`IdempotencyKey`](crate::IdempotencyKey) key, repeating it is always safe.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// The handle or the node is closed. The request had no effect.
    /// Open a new handle, or ask another node.
    #[error("the handle or the node is closed")]
    Closed,
    /// The request or the response is invalid for the other side. The request had no effect.
    /// Retrying does not help: check the address, and that the versions of client and server fit.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// The disk of a node is full; the text names the place. The request had no effect.
    /// Free some space, then retry the request.
    #[error("{0}")]
    NoSpace(String),
    /// The store does not support the operation; the text says why. The request had no effect.
    /// A cluster supports conditional transactions, expiry, leases, pins and watches once all its members run a version that does.
    #[error("not supported: {0}")]
    Unsupported(String),
    /// The lease has expired or never existed. The whole transaction had no effect.
    ///
    /// A renewal also fails with this error if the lease's owner was removed, or can no longer write all of its keys.
    /// Grant a new lease.
    #[error("lease {0} has expired or never existed")]
    LeaseExpired(LeaseId),
    /// The node no longer has the changes after the revision at which the watch should begin.
    /// Read the watched keys again, and begin a watch after the revision of that read.
    #[error("the changes after revision {after} are gone: the node has those after revision {oldest}")]
    Compacted {
        /// Revision at which the watch should begin.
        after: Revision,
        /// Lowest revision at which a watch can begin.
        oldest: Revision,
    },
    /// A key or value does not fit its [`Codec`](crate::Codec); the text says why. The request had no effect.
    /// Open the sublevel with the types that have written it.
    #[error("{0}")]
    Codec(String),
    /// The name of a sublevel has a character that such names cannot have. No request was made.
    /// Use ASCII characters from `#` to `~`.
    #[error("\"{}\" is no name of a sublevel: expected ASCII characters from # to ~", .0.escape_debug())]
    InvalidName(String),
    /// A hook or the function of a transaction has rejected the write, for the reason in the text. The write had no effect.
    #[error("{0}")]
    Rejected(String),
    /// Other writes have changed what a transaction had read, in each of its attempts until the deadline. The transaction had no effect.
    /// Retry it later, or let it read fewer keys.
    #[error("other writes have changed what the transaction had read")]
    Conflict,
    /// The client has not logged in, or its user, password, token or certificate is not valid. The request had no effect.
    /// Log in with valid credentials.
    #[error("not logged in: {0}")]
    Unauthenticated(String),
    /// The roles of the user do not allow the request, which had no effect.
    /// Use another user, or ask an admin for a role.
    #[error("permission denied: {0}")]
    PermissionDenied(String),
    /// The write would grow the data beyond the cluster's quota, and had no effect.
    /// Delete keys, or ask an admin to raise the quota.
    #[error("quota exceeded: the write would grow the data to {size} bytes, and the quota is {quota} bytes")]
    QuotaExceeded {
        /// The quota in bytes.
        quota: u64,
        /// Data size in bytes that the write would have led to.
        size: u64,
    },
    /// No majority of the voters has disk space left beyond its reserve, so the leader refused a write that may grow the data. The write had no effect.
    /// Delete keys, or add disk space.
    #[error("no space left: too many nodes are down to their disk reserve, so writes that add data are refused")]
    LowSpace,
}

/// Result of an operation on the store.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Returns whether the same request may succeed later. The failed one had no effect, so a retry is safe.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Error::NotLeader { .. } | Error::Unavailable(_) | Error::Busy { .. } | Error::NoSpace(_) | Error::Conflict
        )
    }

    /// Returns whether the write may have taken effect, or may still do so. After any other error it had no effect.
    pub fn has_unknown_outcome(&self) -> bool {
        matches!(self, Error::Unknown(_) | Error::SessionExpired(_))
    }

    /// Returns the error for an optional feature that a store lacks.
    pub(crate) fn not_implemented(feature: &str) -> Error {
        Error::Unsupported(format!("this store does not implement {feature}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_their_effect() {
        let text = || "x".to_owned();
        for (error, is_retryable, has_unknown_outcome) in [
            (Error::LimitExceeded { limit: text(), max: 1, got: 2 }, false, false),
            (Error::NotAnInteger { key: text() }, false, false),
            (Error::SessionExpired(SessionId(1)), false, true),
            (Error::SnapshotGone(Revision(1)), false, false),
            (Error::NotLeader { leader: None }, true, false),
            (Error::Unavailable(text()), true, false),
            (Error::Busy { retry_after: Duration::ZERO }, true, false),
            (Error::Unknown(text()), false, true),
            (Error::Closed, false, false),
            (Error::Protocol(text()), false, false),
            (Error::NoSpace(text()), true, false),
            (Error::Unsupported(text()), false, false),
            (Error::LeaseExpired(LeaseId(1)), false, false),
            (Error::Compacted { after: Revision(1), oldest: Revision(2) }, false, false),
            (Error::Codec(text()), false, false),
            (Error::InvalidName(text()), false, false),
            (Error::Rejected(text()), false, false),
            (Error::Conflict, true, false),
            (Error::Unauthenticated(text()), false, false),
            (Error::PermissionDenied(text()), false, false),
            (Error::QuotaExceeded { quota: 1, size: 2 }, false, false),
            (Error::LowSpace, false, false),
        ] {
            assert_eq!(
                (error.is_retryable(), error.has_unknown_outcome()),
                (is_retryable, has_unknown_outcome),
                "{error}"
            );
        }
    }

    #[test]
    fn messages_show_plain_numbers() {
        let gone = Error::SnapshotGone(Revision(4)).to_string();
        assert!(gone.starts_with("revision 4 is"), "{gone}");
        let expired = Error::SessionExpired(SessionId(5)).to_string();
        assert!(expired.starts_with("session 5 is"), "{expired}");
    }
}
