//! Conversions between errors and gRPC statuses. A status carries the full error in its details, as a [`pb::Error`].

use std::time::Duration;

use coracle_level::{Error, LeaseId, Revision, store::SessionId};
use prost::Message;
use tonic::{Code, Status};

use crate::{
    pb::{self, error::Detail},
    rpc_status,
};

/// Maximum string length in an error. The status and its details travel in headers, whose size is limited.
const TEXT_BYTES_MAX: usize = 1024;
/// Maximum length for the status message itself, which escaping makes longer.
const MESSAGE_BYTES_MAX: usize = 256;

/// Returns an error's stable code, such as `LEVEL_NOT_LEADER`. The codes are the same in every language.
pub fn code(error: &Error) -> &'static str {
    match error {
        Error::LimitExceeded { .. } => "LEVEL_LIMIT_EXCEEDED",
        Error::NotAnInteger { .. } => "LEVEL_NOT_AN_INTEGER",
        Error::SessionExpired(_) => "LEVEL_SESSION_EXPIRED",
        Error::SnapshotGone(_) => "LEVEL_SNAPSHOT_NOT_OPEN",
        Error::NotLeader { .. } => "LEVEL_NOT_LEADER",
        Error::Unavailable(_) => "LEVEL_UNAVAILABLE",
        Error::Busy { .. } => "LEVEL_BUSY",
        Error::NoSpace(_) => "LEVEL_NO_SPACE",
        Error::QuotaExceeded { .. } => "LEVEL_QUOTA_EXCEEDED",
        Error::LowSpace => "LEVEL_LOW_SPACE",
        Error::Unknown(_) => "LEVEL_OUTCOME_UNKNOWN",
        Error::Closed => "LEVEL_DATABASE_NOT_OPEN",
        Error::Protocol(_) => "LEVEL_PROTOCOL",
        Error::Unsupported(_) => "LEVEL_UNSUPPORTED",
        Error::LeaseExpired(_) => "LEVEL_LEASE_EXPIRED",
        Error::Compacted { .. } => "LEVEL_COMPACTED",
        Error::Unauthenticated(_) => "LEVEL_UNAUTHENTICATED",
        Error::PermissionDenied(_) => "LEVEL_PERMISSION_DENIED",
        Error::Rejected(_) => "LEVEL_REJECTED",
        _ => "LEVEL_REMOTE_ERROR",
    }
}

/// Converts an error to a status whose details are a bare [`pb::Error`]. Nodes send it in the [standard
/// form](to_standard).
pub fn from_error(error: &Error) -> Status {
    with_code(grpc_code(error), error)
}

/// Like [`from_error`], but with the given gRPC code.
pub fn with_code(code: Code, error: &Error) -> Status {
    from_wire_with_code(code, &to_wire(error))
}

/// Converts a protobuf error to a status with this code.
pub(crate) fn from_wire_with_code(code: Code, error: &pb::Error) -> Status {
    let message = format!("{}: {}", error.code, clip(error.message.clone(), MESSAGE_BYTES_MAX));
    Status::with_details(code, message, error.encode_to_vec().into())
}

/// Converts a status to standard error details: a `google.rpc.Status` that wraps the [`pb::Error`].
/// Returns `None` if the status does not carry a Coracle error.
///
/// Most gRPC libraries require this form.
pub fn to_standard(status: &Status) -> Option<Status> {
    let error = rpc_status::decode(status.details()).filter(|error| !error.code.is_empty())?;
    let details = rpc_status::encode(status, error.encode_to_vec().into());
    Some(Status::with_details(status.code(), status.message(), details))
}

/// Converts an error to its protobuf message, for a stream reply or status details.
pub fn to_wire(error: &Error) -> pb::Error {
    let message = clip(error.to_string(), TEXT_BYTES_MAX);
    pb::Error { code: code(error).to_owned(), message, detail: detail(error) }
}

/// Extracts the error from bare or standard status details. Returns `None` if there is none, as in a status from a
/// proxy.
pub fn to_error(status: &Status) -> Option<Error> {
    if status.details().is_empty() {
        return None;
    }
    Some(from_wire(&rpc_status::decode(status.details())?))
}

/// Returns a status with the error in its details.
pub(crate) fn from_details(details: &pb::Error) -> Status {
    Status::with_details(Code::Unknown, details.code.clone(), details.encode_to_vec().into())
}

