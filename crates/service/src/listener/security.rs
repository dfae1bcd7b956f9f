//! TLS for client connections, and what a connection proves about its client.
//!
//! All ports use the same [`PortSecurity`], regardless of protocol.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
};

#[cfg(feature = "tls")]
use coracle::transport::{
    LogLimit,
    tls::{Tls, TlsError},
};
use coracle::{
    level::{Error, Result},
    transport::links::Io,
};
use coracle_listener::{Account, Budget};
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// TLS handshake timeout, measured from when the connection is accepted.
#[cfg(feature = "tls")]
const HANDSHAKE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Maximum number of rejected certificates that all ports together log, and the interval for that limit.
#[cfg(feature = "tls")]
const REJECTIONS_MAX: (u32, std::time::Duration) = (60, std::time::Duration::from_secs(60));

/// The client ports' security settings.
#[derive(Clone)]
pub(crate) struct PortSecurity {
    /// The node's certificates. If set, clients must use TLS.
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<Tls>,
    /// Limits the log lines about rejected certificates.
    #[cfg(feature = "tls")]
    pub(crate) rejections: Arc<LogLimit>,
    /// Whether a port without TLS may listen beyond loopback.
    pub(crate) allows_plaintext: bool,
    /// Whether every client needs a certificate, even if it has other credentials.
    pub(crate) requires_certificate: bool,
    /// The budget that each accepted connection gets an account in.
    pub(crate) budget: Budget,
}

impl PortSecurity {
    /// Returns the settings for a plaintext port.
    pub(crate) fn plaintext(allows_plaintext: bool) -> PortSecurity {
        PortSecurity {
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(feature = "tls")]
            rejections: Arc::new(LogLimit::new(REJECTIONS_MAX.0, REJECTIONS_MAX.1)),
            allows_plaintext,
            requires_certificate: false,
            budget: Budget::default(),
        }
    }

    /// Returns a copy that offers these ALPN protocols, as HTTP/2 requires.
    #[cfg(feature = "tls")]
    pub(crate) fn with_protocols(&self, protocols: &[&[u8]]) -> PortSecurity {
        let tls = self.tls.as_ref().map(|tls| tls.speaking_any(protocols));
        PortSecurity { tls, ..self.clone() }
    }

    /// Returns an unchanged copy, since there is no TLS.
    #[cfg(not(feature = "tls"))]
    pub(crate) fn with_protocols(&self, _: &[&[u8]]) -> PortSecurity {
        self.clone()
    }

    pub(crate) fn has_tls(&self) -> bool {
        #[cfg(feature = "tls")]
        return self.tls.is_some();
        #[cfg(not(feature = "tls"))]
        false
    }

    /// Returns whether a port may listen on `address`.
    pub(crate) fn allows(&self, address: SocketAddr) -> bool {
        self.has_tls() || self.allows_plaintext || address.ip().is_loopback()
    }

    /// Wraps a connection to the named port. The TLS handshake happens when the returned socket is first used.
    pub(crate) fn accept(&self, name: &'static str, stream: TcpStream) -> (ClientSocket, Peer) {
        let address = stream.peer_addr().ok();
        let local = stream.local_addr().ok();
        let is_local = match (address, local) {
            (Some(from), Some(to)) => from.ip().to_canonical().is_loopback() || from.ip() == to.ip(),
            _ => false,
        };
        let port = local.map(|local| local.port());
        let requires_certificate = self.requires_certificate;
        let account = self.budget.account(name, address);
        let peer = Peer { address, port, account, is_local, requires_certificate, handshake: Arc::default() };
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            let securing = secure(tls.clone(), stream, peer.clone(), Arc::clone(&self.rejections));
            return (ClientSocket(Socket::Opening(Box::pin(securing))), peer);
        }
        peer.set(Handshake::Plaintext);
        (ClientSocket(Socket::Plain(stream)), peer)
    }
}

