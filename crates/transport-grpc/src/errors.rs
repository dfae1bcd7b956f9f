//! Maps session errors to gRPC statuses, and checks message size limits.

use std::{error::Error, io};

use coracle_transport::{Fault, session::SessionError};
use tonic::{Code, Status};

/// Upper bound on the overhead around a frame, greeting or question in a message: field numbers, lengths and the gRPC
/// header.
pub(crate) const ENVELOPE_BYTES_MAX: usize = 32;

/// Returns the status that closes an inbound stream after this error.
pub(crate) fn to_status(error: &SessionError) -> Status {
    let code = match error.fault() {
        Some(Fault::Oversized) => Code::OutOfRange,
        Some(Fault::Overload) => Code::ResourceExhausted,
        Some(Fault::Timeout) => Code::DeadlineExceeded,
        Some(Fault::Refused | Fault::Version) => Code::PermissionDenied,
        _ => Code::InvalidArgument,
    };
    Status::new(code, error.to_string())
}

/// Distinguishes a remote fault from a connection failure.
pub(crate) fn from_status(status: Status) -> SessionError {
    match status.code() {
        Code::OutOfRange => SessionError::Oversized(status.message().to_owned()),
        // Decode errors have no source, unlike connection errors.
        Code::Internal if status.source().is_none() => SessionError::Malformed(status.message().to_owned()),
        _ => connection_failed(&status),
    }
}

pub(crate) fn connection_failed(error: &dyn Error) -> SessionError {
    SessionError::Io(io::Error::other(format!("the connection failed: {}", with_causes(error))))
}

/// Formats an error and its causes, without duplicates.
fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    text
}

/// Checks a greeting, question or answer against its size limit.
pub(crate) fn check_len(what: &str, len: usize, bytes_max: usize) -> Result<(), SessionError> {
    if len <= bytes_max {
        return Ok(());
    }
    Err(SessionError::Oversized(format!("{what} is too large: {len} bytes, maximum {bytes_max}")))
}
