//! Streams on TCP and Unix sockets.

use std::{io, net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use coracle_transport::{
    Address, Route,
    links::{HostNames, Io, TcpListeners, connect_resolved, listen_resolved, prepare_tcp},
};
use tokio::net::lookup_host;

use crate::{
    TcpOptions,
    adapter::{Accepted, Streams},
};

/// A host name resolver. It is called for the listen address and for every connection, because DNS records can change.
/// While a lookup is slow or fails, the transport uses the name's last known addresses.
#[async_trait]
pub trait Resolve: Send + Sync {
    /// Returns the IP addresses of `host`, in the order to try. `host` can also be an IP address.
    ///
    /// # Errors
    /// Fails if the lookup fails or returns no address.
    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>>;
}

pub(crate) struct SystemResolver;

#[async_trait]
impl Resolve for SystemResolver {
    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host((host, port)).await?.collect())
    }
}

/// Returns the error for a route that this platform lacks, such as a Unix socket on Windows.
fn unsupported_route() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "this kind of address is not supported on this platform")
}

pub(crate) struct Sockets {
    resolver: Arc<dyn Resolve>,
    names: HostNames,
}

impl Sockets {
    pub(crate) fn new(resolver: Arc<dyn Resolve>) -> Sockets {
        Sockets { resolver, names: HostNames::default() }
    }
}

pub(crate) enum Listener {
    Tcp(TcpListeners),
    #[cfg(unix)]
    Unix(unix::Socket),
}

impl Streams for Sockets {
    const NAME: &'static str = "tcp";
    type Listener = Listener;

    fn supports(address: &Address) -> bool {
        matches!(address.route(), Route::Tcp { .. } | Route::Unix { .. })
    }

    async fn connect(&self, address: &Address, options: &TcpOptions) -> io::Result<Box<dyn Io>> {
        match address.route() {
            &Route::Tcp { ref host, port } => {
                let resolver = self.resolver.clone();
                let name = host.clone();
                let look_up = async move { resolver.resolve(&name, port).await };
                let resolved = self.names.resolve((host, port), options.connect_timeout, look_up).await?;
                Ok(Box::new(connect_resolved(address, resolved, options.connect_timeout, options.write_timeout).await?))
            }
            #[cfg(unix)]
            Route::Unix { path } => {
                let connecting = tokio::net::UnixStream::connect(path);
                Ok(Box::new(coracle_transport::links::connect_within(options.connect_timeout, connecting).await?))
            }
            _ => Err(unsupported_route()),
        }
    }

    async fn bind(&self, address: &Address) -> io::Result<(Listener, Address)> {
        match address.route() {
            Route::Tcp { host, port } => {
                let resolve = || self.resolver.resolve(host, *port);
                let (listeners, address) = listen_resolved(address, (host, *port), resolve).await?;
                Ok((Listener::Tcp(listeners), address))
            }
            #[cfg(unix)]
            Route::Unix { path } => Ok((Listener::Unix(unix::Socket::bind(path).await?), address.clone())),
            _ => Err(unsupported_route()),
        }
    }

    async fn accept(listener: &Listener, options: &TcpOptions) -> io::Result<Accepted> {
        match listener {
            Listener::Tcp(listeners) => {
                let (stream, from) = listeners.accept().await?;
                prepare_tcp(&stream, options.write_timeout)?;
                Ok((Box::new(stream), from.to_string()))
            }
            #[cfg(unix)]
            Listener::Unix(socket) => socket.accept().await,
        }
    }
}

#[cfg(unix)]
mod unix {
    use std::{fs, io, os::unix::fs::FileTypeExt, path::PathBuf};

    use coracle_transport::links::Io;
    use tokio::net::{UnixListener, UnixStream};

    /// A Unix socket. Dropping it removes it from the file system.
    pub(crate) struct Socket {
        listener: UnixListener,
        path: PathBuf,
    }

    impl Socket {
        pub(super) async fn bind(path: &str) -> io::Result<Socket> {
            let listener = match UnixListener::bind(path) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_abandoned(path).await => {
                    fs::remove_file(path)?;
                    UnixListener::bind(path)?
                }
                other => other?,
            };
            Ok(Socket { listener, path: path.into() })
        }

        pub(super) async fn accept(&self) -> io::Result<(Box<dyn Io>, String)> {
            let (stream, _) = self.listener.accept().await?;
            Ok((Box::new(stream), format!("unix:{}", self.path.display())))
        }
    }

    /// Returns whether the path is a stale socket, which a killed process leaves behind.
    async fn is_abandoned(path: &str) -> bool {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        is_socket && UnixStream::connect(path).await.err().is_some_and(is_refused)
    }

    impl Drop for Socket {
        fn drop(&mut self) {
            // Fails only if the socket has been removed already.
            let _ = fs::remove_file(&self.path);
        }
    }
}
