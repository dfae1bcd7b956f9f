//! Converts typed requests and results to and from their messages.

use bytes::Bytes;
use coracle_level::{
    Error, ReadAt, Result,
    store::{IdempotencyKey, SessionId},
};
use coracle_typed::{
    TypedError,
    internal::{Consistency, NodeId},
};

use crate::{
    pb::{
        self,
        typed_response::{LowSpace, Outcome, QuotaExceeded, Skipped, UnsupportedVersion},
    },
    wire::{read_at_from_wire, read_at_to_wire},
};

/// Converts an idempotency key for a request.
pub fn key_to_wire(IdempotencyKey { session, sequence, floor }: IdempotencyKey) -> pb::IdempotencyKey {
    pb::IdempotencyKey { session: session.0, sequence, floor }
}

/// Converts a request's idempotency key.
///
/// # Errors
/// [`Error::Protocol`] if it is missing.
pub fn key_from_wire(key: Option<pb::IdempotencyKey>) -> Result<IdempotencyKey> {
    let pb::IdempotencyKey { session, sequence, floor } =
        key.ok_or_else(|| Error::Protocol("the request has no idempotency key".to_owned()))?;
    Ok(IdempotencyKey { session: SessionId(session), sequence, floor })
}

pub(super) fn consistency_to_wire(consistency: Consistency) -> Result<pb::ReadAt> {
    read_at_to_wire(match consistency {
        Consistency::Linearizable => ReadAt::Linearizable,
        Consistency::Lease => ReadAt::Lease,
        Consistency::Bounded { max_age } => ReadAt::Bounded(max_age),
        Consistency::Stale => ReadAt::Stale,
    })
}

/// Converts a query's consistency level.
///
/// # Errors
/// [`Error::Protocol`] if it is unknown, or names a revision.
pub fn consistency_from_wire(at: Option<pb::ReadAt>) -> Result<Consistency> {
    match read_at_from_wire(at)? {
        ReadAt::Linearizable => Ok(Consistency::Linearizable),
        ReadAt::Lease => Ok(Consistency::Lease),
        ReadAt::Bounded(max_age) => Ok(Consistency::Bounded { max_age }),
        ReadAt::Stale => Ok(Consistency::Stale),
        _ => Err(Error::Protocol("a typed state machine has no revisions".to_owned())),
    }
}

/// Converts a request's final result.
///
/// # Errors
/// [`Error::Unknown`] for an error that is not final.
pub fn outcome_to_wire(outcome: std::result::Result<Bytes, TypedError>) -> Result<pb::TypedResponse> {
    let outcome = match outcome {
        Ok(value) => Outcome::Value(value),
        Err(TypedError::Reply(why)) => Outcome::ReplyFailure(why),
        Err(TypedError::Codec(why)) => Outcome::CodecFailure(why),
        Err(TypedError::Query(why)) => Outcome::QueryFailure(why),
        Err(TypedError::UnsupportedVersion { version, supported, node }) => {
            Outcome::UnsupportedVersion(UnsupportedVersion { version, supported, node_id: node.0 })
        }
        Err(TypedError::Limit(what)) => Outcome::LimitExceeded(what),
        Err(TypedError::QuotaExceeded { quota, size }) => Outcome::QuotaExceeded(QuotaExceeded { quota, size }),
        Err(TypedError::LowSpace) => Outcome::LowSpace(LowSpace {}),
        Err(TypedError::Skipped) => Outcome::Skipped(Skipped {}),
        Err(error) => return Err(Error::Unknown(error.to_string())),
    };
    Ok(pb::TypedResponse { outcome: Some(outcome) })
}

/// Returns the encoded value in a response.
///
/// # Errors
/// Returns the failure that the response reports.
pub fn outcome_from_wire(response: pb::TypedResponse) -> std::result::Result<Bytes, TypedError> {
    Err(match response.outcome {
        Some(Outcome::Value(value)) => return Ok(value),
        Some(Outcome::ReplyFailure(why)) => TypedError::Reply(why),
        Some(Outcome::CodecFailure(why)) => TypedError::Codec(why),
        Some(Outcome::QueryFailure(why)) => TypedError::Query(why),
        Some(Outcome::UnsupportedVersion(UnsupportedVersion { version, supported, node_id })) => {
            TypedError::UnsupportedVersion { version, supported, node: NodeId(node_id) }
        }
        Some(Outcome::LimitExceeded(what)) => TypedError::Limit(what),
        Some(Outcome::QuotaExceeded(QuotaExceeded { quota, size })) => TypedError::QuotaExceeded { quota, size },
        Some(Outcome::LowSpace(_)) => TypedError::LowSpace,
        Some(Outcome::Skipped(_)) => TypedError::Skipped,
        _ => TypedError::Unknown("the node sent an unknown kind of response; upgrade the client".to_owned()),
    })
}

/// Converts the error with which the retries have ended.
pub fn final_error(error: Error) -> TypedError {
    match error {
        Error::Unknown(why) => TypedError::Unknown(why),
        Error::SessionExpired(_) => TypedError::Unknown(error.to_string()),
        Error::Unavailable(why) => TypedError::Unavailable(why),
        Error::Unsupported(why) | Error::Protocol(why) => TypedError::Refused(why),
        Error::Unauthenticated(_) | Error::PermissionDenied(_) => TypedError::Denied(error.to_string()),
        Error::LimitExceeded { max, got, .. } => TypedError::TooLarge { max, got },
        _ => TypedError::Unavailable(error.to_string()),
    }
}
