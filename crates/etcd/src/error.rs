//! etcd API errors. Clients match on their exact text.

use coracle_level::{
    Error,
    history::{KEY_NOT_FOUND, LEASE_EXISTS},
};
use tonic::{Code, Status};

pub(crate) type Result<T> = std::result::Result<T, Status>;

pub(crate) fn etcd(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

pub(crate) fn invalid(text: &str) -> Status {
    etcd(Code::InvalidArgument, text)
}

pub(crate) fn too_large() -> Status {
    invalid("request is too large")
}

pub(crate) fn too_many_operations() -> Status {
    invalid("too many operations in txn request")
}

pub(crate) fn lease_not_found() -> Status {
    etcd(Code::NotFound, "requested lease not found")
}

pub(crate) fn no_leader() -> Status {
    etcd(Code::Unavailable, "no leader")
}

pub(crate) fn unexpected() -> Status {
    Status::internal("unexpected response type from the store")
}

pub(crate) fn status(error: Error) -> Status {
    match error {
        Error::Compacted { .. } => etcd(Code::OutOfRange, "mvcc: required revision has been compacted"),
        Error::SnapshotGone(_) => etcd(Code::OutOfRange, "mvcc: required revision is a future revision"),
        Error::LeaseExpired(_) => lease_not_found(),
        Error::Rejected(reason) if reason == KEY_NOT_FOUND => invalid("key not found"),
        Error::Rejected(reason) if reason == LEASE_EXISTS => etcd(Code::FailedPrecondition, "lease already exists"),
        Error::Rejected(_) | Error::Unsupported(_) => Status::failed_precondition(error.to_string()),
        Error::LimitExceeded { ref limit, .. } => match limit.as_str() {
            "value_bytes_max" | "batch_bytes_max" | "command_bytes_max" => too_large(),
            "batch_ops_max" => too_many_operations(),
            "key_bytes_max" => Status::invalid_argument(error.to_string()),
            _ => Status::resource_exhausted(error.to_string()),
        },
        Error::QuotaExceeded { .. } | Error::LowSpace | Error::NoSpace(_) => {
            etcd(Code::ResourceExhausted, "mvcc: database space exceeded")
        }
        Error::Busy { .. } => etcd(Code::ResourceExhausted, "too many requests"),
        Error::Unauthenticated(_) => etcd(Code::Unauthenticated, "invalid auth token"),
        Error::PermissionDenied(_) => etcd(Code::PermissionDenied, "permission denied"),
        Error::NotLeader { .. } | Error::Unavailable(_) => no_leader(),
        Error::Unknown(_) | Error::SessionExpired(_) => etcd(Code::Unavailable, "request timed out"),
        Error::Closed => etcd(Code::Unavailable, "server stopped"),
        error => Status::internal(error.to_string()),
    }
}

/// Converts an error that occurred while reading a request.
pub(crate) fn of_request(status: Status) -> Status {
    match status.code() {
        Code::OutOfRange => too_large(),
        // The port's limit on the bytes in flight.
        Code::ResourceExhausted => etcd(Code::ResourceExhausted, "too many requests"),
        Code::Unavailable => etcd(Code::Unavailable, "request timed out"),
        _ => status,
    }
}
