//! Conversions between core types and protobuf messages. Received messages are validated.

mod decode;
mod encode;
mod greeting;
mod membership;

pub(crate) use decode::frame as decode_frame;
pub(crate) use encode::frame as encode_frame;
pub(crate) use greeting::{Content, decode_envelope, encode_greeting};

use coracle_core::DecodeError;
use coracle_transport::session::SessionError;

/// The reason a received message is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("{message} is missing its {field}")]
    Missing { message: &'static str, field: &'static str },
    #[error("unknown role {role} for node {node:016x}")]
    Role { node: u64, role: i32 },
    #[error(transparent)]
    Entries(#[from] DecodeError),
}

impl From<Malformed> for SessionError {
    fn from(error: Malformed) -> SessionError {
        SessionError::Malformed(error.to_string())
    }
}

fn missing(message: &'static str, field: &'static str) -> Malformed {
    Malformed::Missing { message, field }
}

#[cfg(test)]
#[path = "convert/tests.rs"]
mod tests;
