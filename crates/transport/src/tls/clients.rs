//! Client connections, where a certificate is optional.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsStream;

use super::{PeerCertificate, Tls, TlsError, accept, certificate::is_for_servers, error::from_rustls};

/// A client connection secured with TLS.
#[derive(Debug)]
pub struct SecuredClient<S> {
    /// The connection.
    pub stream: TlsStream<S>,
    /// The client certificate if it is signed by the CA and currently valid, `None` if there is none, or why it is
    /// invalid.
    pub certificate: Result<Option<PeerCertificate>, TlsError>,
}

impl Tls {
    /// Performs the TLS handshake with a client, even if its certificate is missing or invalid. The caller applies the
    /// timeout.
    ///
    /// The client can then authenticate in another way, or receive an application-level error, which is more
    /// informative than a TLS alert.
    ///
    /// # Errors
    /// Returns the handshake error, which was also sent to the client.
    pub async fn accept_client<S>(&self, stream: S) -> Result<SecuredClient<S>, TlsError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let latest = self.latest();
        let stream = accept(latest.clients.clone(), stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let certificate = match chain.split_first() {
            None => Ok(None),
            Some((first, intermediates)) => {
                match latest.verifier.verify_client_cert(first, intermediates, UnixTime::now()) {
                    Ok(_) => Ok(Some(PeerCertificate::new(chain))),
                    Err(error) => Err(from_rustls(&error)),
                }
            }
        };
        Ok(SecuredClient { stream, certificate })
    }
}

/// Verifies the dialling side's certificate.
#[derive(Debug)]
pub(super) struct DiallingSide {
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
    /// Whether it must be a node. Otherwise the handshake accepts every certificate, because [`Tls::accept_client`]
    /// verifies it afterwards. The client still proves that it has the key.
    pub(super) is_node: bool,
}

impl ClientCertVerifier for DiallingSide {
    fn client_auth_mandatory(&self) -> bool {
        self.is_node
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !self.is_node {
            return Ok(ClientCertVerified::assertion());
        }
        let verified = self.verifier.verify_client_cert(certificate, intermediates, now)?;
        // User certificates come from the same CA, but must not be able to add nodes to the cluster.
        if is_for_servers(certificate) { Ok(verified) } else { Err(CertificateError::InvalidPurpose.into()) }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