/// Converts a protobuf message to an error. An unknown code becomes [`Error::Protocol`], which keeps the code and
/// message.
pub fn from_wire(details: &pb::Error) -> Error {
    match (details.code.as_str(), &details.detail) {
        ("LEVEL_LIMIT_EXCEEDED", Some(Detail::LimitExceeded(limit))) => {
            Error::LimitExceeded { limit: limit.limit.clone(), max: limit.max, got: limit.got }
        }
        ("LEVEL_NOT_AN_INTEGER", Some(Detail::Key(key))) => Error::NotAnInteger { key: key.clone() },
        ("LEVEL_SESSION_EXPIRED", Some(Detail::Session(session))) => Error::SessionExpired(SessionId(*session)),
        ("LEVEL_SNAPSHOT_NOT_OPEN", Some(Detail::Revision(revision))) => Error::SnapshotGone(Revision(*revision)),
        ("LEVEL_NOT_LEADER", Some(Detail::Leader(leader))) => Error::NotLeader { leader: Some(leader.clone()) },
        ("LEVEL_NOT_LEADER", None) => Error::NotLeader { leader: None },
        ("LEVEL_UNAVAILABLE", Some(Detail::Reason(reason))) => Error::Unavailable(reason.clone()),
        ("LEVEL_BUSY", Some(Detail::RetryAfterUs(after))) => Error::Busy { retry_after: Duration::from_micros(*after) },
        ("LEVEL_NO_SPACE", Some(Detail::Reason(reason))) => Error::NoSpace(reason.clone()),
        ("LEVEL_QUOTA_EXCEEDED", Some(Detail::LimitExceeded(limit))) => {
            Error::QuotaExceeded { quota: limit.max, size: limit.got }
        }
        ("LEVEL_LOW_SPACE", None) => Error::LowSpace,
        ("LEVEL_OUTCOME_UNKNOWN", Some(Detail::Reason(reason))) => Error::Unknown(reason.clone()),
        ("LEVEL_DATABASE_NOT_OPEN", None) => Error::Closed,
        ("LEVEL_PROTOCOL", Some(Detail::Reason(reason))) => Error::Protocol(reason.clone()),
        ("LEVEL_UNSUPPORTED", Some(Detail::Reason(reason))) => Error::Unsupported(reason.clone()),
        ("LEVEL_LEASE_EXPIRED", Some(Detail::Revision(lease))) => Error::LeaseExpired(LeaseId(*lease)),
        ("LEVEL_COMPACTED", Some(Detail::LimitExceeded(limit))) => {
            Error::Compacted { after: Revision(limit.got), oldest: Revision(limit.max) }
        }
        ("LEVEL_UNAUTHENTICATED", Some(Detail::Reason(reason))) => Error::Unauthenticated(reason.clone()),
        ("LEVEL_PERMISSION_DENIED", Some(Detail::Reason(reason))) => Error::PermissionDenied(reason.clone()),
        ("LEVEL_REJECTED", None) => Error::Rejected(details.message.clone()),
        (code, _) if code.starts_with("CLUSTER_") => Error::Protocol(format!("{code}: {}", details.message)),
        (code, None) if !needs_detail(code) => Error::Protocol(format!("{code}: {}", details.message)),
        (code, _) => Error::Protocol(format!("malformed {code} error: {}", details.message)),
    }
}

fn needs_detail(code: &str) -> bool {
    const WITH_DETAIL: [&str; 15] = [
        "LEVEL_LIMIT_EXCEEDED",
        "LEVEL_NOT_AN_INTEGER",
        "LEVEL_SESSION_EXPIRED",
        "LEVEL_SNAPSHOT_NOT_OPEN",
        "LEVEL_UNAVAILABLE",
        "LEVEL_BUSY",
        "LEVEL_NO_SPACE",
        "LEVEL_QUOTA_EXCEEDED",
        "LEVEL_OUTCOME_UNKNOWN",
        "LEVEL_PROTOCOL",
        "LEVEL_UNSUPPORTED",
        "LEVEL_LEASE_EXPIRED",
        "LEVEL_COMPACTED",
        "LEVEL_UNAUTHENTICATED",
        "LEVEL_PERMISSION_DENIED",
    ];
    WITH_DETAIL.contains(&code)
}

/// Returns the standard gRPC code that fits an error best.
fn grpc_code(error: &Error) -> Code {
    match error {
        Error::LimitExceeded { .. } | Error::Protocol(_) => Code::InvalidArgument,
        Error::NotAnInteger { .. } | Error::SessionExpired(_) | Error::SnapshotGone(_) | Error::LeaseExpired(_) => {
            Code::FailedPrecondition
        }
        Error::Rejected(_) => Code::FailedPrecondition,
        Error::Unsupported(_) => Code::Unimplemented,
        Error::Compacted { .. } => Code::OutOfRange,
        Error::NotLeader { .. } | Error::Unavailable(_) | Error::Closed => Code::Unavailable,
        Error::Busy { .. } | Error::NoSpace(_) | Error::QuotaExceeded { .. } | Error::LowSpace => {
            Code::ResourceExhausted
        }
        Error::Unknown(_) => Code::Unknown,
        Error::Unauthenticated(_) => Code::Unauthenticated,
        Error::PermissionDenied(_) => Code::PermissionDenied,
        _ => Code::Internal,
    }
}

