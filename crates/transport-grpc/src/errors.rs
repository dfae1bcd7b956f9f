//! Errors of sessions as gRPC statuses, and limits of messages.

use std::{error::Error, io};

use coracle_transport::{Fault, session::SessionError};
use tonic::{Code, Status};

/// Upper limit of the bytes around a frame, a greeting or a question in a message: field numbers, lengths and the
/// header of gRPC.
pub(crate) const ENVELOPE_BYTES_MAX: usize = 32;

/// Returns the status with which a stream of another process ends after this error.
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

/// Distinguishes a fault of the other side from a failure of the connection.
pub(crate) fn from_status(status: Status) -> SessionError {
    match status.code() {
        Code::OutOfRange => SessionError::Oversized(status.message().to_owned()),
        // The decoder's errors have no source, in contrast to those of a broken connection.
        Code::Internal if status.source().is_none() => SessionError::Malformed(status.message().to_owned()),
        _ => connection_failed(&status),
    }
}

pub(crate) fn connection_failed(error: &dyn Error) -> SessionError {
    SessionError::Io(io::Error::other(format!("the connection failed: {}", with_causes(error))))
}

/// Returns the texts of an error and its causes, each once.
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

/// Checks the length of a greeting, a question or an answer.
pub(crate) fn check_len(what: &str, len: usize, bytes_max: usize) -> Result<(), SessionError> {
    if len <= bytes_max {
        return Ok(());
    }
    Err(SessionError::Oversized(format!("{what} is too large: {len} bytes, maximum {bytes_max}")))
}
