//! Client sessions, which make a retried write take effect once.

mod expiry;
pub mod owners;
pub mod replies;
mod standalone;
mod table;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::expiry::ReplyExpiry;
pub use self::{
    standalone::SessionTable,
    table::{Admission, Rejection, Sessions},
};

/// Name of the limit on a session's cached responses. Errors carry it over the wire.
pub const SESSION_PENDING: &str = "session_pending_max";

/// Name of the limit on those responses' total size.
pub const SESSION_PENDING_BYTES: &str = "session_pending_bytes_max";

/// Identifies a client session, which deduplicates retried writes. The ID is the index of the log entry that opened the
/// session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a write, so that it is applied once no matter how often it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The session, from `KvExt::open_session`.
    pub session: SessionId,
    /// The write's sequence number in its session, starting at 1. Never reuse a number for a different write.
    pub sequence: u64,
    /// The client has received all responses up to this sequence number, and will not retry those writes.
    /// Replicas discard the cached responses up to the floor, so it must be less than `sequence`.
    pub floor: u64,
}

/// Session table limits.
///
/// They are replicated in the command that opens a session, so differently configured replicas still agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionLimits {
    /// Maximum number of sessions, per user if authentication is enabled. Opening one more evicts the user's least
    /// recently used session, by log order. Default: 10,000.
    pub sessions_max: u32,
    /// Maximum number of responses above the client's `floor` that a session
    /// caches for retries. Default: 1,024.
    pub session_pending_max: u32,
}

impl Default for SessionLimits {
    fn default() -> SessionLimits {
        SessionLimits { sessions_max: 10_000, session_pending_max: 1024 }
    }
}

impl SessionLimits {
    /// The highest values that a replica accepts.
    pub const CEILING: SessionLimits = SessionLimits { sessions_max: 100_000, session_pending_max: 10_000 };

    /// Returns these limits, clamped between 1 and [`SessionLimits::CEILING`].
    pub fn clamped(self) -> SessionLimits {
        SessionLimits {
            sessions_max: self.sessions_max.clamp(1, SessionLimits::CEILING.sessions_max),
            session_pending_max: self.session_pending_max.clamp(1, SessionLimits::CEILING.session_pending_max),
        }
    }
}
