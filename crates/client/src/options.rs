//! Client configuration.

use std::time::Duration;

#[cfg(feature = "tls")]
use crate::ClientTls;
use crate::Credentials;

/// Configuration for a [`Client`](crate::Client).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientOptions {
    /// Overall timeout for a call, including retries. Default 10 s.
    pub deadline: Duration,
    /// Timeout for one attempt, if the request can safely be retried on another node. Default 3 s.
    /// Counts, scans and other large reads wait longer, as long as the node answers small reads within this time.
    /// It does not apply to setting a password, which the node must hash.
    pub attempt: Duration,
    /// Connection timeout. Default 1 s.
    pub connect: Duration,
    /// Timeout for a status request. Default 1 s.
    pub status: Duration,
    /// Maximum size of a request or response. Default 8 MiB.
    pub message_bytes_max: usize,
    /// Whether to fail fast with [`Error::Protocol`](coracle_level::Error::Protocol) if every endpoint is the wrong
    /// kind of server or has an untrusted certificate, or if the nodes that respond are split evenly between clusters.
    /// By default, the client keeps retrying until the deadline.
    pub rejects_wrong_endpoints: bool,
    /// Interval at which the client refreshes its member list, so that it survives the replacement of all nodes.
    /// Default 2 s. With `None`, the client uses only the given endpoints and the leaders that they report.
    pub member_refresh: Option<Duration>,
    /// Credentials to authenticate with. Default: none.
    ///
    /// Without TLS, they cross the network in plaintext. The client then precedes each connection with an anonymous
    /// request, and sends them neither to a port that requires TLS nor to a node in another cluster.
    pub credentials: Option<Credentials>,
    /// TLS configuration. Default: plaintext.
    #[cfg(feature = "tls")]
    pub tls: Option<ClientTls>,
}

impl Default for ClientOptions {
    fn default() -> ClientOptions {
        ClientOptions {
            deadline: Duration::from_secs(10),
            attempt: Duration::from_secs(3),
            connect: Duration::from_secs(1),
            status: Duration::from_secs(1),
            message_bytes_max: 8 << 20,
            rejects_wrong_endpoints: false,
            member_refresh: Some(Duration::from_secs(2)),
            credentials: None,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }
}

impl ClientOptions {
    /// Sets the overall timeout for calls.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> ClientOptions {
        self.deadline = deadline;
        self
    }

    /// Sets the credentials to authenticate with.
    #[must_use]
    pub fn with_credentials(mut self, credentials: Credentials) -> ClientOptions {
        self.credentials = Some(credentials);
        self
    }

    /// Enables TLS.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn with_tls(mut self, tls: ClientTls) -> ClientOptions {
        self.tls = Some(tls);
        self
    }
}
