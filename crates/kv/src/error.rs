//! The error type for all store operations.

use std::time::Duration;

use coracle_tables::session::{SESSION_PENDING, SESSION_PENDING_BYTES};
use serde::{Deserialize, Serialize};

use crate::{LeaseId, Revision, SessionId};

/// The state machine's reasons for rejecting a request in an older cluster format. They are replicated results, so they
/// never change, although some name format numbers that no cluster uses.
#[expect(missing_docs, reason = "the texts say it all")]
pub mod unsupported {
    pub const UPDATES: &str = "the cluster has format 1: conditional updates, expiry, leases, pins, lookups and watches need format 2, to which it switches once all members run a version that supports it";
    pub const USERS: &str =
        "users need cluster format 3, to which the cluster switches once all members run a version that supports it";
    pub const PROCEDURES: &str = "procedures require cluster format 7; upgrade all members";
    pub const HISTORY: &str = "the request requires cluster format 8; upgrade all members";
    pub const ACCOUNTS: &str = "this change requires cluster format 9; upgrade all members";
    pub const FIRST_LAYOUT: &str = "cannot write a Redis collection in the layout from before cluster format 7; \
                                    use the Redis port or a current version of `coracle load`";
    /// Follows [`FIRST_LAYOUT`] from cluster format 15 on, which tells `coracle load` that heads may hold elements.
    pub const PACKED_LAYOUT: &str = " (cluster format 15 or later)";
}

/// An error from a key-value operation.
///
/// Use [`is_retryable`](Error::is_retryable) and [`has_unknown_outcome`](Error::has_unknown_outcome) to decide what to
/// do next. Only [`Unknown`](Error::Unknown) and [`SessionExpired`](Error::SessionExpired) leave a write in doubt;
/// after any other error, the request had no effect. `Level` retries automatically, so it returns an
/// error only if it is permanent or the deadline has passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request exceeds a limit. Make the request smaller, or raise the limit if it is configurable.
    #[error("{}", describe_limit(.limit, *.max, *.got))]
    LimitExceeded {
        /// Limit name, such as `key_bytes_max`.
        limit: String,
        /// The allowed maximum.
        max: u64,
        /// The requested amount.
        got: u64,
    },
    /// An increment found a value that is not a 64-bit decimal integer, or would overflow. The whole transaction is
    /// rolled back. Write an integer to the key first.
    #[error("cannot increment \"{key}\": value is not a 64-bit decimal integer or would overflow")]
    NotAnInteger {
        /// The key, with non-printable bytes escaped. Long keys are truncated.
        key: String,
    },
    /// The session is unknown or has expired, so an earlier attempt may have been applied. Read the affected keys
    /// before retrying in a new session. `Level` opens a new session for its next write.
    #[error("session {0} has expired; the write may or may not have been applied")]
    SessionExpired(SessionId),
    /// The revision is no longer readable: its snapshot was released or expired, or its node restarted or is
    /// unreachable. Take a new snapshot or restart the scan.
    #[error("revision {0} is no longer available; take a new snapshot or restart the scan")]
    SnapshotGone(Revision),
    /// The node is not the leader and could not forward the request. Retry, on the leader if its address is known.
    #[error("not the leader{}", .leader.as_ref().map(|l| format!("; the leader is at {l}")).unwrap_or_default())]
    NotLeader {
        /// The leader's client address, if known.
        leader: Option<String>,
    },
    /// No node, leader or quorum responded in time. Retry later, and check that a majority of nodes is running.
    #[error("unavailable: {}", reword(.0))]
    Unavailable(String),
    /// The node is overloaded. Retry after the given delay, with fewer concurrent requests.
    #[error("node is busy; retry in {} ms", .retry_after.as_millis())]
    Busy {
        /// Delay before the next attempt.
        retry_after: Duration,
    },
    /// The write may have been applied, or may be applied later. Read the affected keys before retrying. A retry with
    /// the same [`IdempotencyKey`](crate::IdempotencyKey) is always safe.
    #[error("write outcome is unknown: {0}")]
    Unknown(String),
    /// The handle is closed or the node has shut down. Open a new handle or use another node.
    #[error("handle is closed or node has shut down")]
    Closed,
    /// The request or response is invalid.
    /// Retrying does not help: check the address, and that the client and server versions are compatible.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// A node's disk is full. The message says where. Free some space, then retry.
    #[error("{0}")]
    NoSpace(String),
    /// The store does not support the operation. The message says why. A cluster supports conditional transactions,
    /// TTLs, leases, pins and watches once every member runs a version that does.
    #[error("not supported: {}", reword(.0))]
    Unsupported(String),
    /// The lease has expired or never existed. The whole transaction is rolled back. Grant a new lease.
    ///
    /// A keep-alive also fails with this error if the lease's owner was removed or lost write access to one of its
    /// keys.
    #[error("lease {0} not found or expired")]
    LeaseExpired(LeaseId),
    /// The watch's start revision has been compacted. Read the watched keys again, then watch from that read's
    /// revision.
    #[error("revision {after} has been compacted; watch from revision {oldest} or later")]
    Compacted {
        /// The requested start revision.
        after: Revision,
        /// The oldest revision that a watch can start from.
        oldest: Revision,
    },
    /// A key or value could not be encoded or decoded by its `Codec`.
    /// Open the sublevel with the types it was written with.
    #[error("{0}")]
    Codec(String),
    /// A sublevel name contains an invalid character. Use ASCII characters from `#` to `~`.
    #[error("invalid sublevel name \"{}\"; use ASCII characters from # to ~", .0.escape_debug())]
    InvalidName(String),
    /// A hook, a transaction closure or the store rejected the write, for the given reason.
    #[error("{}", reword(.0))]
    Rejected(String),
    /// Every attempt at a transaction conflicted with another write until the deadline. Retry later, or read fewer
    /// keys.
    #[error("transaction conflict: a key it read was modified")]
    Conflict,
    /// The client sent no credentials, or its user name, password, token or certificate is invalid.
    #[error("authentication failed: {}", reword(.0))]
    Unauthenticated(String),
    /// The user's roles do not allow the request. Use another user, or ask an admin to grant a role.
    #[error("permission denied: {}", reword(.0))]
    PermissionDenied(String),
    /// The write would exceed the cluster's storage quota. Delete keys, or ask an admin to raise the quota.
    #[error(
        "quota exceeded: the write would grow the data to {size} bytes, maximum {quota}; delete keys or raise the quota"
    )]
    QuotaExceeded {
        /// The quota in bytes.
        quota: u64,
        /// The data size in bytes if the write had been applied.
        size: u64,
    },
    /// Too many voters are down to their disk reserve to form a quorum, so the leader rejects writes that may add data.
    /// Delete keys or add disk space.
    #[error("no space left: too many nodes are down to their disk reserve; delete keys or add disk space")]
    LowSpace,
}

