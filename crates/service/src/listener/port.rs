//! Connections of the ports for clients: TLS, and the facts that a connection shows about its client.
//!
//! All ports use the same [`PortSecurity`], whatever their protocol is.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};

#[cfg(feature = "tls")]
use coracle::transport::tls::{Tls, TlsError};
use coracle::{
    level::{Error, Result},
    transport::{
        LogLimit,
        links::{Io, LOG_INTERVAL},
    },
};
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpSocket, TcpStream},
    task::yield_now,
    time::sleep,
};

/// Maximum duration of a TLS handshake, from the accepted connection on.
#[cfg(feature = "tls")]
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after the system could not accept a connection, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of connections that wait to be accepted. The system may have a lower limit: `net.core.somaxconn` on Linux.
const BACKLOG: u32 = 4096;

/// Listens for clients.
///
/// With the usual backlog of 128, further clients of a pool that connects at once would repeat their attempt after a second.
pub(crate) fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A restarted node needs its port while the system still has the old connections.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Accepts connections from a listener.
pub(crate) struct Acceptor {
    listener: TcpListener,
    log: LogLimit,
}

impl Acceptor {
    pub(crate) fn new(listener: TcpListener) -> Acceptor {
        Acceptor { listener, log: LogLimit::new(1, LOG_INTERVAL) }
    }

    /// Waits for the next connection. After an error, the connection waits in the system's queue until there is a file descriptor for it.
    pub(crate) async fn accept(&self) -> TcpStream {
        // Requests of open connections come first, also if many clients connect at the same time.
        yield_now().await;
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => return stream,
                Err(error) => {
                    if let Some(suppressed) = self.log.permit() {
                        tracing::warn!(%error, suppressed, "could not accept a client's connection");
                    }
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Security of the ports for clients.
#[derive(Clone)]
pub(crate) struct PortSecurity {
    /// Certificates of the node. With them, clients need TLS.
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<Tls>,
    /// Whether clients on other machines need no certificate while the cluster has no users.
    pub(crate) trusts_network: bool,
}

impl PortSecurity {
    /// Returns the security of a port with plaintext connections.
    pub(crate) fn plaintext(trusts_network: bool) -> PortSecurity {
        PortSecurity {
            #[cfg(feature = "tls")]
            tls: None,
            trusts_network,
        }
    }

    /// Returns the security for a protocol that clients name during the TLS handshake (ALPN), as HTTP/2 requires it.
    #[cfg(feature = "tls")]
    pub(crate) fn with_protocol(&self, protocol: &[u8]) -> PortSecurity {
        let tls = self.tls.as_ref().map(|tls| tls.speaking(protocol));
        PortSecurity { tls, trusts_network: self.trusts_network }
    }

    /// Returns the same, since there is no TLS.
    #[cfg(not(feature = "tls"))]
    pub(crate) fn with_protocol(&self, _: &[u8]) -> PortSecurity {
        self.clone()
    }

    /// Takes an accepted connection. The TLS handshake happens when the returned socket is first used.
    pub(crate) fn accept(&self, stream: TcpStream) -> (ClientSocket, Peer) {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "could not set TCP_NODELAY");
        }
        let is_local = match (stream.peer_addr(), stream.local_addr()) {
            (Ok(from), Ok(to)) => from.ip().to_canonical().is_loopback() || from.ip() == to.ip(),
            _ => false,
        };
        let peer = Peer { is_trusted: is_local || self.trusts_network, handshake: Arc::default() };
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            let securing = secure(tls.clone(), stream, peer.clone());
            return (ClientSocket(Socket::Opening(Box::pin(securing))), peer);
        }
        peer.set(Handshake::Plaintext);
        (ClientSocket(Socket::Plain(stream)), peer)
    }
}

/// Does the TLS handshake. A client that does not use TLS gets a plaintext connection, on which its requests are rejected with the reason.
#[cfg(feature = "tls")]
async fn secure(tls: Tls, stream: TcpStream, peer: Peer) -> io::Result<Box<dyn Io>> {
    /// First byte of a TLS handshake. No protocol of the ports for clients begins with it.
    const TLS_HANDSHAKE: u8 = 0x16;
    let handshake = async {
        let mut first = [0];
        if stream.peek(&mut first).await? > 0 && first[0] != TLS_HANDSHAKE {
            peer.set(Handshake::MissingTls);
            return Ok(Box::new(stream) as Box<dyn Io>);
        }
        let secured = tls.accept_client(stream).await.map_err(io::Error::other)?;
        peer.set(match secured.certificate {
            Ok(None) => Handshake::Anonymous,
            Ok(Some(certificate)) => Handshake::Certified(certificate.common_name()),
            Err(fault) => Handshake::Invalid(describe(&fault)),
        });
        Ok::<_, io::Error>(Box::new(secured.stream) as Box<dyn Io>)
    };
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await?
}

