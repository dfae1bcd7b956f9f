//! Server errors.

use std::{fmt, io, net::SocketAddr};

/// One of a server's client ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Port {
    /// The gRPC API, used by the `coracle` CLI and `coracle-client`.
    Grpc,
    /// The Redis protocol.
    Redis,
    /// Prometheus metrics, health checks and the dashboard.
    Http,
    /// The Redis Sentinel protocol.
    Sentinel,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Port::Grpc => "gRPC",
            Port::Redis => "Redis",
            Port::Http => "HTTP",
            Port::Sentinel => "Sentinel",
        })
    }
}

/// An error starting or running a [`Server`](crate::Server).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No port was configured.
    #[error("no ports to serve; call grpc(), redis() or http() on the builder")]
    NoPorts,
    /// A listen address is not an IP address with a port.
    #[error("invalid {port} listen address {address:?}; expected an IP address and a port, such as 127.0.0.1:9590")]
    InvalidAddress {
        /// The port that the address was given for.
        port: Port,
        /// The address as given.
        address: String,
    },
    /// The node's name is invalid.
    #[error("invalid node name {0:?}; expected 1 to 253 letters, digits, '.', '_' or '-', not starting with '-'")]
    InvalidName(String),
    /// A port would accept plaintext connections from other hosts.
    #[error(
        "refusing to serve {port} without TLS on non-loopback address {address}; listen on loopback, call tls(), or call insecure(true) if you trust the network"
    )]
    Plaintext {
        /// The exposed port.
        port: Port,
        /// Its listen address.
        address: SocketAddr,
    },
    /// Client certificates are required, but the ports have no TLS.
    #[error("client_cert_auth(true) requires TLS; call tls() on the builder")]
    CertificatesWithoutTls,
    /// A Sentinel port was configured without a Redis port.
    #[error("redis_sentinel() requires a Redis port; call redis() on the builder")]
    SentinelWithoutRedis,
    /// A port could not be bound.
    #[error("cannot listen for {port} clients on {address}: {source}")]
    Bind {
        /// The port that failed.
        port: Port,
        /// Its listen address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another system call failed during startup.
    #[error("cannot start the server: {0}")]
    Io(#[from] io::Error),
    /// A port stopped unexpectedly. See [`Server::failed`](crate::Server::failed).
    #[error("the {port} port stopped unexpectedly: {reason}")]
    Stopped {
        /// The port that stopped.
        port: Port,
        /// The reason its task ended.
        reason: String,
    },
    /// The node does not run the state machine that was passed to [`typed`](crate::Builder::typed).
    #[error(transparent)]
    Typed(coracle::typed::TypedError),
    /// Remote clients identify a state machine by its name, but the node's has none.
    #[error("typed() requires a named state machine; call state_machine_name() on the node's builder")]
    UnnamedMachine,
}
