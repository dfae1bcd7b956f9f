//! Mutual TLS with certificates signed by the cluster's CA.
//!
//! [`Tls::load`] reads the certificate files and reloads them when they change. [`Tls::accept`] and [`Tls::connect`]
//! secure peer connections, where both sides need a certificate. [`Tls::accept_client`] also accepts clients without
//! one. [`Certified`] checks that a process's certificate is valid for the nodes it hosts, and [`Revalidated`] that it
//! stays valid.

mod certificate;
mod certified;
mod clients;
mod error;
mod load;
mod renewal;
mod revalidation;
mod verifier;

use std::{fmt, io, sync::Arc, time::Duration};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier},
    pki_types::ServerName,
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub use certificate::{Expiry, PeerCertificate, names_fit};
pub use certified::Certified;
pub use clients::SecuredClient;
pub use error::TlsError;
pub use load::{TlsFileError, TlsFiles};
pub use revalidation::Revalidated;
/// A secured stream.
pub use tokio_rustls::TlsStream;

use clients::DiallingSide;
use load::Identity;
use renewal::Renewal;
use verifier::NamingVerifier;

/// A node's certificate and key, and the CA that it trusts. Cheap to clone.
///
/// Only TLS 1.3 is supported. Sessions are never resumed, so every connection checks certificate expiry.
///
/// New connections pick up replaced files within a second. If the new files are invalid, the error is logged and the
/// previous certificates stay in use.
#[derive(Clone)]
pub struct Tls {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    /// Settings for clients, which may have no certificate.
    clients: Arc<ServerConfig>,
    /// Verifies client certificates.
    verifier: Arc<dyn ClientCertVerifier>,
    certificate: PeerCertificate,
    chain: revalidation::Chain,
    expiries: Arc<[Expiry]>,
    /// Reloads the files when they change. `None` in a reloaded value.
    renewal: Option<Arc<Renewal>>,
}

impl Tls {
    /// Reads the files and checks that they match and are currently valid.
    ///
    /// # Errors
    /// Returns the first unreadable or invalid file.
    pub fn load(files: &TlsFiles) -> Result<Tls, TlsFileError> {
        let renewal = Renewal::new(files);
        Ok(Tls { renewal: Some(Arc::new(renewal)), ..Tls::read(files)? })
    }

    /// Reads the files once.
    fn read(files: &TlsFiles) -> Result<Tls, TlsFileError> {
        configure(load::read(files)?).map_err(|error| files.unusable(&error.to_string()))
    }

    /// Returns a copy that negotiates the given ALPN protocol, and fails the handshake with peers that use another.
    #[must_use]
    pub fn speaking(&self, protocol: &[u8]) -> Tls {
        self.with_protocols(&[protocol.to_vec()])
    }

    /// Like [`Tls::speaking`], for several protocols in order of preference.
    #[must_use]
    pub fn speaking_any(&self, protocols: &[&[u8]]) -> Tls {
        self.with_protocols(&protocols.iter().map(|protocol| protocol.to_vec()).collect::<Vec<_>>())
    }

    fn with_protocols(&self, protocols: &[Vec<u8>]) -> Tls {
        let mut server = ServerConfig::clone(&self.server);
        let mut client = ClientConfig::clone(&self.client);
        let mut clients = ServerConfig::clone(&self.clients);
        for names in [&mut server.alpn_protocols, &mut client.alpn_protocols, &mut clients.alpn_protocols] {
            *names = protocols.to_vec();
        }
        Tls { server: Arc::new(server), client: Arc::new(client), clients: Arc::new(clients), ..self.clone() }
    }

    /// Returns the latest certificates, with this copy's ALPN protocols.
    fn latest(&self) -> Tls {
        let latest = self.renewal.as_ref().and_then(|renewal| renewal.latest());
        latest.map_or_else(|| self.clone(), |latest| latest.with_protocols(&self.server.alpn_protocols))
    }

    /// Returns the node's certificate as first loaded.
    pub fn certificate(&self) -> &PeerCertificate {
        &self.certificate
    }

