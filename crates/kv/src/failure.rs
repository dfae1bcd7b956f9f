//! Classifies errors for retries and sessions, which serve both key-value and typed clients.

use std::{fmt::Display, time::Duration};

use crate::Error;

/// The way in which an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The attempt had no effect, and a retry may succeed after this minimum delay.
    Temporary(Duration),
    /// The attempt had no effect, and a retry would not help.
    Permanent,
    /// The attempt may have been applied, or may be applied later.
    Unknown,
    /// The error is the result of applying the entry, so replicas return it for every attempt.
    Deterministic,
    /// The attempt had no effect, because its session has no room to cache the reply.
    SessionFull,
    /// Replicas have closed the session, and no longer know about earlier attempts.
    SessionExpired,
}

/// A client's error type, which retries classify and return without a conversion.
pub trait AttemptError: Display {
    /// Classifies the error.
    fn failure(&self) -> Failure;

    /// Creates an error for [`Failure::Unknown`].
    fn unknown(why: String) -> Self;

    /// Creates an error for [`Failure::Temporary`].
    fn busy(retry_after: Duration) -> Self;

    /// Turns an unknown outcome into a temporary error, for a request whose effect does not matter to the caller.
    #[must_use]
    fn ignoring_effect(self) -> Self;
}

/// Returns the error for a write whose last attempt failed, although an earlier one may have been applied.
pub fn unknown_after<E: AttemptError>(error: &E) -> E {
    E::unknown(format!("an earlier attempt got no response, and the last one failed: {error}"))
}

impl AttemptError for Error {
    fn failure(&self) -> Failure {
        match self {
            Error::Busy { retry_after } => Failure::Temporary(*retry_after),
            Error::Unknown(_) => Failure::Unknown,
            Error::SessionExpired(_) => Failure::SessionExpired,
            Error::NotAnInteger { .. }
            | Error::QuotaExceeded { .. }
            | Error::LeaseExpired(_)
            | Error::SnapshotGone(_) => Failure::Deterministic,
            _ if self.is_session_full() => Failure::SessionFull,
            _ if self.is_retryable() => Failure::Temporary(Duration::ZERO),
            _ => Failure::Permanent,
        }
    }

    fn unknown(why: String) -> Error {
        Error::Unknown(why)
    }

    fn busy(retry_after: Duration) -> Error {
        Error::Busy { retry_after }
    }

    fn ignoring_effect(self) -> Error {
        if let Error::Unknown(why) = self { Error::Unavailable(why) } else { self }
    }
}