/// The result of a key-value operation.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Returns `true` if the request had no effect and may succeed when retried.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Error::NotLeader { .. } | Error::Unavailable(_) | Error::Busy { .. } | Error::NoSpace(_) | Error::Conflict
        )
    }

    /// Returns `true` if the write may have been applied, or may be applied later. After any other error it had no
    /// effect.
    pub fn has_unknown_outcome(&self) -> bool {
        matches!(self, Error::Unknown(_) | Error::SessionExpired(_))
    }

    /// Returns whether a write was rejected because its session has no room to cache the response.
    pub fn is_session_full(&self) -> bool {
        matches!(self, Error::LimitExceeded { limit, .. } if limit == SESSION_PENDING || limit == SESSION_PENDING_BYTES)
    }

    /// Returns the error for an optional feature that a store lacks.
    pub fn not_implemented(feature: &str) -> Error {
        Error::Unsupported(format!("this store does not implement {feature}"))
    }
}

/// Returns whether a request is unsupported only until the cluster switches to a later format.
///
/// The error has no field for its cause, and released nodes store its text, so every such reason must name the format.
pub fn needs_later_format(error: &Error) -> bool {
    matches!(error, Error::Unsupported(why) if reword(why).contains("format"))
}

/// Formats a limit error. If several limits could be meant, it includes the name so that users can look it up.
fn describe_limit(limit: &str, max: u64, got: u64) -> String {
    let (problem, unit) = match limit {
        "key_bytes_max" => return format!("key too large: {got} bytes, maximum {max}"),
        "value_bytes_max" => return format!("value too large: {got} bytes, maximum {max}"),
        "ttl_ms_max" | "pin_ms_max" => return format!("TTL too long: {got} ms, maximum {max}"),
        "ttl_ms_min" | "pin_ms_min" => return format!("TTL too short: minimum {max} ms"),
        "client_memory" => {
            return format!(
                "request needs too much memory: over {max} bytes (client_memory); read less, or raise --client-memory"
            );
        }
        "batch_bytes_max" | "command_bytes_max" => ("request too large", " bytes"),
        "answer_bytes_max" => ("response too large", " bytes"),
        "read_bytes_max" => ("request reads too much data", " bytes"),
        "batch_ops_max" => ("too many operations", ""),
        "checked_keys_max" | "cleared_keys_max" | "counted_keys_max" => ("too many keys in range", ""),
        "expiring_keys_max" | "lease_keys_max" => ("too many expiring keys", ""),
        "leases_max" | "user_leases_max" => ("too many leases", ""),
        "holds_max" | "user_holds_max" => ("too many snapshots", ""),
        "pins_max" | "user_pins_max" => ("too many pins", ""),
        "hook_depth_max" => ("hooks nested too deeply", " levels"),
        "users_max" => ("too many users", ""),
        "user_roles_max" => ("too many roles", ""),
        SESSION_PENDING => ("too many writes in flight", ""),
        _ => return format!("limit exceeded for {limit}: got {got}, maximum {max}"),
    };
    format!("{problem}: {got}{unit}, maximum {max} ({limit})")
}

