//! Classification of failed requests by their possible effect.

use std::error::Error as _;

use coracle_level::Error;
use tonic::{Code, Status};

use super::connector::failed_probe;
use crate::status;

pub(crate) type RpcResult<T> = std::result::Result<T, Status>;

/// The result of one attempt at one node.
pub(crate) type AttemptResult<T> = std::result::Result<T, Failure>;

/// Effect of sending a request twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// The request changes nothing, so its outcome is never unknown.
    Read,
    /// Like [`RequestKind::Read`], but the response can be slow. Another attempt would restart the same work, so it is
    /// made only after a failure.
    SlowRead,
    /// Sending the request twice has the same effect as sending it once.
    Idempotent,
    /// Like [`RequestKind::Idempotent`], but another attempt would restart slow work. Retried only after a failure or
    /// a leader change.
    SlowIdempotent,
    /// The request has an effect each time.
    NonIdempotent,
}

/// A failed request to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The node returned an error.
    Error(Error),
    /// There was no connection, so the request had no effect.
    NotSent(String),
    /// The connection broke or timed out, so the request may have taken effect.
    NoResponse(String),
    /// The node's release cannot serve the request, but another node's may. The request had no effect.
    #[cfg_attr(not(feature = "typed"), expect(dead_code, reason = "only typed requests have versions"))]
    Refused(String),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure::from_status(&status)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Error(error)
    }
}

impl Failure {
    pub(crate) fn from_status(status: &Status) -> Failure {
        if let Some(probe) = failed_probe(status) {
            return match Failure::from_status(probe) {
                Failure::NoResponse(reason) => Failure::NotSent(reason),
                failure => failure,
            };
        }
        if let Some(error) = status::to_error(status) {
            return Failure::Error(error);
        }
        if never_connected(status) {
            return Failure::NotSent(text(status));
        }
        match status.code() {
            Code::Unimplemented => Failure::Error(Error::Protocol(format!(
                "the server does not support this call; check that this is a Coracle node's client address, and its version ({})",
                status.message()
            ))),
            // A request or response exceeds a limit, and would do so again.
            Code::OutOfRange => Failure::Error(Error::Protocol(status.message().to_owned())),
            _ => Failure::NoResponse(text(status)),
        }
    }

    /// Returns whether the request may have taken effect, or may still do so.
    pub(crate) fn has_unknown_outcome(&self) -> bool {
        match self {
            Failure::Error(error) => error.has_unknown_outcome(),
            Failure::NotSent(_) | Failure::Refused(_) => false,
            Failure::NoResponse(_) => true,
        }
    }

    /// Returns whether another attempt is safe for this kind of request, and may succeed.
    pub(crate) fn is_retryable(&self, kind: RequestKind) -> bool {
        match self {
            Failure::Error(Error::Unknown(_)) | Failure::NoResponse(_) => kind != RequestKind::NonIdempotent,
            // Another node may be running.
            Failure::Error(Error::Closed) | Failure::NotSent(_) | Failure::Refused(_) => true,
            Failure::Error(error) => error.is_retryable(),
        }
    }

    pub(crate) fn reason(&self) -> String {
        match self {
            Failure::Error(error) => error.to_string(),
            Failure::NotSent(reason) | Failure::NoResponse(reason) | Failure::Refused(reason) => reason.clone(),
        }
    }
}

/// Returns whether a node has rejected the client's credentials.
pub(crate) fn is_denied(error: &Error) -> bool {
    matches!(error, Error::Unauthenticated(_) | Error::PermissionDenied(_))
}

/// Converts a failed read to an error.
pub(crate) fn read_error(failure: Failure) -> Error {
    match failure {
        Failure::Error(error) => error,
        Failure::NotSent(reason) | Failure::NoResponse(reason) | Failure::Refused(reason) => Error::Unavailable(reason),
    }
}

/// Returns whether the node rejected a request because its version lacks the call. The request had no effect.
pub(crate) fn is_unsupported(status: &Status) -> bool {
    // tonic uses the same code for a response that it cannot decode, but such a status has no response headers.
    let was_received = status.metadata().contains_key("content-type");
    status.code() == Code::Unimplemented && status.details().is_empty() && was_received
}

