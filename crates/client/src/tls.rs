//! TLS certificates.

use std::{error::Error, fmt};

use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::ConnectError;

/// TLS configuration, from PEM data. The client then uses TLS for every node, and verifies its certificate against the
/// endpoint's host.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientTls {
    ca: Vec<u8>,
    /// The client's certificate and its key.
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl ClientTls {
    /// Trusts node certificates issued by this CA. `ca` may contain several CA certificates.
    pub fn new(ca: impl Into<Vec<u8>>) -> ClientTls {
        ClientTls { ca: ca.into(), identity: None }
    }

    /// Authenticates with a client certificate, followed by any intermediates, and its private key.
    /// The certificate's common name is the user name.
    #[must_use]
    pub fn with_certificate(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> ClientTls {
        self.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Enables TLS on an endpoint.
    pub(crate) fn secure(&self, endpoint: Endpoint) -> Result<Endpoint, ConnectError> {
        const BEGIN: &[u8] = b"-----BEGIN CERTIFICATE-----";
        let invalid = |reason: String| ConnectError::Certificates { reason };
        if !self.ca.windows(BEGIN.len()).any(|window| window == BEGIN) {
            return Err(invalid("no CA certificate found".to_owned()));
        }
        let mut config = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&self.ca));
        if let Some((certificate, key)) = &self.identity {
            config = config.identity(Identity::from_pem(certificate, key));
        }
        // The outer error has no details.
        let explain = |error: tonic::transport::Error| invalid(error.source().unwrap_or(&error).to_string());
        endpoint.tls_config(config).map_err(explain)
    }
}

impl fmt::Debug for ClientTls {
    /// Omits the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").field("has_certificate", &self.identity.is_some()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_certificates_are_rejected_with_the_reason() {
        let endpoint = Endpoint::from_static("https://127.0.0.1:1");
        let error = ClientTls::new("nonsense").secure(endpoint.clone()).unwrap_err();
        assert!(error.to_string().contains("no CA certificate"), "{error}");
        let ca = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let error = ClientTls::new(ca).with_certificate(ca, "no key").secure(endpoint).unwrap_err();
        assert!(matches!(&error, ConnectError::Certificates { reason } if reason.contains("key")), "{error}");
    }
}