/// Performs the TLS handshake. A client that does not use TLS gets a plaintext connection, on which its requests are
/// rejected with the reason.
#[cfg(feature = "tls")]
async fn secure(tls: Tls, stream: TcpStream, peer: Peer, rejections: Arc<LogLimit>) -> io::Result<Box<dyn Io>> {
    /// The first byte in a TLS handshake. No client protocol starts with it.
    const TLS_HANDSHAKE: u8 = 0x16;
    let log = |reason: &str| {
        let Some(suppressed) = rejections.permit() else { return };
        let client = peer.address.map(tracing::field::display);
        let suppressed = (suppressed > 0).then_some(suppressed);
        tracing::warn!(target: "coracle::audit", client, port = peer.port, suppressed, reason, "certificate rejected");
    };
    let handshake = async {
        let mut first = [0];
        if stream.peek(&mut first).await? > 0 && first[0] != TLS_HANDSHAKE {
            peer.set(Handshake::MissingTls);
            return Ok(Box::new(stream) as Box<dyn Io>);
        }
        let secured = tls.accept_client(stream).await.map_err(|error| {
            match &error {
                // The handshake checks only the client's own signature. The CA's is checked afterwards.
                TlsError::Issuer => log("the client's private key does not match its certificate"),
                TlsError::Certificate { .. } => log(&describe(&error)),
                _ => {}
            }
            io::Error::other(error)
        })?;
        peer.set(match &secured.certificate {
            Ok(None) => Handshake::Anonymous,
            Ok(Some(certificate)) => Handshake::Certified(certificate.common_name()),
            Err(fault) => {
                let reason = describe(fault);
                log(&reason);
                Handshake::Invalid(reason)
            }
        });
        Ok::<_, io::Error>(Box::new(tls.revalidate_client(secured)) as Box<dyn Io>)
    };
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await?
}

/// Explains why a client's certificate was rejected.
#[cfg(feature = "tls")]
fn describe(fault: &TlsError) -> String {
    match fault {
        TlsError::Expired { on } => format!("client certificate expired on {on}"),
        TlsError::NotYet { until } => format!("client certificate is not valid before {until}"),
        TlsError::Issuer => "client certificate is not signed by this cluster's CA".to_owned(),
        TlsError::Certificate { reason } => format!("invalid client certificate: {reason}"),
        other => format!("invalid client certificate: {other}"),
    }
}

/// A connection's client, as far as it is known. The details are complete once the client has sent its first request.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) address: Option<SocketAddr>,
    /// The local port that the client connected to.
    pub(crate) port: Option<u16>,
    pub(crate) account: Account,
    is_local: bool,
    requires_certificate: bool,
    handshake: Arc<OnceLock<Handshake>>,
}

/// The TLS handshake's result.
#[derive(Debug)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "without TLS, all connections are plaintext"))]
enum Handshake {
    /// The port does not use TLS.
    Plaintext,
    /// The port uses TLS, and the client does not.
    MissingTls,
    /// The client has no certificate.
    Anonymous,
    /// The client has a valid certificate with this common name.
    Certified(Option<String>),
    /// The client's certificate is invalid.
    Invalid(String),
}

impl Peer {
    fn set(&self, handshake: Handshake) {
        // A connection has only one handshake.
        let _ = self.handshake.set(handshake);
    }

    /// Checks that the client uses TLS if the port requires it.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`], as for the other methods.
    pub(crate) fn check_tls(&self) -> Result<()> {
        match self.handshake.get() {
            Some(Handshake::MissingTls) | None => {
                denied("this port requires TLS, but the client connected in plaintext")
            }
            Some(_) => Ok(()),
        }
    }

    /// Like [`Peer::check_tls`], and checks that the client has a valid certificate if the port requires one.
    pub(crate) fn check_certificate(&self) -> Result<()> {
        self.check_tls()?;
        match self.handshake.get() {
            Some(Handshake::Certified(_)) => Ok(()),
            _ if !self.requires_certificate => Ok(()),
            Some(Handshake::Invalid(fault)) => denied(fault),
            _ => denied(
                "client certificate required: this node accepts only clients with a certificate signed by its CA",
            ),
        }
    }

