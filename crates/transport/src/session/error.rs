//! Session errors.

use std::io;

#[cfg(feature = "tls")]
use crate::tls::TlsError;
use crate::{Fault, FrameError, Refusal};

/// The reason a session failed to start or was closed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The connection failed.
    #[error(transparent)]
    Io(io::Error),
    /// The remote side closed the connection.
    #[error("connection closed by peer")]
    Closed,
    /// The remote side did not respond, or stopped reading.
    #[error("timed out")]
    Timeout,
    /// The TLS handshake failed.
    #[cfg(feature = "tls")]
    #[error("TLS error: {0}")]
    Tls(#[from] TlsError),
    /// The address requires TLS, but the transport has no certificates.
    #[error("the address requires TLS: {0}")]
    NoCertificates(&'static str),
    /// The remote side uses a different protocol.
    #[error("{0}")]
    OtherProtocol(String),
    /// A message exceeds its size limit.
    #[error("{0}")]
    Oversized(String),
    /// A message is malformed or unexpected.
    #[error("malformed packet: {0}")]
    Malformed(String),
    /// This process refused the remote one.
    #[error("refused the peer: {0}")]
    Refused(Refusal),
    /// The remote process refused this one.
    #[error("refused by peer: {0}")]
    RefusedThere(Refusal),
    /// The remote process refused this one for a reason that this version does not recognize.
    #[error("refused by peer: {0}")]
    RefusedThereOtherwise(String),
    /// No correct process sends this frame.
    #[error("invalid frame: {0}")]
    Frame(#[from] FrameError),
    /// The remote process exceeded a connection or stream limit.
    #[error("{0}")]
    Overload(&'static str),
}

impl SessionError {
    /// Returns the kind of fault, or `None` for errors that can occur between correct processes.
    pub fn fault(&self) -> Option<Fault> {
        Some(match self {
            SessionError::Io(_) | SessionError::Closed => return None,
            // A member that has moved is admitted soon.
            SessionError::Refused(Refusal::Moved { .. }) | SessionError::RefusedThere(Refusal::Moved { .. }) => {
                return None;
            }
            // The other process may have shut down during the handshake.
            #[cfg(feature = "tls")]
            SessionError::Tls(TlsError::Io(_) | TlsError::Closed) => return None,
            #[cfg(feature = "tls")]
            SessionError::Tls(_) => Fault::Tls,
            SessionError::NoCertificates(_) => Fault::Tls,
            SessionError::Timeout => Fault::Timeout,
            SessionError::OtherProtocol(_) => Fault::Garbage,
            SessionError::Oversized(_) => Fault::Oversized,
            SessionError::Malformed(_) => Fault::Malformed,
            SessionError::Refused(Refusal::Version { .. }) => Fault::Version,
            SessionError::Refused(_) => Fault::Refused,
            SessionError::RefusedThere(_) | SessionError::RefusedThereOtherwise(_) => Fault::RefusedThere,
            SessionError::Frame(error) => error.fault(),
            SessionError::Overload(_) => Fault::Overload,
        })
    }
}

impl From<io::Error> for SessionError {
    fn from(error: io::Error) -> SessionError {
        // A TLS rejection can arrive with the first read after the handshake.
        #[cfg(feature = "tls")]
        if let Some(error) = TlsError::within(&error) {
            return SessionError::Tls(error);
        }
        match error.kind() {
            io::ErrorKind::UnexpectedEof => SessionError::Closed,
            _ => SessionError::Io(error),
        }
    }
}