/// Returns the display text for a reason that the state machine produced.
///
/// Sessions store those reasons and replicas compare them, so they can be reworded only here. Nothing else depends on
/// this.
fn reword(reason: &str) -> &str {
    match reason {
        "no role of the user allows to read these keys" => "user has no read access to these keys",
        "no role of the user allows to change these keys" => "user has no write access to these keys",
        "the client is none of the users" => "no credentials, or the user was removed",
        "another user has created this" => "the session, lease or pin belongs to another user",
        "the node was behind: repeat the request" => "the node was lagging; retry the request",
        "the last admin must stay one: make another user an admin first" => {
            "cannot remove or demote the last admin; make another user an admin first"
        }
        unsupported::UPDATES => {
            "transactions, TTLs, leases, pins, lookups and watches require cluster format 3, but the cluster has format 1; upgrade all members"
        }
        unsupported::USERS => "users require cluster format 3; upgrade all members",
        unsupported::PROCEDURES => "procedures require cluster format 9; upgrade all members",
        unsupported::HISTORY => "the request requires cluster format 9; upgrade all members",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reasons_about_the_cluster_format_need_a_later_one() {
        use unsupported::{ACCOUNTS, HISTORY, PROCEDURES, UPDATES, USERS};
        for why in [UPDATES, USERS, PROCEDURES, HISTORY, ACCOUNTS] {
            assert!(needs_later_format(&Error::Unsupported(why.to_owned())), "{why}");
        }
        assert!(!needs_later_format(&Error::not_implemented("watches")));
        assert!(!needs_later_format(&Error::Protocol("invalid format".to_owned())));
    }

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
    fn limit_errors_state_the_problem_the_value_and_the_limit() {
        let message = |limit: &str, max, got| Error::LimitExceeded { limit: limit.to_owned(), max, got }.to_string();
        assert_eq!(message("key_bytes_max", 4096, 5000), "key too large: 5000 bytes, maximum 4096");
        assert_eq!(message("ttl_ms_min", 1, 0), "TTL too short: minimum 1 ms");
        assert_eq!(message("holds_max", 4, 5), "too many snapshots: 5, maximum 4 (holds_max)");
        assert_eq!(message("keys per request", 4, 5), "limit exceeded for keys per request: got 5, maximum 4");
    }

    #[test]
    fn messages_show_plain_numbers() {
        let gone = Error::SnapshotGone(Revision(4)).to_string();
        assert!(gone.starts_with("revision 4 is"), "{gone}");
        let expired = Error::SessionExpired(SessionId(5)).to_string();
        assert!(expired.starts_with("session 5 has"), "{expired}");
    }
}
