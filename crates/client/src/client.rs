//! The client and its connection to a cluster.

use std::{fmt, sync::Arc, time::Duration};

use coracle_level::{Error, Result};
use tokio::time;

use crate::{
    ClientOptions, Credentials,
    cluster_pin::ClusterPin,
    discovery::{self, DiscoveryError},
    endpoint::{self, Endpoint},
    failure::Failure,
    pb,
    routing::{Inner, backoff},
};

/// Client of a cluster. Clones are cheap and share their connections.
///
/// Commits and linearizable reads go to the leader. While the leader is unknown, they go to any node, which forwards them.
///
/// After a failed attempt, a request is sent to another node until the deadline, if the attempt had no effect or a second one is harmless.
/// A commit without a [`Once`](coracle_level::IdempotencyKey) key is not repeated after an attempt with an unknown outcome.
/// With [`ClientOptions::rejects_wrong_endpoints`], a call ends at once if no endpoint can be a node of the cluster.
/// A client that has already reached its cluster continues until the deadline even then.
///
/// Once connected, a client [refreshes its member list](ClientOptions::member_refresh) in the background, also while it is idle.
/// It uses a member's advertised address only after a node of the same cluster has answered there.
///
/// A client belongs to one cluster: the one with most of the given nodes, or with most of the nodes that answer.
/// Nodes of other clusters get no requests, not even if a node changes its cluster later.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

/// Status of a node, or the reason why there is none.
#[derive(Clone, Debug)]
pub struct NodeView {
    /// Client address of the node.
    pub endpoint: String,
    /// Whether the node is running, but not part of a cluster yet. Then it has no status.
    pub is_waiting: bool,
    /// Status that the node reports.
    pub status: Result<pb::StatusResponse>,
}

/// Error of a connection to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// There is no endpoint. Give the client address of at least one node.
    #[error("no endpoint was given; expected at least one HOST:PORT")]
    NoEndpoints,
    /// An endpoint is not a valid address. Correct it.
    #[error("\"{address}\" is not an endpoint: {reason}; expected HOST:PORT")]
    Address {
        /// The endpoint as given.
        address: String,
        /// The invalid part.
        reason: String,
    },
    /// The nodes belong to different clusters, and none of these has the most nodes. Give endpoints of one cluster only.
    #[error("the endpoints belong to different clusters: {found}; expected nodes of one")]
    Mixed {
        /// Each endpoint with the ID of its cluster.
        found: String,
    },
    /// No endpoint is the client address of a node whose certificate the client accepts, and the options reject this. Correct the endpoints, or the CA.
    #[error("cannot connect to {endpoint}: {reason}")]
    Misconfigured {
        /// One of the endpoints.
        endpoint: String,
        /// Its fault.
        reason: String,
    },
    /// No node answered in time. Check that the nodes are running and the endpoints are their client addresses, then retry.
    #[error("none of {endpoints} answered within {} ms", .waited.as_millis())]
    Unreachable {
        /// The endpoints, separated by commas.
        endpoints: String,
        /// Time until the client gave up.
        waited: Duration,
    },
    /// A node rejects the client's credentials. Correct them.
    #[error("the node at {endpoint} rejects the client: {reason}")]
    Denied {
        /// Client address of the node.
        endpoint: String,
        /// The reason of the node.
        reason: String,
    },
    /// The token has characters that no token has, such as line breaks. Correct it.
    #[error("the token has characters that no token has; expected visible ASCII characters")]
    Token,
    /// The certificates for TLS cannot be used. Replace them.
    #[error("the certificates for TLS cannot be used: {reason}")]
    Certificates {
        /// The fault.
        reason: String,
    },
}

impl ConnectError {
    pub(crate) fn address(address: &str, reason: String) -> ConnectError {
        ConnectError::Address { address: address.to_owned(), reason }
    }
}

