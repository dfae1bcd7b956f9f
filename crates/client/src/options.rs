//! Options of a client.

use std::time::Duration;

#[cfg(feature = "tls")]
use crate::ClientTls;
use crate::Credentials;

/// Options of a [`Client`](crate::Client).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientOptions {
    /// Maximum duration of a call, retries included. Default 10 s.
    pub deadline: Duration,
    /// Maximum time to wait for one node, if the request can safely be sent to another one. Default 3 s.
    /// Counts, scans and other large reads wait longer, as long as the node answers small reads within this time.
    pub attempt: Duration,
    /// Maximum time to establish a connection. Default 1 s.
    pub connect: Duration,
    /// Maximum time to wait for the status of a node. Default 1 s.
    pub status: Duration,
    /// Maximum size of a request or response. Default 8 MiB.
    pub message_bytes_max: usize,
    /// Whether a call ends at once with [`Error::Protocol`](coracle_level::Error::Protocol) if every endpoint belongs to another service, or has a certificate that the client does not accept.
    /// It then also ends if the nodes that respond belong to different clusters, and none of these has the most nodes.
    /// By default, the client waits for other certificates, services or nodes until the deadline.
    pub rejects_wrong_endpoints: bool,
    /// Interval at which the client refreshes its member list, so that it survives the replacement of all nodes. Default 2 s.
    /// With `None`, the client uses only the given endpoints and the leaders that they report.
    pub member_refresh: Option<Duration>,
    /// Credentials of the user on whose behalf the client acts. Default: none.
    pub credentials: Option<Credentials>,
    /// Certificates for connections over TLS. Default: plaintext.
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
    /// Returns these options with another deadline for calls.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> ClientOptions {
        self.deadline = deadline;
        self
    }

    /// Returns these options with the credentials of a user.
    #[must_use]
    pub fn with_credentials(mut self, credentials: Credentials) -> ClientOptions {
        self.credentials = Some(credentials);
        self
    }

    /// Returns these options with connections over TLS.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn with_tls(mut self, tls: ClientTls) -> ClientOptions {
        self.tls = Some(tls);
        self
    }
}
