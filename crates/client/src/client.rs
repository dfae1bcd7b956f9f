//! The client and its connection to a cluster.

use std::{fmt, sync::Arc};

use coracle_level::{Error, Result};
use tokio::time;

use crate::{
    ClientOptions, ConnectError, Credentials,
    connection::{
        Endpoint,
        cluster_pin::ClusterPin,
        connector::Origin,
        failure::{Failure, is_denied, read_error},
        normalize,
    },
    pb,
    routing::{
        Inner, backoff,
        discovery::{self, DiscoveryError},
    },
};

/// A cluster client. Clones are cheap and share connections.
///
/// Writes and linearizable reads go to the leader. While the leader is unknown, they go to any node, which forwards
/// them.
///
/// A failed request is retried on other nodes until the deadline, provided that it had no effect or is idempotent. A
/// write without an [`IdempotencyKey`](coracle_level::store::IdempotencyKey) is never retried once its outcome is
/// unknown. With [`ClientOptions::rejects_wrong_endpoints`], a call fails immediately if every endpoint is
/// misconfigured, unless the client has reached its cluster before.
///
/// Once connected, the client [refreshes its member list](ClientOptions::member_refresh) in the background, even when
/// idle. It uses a member's advertised address only after a node of the same cluster has answered there.
///
/// A client is pinned to one cluster: the one that most of its endpoints, or most of those that respond, belong to.
/// It never sends requests to another cluster, even if a node moves there later.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

/// A node's status, or the error that prevented fetching it.
#[derive(Clone, Debug)]
pub struct NodeView {
    /// The node's client address.
    pub endpoint: String,
    /// Whether the node is running but has not joined a cluster yet, in which case it has no status.
    pub is_waiting: bool,
    /// The status that the node reported.
    pub status: Result<pb::StatusResponse>,
}

impl Client {
    /// Connects to the cluster that the endpoints belong to, and returns once it has been identified.
    ///
    /// An endpoint is a node's client address, as `HOST:PORT`. One reachable node is enough to find the leader.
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
                        let endpoint = endpoint.address.clone();
                        let reason = error.to_string();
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

    /// Creates a client that connects on its first request. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Fails if an endpoint or option is invalid. Connection problems surface on the first request.
    pub fn connect_lazy<I>(endpoints: I, options: ClientOptions) -> std::result::Result<Client, ConnectError>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let authorization = options.credentials.as_ref().map(Credentials::to_metadata).transpose()?;
        let cluster = ClusterPin::new(options.message_bytes_max, authorization);
        let mut all: Vec<Arc<Endpoint>> = Vec::new();
        for address in endpoints {
            let endpoint = Endpoint::new(address.as_ref(), Origin::Configured, &options, &cluster)?;
            if all.iter().all(|known| known.address != endpoint.address) {
                all.push(Arc::new(endpoint));
            }
        }
        if all.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        Ok(Client { inner: Arc::new(Inner::new(options, cluster, all)) })
    }

    /// Returns the endpoints the client was created with.
    pub fn endpoints(&self) -> Vec<String> {
        self.inner.given.iter().map(|endpoint| endpoint.address.clone()).collect()
    }

    /// Fetches the status of the node at `endpoint`, without retrying.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the node does not respond. [`Error::Protocol`] if the address is invalid or is not a
    /// Coracle node.
    pub async fn status(&self, endpoint: &str) -> Result<pb::StatusResponse> {
        self.request_status(endpoint).await.map_err(read_error)
    }

    async fn request_status(&self, endpoint: &str) -> std::result::Result<pb::StatusResponse, Failure> {
        Ok(discovery::status(&*self.endpoint(endpoint)?, self.inner.options.status).await?)
    }

    /// Returns the endpoint with this address, which the client need not know yet.
    pub(crate) fn endpoint(&self, endpoint: &str) -> std::result::Result<Arc<Endpoint>, Failure> {
        let invalid = |error: ConnectError| Failure::Error(Error::Protocol(error.to_string()));
        let address = normalize(endpoint).map_err(invalid)?;
        let known = self.inner.known().into_iter().find(|known| known.address == address);
        match known {
            Some(known) => Ok(known),
            None => Endpoint::new(&address, Origin::Advertised, &self.inner.options, &self.inner.cluster)
                .map(Arc::new)
                .map_err(invalid),
        }
    }

    /// Fetches every endpoint's status concurrently, and returns them in the order of [`Client::endpoints`].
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

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.endpoints()).finish_non_exhaustive()
    }
}