    /// Returns the certificates in the files that expire within this time.
    pub fn expiring(&self, within: Duration) -> Vec<Expiry> {
        self.latest().expiries.iter().filter(|expiry| expiry.is_within(within)).cloned().collect()
    }

    /// Performs the server handshake. The peer must present a certificate signed by the CA. The caller applies the
    /// timeout.
    ///
    /// # Errors
    /// Returns the handshake error, which was also sent to the peer.
    pub async fn accept<S>(&self, stream: S) -> Result<TlsStream<S>, TlsError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        accept(self.latest().server, stream).await
    }

    /// Performs the client handshake with `host`, an IP address or DNS name. The peer must present a certificate for
    /// that host, signed by the CA. The caller applies the timeout.
    ///
    /// The peer verifies this node's certificate last, so its rejection arrives with the first read; see
    /// [`TlsError::within`].
    ///
    /// # Errors
    /// Returns the handshake error, which was also sent to the peer.
    pub async fn connect<S>(&self, host: &str, stream: S) -> Result<TlsStream<S>, TlsError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| TlsError::Host { host: host.to_owned() })?;
        match TlsConnector::from(self.latest().client).connect(name, stream).await {
            Ok(stream) => Ok(stream.into()),
            Err(error) => Err(TlsError::from_handshake(error)),
        }
    }
}

impl fmt::Debug for Tls {
    /// Omits the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("expiries", &self.expiries).finish_non_exhaustive()
    }
}

impl PartialEq for Tls {
    /// Returns whether both are clones of the same value. Loading the same files twice yields different values.
    fn eq(&self, other: &Tls) -> bool {
        Arc::ptr_eq(&self.server, &other.server) && Arc::ptr_eq(&self.client, &other.client)
    }
}

impl Eq for Tls {}

fn configure(identity: Identity) -> Result<Tls, Box<dyn std::error::Error>> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let Identity { anchors, chain, key, expiries } = identity;
    let roots = Arc::new(RootCertStore { roots: anchors });
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
    let server = |is_node: bool| {
        let verifier = Arc::new(DiallingSide { verifier: verifier.clone(), is_node });
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())?;
        // Without resumption, each connection verifies the certificates.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok::<_, rustls::Error>(Arc::new(server))
    };
    let server_verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?;
    let mut client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NamingVerifier(server_verifier)))
        .with_client_auth_cert(chain.clone(), key.clone_key())?;
    client.resumption = Resumption::disabled();
    Ok(Tls {
        server: server(true)?,
        client: Arc::new(client),
        clients: server(false)?,
        verifier,
        certificate: PeerCertificate::new(&chain),
        chain: chain.into(),
        expiries: expiries.into(),
        renewal: None,
    })
}

/// Secures an accepted connection. After a failure, the other side receives the reason.
async fn accept<S>(config: Arc<ServerConfig>, stream: S) -> Result<TlsStream<S>, TlsError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    match TlsAcceptor::from(config).accept(stream).into_fallible().await {
        Ok(stream) => Ok(stream.into()),
        Err((error, mut stream)) => {
            let error = TlsError::from_handshake(error);
            await_close(&mut stream).await;
            Err(error)
        }
    }
}

/// Waits a limited time for the remote side to close the connection. Closing it immediately, with unread data, could
/// discard the alert before the remote side reads it.
async fn await_close(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    const TIMEOUT: Duration = Duration::from_secs(1);
    const DISCARDED_BYTES_MAX: usize = 64 << 10;
    let discard = async {
        stream.shutdown().await?;
        let mut scratch = [0; 1024];
        let mut discarded = 0;
        while discarded < DISCARDED_BYTES_MAX {
            match stream.read(&mut scratch).await? {
                0 => break,
                read => discarded += read,
            }
        }
        io::Result::Ok(())
    };
    // The handshake has failed, whether or not the other side has read the alert.
    let _ = timeout(TIMEOUT, discard).await;
}

#[cfg(test)]
mod tests;