/// Describes the fault of a client's certificate to the client.
#[cfg(feature = "tls")]
fn describe(fault: &TlsError) -> String {
    match fault {
        TlsError::Expired { on } => format!("the client's certificate expired on {on}"),
        TlsError::NotYet { until } => format!("the client's certificate is not valid before {until}"),
        TlsError::Issuer => "the client's certificate is not of the CA of this cluster".to_owned(),
        TlsError::Certificate { reason } => format!("the client's certificate cannot be used: {reason}"),
        other => format!("the client's certificate cannot be used: {other}"),
    }
}

/// Facts about the client of a connection. They are complete once the client has sent its first request.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    /// Whether the client is on this machine, or in a network that the operator trusts.
    is_trusted: bool,
    handshake: Arc<OnceLock<Handshake>>,
}

/// Result of the TLS handshake.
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
    /// The client's certificate has a fault.
    Invalid(String),
}

impl Peer {
    fn set(&self, handshake: Handshake) {
        // There is one handshake for a connection.
        let _ = self.handshake.set(handshake);
    }

    /// Checks that the client uses TLS if the port requires it.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`], as for the other methods.
    pub(crate) fn check_tls(&self) -> Result<()> {
        match self.handshake.get() {
            Some(Handshake::MissingTls) | None => denied("this port requires TLS, and the client does not use it"),
            Some(_) => Ok(()),
        }
    }

    /// Checks that the client may do everything in a cluster without users.
    pub(crate) fn check_trusted(&self) -> Result<()> {
        self.check_tls()?;
        match self.handshake.get() {
            Some(Handshake::Certified(_)) => Ok(()),
            _ if self.is_trusted => Ok(()),
            Some(Handshake::Invalid(fault)) => denied(fault),
            _ => denied(
                "the cluster has no users yet, so clients on other machines need a certificate of its CA; this client has none",
            ),
        }
    }

    /// Returns the user that the client's certificate names.
    pub(crate) fn certified_user(&self) -> Result<&str> {
        match self.handshake.get() {
            Some(Handshake::Certified(Some(name))) => Ok(name),
            Some(Handshake::Certified(None)) => denied("the client's certificate names no user"),
            Some(Handshake::Invalid(fault)) => denied(fault),
            _ => denied("this cluster has users, and the client has sent no credentials"),
        }
    }
}

#[cfg(test)]
impl Peer {
    /// Returns a client with these properties. `certificate` is the name in its certificate.
    pub(crate) fn with(is_trusted: bool, certificate: Option<&str>) -> Peer {
        let handshake = certificate.map_or(Handshake::Plaintext, |name| Handshake::Certified(Some(name.to_owned())));
        Peer { is_trusted, handshake: Arc::new(handshake.into()) }
    }
}

fn denied<T>(reason: &str) -> Result<T> {
    Err(Error::Unauthenticated(reason.to_owned()))
}

/// Connection of a client, which is secured when it is first used.
pub(crate) struct ClientSocket(Socket);

#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "without TLS, all connections are plaintext"))]
enum Socket {
    Plain(TcpStream),
    /// The TLS handshake continues.
    Opening(BoxFuture<'static, io::Result<Box<dyn Io>>>),
    Secured(Box<dyn Io>),
    Failed,
}

impl ClientSocket {
    /// Returns the TCP stream of a plaintext connection, which can be used without a look at the state of the socket. Otherwise returns the socket.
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
            // There is nothing to end yet.
            Socket::Opening(_) | Socket::Failed => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn many_clients_connect_before_the_first_is_accepted() {
        let system_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut clients = Vec::new();
        for client in 0..system_max.trim().parse::<u32>().unwrap().min(300) {
            let connect = TcpStream::connect(listener.local_addr().unwrap());
            let connected = tokio::time::timeout(Duration::from_secs(30), connect).await;
            clients.push(connected.unwrap_or_else(|_| panic!("the backlog has no room for client {client}")).unwrap());
        }
    }

    #[tokio::test]
    async fn other_tasks_run_between_two_new_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut clients = Vec::new();
        for _ in 0..10 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        let turns = Arc::new(AtomicUsize::new(0));
        let counted = turns.clone();
        let other = tokio::spawn(async move {
            loop {
                counted.fetch_add(1, Ordering::Relaxed);
                yield_now().await;
            }
        });
        let acceptor = Acceptor::new(listener);
        for accepted in 0..clients.len() {
            let before = turns.load(Ordering::Relaxed);
            acceptor.accept().await;
            assert!(turns.load(Ordering::Relaxed) > before, "{accepted}");
        }
        other.abort();
    }
}