    /// Checks that the client may have full access in a cluster without users.
    ///
    /// A plaintext port is on loopback or was opened explicitly. On a TLS port, a local address proves nothing, because
    /// it may be a proxy's.
    pub(crate) fn check_trusted(&self) -> Result<()> {
        self.check_certificate()?;
        match self.handshake.get() {
            Some(Handshake::Plaintext | Handshake::Certified(_)) => Ok(()),
            Some(Handshake::Invalid(fault)) => denied(fault),
            _ => denied(
                "client certificate required: until the cluster has users, TLS clients need a certificate signed by its CA",
            ),
        }
    }

    /// Like [`Peer::check_trusted`], but rejects plaintext clients on other machines.
    pub(crate) fn check_local_or_certified(&self) -> Result<()> {
        if self.is_local || matches!(self.handshake.get(), Some(Handshake::Certified(_))) {
            return Ok(());
        }
        denied(
            "client certificate required: until the cluster has users, remote typed clients need one, even with insecure",
        )
    }

    /// Returns the user that the client's certificate names.
    pub(crate) fn certified_user(&self) -> Result<&str> {
        match self.handshake.get() {
            Some(Handshake::Certified(Some(name))) => Ok(name),
            Some(Handshake::Certified(None)) => denied("client certificate has no common name to use as the user name"),
            Some(Handshake::Invalid(fault)) => denied(fault),
            _ => denied("no credentials provided"),
        }
    }
}

#[cfg(test)]
#[test]
fn c39_plaintext_port_does_not_admit_a_typed_client_without_a_certificate() {
    let remote = |certificate| Peer { is_local: false, ..Peer::with(true, certificate) };
    assert!(remote(None).check_trusted().is_ok() && remote(None).check_local_or_certified().is_err());
    assert!(remote(Some("worker")).check_local_or_certified().is_ok());
}

#[cfg(test)]
impl Peer {
    /// Returns a local client, or a remote one that uses TLS. `certificate` is the name in its certificate.
    pub(crate) fn with(is_local: bool, certificate: Option<&str>) -> Peer {
        let anonymous = if is_local { Handshake::Plaintext } else { Handshake::Anonymous };
        let handshake = certificate.map_or(anonymous, |name| Handshake::Certified(Some(name.to_owned())));
        Peer {
            account: coracle_listener::Budget::default().account("test", None),
            address: None,
            port: None,
            is_local,
            requires_certificate: false,
            handshake: Arc::new(handshake.into()),
        }
    }
}

fn denied<T>(reason: &str) -> Result<T> {
    Err(Error::Unauthenticated(reason.to_owned()))
}

/// A client connection that performs its TLS handshake on first use.
pub(crate) struct ClientSocket(Socket);

#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "without TLS, all connections are plaintext"))]
enum Socket {
    Plain(TcpStream),
    /// The TLS handshake is in progress.
    Opening(BoxFuture<'static, io::Result<Box<dyn Io>>>),
    Secured(Box<dyn Io>),
    Failed,
}

impl ClientSocket {
    /// Unwraps a plaintext connection's TCP stream, which avoids checking the socket's state on each use. Otherwise
    /// returns the socket.
    pub(crate) fn into_plain(self) -> std::result::Result<TcpStream, ClientSocket> {
        match self.0 {
            Socket::Plain(stream) => Ok(stream),
            socket => Err(ClientSocket(socket)),
        }
    }

    /// Returns the stream once it is secured.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Io>>> {
        if let Socket::Opening(opening) = &mut self.0 {
            self.0 = match ready!(opening.as_mut().poll(cx)) {
                Ok(stream) => Socket::Secured(stream),
                Err(error) => {
                    self.0 = Socket::Failed;
                    return Poll::Ready(Err(error));
                }
            };
        }
        let stream: &mut dyn Io = match &mut self.0 {
            Socket::Plain(stream) => stream,
            Socket::Secured(stream) => &mut **stream,
            Socket::Opening(_) | Socket::Failed => return Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        };
        Poll::Ready(Ok(Pin::new(stream)))
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, bufs)
    }

    /// Returns whether [`ClientSocket::poll_write_vectored`] is efficient, which it is for TCP and for TLS.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Socket::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Socket::Secured(stream) => Pin::new(stream).poll_shutdown(cx),
            // There is nothing to shut down yet.
            Socket::Opening(_) | Socket::Failed => Poll::Ready(Ok(())),
        }
    }
}
