//! TLS for an adapter's connections.

use std::sync::Arc;

use super::SessionError;
#[cfg(feature = "tls")]
use crate::tls::{Certified, PeerCertificate, Tls, TlsError};
use crate::{Address, Host, links::Io};

/// Wraps connections in TLS when their address requires it. The default has no certificates and rejects such addresses.
#[derive(Clone, Default)]
pub struct Security {
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
}

/// Instructions for a transport without certificates.
const MISSING: &str = "no certificates are configured; pass --tls-ca, --tls-cert and --tls-key to serve, or set the transport's `tls` option (feature \"tls\")";

impl Security {
    /// Uses the given certificates, if any. `protocol` is the adapter's ALPN protocol name.
    #[cfg(feature = "tls")]
    pub fn new(tls: Option<&Tls>, protocol: &[u8]) -> Security {
        Security { tls: tls.map(|tls| tls.speaking(protocol)) }
    }

    /// Checks that certificates are configured if the address requires TLS.
    ///
    /// # Errors
    /// [`SessionError::NoCertificates`].
    pub fn check(&self, address: &Address) -> Result<(), SessionError> {
        #[cfg(feature = "tls")]
        let has_certificates = self.tls.is_some();
        #[cfg(not(feature = "tls"))]
        let has_certificates = false;
        if address.is_tls() && !has_certificates { Err(SessionError::NoCertificates(MISSING)) } else { Ok(()) }
    }

    /// Logs a warning for each certificate that expires soon.
    pub fn warn_of_expiry(&self) {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            /// Leaves enough time to issue new certificates.
            const SOON: std::time::Duration = std::time::Duration::from_secs(30 * 86_400);
            for expiry in tls.expiring(SOON) {
                tracing::warn!("{expiry}; renew it before then, or peers will refuse this node");
            }
        }
    }

    /// Secures a stream accepted on `address`, if the address requires TLS. The returned host also checks the remote
    /// certificate.
    ///
    /// # Errors
    /// Fails if certificates are missing or the TLS handshake fails.
    pub async fn accept(
        &self,
        address: &Address,
        stream: Box<dyn Io>,
        host: Arc<dyn Host>,
    ) -> Result<(Box<dyn Io>, Arc<dyn Host>), SessionError> {
        if !address.is_tls() {
            return Ok((stream, host));
        }
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            let stream = tls.accept(stream).await?;
            let certificate = PeerCertificate::of(&stream).ok_or(TlsError::NoCertificate)?;
            return Ok((Box::new(tls.revalidate(stream)), Arc::new(Certified::new(host, certificate))));
        }
        Err(SessionError::NoCertificates(MISSING))
    }

    /// Secures a stream to `address`, if the address requires TLS.
    ///
    /// # Errors
    /// Fails if certificates are missing or the TLS handshake fails.
    pub async fn connect(&self, address: &Address, stream: Box<dyn Io>) -> Result<Box<dyn Io>, SessionError> {
        if !address.is_tls() {
            return Ok(stream);
        }
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            let stream = tls.connect(address.host().unwrap_or_default(), stream).await?;
            return Ok(Box::new(tls.revalidate(stream)));
        }
        Err(SessionError::NoCertificates(MISSING))
    }
}