fn detail(error: &Error) -> Option<Detail> {
    Some(match error {
        Error::LimitExceeded { limit, max, got } => Detail::LimitExceeded(pb::LimitExceeded {
            limit: clip(limit.clone(), TEXT_BYTES_MAX),
            max: *max,
            got: *got,
        }),
        Error::NotAnInteger { key } => Detail::Key(clip(key.clone(), TEXT_BYTES_MAX)),
        Error::SessionExpired(session) => Detail::Session(session.0),
        Error::SnapshotGone(revision) => Detail::Revision(revision.0),
        Error::LeaseExpired(lease) => Detail::Revision(lease.0),
        // The oneof in `kv.proto` is exhaustive in old programs, so the new errors use its variants.
        Error::Compacted { after, oldest } => Detail::LimitExceeded(pb::LimitExceeded {
            limit: "the first revision of a watch".to_owned(),
            max: oldest.0,
            got: after.0,
        }),
        Error::QuotaExceeded { quota, size } => {
            Detail::LimitExceeded(pb::LimitExceeded { limit: "quota_bytes".to_owned(), max: *quota, got: *size })
        }
        Error::NotLeader { leader } => Detail::Leader(clip(leader.clone()?, TEXT_BYTES_MAX)),
        Error::Busy { retry_after } => Detail::RetryAfterUs(u64::try_from(retry_after.as_micros()).unwrap_or(u64::MAX)),
        Error::Unavailable(reason)
        | Error::Unknown(reason)
        | Error::Protocol(reason)
        | Error::NoSpace(reason)
        | Error::Unsupported(reason)
        | Error::Unauthenticated(reason)
        | Error::PermissionDenied(reason) => Detail::Reason(clip(reason.clone(), TEXT_BYTES_MAX)),
        _ => return None,
    })
}

/// Truncates a string to the maximum length in an error.
pub(crate) fn clip_text(text: &str) -> String {
    clip(text.to_owned(), TEXT_BYTES_MAX)
}

/// Truncates a string to `bytes_max` on a character boundary, and marks the cut.
fn clip(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        let end = (0..=bytes_max).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
        text.truncate(end);
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn every_error() -> Vec<Error> {
        vec![
            Error::LimitExceeded { limit: "key".to_owned(), max: 4096, got: 5000 },
            Error::NotAnInteger { key: "n\\x00".to_owned() },
            Error::SessionExpired(SessionId(u64::MAX)),
            Error::SnapshotGone(Revision(17)),
            Error::NotLeader { leader: None },
            Error::NotLeader { leader: Some("127.0.0.1:9591".to_owned()) },
            Error::Unavailable("no leader".to_owned()),
            Error::Busy { retry_after: Duration::from_micros(1500) },
            Error::Unknown("it stepped down".to_owned()),
            Error::Closed,
            Error::Protocol("unknown answer".to_owned()),
            Error::NoSpace("no space in /data: 7 bytes are needed".to_owned()),
            Error::QuotaExceeded { quota: 10, size: 12 },
            Error::LowSpace,
            Error::Unsupported("the cluster has format 1".to_owned()),
            Error::LeaseExpired(LeaseId(5)),
            Error::Compacted { after: Revision(3), oldest: Revision(9) },
            Error::Unauthenticated("wrong password".to_owned()),
            Error::PermissionDenied("no role".to_owned()),
        ]
    }

    #[test]
    fn errors_survive_conversion() {
        for error in every_error() {
            assert_eq!(to_error(&from_error(&error)), Some(error));
        }
    }

    #[test]
    fn errors_survive_the_standard_form() {
        for error in every_error() {
            let status = from_error(&error);
            let standard = to_standard(&status).unwrap();
            assert_eq!((standard.code(), standard.message()), (status.code(), status.message()));
            assert_ne!(standard.details(), status.details());
            assert_eq!(to_error(&standard), Some(error));
        }
        assert!(to_standard(&Status::unavailable("proxy")).is_none());
    }

    #[test]
    fn every_variant_has_its_own_level_code() {
        let mut codes: Vec<_> = every_error().iter().map(code).collect();
        codes.dedup();
        let all = codes.len();
        codes.sort_unstable();
        codes.dedup();
        assert_eq!(codes.len(), all);
        assert!(codes.iter().all(|code| code.starts_with("LEVEL_") && *code != "LEVEL_REMOTE_ERROR"));
    }

    #[test]
    fn foreign_statuses_have_no_error() {
        assert_eq!(to_error(&Status::unavailable("proxy")), None);
        assert_eq!(to_error(&Status::with_details(Code::Internal, "x", b"\xff\xff".to_vec().into())), None);
    }

    #[test]
    fn unknown_code_becomes_a_protocol_error_with_its_text() {
        let details = pb::Error { code: "LEVEL_NEW".to_owned(), message: "text".to_owned(), detail: None };
        let status = Status::with_details(Code::Internal, "", details.encode_to_vec().into());
        assert_eq!(to_error(&status), Some(Error::Protocol("LEVEL_NEW: text".to_owned())));
    }

    #[test]
    fn long_texts_are_cut_to_fit_into_headers() {
        let status = from_error(&Error::NotAnInteger { key: "é".repeat(10_000) });
        assert!(status.details().len() < 4 * TEXT_BYTES_MAX, "{}", status.details().len());
        assert!(matches!(to_error(&status), Some(Error::NotAnInteger { key }) if key.ends_with('…')));
    }
}
