//! TLS handshake errors.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};

use super::{certificate::date, load::UNSUPPORTED_SIGNATURE};

/// The reason a TLS handshake failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The peer does not use TLS.
    #[error("the peer does not speak TLS on this port")]
    NotTls,
    /// The peer presented no certificate.
    #[error("the peer presented no certificate; one signed by this node's CA is required")]
    NoCertificate,
    /// The peer's certificate is signed by a different CA.
    #[error("the peer's certificate is not signed by this node's CA")]
    Issuer,
    /// The peer's certificate has expired.
    #[error("the peer's certificate expired on {on}")]
    Expired {
        /// When it expired.
        on: String,
    },
    /// The peer's certificate is not yet valid.
    #[error("the peer's certificate is not valid before {until}: check both clocks and the certificate's start date")]
    NotYet {
        /// When it becomes valid.
        until: String,
    },
    /// The peer's certificate is for other hosts.
    #[error("the peer's certificate is valid for {}, not {expected}", list(.presented))]
    Name {
        /// The host that was dialled.
        expected: String,
        /// The names in the certificate.
        presented: Vec<String>,
    },
    /// The peer's certificate is invalid for another reason.
    #[error("invalid peer certificate: {reason}")]
    Certificate {
        /// The reason.
        reason: String,
    },
    /// The peer negotiated a different application protocol.
    // `coracle join` matches on "speaks another protocol" and on "does not speak", also in released versions.
    #[error("the peer speaks another protocol over TLS")]
    Protocol,
    /// The peer rejected this node's certificate or handshake.
    #[error("the peer rejected this node's certificate or handshake: {reason}")]
    RefusedThere {
        /// The reason.
        reason: String,
    },
    /// The peer closed the connection.
    #[error("the peer closed the connection during the TLS handshake; it may not speak TLS")]
    Closed,
    /// The host to dial is neither a DNS name nor an IP address.
    #[error("\"{host}\" is not a valid TLS server name or IP address")]
    Host {
        /// The host.
        host: String,
    },
    /// The handshake failed for another reason.
    #[error("the TLS handshake failed: {reason}")]
    Handshake {
        /// The reason.
        reason: String,
    },
    /// The connection failed.
    #[error(transparent)]
    Io(io::Error),
}

impl TlsError {
    pub(crate) fn from_handshake(error: io::Error) -> TlsError {
        match (TlsError::within(&error), error.kind()) {
            (Some(found), _) => found,
            (None, io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) => {
                TlsError::Closed
            }
            (None, _) => TlsError::Io(error),
        }
    }

    /// Extracts the TLS error from a read or write error, if there is one. The peer's rejection can arrive with the
    /// first read after the handshake.
    pub fn within(error: &io::Error) -> Option<TlsError> {
        error.get_ref()?.downcast_ref::<Error>().map(from_rustls)
    }
}

pub(super) fn from_rustls(error: &Error) -> TlsError {
    match error {
        Error::AlertReceived(AlertDescription::NoApplicationProtocol) | Error::NoApplicationProtocol => {
            TlsError::Protocol
        }
        Error::AlertReceived(alert) => TlsError::RefusedThere { reason: explain(*alert) },
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType
            | InvalidMessage::UnknownProtocolVersion
            | InvalidMessage::MessageTooLarge,
        ) => TlsError::NotTls,
        Error::NoCertificatesPresented => TlsError::NoCertificate,
        Error::InvalidCertificate(error) => from_certificate_error(error),
        Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13) => {
            TlsError::Handshake { reason: "the peer does not speak TLS 1.3".to_owned() }
        }
        other => TlsError::Handshake { reason: other.to_string() },
    }
}

fn from_certificate_error(error: &CertificateError) -> TlsError {
    match error {
        // A bad signature with the right issuer name means a different CA with the same name.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => TlsError::Issuer,
        CertificateError::ExpiredContext { not_after, .. } => TlsError::Expired { on: date(not_after.as_secs()) },
        CertificateError::NotValidYetContext { not_before, .. } => {
            TlsError::NotYet { until: date(not_before.as_secs()) }
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            TlsError::Name { expected: expected.to_str().into_owned(), presented: presented.clone() }
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            TlsError::Certificate { reason: UNSUPPORTED_SIGNATURE.to_owned() }
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            TlsError::Certificate { reason: WRONG_PURPOSE.to_owned() }
        }
        CertificateError::Other(other) if other.0.downcast_ref() == Some(&webpki::Error::UnsupportedCertVersion) => {
            TlsError::Certificate { reason: OLD_VERSION.to_owned() }
        }
        other => TlsError::Certificate { reason: other.to_string() },
    }
}

const OLD_VERSION: &str =
    "it is not an X.509 version 3 certificate; issue it again with an extension, such as extendedKeyUsage";
const WRONG_PURPOSE: &str = "its extended key usage does not allow this use";

/// Explains an alert that the peer sent about this node's certificate.
fn explain(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::UnknownCA => "it is not signed by a CA that the peer trusts",
        AlertDescription::DecryptError => {
            "it is not signed by a CA that the peer trusts, or uses an unsupported signature algorithm"
        }
        AlertDescription::CertificateExpired => "it has expired or is not yet valid, according to the peer's clock",
        AlertDescription::CertificateRequired => "the peer requires a certificate, but this node has none",
        AlertDescription::BadCertificate => "it does not match the host name, or is corrupt",
        AlertDescription::UnsupportedCertificate => WRONG_PURPOSE,
        AlertDescription::ProtocolVersion => "the peer does not support TLS 1.3",
        other => return format!("{other:?}"),
    }
    .to_owned()
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "no host".to_owned() } else { names.join(", ") }
}
