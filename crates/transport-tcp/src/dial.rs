//! Connects to other processes.

use std::{io, net::SocketAddr};

use async_trait::async_trait;
use coracle_transport::{
    Address, Route,
    links::{Io, connect_resolved},
    session::SessionError,
};
use tokio::{net::lookup_host, time::timeout};

use crate::transport::Tcp;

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
pub(crate) fn unsupported_route() -> SessionError {
    io::Error::new(io::ErrorKind::Unsupported, "this kind of address is not supported on this platform").into()
}

impl Tcp {
    /// Connects to an address, and secures the stream if the address requires TLS.
    pub(crate) async fn dial(&self, address: &Address) -> Result<Box<dyn Io>, SessionError> {
        let options = &self.options;
        match address.route() {
            Route::Tcp { host, port } => {
                self.security.check(address)?;
                let resolved = self.resolve(host, *port).await?;
                let stream = connect_resolved(address, resolved, options.connect_timeout, options.write_timeout);
                let secured = self.security.connect(address, Box::new(stream.await?));
                timeout(options.handshake_timeout, secured).await.map_err(|_| SessionError::Timeout)?
            }
            #[cfg(unix)]
            Route::Unix { path } => {
                let connecting = tokio::net::UnixStream::connect(path);
                let stream = coracle_transport::links::connect_within(options.connect_timeout, connecting).await?;
                Ok(Box::new(stream))
            }
            _ => Err(unsupported_route()),
        }
    }

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let resolver = self.resolver.clone();
        let name = host.to_owned();
        let look_up = async move { resolver.resolve(&name, port).await };
        self.names.resolve((host, port), self.options.connect_timeout, look_up).await
    }
}