impl Client {
    /// Connects to the cluster of the given nodes. Returns when the cluster is known.
    ///
    /// An endpoint is the client address of a node, as `HOST:PORT`. One reachable node is enough: the client finds the leader.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub async fn connect<I>(endpoints: I, options: ClientOptions) -> std::result::Result<Client, ConnectError>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let client = Client::connect_lazy(endpoints, options)?;
        let waited = client.inner.options.deadline;
        let connected = time::timeout(waited, async {
            let mut backoff = backoff();
            loop {
                match client.inner.discover().await {
                    Ok(()) => return Ok(()),
                    Err(DiscoveryError { permanent: Some(error), .. }) => return Err(error),
                    Err(DiscoveryError { endpoint, failure: Failure::Error(error), .. }) if is_denied(&error) => {
                        let (endpoint, reason) = (endpoint.address.clone(), error.to_string());
                        return Err(ConnectError::Denied { endpoint, reason });
                    }
                    Err(_) => time::sleep(backoff.next_pause()).await,
                }
            }
        });
        let unreachable = |_| Err(ConnectError::Unreachable { endpoints: client.endpoints().join(", "), waited });
        connected.await.unwrap_or_else(unreachable)?;
        Ok(client)
    }

    /// Returns a client that connects with its first request. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// An error for invalid options. Other problems are errors of the first request.
    pub fn connect_lazy<I>(endpoints: I, options: ClientOptions) -> std::result::Result<Client, ConnectError>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let authorization = options.credentials.as_ref().map(Credentials::to_metadata).transpose()?;
        let cluster = ClusterPin::new(options.message_bytes_max, authorization);
        let mut all: Vec<Arc<Endpoint>> = Vec::new();
        for address in endpoints {
            let endpoint = Endpoint::new(address.as_ref(), &options, &cluster)?;
            if all.iter().all(|known| known.address != endpoint.address) {
                all.push(Arc::new(endpoint));
            }
        }
        if all.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        Ok(Client { inner: Arc::new(Inner::new(options, cluster, all)) })
    }

    /// Returns the endpoints that were given when the client was created.
    pub fn endpoints(&self) -> Vec<String> {
        self.inner.given.iter().map(|endpoint| endpoint.address.clone()).collect()
    }

    /// Requests the status of the node at `endpoint`, without retries.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node does not answer. [`Error::Protocol`] if the address is invalid, or belongs to something else than a node.
    pub async fn status(&self, endpoint: &str) -> Result<pb::StatusResponse> {
        self.request_status(endpoint).await.map_err(read_error)
    }

    async fn request_status(&self, endpoint: &str) -> std::result::Result<pb::StatusResponse, Failure> {
        Ok(discovery::status(&*self.endpoint(endpoint)?, self.inner.options.status).await?)
    }

    /// Returns the endpoint with this address, which the client need not know yet.
    pub(crate) fn endpoint(&self, endpoint: &str) -> std::result::Result<Arc<Endpoint>, Failure> {
        let invalid = |error: ConnectError| Failure::Error(Error::Protocol(error.to_string()));
        let address = endpoint::normalize(endpoint).map_err(invalid)?;
        let known = self.inner.known().into_iter().find(|known| known.address == address);
        match known {
            Some(known) => Ok(known),
            None => Endpoint::new(&address, &self.inner.options, &self.inner.cluster).map(Arc::new).map_err(invalid),
        }
    }

    /// Requests the status of all given nodes at once. Returns them in the order of [`Client::endpoints`].
    pub async fn statuses(&self) -> Vec<NodeView> {
        let requests: Vec<_> = self
            .endpoints()
            .into_iter()
            .map(|endpoint| {
                let client = self.clone();
                let address = endpoint.clone();
                (endpoint, tokio::spawn(async move { client.request_status(&address).await }))
            })
            .collect();
        let mut views = Vec::with_capacity(requests.len());
        for (endpoint, request) in requests {
            let status = request.await.unwrap_or_else(|error| Err(Failure::NoResponse(error.to_string())));
            let is_waiting = matches!(status, Err(Failure::Error(Error::Unavailable(_))));
            views.push(NodeView { endpoint, is_waiting, status: status.map_err(read_error) });
        }
        views
    }
}

/// Returns whether a node has rejected the client's credentials.
pub(crate) fn is_denied(error: &Error) -> bool {
    matches!(error, Error::Unauthenticated(_) | Error::PermissionDenied(_))
}

/// Converts the failure of a read.
pub(crate) fn read_error(failure: Failure) -> Error {
    match failure {
        Failure::Error(error) => error,
        Failure::NotSent(reason) | Failure::NoResponse(reason) => Error::Unavailable(reason),
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.endpoints()).finish_non_exhaustive()
    }
}