fn never_connected(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// The HTTP/2 error for a server that speaks another protocol, such as a node's peer port.
const OTHER_PROTOCOL: &str = "connection error detected: frame with invalid size";
const NOT_GRPC: &str = "the server does not speak gRPC; check that this is a Coracle node's client address";

/// Returns the reason if the endpoint is not a node's client address, or the client rejects the node's certificate.
/// Every other request to this endpoint would fail too.
pub(crate) fn misconfiguration(status: &Status) -> Option<String> {
    let status = failed_probe(status).unwrap_or(status);
    #[cfg(feature = "tls")]
    {
        let mut source = status.source();
        while let Some(error) = source {
            if let Some(reason) = tls_misconfiguration(error) {
                return Some(reason);
            }
            source = error.source();
        }
    }
    (innermost_cause(status) == OTHER_PROTOCOL).then(|| NOT_GRPC.to_owned())
}

#[cfg(feature = "tls")]
fn tls_misconfiguration(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    use rustls::{
        AlertDescription::NoApplicationProtocol,
        CertificateError::{
            BadSignature, NotValidForName, NotValidForNameContext, UnknownIssuer, UnsupportedSignatureAlgorithmContext,
            UnsupportedSignatureAlgorithmForPublicKeyContext,
        },
        Error::{AlertReceived, InvalidCertificate, InvalidMessage},
    };
    let error = error.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref::<rustls::Error>()?;
    let reason = match error {
        InvalidMessage(_) => "the node does not use TLS for clients",
        AlertReceived(NoApplicationProtocol) => NOT_GRPC,
        // The signature is wrong if another CA has the same name.
        InvalidCertificate(UnknownIssuer | BadSignature) => "the node's certificate was not issued by a trusted CA",
        InvalidCertificate(
            UnsupportedSignatureAlgorithmContext { .. } | UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => "the node's certificate uses an unsupported signature algorithm, such as Ed448 or SHA-1",
        // The error lists the hosts in the certificate.
        InvalidCertificate(NotValidForName | NotValidForNameContext { .. }) => return Some(error.to_string()),
        _ => return None,
    };
    Some(reason.to_owned())
}

/// Returns the innermost cause's message, which is the most specific.
fn innermost_cause(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut source = status.source();
    while let Some(error) = source {
        text = error.to_string();
        source = error.source();
    }
    text
}

fn text(status: &Status) -> String {
    let text = misconfiguration(status).unwrap_or_else(|| innermost_cause(status));
    if text.is_empty() { status.code().description().to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_port_is_named() {
        let reason = Failure::from_status(&Status::unavailable(OTHER_PROTOCOL)).reason();
        assert!(reason.contains("client address"), "{reason}");
        assert_eq!(Failure::from_status(&Status::unavailable("x")).reason(), "x");
    }

    #[cfg(feature = "tls")]
    #[test]
    fn only_a_wrong_certificate_or_protocol_is_a_misconfiguration() {
        use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};
        let status = |error: Error| {
            let error = std::io::Error::new(std::io::ErrorKind::InvalidData, error);
            Status::from_error(Box::new(tonic::ConnectError(Box::new(error))))
        };
        for (error, part) in [
            (Error::InvalidCertificate(CertificateError::UnknownIssuer), "not issued by a trusted CA"),
            (Error::InvalidCertificate(CertificateError::BadSignature), "not issued by a trusted CA"),
            (Error::InvalidCertificate(CertificateError::NotValidForName), "NotValidForName"),
            (Error::InvalidMessage(InvalidMessage::InvalidContentType), "does not use TLS"),
            (Error::AlertReceived(AlertDescription::NoApplicationProtocol), "client address"),
        ] {
            let status = status(error);
            let reason = misconfiguration(&status).unwrap();
            assert!(reason.contains(part), "{reason}");
            assert_eq!(Failure::from_status(&status), Failure::NotSent(reason));
        }
        // These may be transient: an expired certificate is replaced soon, and a node may have an error of its own.
        for error in [
            Error::InvalidCertificate(CertificateError::Expired),
            Error::AlertReceived(AlertDescription::InternalError),
        ] {
            assert_eq!(misconfiguration(&status(error)), None);
        }
    }
}
