//! Errors from a single attempt at a typed request.

use std::time::Duration;

use coracle_core::RejectReason;
use coracle_level::{
    internal::{AttemptError, Failure},
    store::SessionId,
};
use coracle_node::RequestError;
use coracle_typed::wire::Response;

use super::TypedError;

/// Backoff before retrying a command whose session was full: about the time to commit the earlier commands.
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(20);
pub(super) const UNCONFIRMED: &str = "a skipped entry is not recorded in the log yet, which needs a quorum";

/// The error that the caller receives unless a retry succeeds.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub(super) struct FailedAttempt {
    pub(super) error: TypedError,
    failure: Failure,
}

impl From<TypedError> for FailedAttempt {
    fn from(error: TypedError) -> FailedAttempt {
        let failure = match error {
            TypedError::Unavailable(_) => Failure::Temporary(Duration::ZERO),
            TypedError::Unknown(_) => Failure::Unknown,
            _ => Failure::Permanent,
        };
        FailedAttempt { error, failure }
    }
}

impl From<RequestError> for FailedAttempt {
    fn from(error: RequestError) -> FailedAttempt {
        FailedAttempt::from(match error {
            RequestError::Rejected(RejectReason::Stopped) => TypedError::Stopped,
            RequestError::Rejected(RejectReason::NotLeader { .. }) => TypedError::Unavailable("no leader".to_owned()),
            RequestError::Rejected(reason) => TypedError::Unavailable(reason.to_string()),
            RequestError::LowSpace => TypedError::Unavailable(error.to_string()),
            RequestError::TooLarge { max, got } => TypedError::TooLarge { max: max as u64, got: got as u64 },
            RequestError::Query(why) => TypedError::Query(why),
            RequestError::Suspended(why) => TypedError::Failed(why),
            RequestError::SnapshotRefused(why) => TypedError::Codec(format!("cannot store the initial state: {why}")),
            _ => TypedError::Unknown("the leader changed, the node stopped or the request timed out".to_owned()),
        })
    }
}

impl AttemptError for FailedAttempt {
    fn failure(&self) -> Failure {
        self.failure
    }

    fn unknown(why: String) -> FailedAttempt {
        TypedError::Unknown(why).into()
    }

    fn busy(retry_after: Duration) -> FailedAttempt {
        let error = TypedError::Unavailable(format!("node is busy; retry in {} ms", retry_after.as_millis()));
        FailedAttempt { error, failure: Failure::Temporary(retry_after) }
    }

    fn ignoring_effect(self) -> FailedAttempt {
        match self {
            FailedAttempt { error: TypedError::Unknown(why), failure: Failure::Unknown } => {
                TypedError::Unavailable(why).into()
            }
            other => other,
        }
    }
}

/// Returns an error if the session has rejected a command.
pub(super) fn check_session(session: SessionId, response: &[u8]) -> Result<(), FailedAttempt> {
    match Response::decode(response) {
        Some(Response::SessionExpired) => {
            let error = TypedError::Unknown(format!("session {session} has expired"));
            Err(FailedAttempt { error, failure: Failure::SessionExpired })
        }
        Some(Response::SessionFull) => {
            Err(FailedAttempt { failure: Failure::SessionFull, ..FailedAttempt::busy(RETRY_AFTER) })
        }
        Some(Response::Unconfirmed) => Err(FailedAttempt::unknown(UNCONFIRMED.to_owned())),
        _ => Ok(()),
    }
}
