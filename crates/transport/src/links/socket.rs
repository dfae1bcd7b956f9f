//! TCP sockets with the settings that every adapter needs.

use std::{
    collections::BTreeSet,
    future::poll_fn,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    task::Poll,
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, lookup_host},
    time::sleep,
};

use crate::{Address, LogLimit, links::LOG_INTERVAL};

/// A bidirectional byte stream: a TCP or Unix socket, optionally wrapped in TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Connects to `host` and `port`. A host name is resolved on every call, and each IP address is tried for up to
/// `connect_timeout`.
///
/// # Errors
/// Returns the last attempt's error.
pub async fn connect_tcp(
    address: &Address,
    (host, port): (&str, u16),
    connect_timeout: Duration,
    write_timeout: Duration,
) -> io::Result<TcpStream> {
    let resolved = connect_within(connect_timeout, lookup_host((host, port))).await?;
    connect_resolved(address, resolved, connect_timeout, write_timeout).await
}

/// Connects to the first `resolved` IP address that accepts, skipping address families that `address` excludes.
///
/// # Errors
/// Returns the last attempt's error.
pub async fn connect_resolved(
    address: &Address,
    resolved: impl IntoIterator<Item = SocketAddr>,
    connect_timeout: Duration,
    write_timeout: Duration,
) -> io::Result<TcpStream> {
    let mut last = no_address(address);
    for socket in resolved.into_iter().filter(|socket| address.accepts(socket.ip())) {
        match connect_within(connect_timeout, TcpStream::connect(socket)).await {
            Ok(stream) => {
                prepare_tcp(&stream, write_timeout)?;
                return Ok(stream);
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Listens on `host` and `port`. Returns the bound address, including the assigned port.
///
/// # Errors
/// Fails if none of the host's IP addresses can be bound.
pub async fn bind_tcp(address: &Address, (host, port): (&str, u16)) -> io::Result<(TcpListener, Address)> {
    let resolved = lookup_host((host, port)).await?;
    let sockets: Vec<SocketAddr> = resolved.filter(|socket| address.accepts(socket.ip())).collect();
    if sockets.is_empty() {
        return Err(no_address(address));
    }
    let listener = TcpListener::bind(sockets.as_slice()).await?;
    let bound = address.with_port(listener.local_addr()?.port());
    Ok((listener, bound))
}

/// Listening sockets on the same port, one for each IP address that a host resolves to.
#[derive(Debug)]
pub struct TcpListeners(Vec<TcpListener>);

impl TcpListeners {
    /// Waits for the next connection. Cancel safe.
    ///
    /// # Errors
    /// Returns the error from `accept`.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|context| {
            let mut accepted = self.0.iter().map(|listener| listener.poll_accept(context));
            accepted.find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }
}

/// Resolves `host` with the system resolver and listens like [`listen_resolved`].
///
/// # Errors
/// See [`listen_resolved`].
pub async fn listen_tcp(address: &Address, (host, port): (&str, u16)) -> io::Result<(TcpListeners, Address)> {
    listen_resolved(address, (host, port), || resolve_by_system(host, port)).await
}

async fn resolve_by_system(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok(lookup_host((host, port)).await?.collect())
}

/// Listens on every local IP address that `resolve` returns for `host`. Returns the bound address, including the
/// assigned port.
///
/// Resolution is retried until it succeeds, because some systems publish a process's DNS name only after it starts. If
/// the name resolves to 127.0.1.1, as the local host name does on Debian, other machines could not connect, so it
/// listens on all IPv4 addresses instead.
///
/// # Errors
/// Fails if none of the IP addresses can be bound.
pub async fn listen_resolved<F>(
    address: &Address,
    (host, mut port): (&str, u16),
    resolve: impl Fn() -> F,
) -> io::Result<(TcpListeners, Address)>
where
    F: Future<Output = io::Result<Vec<SocketAddr>>>,
{
    let resolved = match host.parse::<IpAddr>() {
        Ok(ip) => vec![SocketAddr::new(ip, port)],
        Err(_) => reachable_addresses(resolve_own_name(host, resolve).await),
    };
    let mut listeners = Vec::new();
    let mut error = no_address(address);
    let is_given = port != 0;
    // The system may return an address twice.
    let ips: BTreeSet<IpAddr> = resolved.iter().map(SocketAddr::ip).filter(|ip| address.accepts(*ip)).collect();
    for ip in ips {
        match TcpListener::bind((ip, port)).await {
            Ok(listener) => {
                port = listener.local_addr()?.port();
                listeners.push(listener);
            }
            Err(failed) if failed.kind() == io::ErrorKind::AddrInUse && is_given => {
                tracing::warn!(%address, %ip, "port is in use on one of the host's IP addresses; peers that try it first will not reach this node");
                error = failed;
            }
            Err(failed) => {
                tracing::debug!(%address, %ip, error = %failed, "cannot listen on one of the host's IP addresses");
                error = failed;
            }
        }
    }
    if listeners.is_empty() { Err(error) } else { Ok((TcpListeners(listeners), address.with_port(port))) }
}

/// Resolves this process's own host name, retrying until it succeeds.
async fn resolve_own_name<F>(host: &str, resolve: impl Fn() -> F) -> Vec<SocketAddr>
where
    F: Future<Output = io::Result<Vec<SocketAddr>>>,
{
    const INTERVAL: Duration = Duration::from_secs(1);
    let log = LogLimit::new(1, LOG_INTERVAL);
    loop {
        let reason = match resolve().await {
            Ok(resolved) if !resolved.is_empty() => return resolved,
            Ok(_) => "it has no address".to_owned(),
            Err(error) => error.to_string(),
        };
        if log.permit().is_some() {
            tracing::warn!(host, reason, "waiting for this node's host name to resolve");
        }
        sleep(INTERVAL).await;
    }
}

/// Replaces a name's IPv4 addresses with the wildcard address if it resolves to 127.0.1.1, Debian's address for the
/// local host name.
fn reachable_addresses(mut resolved: Vec<SocketAddr>) -> Vec<SocketAddr> {
    const DEBIAN: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));
    if resolved.iter().any(|socket| socket.ip() == DEBIAN) {
        resolved.retain(SocketAddr::is_ipv6);
        resolved.push((Ipv4Addr::UNSPECIFIED, 0).into());
    }
    resolved
}

/// Disables Nagle's algorithm, and makes the connection fail if sent data stays unacknowledged for `write_timeout`.
///
/// # Errors
/// Fails if a socket option cannot be set.
pub fn prepare_tcp(stream: &TcpStream, write_timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Without this timeout, the retransmission backoff grows during a partition, and the connection stays blocked for
    // minutes after it heals.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(write_timeout))?;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let _ = write_timeout;
    Ok(())
}

/// Writes `last`, then waits briefly for the remote side to close. Closing with unread data would reset the connection
/// and could discard `last`.
pub async fn part(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), last: &[u8]) {
    const DISCARDED_BYTES_MAX: usize = 64 << 10;
    if stream.write_all(last).await.is_err() || stream.shutdown().await.is_err() {
        return;
    }
    let mut scratch = [0; 1024];
    let mut discarded = 0;
    while discarded < DISCARDED_BYTES_MAX {
        match stream.read(&mut scratch).await {
            Ok(read) if read > 0 => discarded += read,
            _ => return,
        }
    }
}

fn no_address(address: &Address) -> io::Error {
    let host = address.host().unwrap_or_default();
    io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address in the requested family"))
}

/// Applies a timeout to a connection attempt.
///
/// # Errors
/// Returns the attempt's error, or [`TimedOut`](io::ErrorKind::TimedOut).
pub async fn connect_within<T>(timeout: Duration, attempt: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match tokio::time::timeout(timeout, attempt).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("connection timed out after {timeout:?}"))),
    }
}
